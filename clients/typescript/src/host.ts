// The connection to one host, and single attempts of calls.

import type { DescMethod, DescMethodStreaming, DescMethodUnary } from "@bufbuild/protobuf";
import { Code, ConnectError, type Transport } from "@connectrpc/connect";
import { isAnswer, ofFailure, TelegraftError } from "./error.js";
import { fetchTransport, withProgress } from "./fetch.js";
import { Stream } from "./stream.js";
import type { Token } from "./token.js";
import type { Tunnel } from "./tunnel.js";
import { sleep } from "./wait.js";
import { eventMethods, healthCheck, methods } from "./wire.js";
import type { Call, CallReply, Event, LiveReads, LiveResults, Messages, WatchEvents } from "./wire.js";

/** The pause after the first failed attempt, and the longest one. Each is twice as long as the one before. */
export const PAUSES_MS = [20, 1_000];
/** Larger calls are sent separately: one that is too large for the host would end the stream for all others. */
const STREAMED_BYTES_MAX = 32 << 10;
/** How long an answer or a failure counts. */
export const REMEMBERED_MS = 30_000;
const PROBE_TIMEOUT_MS = 10_000;
/** Larger calls get the time that they need on a link of 64 kbit/s, and so do those that wait behind them. */
const LARGE_BYTES = 16 << 10;
const BYTES_PER_MS = 8;
/** An attempt does not end within this time after a part of a large response, which may be its own. */
const BUSY_MS = 3_000;

/** What the hosts of a client share. */
export interface Uplink {
  /** Of the large calls that are under way. */
  bytes: number;
  hasOneHost: boolean;
}

/** What ends an attempt, and the caller's own headers. */
export interface Attempt {
  deadline: number;
  /** Up to when `deadline` may be postponed while the link is busy. */
  latest?: number;
  /** Whether the attempt may last until `latest`, as long as the host answers probes. */
  waits?: boolean;
  signal: AbortSignal | undefined;
  header: HeadersInit | undefined;
}

/** One stream of events or of live results. It cannot be used after an error. */
export interface Watch<Message = Event> {
  next(deadline: number, latest?: number): Promise<Message>;
  close(): void;
}

/** One host. */
export class Host {
  /** Whether the last attempt has ended without an answer. */
  isSilent = false;
  isClosed = false;
  /** Each cancels an attempt that waits, which could keep a closed client's process running for hours. */
  readonly #waits = new Set<() => void>();
  readonly #connect: () => Transport;
  readonly #transport: Transport;
  readonly #usesFetch: boolean;
  /** A second connection, on which a probe does not wait behind large calls. */
  #aside?: Transport;
  readonly #tunnel: Tunnel | undefined;
  readonly #uplink: Uplink;
  #stream?: Stream;
  /** The token that has opened the stream. */
  #streamToken?: Token;
  #failedAt = -Infinity;
  #answeredAt = -Infinity;
  #probedAt = -Infinity;
  /** When a part of a large reply has last arrived. */
  #busyAt = -Infinity;
  #probing?: AbortController;

  constructor(
    readonly address: string,
    url: string,
    transport: ((baseUrl: string) => Transport) | undefined,
    tunnel: Tunnel | undefined,
    uplink: Uplink,
  ) {
    const fetch = withProgress(() => (this.#busyAt = performance.now()), tunnel?.fetch);
    this.#connect = () => transport?.(url) ?? fetchTransport(url, fetch);
    [this.#transport, this.#usesFetch, this.#tunnel, this.#uplink] = [this.#connect(), !transport, tunnel, uplink];
  }

  /** Whether requests go through a socket, which checks its connection itself. */
  get hasSocket(): boolean {
    return this.#tunnel?.socket !== undefined;
  }

  locate(machine: string, token: Token, attempt: Attempt): Promise<Messages["MachineLocation"]> {
    return this.#unary(methods.locate, { machine }, token, attempt);
  }

  send(call: Call, streamed: boolean, token: Token, attempt: Attempt): Promise<CallReply> {
    const { length } = (call.write ?? call.read).payload;
    const counted = length < LARGE_BYTES ? 0 : length;
    this.#uplink.bytes += counted;
    return this.#send(call, streamed, token, attempt).finally(() => (this.#uplink.bytes -= counted));
  }

  #send(call: Call, streamed: boolean, token: Token, attempt: Attempt): Promise<CallReply> {
    const message = call.write ?? call.read;
    // The calls of a stream have no headers of their own. A host runs only so many of them at a time, so those that
    // wait would block the others.
    if (!streamed || attempt.header || attempt.waits || message.payload.length > STREAMED_BYTES_MAX) {
      return this.#unary(call.write ? methods.clientRequest : methods.clientQuery, message, token, attempt);
    }
    return this.#attempt(attempt, (signal, deadline) => {
      if (!this.#stream || this.#stream.hasEnded || this.#streamToken !== token) {
        this.#stream?.retire();
        [this.#stream, this.#streamToken] = [new Stream(this.address, this.#transport, token.header()), token];
      }
      return this.#stream.send(call, deadline, signal);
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
    return performance.now() - this.#failedAt < REMEMBERED_MS;
  }

  answers(): boolean {
    return performance.now() - this.#answeredAt < REMEMBERED_MS;
  }

  /** Whether a probe that is younger than `ageMs` waits for its answer. */
  isProbing(ageMs: number): boolean {
    return this.#probing !== undefined && performance.now() - this.#probedAt < ageMs;
  }

  /** Begins a probe, unless the host answers, or another probe is running or has begun within `intervalMs`. */
  probe(intervalMs: number): void {
    if (this.isClosed || this.#probing || this.answers() || performance.now() - this.#probedAt < intervalMs) return;
    [this.#probing, this.#probedAt] = [new AbortController(), performance.now()];
    void this.#answersWithin(this.#transport, PROBE_TIMEOUT_MS, this.#probing.signal).then((answers) => {
      this.#probing = undefined;
      if (answers) this.#note(true);
    });
  }

  /** Ends the connections that belong to a user. */
  changeUser(): void {
    this.#stream?.close();
    this.#tunnel?.renew();
  }

  close(): void {
    this.isClosed = true;
    for (const cancel of this.#waits) cancel();
    this.#probing?.abort();
    this.#stream?.close();
  }

  #open<Message>(method: DescMethod, asked: {}, header: Headers): Watch<Message> {
    const canceler = new AbortController();
    const messages = this.#messages(method as DescMethodStreaming, asked, header, canceler.signal);
    const next = async () => (await messages.next()).value as Message;
    return {
      next: (deadline, latest) => this.#attempt({ deadline, latest, signal: canceler.signal, header }, next),
      close: () => canceler.abort(),
    };
  }

  async *#messages(method: DescMethodStreaming, asked: {}, header: Headers, signal: AbortSignal) {
    const stream = await this.#transport.stream(method, signal, 0, header, only(asked));
    for await (const message of stream.message) yield message;
    throw new ConnectError("the stream has ended", Code.Unavailable);
  }

  #unary<T>(method: DescMethod, request: {}, token: Token, attempt: Attempt): Promise<T> {
    return this.#attempt(attempt, async (signal, deadline) => {
      const [timeoutMs, header] = [Math.max(1, Math.floor(deadline - performance.now())), token.header(attempt.header)];
      // Connect's own timer would also end a response that is still arriving.
      if (this.#usesFetch) header.set("connect-timeout-ms", `${timeoutMs}`);
      const reply = this.#transport.unary(method as DescMethodUnary, signal, this.#usesFetch ? 0 : timeoutMs, header, request);
      return (await reply).message as T;
    });
  }

  #note(isAnswered: boolean): void {
    [this.#answeredAt, this.isSilent] = [isAnswered ? performance.now() : -Infinity, !isAnswered];
  }

  /** Sends a request that needs no token. Any answer will do. */
  #answersWithin(transport: Transport, limitMs: number, signal: AbortSignal): Promise<boolean> {
    const check = (signal: AbortSignal) => transport.unary(healthCheck as DescMethodUnary, signal, 0, undefined, {});
    return this.#until({ deadline: performance.now() + limitMs, signal, header: undefined }, check).then(() => true, isAnswer);
  }

  /**
   * While large calls may still be on their way, an attempt is given up only if the host is gone and there is
   * another. An attempt that waits probes a single host too, since only a request makes a socket notice a silence.
   */
  async #attempt<T>(attempt: Attempt, run: (signal: AbortSignal, deadline: number) => Promise<T>): Promise<T> {
    const allowanceMs = attempt.waits ? Infinity : this.#uplink.bytes / BYTES_PER_MS;
    const deadline = Math.min(attempt.latest ?? attempt.deadline, attempt.deadline + allowanceMs);
    const isWatched = deadline > attempt.deadline && (attempt.waits || !this.#uplink.hasOneHost);
    const watch = isWatched ? new AbortController() : undefined;
    const gone = watch && this.#gone(attempt, watch.signal);
    try {
      const answer = await this.#until({ ...attempt, deadline }, (signal) => run(signal, deadline), gone);
      this.#note(true);
      return answer;
    } catch (error) {
      if (!attempt.signal?.aborted) this.#note(isAnswer(error as TelegraftError));
      throw error;
    } finally {
      watch?.abort();
    }
  }

  /** Resolves when the host has left a probe unanswered for an attempt's time. That tells it from a slow link. */
  async #gone({ deadline, waits }: Attempt, signal: AbortSignal): Promise<void> {
    const limitMs = deadline - performance.now();
    const intervalMs = limitMs / 4;
    for (;;) {
      await sleep(intervalMs, signal);
      if (signal.aborted) return;
      // Thousands of calls may wait at one host, so one answer counts for all of them.
      if ((this.hasSocket && !waits) || performance.now() - this.#answeredAt < intervalMs) continue;
      if (await this.#answersWithin((this.#aside ??= this.#connect()), limitMs, signal)) this.#note(true);
      else if (!this.hasSocket) return;
    }
  }

  /** Ends an attempt at its deadline, whatever the transport does: a paused host neither answers nor closes the connection. */
  async #until<T>(attempt: Attempt, run: (signal: AbortSignal) => Promise<T>, gone?: Promise<void>): Promise<T> {
    const { deadline, latest = deadline, signal } = attempt;
    const canceler = new AbortController();
    const ended = new Promise<never>((_, reject) => (canceler.signal.onabort = () => reject(canceler.signal.reason)));
    const cancel = () => canceler.abort(new ConnectError("the call was canceled", Code.Canceled));
    const expire = () => canceler.abort(new ConnectError("no answer in time", Code.DeadlineExceeded));
    const expireUnlessBusy = () => {
      const busyAt = this.#tunnel?.socket?.busyAt ?? this.#busyAt;
      const leftMs = Math.min(latest, busyAt + BUSY_MS) - performance.now();
      if (leftMs > 0) timer = setTimeout(expireUnlessBusy, leftMs);
      else expire();
    };
    let timer = setTimeout(expireUnlessBusy, deadline - performance.now());
    void gone?.then(expire);
    signal?.addEventListener("abort", cancel);
    if (attempt.waits) this.#waits.add(cancel);
    try {
      if (signal?.aborted) cancel();
      return await (signal?.aborted ? ended : Promise.race([ended, run(canceler.signal)]));
    } catch (failure) {
      throw failure instanceof TelegraftError ? failure : ofFailure(failure, this.address);
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", cancel);
      this.#waits.delete(cancel);
    }
  }
}

async function* only<T>(message: T) {
  yield message;
}
