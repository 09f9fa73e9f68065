// The newest events of a stream, for a component.

import type { DescMethod, Message, MessageInitShape } from "@bufbuild/protobuf";
import { useState } from "preact/hooks";

import type { Event, WatchEventsSchema } from "../generated/telegraft/v1/events_pb";
import { follow, streamReplies } from "./session";
import { useTask } from "./store";

export const EVENTS_MAX = 200;
/** A busy stream is shown at this interval, not once for each event. */
const SHOW_MS = 100;

export type Watched = MessageInitShape<typeof WatchEventsSchema>;

/** Follows a request, or nothing. The events are the newest first, and stay when it ends. */
export function useFeed(request?: Watched) {
  const [feed, setFeed] = useState<{ events: Event[]; position?: string }>({ events: [] });
  const error = useTask(
    async (signal) => {
      if (!request) return;
      const events: Event[] = [];
      let [position, isDue] = ["", false];
      setFeed({ events: [] });
      await follow(request, signal, (event) => {
        position = event.position;
        if (event.topic && events.push(event) > EVENTS_MAX) events.shift();
        if (isDue) return;
        isDue = true;
        setTimeout(() => {
          isDue = false;
          if (!signal.aborted) setFeed({ events: events.toReversed(), position });
        }, SHOW_MS);
      });
    },
    [request],
  );
  return { ...feed, error };
}

interface Replies {
  /** The newest first, each with its number in the stream. */
  replies: { number: number; reply: Message }[];
  hasEnded: boolean;
}

/** Follows a module's server stream, or nothing. `value` is undefined before the first request, and stays when it ends. */
export function useReplies(machine: string, method: DescMethod, request?: Message) {
  const [value, setValue] = useState<Replies | undefined>(undefined);
  const error = useTask(
    async (signal) => {
      if (!request) return;
      const replies: Replies["replies"] = [];
      let count = 0;
      let timer: number | undefined;
      const show = (hasEnded: boolean): void => {
        clearTimeout(timer);
        timer = undefined;
        if (!signal.aborted) setValue({ replies: replies.toReversed(), hasEnded });
      };
      show(false);
      try {
        for await (const reply of streamReplies(machine, method, request, signal)) {
          if (replies.push({ number: ++count, reply }) > EVENTS_MAX) replies.shift();
          timer ??= setTimeout(() => show(false), SHOW_MS);
        }
      } finally {
        show(true);
      }
    },
    [request],
  );
  return { value, error };
}
