// The default transport: the Connect protocol with `fetch`.

import type { Transport } from "@connectrpc/connect";
import { createConnectTransport } from "@connectrpc/connect-web";

/** From this size on, a body or a message takes time on a slow link. */
export const SLOW_BYTES = 4 << 10;

/** The transport to one host. */
export function fetchTransport(baseUrl: string, fetch = withoutRedirects): Transport {
  return createConnectTransport({ baseUrl, useBinaryFormat: true, fetch });
}

/** A `fetch` that calls `onPart` for each part of a call's large reply. */
export function withProgress(onPart: () => void, inner: typeof fetch = withoutRedirects): typeof fetch {
  return async (input, init) => {
    const response = await inner(input, init);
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

/**
 * Refuses redirects, like the `redirect: "error"` that Connect asks for. With that option, Node.js 20 forgets a request's signal at
 * a garbage collection, so a closed subscription would keep its connection, and the process would not end.
 */
export const withoutRedirects: typeof fetch = async (input, init) => {
  const response = await fetch(input, { ...init, redirect: "manual" });
  if (response.type !== "opaqueredirect" && ![301, 302, 303, 307, 308].includes(response.status)) return response;
  await response.body?.cancel();
  throw new TypeError("the host has answered with a redirect");
};
