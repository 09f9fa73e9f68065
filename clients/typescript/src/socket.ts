// Many HTTP requests on one WebSocket (proto/telegraft/v1/socket.proto). Matches the parts of responses with them.

import { SLOW_BYTES } from "./fetch.js";
import { onWake } from "./wake.js";
import { decode, encode, type Messages } from "./wire.js";

/** A probe follows whenever so much was sent. Its answer shows that the bytes have arrived, which no buffer's size does. */
const PART_BYTES = 32 << 10;
/** Large bodies wait while so many probes are unanswered, so that other requests get their turn. */
const PROBES_MAX = 8;
/** A WebSocket cannot make its peer wait, so a response fails when its reader is this far behind. */
const UNREAD_BYTES_MAX = 16 << 20;
/** Scripts see no pings. So if a request is followed by silence, a probe asks whether the host is slow or gone. */
const PROBE_AFTER_MS = 2_000;
const PROBE_TIMEOUT_MS = 8_000;
const WAKE_TIMEOUT_MS = 4_000;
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
  /** When a part of a large response has last arrived. */
  busyAt = -Infinity;
  readonly #socket: WebSocket;
  readonly #exchanges = new Map<bigint, Exchange>();
  readonly #probes = new Set<bigint>();
  /** The bodies that wait for the answer to a probe. */
  readonly #waiting: (() => void)[] = [];
  readonly #stopWaking = onWake(() => this.#check());
  #unprobedBytes = 0;
  #isChecking = false;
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
      while (body.length >= SLOW_BYTES && this.#probes.size >= PROBES_MAX) {
        await new Promise<void>((wake) => this.#waiting.push(wake));
        if (!this.#exchanges.has(id)) return;
      }
      const end = at + PART_BYTES >= body.length;
      this.#send({ id, ...(at === 0 && { path, headers: pairs }), body: body.subarray(at, at + PART_BYTES), end });
      this.#unprobedBytes += Math.min(PART_BYTES, body.length - at);
      if (this.#unprobedBytes >= PART_BYTES) this.#probe();
      this.#expectAnswer();
      if (end) return;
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
      if (data.byteLength >= SLOW_BYTES) this.busyAt = performance.now();
      if (this.#probes.delete(part.id)) for (const wake of this.#waiting.splice(0)) wake();
      if (this.#probes.size > 0 && !this.hasEnded) this.#expectAnswer();
    } catch (error) {
      this.#end(`the host has sent a malformed message: ${error}`);
    }
  }

  #expectAnswer(): void {
    this.#silence ??= setTimeout(() => {
      this.#probe();
      this.#silence = setTimeout(() => this.#end("the connection has gone silent"), PROBE_TIMEOUT_MS);
    }, PROBE_AFTER_MS);
  }

  /** Several events come with one waking, and the first one counts. */
  #check(): void {
    if (this.#isChecking) return;
    this.#isChecking = true;
    this.#probe();
    clearTimeout(this.#silence);
    this.#silence = setTimeout(() => this.#end("the connection has gone silent"), WAKE_TIMEOUT_MS);
  }

  /** Any answer will do. */
  #probe(): void {
    const [id, headers] = [++this.#lastId, [{ key: "content-type", value: "application/proto" }]];
    this.#unprobedBytes = 0;
    this.#probes.add(id);
    this.#send({ id, path: PROBE_PATH, headers, end: true });
  }

  #noteLife(): void {
    this.#isChecking = false;
    clearTimeout(this.#silence);
    this.#silence = undefined;
  }

  #end(why: string): void {
    if (this.hasEnded) return;
    this.hasEnded = true;
    clearTimeout(this.#silence);
    this.#stopWaking();
    this.#socket.close();
    for (const exchange of this.#exchanges.values()) exchange.fail(new TypeError(why));
  }
}
