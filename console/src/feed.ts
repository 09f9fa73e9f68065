// The newest events of a stream, for a component.

import type { MessageInitShape } from "@bufbuild/protobuf";
import { useState } from "preact/hooks";

import type { Event, WatchEventsSchema } from "../generated/telegraft/v1/events_pb";
import { follow } from "./session";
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
