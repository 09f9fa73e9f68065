// The chat module as an application: choosing a name, the list of chats, and reminders. All that it shows is live reads.

import { useEffect, useRef, useState } from "preact/hooks";

import { Chat, Role, type ChatInfo } from "../../generated/chat/v1/chat_pb";
import { CallError, isFailure, nameOf } from "../connect";
import { useActive } from "../descriptors";
import { announce, confirm } from "../dialogs";
import { shown, useLive } from "../live";
import { Badge, Empty, Failure, Field, submitted } from "../parts";
import { Link } from "../route";
import { identity, read, write } from "../session";
import { useAction } from "../store";
import { Room, type User } from "./room";
import { Search } from "./search";

/** The user with a name, who is created if there is none. */
async function userNamed(machine: string, name: string): Promise<User> {
  const { reply } = await read(machine, Chat.method.getUser, { name }).catch((error) => {
    if (isFailure(error, "not_found")) return write(machine, Chat.method.createUser, { name });
    throw error;
  });
  return { userId: reply.userId, name };
}

/** Announces each reminder that becomes due while the page is open. */
function useReminders(machine: string, userId: string) {
  const { value } = useLive(machine, Chat.method.getReminders, { userId });
  const known = useRef<string[] | undefined>(undefined);
  useEffect(() => {
    if (!value) return;
    const due = value.reminders.filter(({ isDue }) => isDue);
    const fresh = due.filter(({ reminderId }) => known.current && !known.current.includes(reminderId));
    if (fresh.length) announce(`Reminder: ${fresh.map(({ content }) => content).join(" · ")}`);
    known.current = due.map(({ reminderId }) => reminderId);
  }, [value]);
}

function Chats(props: { machine: string; user: User; canIndex: boolean; onExit: () => void }) {
  const { machine, user, canIndex, onExit } = props;
  const { userId } = user;
  const joined = useLive(machine, Chat.method.getChats, { userId });
  const listed = useLive(machine, Chat.method.findChats, { userId });
  const [own, all] = [joined.value?.chats ?? [], listed.value?.chats ?? []];
  const others = all.filter(({ role }) => !role);
  // The open chat stays open when its user is removed, and then shows the rejection.
  const [chosen, setChosen] = useState<Pick<ChatInfo, "chatId" | "title"> | undefined>(undefined);
  useEffect(() => setChosen((chosen) => chosen ?? own.at(0)), [chosen, own.at(0)]);
  const [text, setText] = useState("");
  const sought = text.trim();
  const joining = useAction();
  useReminders(machine, userId);

  const show = (chat: typeof chosen) => {
    setChosen(chat);
    setText("");
  };
  const ownChat = (chatId?: string) => own.find((chat) => chat.chatId === chatId);
  const join = (chat: ChatInfo) =>
    joining.run(async () => {
      await shown(machine, await write(machine, Chat.method.joinChat, { userId, chatId: chat.chatId }));
      show(chat);
    });
  const create = () =>
    confirm({
      title: "New chat",
      verb: "Create",
      body: (
        <Field label="Title">
          <input name="title" required maxLength={128} autocomplete="off" />
        </Field>
      ),
      action: async ({ title }) => {
        const created = await write(machine, Chat.method.createChat, { creatorId: userId, title: title.trim() });
        await shown(machine, created);
        show({ chatId: created.reply.chatId, title: title.trim() });
      },
    });
  const chat = ownChat(chosen?.chatId);

  return (
    <div class="chat card">
      <div class="rooms">
        <header>
          <h1>{user.name}</h1>
          <button class="quiet" onClick={onExit}>
            Change name
          </button>
        </header>
        <input
          type="search"
          aria-label="Search"
          placeholder="Search your chats"
          maxLength={256}
          value={text}
          onInput={(event) => setText(event.currentTarget.value)}
        />
        <div class="menu">
          <button class="primary" onClick={create}>
            New chat
          </button>
          {own.map((one) => (
            <button key={one.chatId} aria-pressed={one === chat} onClick={() => show(one)}>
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
        <Failure error={joining.error ?? joined.error ?? listed.error} />
        {sought ? (
          <Search
            machine={machine}
            userId={userId}
            text={sought}
            canIndex={canIndex}
            chats={own}
            onChoose={(chatId) => show(ownChat(chatId))}
          />
        ) : chosen ? (
          <Room
            key={chosen.chatId}
            machine={machine}
            user={user}
            chat={{ ...chosen, role: chat?.role ?? Role.UNSPECIFIED }}
            onLeft={() => show(undefined)}
          />
        ) : (
          <Empty>{joined.value && !own.length ? "Join a chat, or create one." : "Loading…"}</Empty>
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
  const canIndex = !!active.service.method(nameOf(Chat.method.findMessages));
  if (user) return <Chats key={user} machine={machine} user={user} canIndex={canIndex} onExit={() => keep(null)} />;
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
