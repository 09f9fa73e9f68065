// The default transport: the Connect protocol with `fetch`.

import type { Transport } from "@connectrpc/connect";
import { createConnectTransport } from "@connectrpc/connect-web";

/** From this size on, a body or a message takes time on a slow link. */
export const SLOW_BYTES = 4 << 10;

/** The transport to one host. */
export function fetchTransport(baseUrl: string, fetch: typeof globalThis.fetch): Transport {
  return createConnectTransport({ baseUrl, useBinaryFormat: true, fetch });
}

/** A `fetch` that calls `onPart` for each part of a call's large reply. */
export function withProgress(onPart: () => void, inner?: typeof fetch): typeof fetch {
  return async (input, init) => {
    const response = await (inner ?? fetch)(input, init);
    const { body, status, headers } = response;
    const isSmall = Number(headers.get("content-length") ?? Infinity) < SLOW_BYTES;
    if (!body || isSmall || headers.get("content-type") !== "application/proto") return response;
    let bytes = 0;
    const counter = new TransformStream<Uint8Array, Uint8Array>({
      transform(part, parts): void {
        if ((bytes += part.length) >= SLOW_BYTES) onPart();
        parts.enqueue(part);
      },
    });
    return new Response(body.pipeThrough(counter), { status, headers });
  };
}
