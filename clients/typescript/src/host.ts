// The connection to one host, and single attempts of calls.

import type { DescMethod, DescMethodStreaming, DescMethodUnary } from "@bufbuild/protobuf";
import { Code, ConnectError, type Transport } from "@connectrpc/connect";
import { ofFailure, TelegraftError } from "./error.js";
import { Stream } from "./stream.js";
import type { Token } from "./token.js";
import { eventMethods, methods } from "./wire.js";
import type { Call, CallReply, Event, LiveReads, LiveResults, Messages, WatchEvents } from "./wire.js";

/** The pause after the first failed attempt, and the longest one. Each is twice as long as the one before. */
export const PAUSES_MS = [20, 1_000];
/** Larger calls are sent separately: one that is too large for the host would end the stream for all others. */
const STREAMED_BYTES_MAX = 32 << 10;
/** How long after a failure a host is not chosen for being the leader. */
const AVOIDED_MS = 30_000;

/** What ends an attempt, and the caller's own headers. */
export interface Attempt {
  deadline: number;
  signal: AbortSignal | undefined;
  header: HeadersInit | undefined;
}

/** One stream of events or of live results. It cannot be used after an error. */
export interface Watch<Message = Event> {
  next(deadline: number): Promise<Message>;
  close(): void;
}

/** One host. */
export class Host {
  readonly #transport: Transport;
  #stream?: Stream;
  /** The token that has opened the stream. */
  #streamToken?: Token;
  #failedAt = -Infinity;

  constructor(
    readonly address: string,
    transport: Transport,
  ) {
    this.#transport = transport;
  }

  locate(machine: string, token: Token, attempt: Attempt): Promise<Messages["MachineLocation"]> {
    return this.#unary(methods.locate, { machine }, token, attempt);
  }

  send(call: Call, streamed: boolean, token: Token, attempt: Attempt): Promise<CallReply> {
    const message = call.write ?? call.read;
    // The calls of a stream have no headers of their own.
    if (!streamed || attempt.header || message.payload.length > STREAMED_BYTES_MAX) {
      return this.#unary(call.write ? methods.clientRequest : methods.clientQuery, message, token, attempt);
    }
    return this.#until(attempt, (signal) => {
      if (!this.#stream || this.#stream.hasEnded || this.#streamToken !== token) {
        this.#stream?.retire();
        [this.#stream, this.#streamToken] = [new Stream(this.address, this.#transport, token.header()), token];
      }
      return this.#stream.send(call, attempt.deadline, signal);
    });
  }

  watch(asked: WatchEvents, token: Token, header: HeadersInit | undefined): Watch {
    return this.#open(eventMethods.watch, asked, token.header(header));
  }

  live(asked: LiveReads, token: Token): Watch<LiveResults> {
    return this.#open(eventMethods.live, asked, token.header());
  }

  fail(): void {
    this.#failedAt = performance.now();
  }

  hasFailedLately(): boolean {
    return performance.now() - this.#failedAt < AVOIDED_MS;
  }

  close(): void {
    this.#stream?.close();
  }

  #open<Message>(method: DescMethod, asked: {}, header: Headers): Watch<Message> {
    const canceler = new AbortController();
    const messages = this.#messages(method as DescMethodStreaming, asked, header, canceler.signal);
    const next = async () => (await messages.next()).value as Message;
    return {
      next: (deadline) => this.#until({ deadline, signal: canceler.signal, header }, next),
      close: () => canceler.abort(),
    };
  }

  async *#messages(method: DescMethodStreaming, asked: {}, header: Headers, signal: AbortSignal) {
    const stream = await this.#transport.stream(method, signal, 0, header, only(asked));
    for await (const message of stream.message) yield message;
    throw new ConnectError("the stream has ended", Code.Unavailable);
  }

  #unary<T>(method: DescMethod, request: {}, token: Token, attempt: Attempt): Promise<T> {
    return this.#until(attempt, async (signal) => {
      const [timeoutMs, header] = [
        Math.max(1, Math.floor(attempt.deadline - performance.now())),
        token.header(attempt.header),
      ];
      return (await this.#transport.unary(method as DescMethodUnary, signal, timeoutMs, header, request)).message as T;
    });
  }

  /** Ends an attempt at its deadline, whatever the transport does: a paused host neither answers nor closes the connection. */
  async #until<T>({ deadline, signal }: Attempt, run: (signal: AbortSignal) => Promise<T>): Promise<T> {
    const canceler = new AbortController();
    const ended = new Promise<never>((_, reject) => (canceler.signal.onabort = () => reject(canceler.signal.reason)));
    const cancel = () => canceler.abort(new ConnectError("the call was canceled", Code.Canceled));
    const expire = () => canceler.abort(new ConnectError("no answer in time", Code.DeadlineExceeded));
    const timer = setTimeout(expire, deadline - performance.now());
    signal?.addEventListener("abort", cancel);
    try {
      return await Promise.race([ended, run(canceler.signal)]);
    } catch (failure) {
      throw failure instanceof TelegraftError ? failure : ofFailure(failure, this.address);
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", cancel);
    }
  }
}

async function* only<T>(message: T) {
  yield message;
}

export function sleep(ms: number, signal: AbortSignal | undefined): Promise<void> {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve();
    };
    const timer = setTimeout(wake, ms);
    signal?.addEventListener("abort", wake);
  });
}
