// The default transport: the Connect protocol with `fetch`.

import type { Transport } from "@connectrpc/connect";
import { createConnectTransport } from "@connectrpc/connect-web";

/** The transport to one host. */
export function fetchTransport(baseUrl: string, fetch = withoutRedirects): Transport {
  return createConnectTransport({ baseUrl, useBinaryFormat: true, fetch });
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
