// A `fetch` over the WebSocket to one host: when the socket is opened, who shares it, and when to do without it.

import { Socket } from "./socket.js";
import { unlessAborted } from "./wait.js";

/** Time limit of each step of connecting. Browsers delay a WebSocket by up to 5 s after others have failed. */
const STEP_TIMEOUT_MS = 6_000;
/** How long plain requests are used after a host or its proxy has refused the upgrade. */
const REFUSED_MS = 60_000;

const tunnels = new Map<string, Tunnel>();

/** The way to one host, for all clients of a page or a process. It connects at the first request. */
export class Tunnel {
  readonly #origin: string;
  readonly #closer = new AbortController();
  #users = 0;
  #socket?: Socket;
  #connecting?: Promise<void>;
  #hasFailed = false;
  #renewals = 0;
  #refusedAt = -Infinity;

  private constructor(origin: string) {
    this.#origin = origin;
  }

  /** The tunnel to the host of a URL. It stays open until each caller has called `release`. */
  static acquire(url: string): Tunnel {
    const { origin } = new URL(url);
    const tunnel = tunnels.get(origin) ?? new Tunnel(origin);
    tunnels.set(origin, tunnel);
    tunnel.#users++;
    return tunnel;
  }

  release(): void {
    if (--this.#users > 0) return;
    tunnels.delete(this.#origin);
    this.#closer.abort();
    this.#socket?.retire();
  }

  /** The socket, if one is open. */
  get socket(): Socket | undefined {
    return this.#socket?.hasEnded ? undefined : this.#socket;
  }

  /** Gives later requests a new socket. A proxy may have tied the present one to a user, by the cookie of its handshake. */
  renew(): void {
    this.#renewals++;
    this.#socket?.retire();
    this.#socket = undefined;
  }

  /** Only for POST requests to this host, with the URL as the first argument. */
  readonly fetch: typeof fetch = async (url, init = {}) => {
    const signal = init.signal ?? undefined;
    const body = init.body instanceof Uint8Array ? init.body : await bytesOf(init.body);
    if (this.#socket?.hasEnded) this.#socket = undefined;
    if (!this.#socket && performance.now() - this.#refusedAt >= REFUSED_MS) {
      this.#connecting ??= this.#connect().finally(() => (this.#connecting = undefined));
      await unlessAborted(this.#connecting, signal);
    }
    if (!this.#socket) return globalThis.fetch(url, init);
    const headers = new Headers(init.headers);
    headers.set("accept-encoding", typeof DecompressionStream === "undefined" ? "identity" : "gzip");
    return expanded(await this.#socket.post({ path: new URL(`${url}`).pathname, headers, body, signal }));
  };

  /**
   * A refused upgrade looks like a host that is down. So it counts as refused only if the host has just answered a
   * plain request. That also avoids a series of failing WebSockets, after which browsers delay all others.
   */
  async #connect(): Promise<void> {
    const url = `${this.#origin}/socket`;
    const open = async (): Promise<Socket | undefined> => {
      const renewals = this.#renewals;
      const socket = await this.#step((signal) => Socket.open(url.replace(/^http/, "ws"), signal));
      if (renewals === this.#renewals) return socket;
      socket?.retire();
      return open();
    };
    if (!this.#hasFailed) this.#socket = await open();
    if (!this.#socket) {
      this.#hasFailed = true;
      const head = await this.#step((signal) => fetch(url, { method: "HEAD", mode: "no-cors", cache: "no-store", signal }));
      if ([502, 503, 504].includes(head.status)) throw new TypeError(`the proxy reaches no host (${head.status})`);
      this.#socket = await open();
    }
    this.#hasFailed = !this.#socket;
    if (!this.#socket) this.#refusedAt = performance.now();
    if (this.#closer.signal.aborted) this.#socket?.retire();
  }

  async #step<T>(run: (signal: AbortSignal) => Promise<T>): Promise<T> {
    this.#closer.signal.throwIfAborted();
    const limit = new AbortController();
    const abort = () => limit.abort(new TypeError("no connection in time"));
    const timer = setTimeout(abort, STEP_TIMEOUT_MS);
    this.#closer.signal.addEventListener("abort", abort);
    try {
      return await run(limit.signal);
    } finally {
      clearTimeout(timer);
      this.#closer.signal.removeEventListener("abort", abort);
    }
  }
}

/** Decompresses a response, as `fetch` does. */
function expanded(response: Response): Response {
  const { body, status, headers } = response;
  if (!body || headers.get("content-encoding") !== "gzip") return response;
  return new Response(body.pipeThrough(new DecompressionStream("gzip")), { status, headers });
}

async function bytesOf(body: BodyInit | null | undefined): Promise<Uint8Array> {
  return new Uint8Array(await new Response(body).arrayBuffer());
}
