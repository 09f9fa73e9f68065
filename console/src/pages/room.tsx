// One chat. Its messages and its members are live reads.

import { useEffect, useState } from "preact/hooks";

import { Chat, Role, type ChatInfo, type ChatMessage } from "../../generated/chat/v1/chat_pb";
import { confirm } from "../dialogs";
import { time } from "../format";
import { shown, useLive } from "../live";
import { Empty, Failure, Field, submitted } from "../parts";
import { write } from "../session";

export type User = { userId: string; name: string };

/** The page shows the newest messages. */
const MESSAGES_MAX = 200;
const MEMBERS_MAX = 1000;

/** Messages are sent one at a time, so that they keep their order through a failover. */
let lastSent: Promise<unknown> = Promise.resolve();

interface Props {
  machine: string;
  user: User;
  chat: Pick<ChatInfo, "chatId" | "title" | "role">;
  onLeft: () => void;
}

export function Room({ machine, user, chat, onLeft }: Props) {
  const ids = { userId: user.userId, chatId: chat.chatId };
  const said = useLive(machine, Chat.method.getChatMessages, { ...ids, limit: MESSAGES_MAX });
  const joined = useLive(machine, Chat.method.getChatUsers, { chatId: chat.chatId, limit: MEMBERS_MAX });
  const [messages, members] = [said.value?.messages.toReversed() ?? [], joined.value?.users ?? []];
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
      action: () =>
        write(machine, Chat.method.leaveChat, ids)
          .then((left) => shown(machine, left))
          .then(onLeft),
    });
  const readers = members.filter(
    ({ userId, readUs }) => last && userId !== last.senderId && userId !== user.userId && readUs >= last.timeUs,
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
          <strong>{message.senderName}</strong> <time>{time(message.timeUs).slice(0, -3)}</time>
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
          <p class="muted">{members.map(({ name }) => name).join(", ") || "…"}</p>
        </div>
        <button class="quiet" onClick={leave}>
          Leave
        </button>
      </header>
      <div class="messages" role="log" aria-label="Messages" tabIndex={0}>
        {messages.length ? (
          <ol>{messages.map(show)}</ol>
        ) : (
          !said.error && <Empty>{said.value ? "No messages yet." : "Loading…"}</Empty>
        )}
      </div>
      <Failure error={said.error ?? joined.error ?? unsent} />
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
