// The chat module as an application: choosing a name, the list of chats, and the user's one subscription.

import { fromBinary } from "@bufbuild/protobuf";
import { useState } from "preact/hooks";

import { Chat, ChatEventSchema, type ChatInfo } from "../../generated/chat/v1/chat_pb";
import { CallError, encode, isFailure, nameOf } from "../connect";
import { useActive } from "../descriptors";
import { announce, confirm } from "../dialogs";
import { Badge, Empty, Failure, Field, submitted } from "../parts";
import { Link } from "../route";
import { follow, identity, read, write } from "../session";
import { useAction, useLoad, useTask } from "../store";
import { Room, type Listener, type User } from "./room";

/** Other people's new chats are not among the user's events. */
const LIST_PAUSE_MS = 3000;

/** The user with a name, who is created if there is none. */
async function userNamed(machine: string, name: string): Promise<User> {
  const { reply } = await read(machine, Chat.method.getUser, { name }).catch((error) => {
    if (isFailure(error, "not_found")) return write(machine, Chat.method.createUser, { name });
    throw error;
  });
  return { userId: reply.userId, name };
}

function Chats({ machine, user, onExit }: { machine: string; user: User; onExit: () => void }) {
  const { userId } = user;
  const [chosen, setChosen] = useState("");
  // A room reads its state only after the subscription has begun, so that it misses nothing.
  const [listeners, setListeners] = useState<Set<Listener> | undefined>(undefined);
  const [round, setRound] = useState(0);
  const joining = useAction();
  const lists = useLoad(
    async () => {
      const [own, all] = await Promise.all([
        read(machine, Chat.method.getChats, { userId }),
        read(machine, Chat.method.findChats, { userId }),
      ]);
      return { own: own.reply.chats, others: all.reply.chats.filter((chat) => !chat.role) };
    },
    [userId],
    LIST_PAUSE_MS,
  );

  const error = useTask(
    async (signal) => {
      const own = new Set<Listener>();
      const request = {
        machine,
        method: nameOf(Chat.method.subscribe),
        request: encode(Chat.method.subscribe.input, { userId }),
      };
      await follow(request, signal, ({ topic, payload, position }) => {
        setListeners(own);
        if (!topic) return;
        const event = { ...fromBinary(ChatEventSchema, payload), position };
        own.forEach((listener) => listener(event));
        if (event.what.case === "reminder") announce(`Reminder: ${event.what.value.content}`);
        if (event.what.case === "joined" || event.what.case === "left") lists.reload();
      }).catch((error) => {
        if (!["POSITION_TOO_OLD", "POSITION_AHEAD", "OTHER_ORIGIN"].includes(error.reason)) throw error;
        setRound(round + 1);
      });
    },
    [round],
  );

  const show = (chatId: string) => {
    setChosen(chatId);
    lists.reload();
  };
  const join = ({ chatId }: ChatInfo) =>
    joining.run(() => write(machine, Chat.method.joinChat, { userId, chatId }).then(() => show(chatId)));
  const create = () =>
    confirm({
      title: "New chat",
      verb: "Create",
      body: (
        <Field label="Title">
          <input name="title" required maxLength={128} autocomplete="off" />
        </Field>
      ),
      action: ({ title }) =>
        write(machine, Chat.method.createChat, { creatorId: userId, title: title.trim() }).then(({ reply }) =>
          show(reply.chatId),
        ),
    });
  const { own = [], others = [] } = lists.value ?? {};
  const chat = own.find(({ chatId }) => chatId === chosen) ?? own.at(0);

  return (
    <div class="chat card">
      <div class="rooms">
        <header>
          <h1>{user.name}</h1>
          <button class="quiet" onClick={onExit}>
            Change name
          </button>
        </header>
        <div class="menu">
          <button class="primary" onClick={create}>
            New chat
          </button>
          {own.map((one) => (
            <button key={one.chatId} aria-pressed={one === chat} onClick={() => show(one.chatId)}>
              <span>{one.title}</span> {one.unread > 0 && one !== chat && <Badge tone="accent">{one.unread} new</Badge>}
            </button>
          ))}
          {others.map((one) => (
            <button key={one.chatId} onClick={() => join(one)}>
              <span class="muted">{one.title}</span> <Badge>join</Badge>
            </button>
          ))}
        </div>
      </div>
      <div class="room">
        <Failure error={error ?? joining.error ?? lists.error} />
        {chat && listeners ? (
          <Room key={chat.chatId} machine={machine} user={user} chat={chat} listeners={listeners} />
        ) : (
          <Empty>{lists.value && !chat ? "Join a chat, or create one." : "Loading…"}</Empty>
        )}
      </div>
    </div>
  );
}

export function ChatPage({ machine }: { machine: string }) {
  const { value: active, error } = useActive(machine);
  const key = `chat user of ${machine}`;
  const [user, setUser] = useState<User | null>(() => JSON.parse(sessionStorage.getItem(key) ?? "null"));
  const entering = useAction();
  function keep(user: User | null) {
    sessionStorage.setItem(key, JSON.stringify(user));
    setUser(user);
  }
  if (!active) return <Failure error={error} />;
  if (!active.service.isChat()) {
    return (
      <div class="alone">
        <div class="card body stack">
          <h1>Chat</h1>
          <p class="muted">
            The machine {machine} does not run the chat module. Activate <code>chat.wasm</code>, which comes with
            Telegraft, on a machine that has no other use.
          </p>
          <Link page="machines">Go to the machines</Link>
        </div>
      </div>
    );
  }
  if (user) return <Chats key={user} machine={machine} user={user} onExit={() => keep(null)} />;
  const principal = identity.value instanceof CallError ? "" : identity.value?.principal;
  return (
    <div class="alone">
      <form
        class="card body stack"
        onSubmit={submitted(({ name }) => entering.run(() => userNamed(machine, name.trim()).then(keep)))}
      >
        <h1>Chat</h1>
        <p class="muted">
          Open this page in a second tab, on any host, and choose another name there. Then stop a host while you talk.
        </p>
        <Field label="Your name">
          <input name="name" required maxLength={64} autocomplete="off" autofocus defaultValue={principal} />
        </Field>
        <Failure error={entering.error} />
        <button class="primary" aria-busy={entering.busy}>
          Enter
        </button>
      </form>
    </div>
  );
}
