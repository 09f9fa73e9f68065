// The messages of a user's chats that have some words. They stay current while they are shown.

import { Chat, type ChatInfo, type ChatMessage } from "../../generated/chat/v1/chat_pb";
import { isFailure } from "../connect";
import { time } from "../format";
import { useLive } from "../live";
import { Empty, Failure } from "../parts";
import { write } from "../session";
import { useAction } from "../store";

interface Props {
  machine: string;
  userId: string;
  text: string;
  /** Whether the module has FindMessages. Older ones can only scan their messages. */
  canIndex: boolean;
  chats: ChatInfo[];
  onChoose: (chatId: string) => void;
}

export function Search({ machine, userId, text, canIndex, chats, onChoose }: Props) {
  const indexed = useLive(machine, Chat.method.findMessages, canIndex ? { userId, text } : undefined);
  const scanned = useLive(machine, Chat.method.searchMessages, canIndex ? undefined : { userId, words: text });
  const found =
    indexed.value?.messages ?? scanned.value?.messages.map((message) => ({ message, snippet: [message.content] }));
  const lacksIndex = isFailure(indexed.error, "failed_precondition") && indexed.error.reason === "REJECTED";
  const error = lacksIndex ? undefined : (indexed.error ?? scanned.error);
  const indexing = useAction();

  const show = ({ messageId, chatId, senderName, timeUs }: ChatMessage, snippet: string[]) => (
    <li key={messageId}>
      <p class="sender">
        <strong>{senderName}</strong> <time>{time(timeUs).slice(0, -3)}</time>{" "}
        <button class="quiet" onClick={() => onChoose(chatId)}>
          in {chats.find((chat) => chat.chatId === chatId)?.title ?? "another chat"}
        </button>
      </p>
      <div class="line">
        <p class="bubble">{snippet.map((piece, place) => (place % 2 ? <mark>{piece}</mark> : piece))}</p>
      </div>
    </li>
  );

  return (
    <>
      <header>
        <h2>Messages with “{text}”</h2>
      </header>
      <Failure error={error ?? indexing.error} />
      <div class="messages found" role="region" aria-label="Found messages" tabIndex={0}>
        {lacksIndex ? (
          <Empty>
            Search needs a text index, which makes each message more expensive.{" "}
            <button
              aria-busy={indexing.busy}
              onClick={() => indexing.run(() => write(machine, Chat.method.setSearch, { indexed: true }))}
            >
              Create the index
            </button>
          </Empty>
        ) : found?.length ? (
          <ol>{found.map(({ message, snippet }) => message && show(message, snippet))}</ol>
        ) : (
          !error && <Empty>{found ? "Nothing was found." : "Searching…"}</Empty>
        )}
      </div>
    </>
  );
}
