// Live reads in React: `@telegraft/client/react`.

import type { DescMessage, DescMethodUnary, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { useMemo, useSyncExternalStore } from "react";
import type { Client } from "./client.js";
import { type LiveRead, type LiveState, LOADING } from "./read.js";

const SKIPPED: LiveRead<never> = { key: "", get: () => LOADING, subscribe: () => () => {} };

/**
 * The state of a read, which is live while the component is mounted. `request` may be a new object in each rendering,
 * but `client` must stay the same. Without a request, and on a server, the state is `loading`.
 */
export function useLive<I extends DescMessage, O extends DescMessage>(
  client: Client,
  method: DescMethodUnary<I, O>,
  request: MessageInitShape<I> | undefined,
): LiveState<MessageShape<O>> {
  const asked: LiveRead<MessageShape<O>> = request ? client.live(method, request) : SKIPPED;
  const read = useMemo(() => asked, [client, asked.key]);
  return useSyncExternalStore(read.subscribe, read.get, SKIPPED.get);
}
