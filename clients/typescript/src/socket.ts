// Many HTTP requests on one WebSocket (proto/telegraft/v1/socket.proto). Matches the parts of responses with them.

import { decode, encode, type Messages } from "./wire.js";

const PART_BYTES = 64 << 10;
/** A large body waits while this much is unsent, so that other requests get their turn. */
const UNSENT_BYTES_MAX = 256 << 10;
const UNSENT_POLL_MS = 5;
/** A WebSocket cannot make its peer wait, so a response fails when its reader is this far behind. */
const UNREAD_BYTES_MAX = 16 << 20;
/** Scripts see no pings. So if a request is followed by silence, a probe asks whether the host is slow or gone. */
const PROBE_AFTER_MS = 2_000;
const PROBE_TIMEOUT_MS = 8_000;
const PROBE_PATH = "/grpc.health.v1.Health/Check";

/** A POST request. */
export interface Post {
  path: string;
  headers: Headers;
  body: Uint8Array;
  signal: AbortSignal | undefined;
}

/** A request whose response is not complete. */
interface Exchange {
  take(part: Messages["SocketResponse"]): void;
  fail(error: unknown): void;
}

/** One open WebSocket. When it breaks, its requests fail like those of `fetch` on a broken connection. */
export class Socket {
  hasEnded = false;
  readonly #socket: WebSocket;
  readonly #exchanges = new Map<bigint, Exchange>();
  #lastId = 0n;
  #isRetired = false;
  #silence?: ReturnType<typeof setTimeout>;

  private constructor(socket: WebSocket) {
    this.#socket = socket;
    socket.binaryType = "arraybuffer";
    socket.onmessage = ({ data }) => this.#receive(data);
    socket.onclose = socket.onerror = () => this.#end("the connection was closed");
  }

  /** Resolves to nothing if it fails. Browsers do not tell why. */
  static open(url: string, signal: AbortSignal): Promise<Socket | undefined> {
    return new Promise<Socket>((resolve, reject) => {
      signal.throwIfAborted();
      const socket = new WebSocket(url);
      const giveUp = () => {
        reject(signal.reason);
        socket.close();
      };
      signal.addEventListener("abort", giveUp);
      socket.onclose = socket.onerror = reject;
      socket.onopen = () => {
        signal.removeEventListener("abort", giveUp);
        resolve(new Socket(socket));
      };
    }).catch(() => undefined);
  }

  /** Like `fetch`, it resolves with the head of the response. */
  post(request: Post): Promise<Response> {
    return new Promise((resolve, reject) => {
      const { signal } = request;
      signal?.throwIfAborted();
      if (this.hasEnded) throw new TypeError("the connection was closed");
      const id = ++this.#lastId;
      const finish = () => {
        signal?.removeEventListener("abort", abort);
        this.#exchanges.delete(id);
        if (this.#isRetired) this.retire();
      };
      const fail = (error: unknown) => {
        if (!this.#exchanges.has(id)) return;
        this.#send({ id, cancel: true });
        reject(error);
        parts.error(error);
        finish();
      };
      const abort = () => fail(signal?.reason);
      let parts: ReadableStreamDefaultController<Uint8Array>;
      const unread = new ReadableStream<Uint8Array>(
        { start: (controller) => void (parts = controller), cancel: fail },
        { highWaterMark: UNREAD_BYTES_MAX, size: (part) => part.length },
      );
      const take: Exchange["take"] = ({ status, headers, body, end }) => {
        if (status) resolve(new Response(unread, { status, headers: headers.map(({ key, value }) => [key, value]) }));
        if (body.length > 0) parts.enqueue(body);
        if (end) {
          parts.close();
          finish();
        } else if ((parts.desiredSize ?? 0) < 0) fail(new TypeError("the response was not read in time"));
      };
      this.#exchanges.set(id, { take, fail });
      signal?.addEventListener("abort", abort);
      void this.#sendParts(id, request);
    });
  }

  /** Closes the socket when its last request has ended. */
  retire(): void {
    this.#isRetired = true;
    if (this.#exchanges.size === 0) this.#end("the client is closed");
  }

  async #sendParts(id: bigint, { path, headers, body }: Post): Promise<void> {
    const pairs: { key: string; value: string }[] = [];
    headers.forEach((value, key) => pairs.push({ key, value }));
    for (let at = 0; this.#exchanges.has(id); at += PART_BYTES) {
      const end = at + PART_BYTES >= body.length;
      this.#send({ id, ...(at === 0 && { path, headers: pairs }), body: body.subarray(at, at + PART_BYTES), end });
      this.#expectAnswer();
      if (end) return;
      if (this.#socket.bufferedAmount <= UNSENT_BYTES_MAX) continue;
      while (this.#socket.bufferedAmount > UNSENT_BYTES_MAX) {
        await new Promise((wake) => setTimeout(wake, UNSENT_POLL_MS));
        if (!this.#exchanges.has(id)) return;
      }
      this.#noteLife();
    }
  }

  #send(part: Messages["SocketRequest"]): void {
    if (this.#socket.readyState === WebSocket.OPEN) this.#socket.send(encode("SocketRequest", part));
  }

  #receive(data: ArrayBuffer): void {
    this.#noteLife();
    try {
      const part = decode("SocketResponse", new Uint8Array(data));
      this.#exchanges.get(part.id)?.take(part);
    } catch (error) {
      this.#end(`the host has sent a malformed message: ${error}`);
    }
  }

  #expectAnswer(): void {
    this.#silence ??= setTimeout(() => {
      // Any answer will do, so nothing waits for this one.
      const headers = [{ key: "content-type", value: "application/proto" }];
      this.#send({ id: ++this.#lastId, path: PROBE_PATH, headers, end: true });
      this.#silence = setTimeout(() => this.#end("the connection has gone silent"), PROBE_TIMEOUT_MS);
    }, PROBE_AFTER_MS);
  }

  #noteLife(): void {
    clearTimeout(this.#silence);
    this.#silence = undefined;
  }

  #end(why: string): void {
    if (this.hasEnded) return;
    this.hasEnded = true;
    clearTimeout(this.#silence);
    this.#socket.close();
    for (const exchange of this.#exchanges.values()) exchange.fail(new TypeError(why));
  }
}
