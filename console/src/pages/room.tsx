// One chat. It reads its messages and members at some log index, and applies the events after that index.

import { useEffect, useState } from "preact/hooks";

import {
  Chat,
  Role,
  type ChatEvent,
  type ChatInfo,
  type ChatMessage,
  type ChatUser,
} from "../../generated/chat/v1/chat_pb";
import { confirm } from "../dialogs";
import { time } from "../format";
import { Empty, Failure, Field, submitted } from "../parts";
import { read, write } from "../session";
import { useTask } from "../store";

export type User = { userId: string; name: string };
export type Listener = (event: ChatEvent) => void;

/** The page shows the newest messages. */
const MESSAGES_MAX = 200;
const MEMBERS_MAX = 1000;

/** Messages are sent one at a time, so that they keep their order through a failover. */
let lastSent: Promise<unknown> = Promise.resolve();

function messagesAfter(messages: ChatMessage[], { what }: ChatEvent) {
  if (what.case === "sent") return [...messages, what.value].slice(-MESSAGES_MAX);
  if (what.case === "deleted") return messages.filter(({ messageId }) => messageId !== what.value.messageId);
  if (what.case !== "edited") return messages;
  const { messageId, content, editedUs } = what.value;
  return messages.map((one) => (one.messageId === messageId ? { ...one, content, editedUs } : one));
}

/** One who has left stays without a role, for the name. */
function membersAfter(members: ChatUser[], { what }: ChatEvent) {
  if (what.case !== "joined" && what.case !== "left" && what.case !== "roleChanged" && what.case !== "read")
    return members;
  const member = what.case === "left" ? { ...what.value, role: Role.UNSPECIFIED } : what.value;
  const place = members.findIndex(({ userId }) => userId === member.userId);
  return place < 0 ? [...members, member] : members.with(place, member);
}

function useRoom(machine: string, userId: string, chatId: string, listeners: Set<Listener>) {
  const [room, setRoom] = useState<{ messages: ChatMessage[]; members: ChatUser[] } | undefined>(undefined);
  const error = useTask(
    async (signal) => {
      const early: ChatEvent[] = [];
      let apply: Listener = (event) => early.push(event);
      const listener: Listener = (event) => event.chatId === chatId && apply(event);
      listeners.add(listener);
      signal.onabort = () => listeners.delete(listener);
      const [said, joined] = await Promise.all([
        read(machine, Chat.method.getChatMessages, { userId, chatId, limit: MESSAGES_MAX }),
        read(machine, Chat.method.getChatUsers, { chatId, limit: MEMBERS_MAX }),
      ]);
      if (signal.aborted) return;
      let [messages, members] = [said.reply.messages.toReversed(), joined.reply.users];
      apply = (event) => {
        const index = parseInt(event.position);
        if (index > said.index) messages = messagesAfter(messages, event);
        if (index > joined.index) members = membersAfter(members, event);
        setRoom({ messages, members });
      };
      setRoom({ messages, members });
      early.forEach(apply);
    },
    [listeners],
  );
  return { room, error };
}

export function Room({
  machine,
  user,
  chat,
  listeners,
}: {
  machine: string;
  user: User;
  chat: ChatInfo;
  listeners: Set<Listener>;
}) {
  const ids = { userId: user.userId, chatId: chat.chatId };
  const { room, error } = useRoom(machine, user.userId, chat.chatId, listeners);
  const { messages = [], members = [] } = room ?? {};
  const [outbox, setOutbox] = useState<string[]>([]);
  const [unsent, setUnsent] = useState<string | undefined>(undefined);
  const send = submitted(({ content }, form) => {
    form.reset();
    setOutbox((outbox) => [...outbox, content]);
    setUnsent(undefined);
    lastSent = lastSent
      .then(() => write(machine, Chat.method.sendMessage, { ...ids, content }))
      .catch((error) => setUnsent(`“${content}”: ${error.message}`))
      .then(() => setOutbox((outbox) => outbox.slice(1)));
  });
  const last = messages.at(-1);
  useEffect(() => {
    const mark = () => {
      if (!last || last.senderId === user.userId || document.hidden) return;
      // If this fails, the next message moves the marker.
      write(machine, Chat.method.markRead, { ...ids, messageId: last.messageId }).catch(() => {});
    };
    const timer = setTimeout(mark, 500);
    document.addEventListener("visibilitychange", mark);
    return () => {
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", mark);
    };
  }, [last?.messageId]);

  const edit = ({ messageId, content }: ChatMessage) =>
    confirm({
      title: "Edit the message",
      verb: "Save",
      body: (
        <Field label="Text">
          <input name="content" required autocomplete="off" defaultValue={content} />
        </Field>
      ),
      action: ({ content }) => write(machine, Chat.method.editMessage, { ...ids, messageId, content }),
    });
  const remove = ({ messageId }: ChatMessage) =>
    confirm({
      title: "Delete the message?",
      verb: "Delete",
      danger: true,
      body: <p>It disappears for everyone.</p>,
      action: () => write(machine, Chat.method.deleteMessage, { ...ids, messageId }),
    });
  const leave = () =>
    confirm({
      title: `Leave ${chat.title}?`,
      verb: "Leave",
      body: <p>Your messages stay.</p>,
      action: () => write(machine, Chat.method.leaveChat, ids),
    });
  const readers = members.filter(
    ({ userId, readUs, role }) =>
      role && last && userId !== last.senderId && userId !== user.userId && readUs >= last.timeUs,
  );
  const status = outbox.length
    ? `Sending: ${outbox.join(" · ")}`
    : readers.length
      ? `Read by ${readers.map(({ name }) => name).join(", ")}`
      : "";

  function show(message: ChatMessage, place: number) {
    const [isOwn, previous] = [message.senderId === user.userId, messages[place - 1]];
    const continues = previous?.senderId === message.senderId && message.timeUs - previous.timeUs < 120_000_000n;
    return (
      <li key={message.messageId} class={isOwn ? "own" : ""}>
        <p class={continues ? "hidden" : "sender"}>
          <strong>
            {message.senderName || (members.find(({ userId }) => userId === message.senderId)?.name ?? "someone")}
          </strong>{" "}
          <time>{time(message.timeUs).slice(0, -3)}</time>
        </p>
        <div class="line">
          <p class="bubble">{message.content}</p>
          {message.editedUs > 0 && <small>edited</small>}
          {isOwn && (
            <button class="quiet" onClick={() => edit(message)}>
              Edit
            </button>
          )}
          {(isOwn || chat.role > Role.MEMBER) && (
            <button class="quiet" onClick={() => remove(message)}>
              Delete
            </button>
          )}
        </div>
      </li>
    );
  }

  return (
    <>
      <header>
        <div>
          <h2>{chat.title}</h2>
          <p class="muted">
            {members
              .filter(({ role }) => role)
              .map(({ name }) => name)
              .join(", ") || "…"}
          </p>
        </div>
        <button class="quiet" onClick={leave}>
          Leave
        </button>
      </header>
      <div class="messages" role="log" aria-label="Messages" tabIndex={0}>
        {messages.length ? <ol>{messages.map(show)}</ol> : <Empty>{room ? "No messages yet." : "Loading…"}</Empty>}
      </div>
      <Failure error={error ?? unsent} />
      <p class="status">{status}</p>
      <form class="row" onSubmit={send}>
        <input
          name="content"
          aria-label="Message"
          placeholder={`Write to ${chat.title}`}
          required
          maxLength={4096}
          autocomplete="off"
        />
        <button class="primary">Send</button>
      </form>
    </>
  );
}
