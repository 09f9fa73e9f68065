// The live reads of one client on one machine: their one stream, and when it is opened again (docs/clients/live.md).

import { Code } from "@connectrpc/connect";
import { canceled, failed, isTransient, TelegraftError } from "./error.js";
import { PAUSES_MS } from "./host.js";
import { Place } from "./place.js";
import { type Asked, type Edit, type LiveRead, LOADING, type LiveState, Read } from "./read.js";
import type { Source } from "./subscription.js";
import type { Token } from "./token.js";
import { sleep, unlessAborted } from "./wait.js";
import { onWake } from "./wake.js";
import type { CallReply, LiveResults } from "./wire.js";

/** A host sends a message at least every 25 s. */
const SILENCE_MS = 35_000;
/** The pause after a refusal that only a change elsewhere can end, such as a new grant. */
const REFUSED_PAUSE_MS = 10_000;

/** Ends a call of `synced`. */
type Waiter = (error?: TelegraftError) => void;

/** A write that is shown before the results include it. */
interface Expected {
  edits: Edit[];
  /** Its index is higher than this one. */
  after: bigint;
  /** Known once it has returned. */
  index?: bigint;
  /** Resolves when it has returned or failed. */
  settled: Promise<void>;
}

/** What the attempts since the last working stream have in common. */
interface Attempts {
  /** When the reads count as failed. */
  deadline: number;
  limitMs: number;
  wasRefused: boolean;
}

/** The live reads of a client. It has a stream and timers only while one of them has a listener. */
export class LiveSet {
  readonly #machine: string;
  #source: Source;
  readonly #reads = new Map<string, Read>();
  readonly #waiters = new Set<Waiter>();
  readonly #expected = new Set<Expected>();
  readonly #place: Place;
  /** The reads of the newest stream, in the order of its request. */
  #streamed: Read[] = [];
  /** Where their results hold. */
  #index = 0n;
  #origin = "";
  /** Ends the current stream, or the pause after it. Absent while there is neither. */
  #turn?: AbortController;
  /** Changes wait for a stream's first message, because a steady flow of them would otherwise let no stream begin. */
  #isOpening = false;
  #isReviewDue = false;
  #pauseMs = PAUSES_MS[0];

  constructor(machine: string, source: Source) {
    [this.#machine, this.#source, this.#place] = [machine, source, new Place(source.hosts, source.first)];
  }

  store<Reply>(asked: Asked): LiveRead<Reply> {
    const key = `${asked.method} ${asked.payload.join()}`;
    const get = () => (this.#reads.get(key)?.state ?? LOADING) as LiveState<Reply>;
    const subscribe: LiveRead<Reply>["subscribe"] = (listener) => {
      const read = this.#reads.get(key) ?? new Read(asked);
      const notify = () => listener(get());
      this.#reads.set(key, read);
      this.#reviewSoon();
      notify();
      read.listeners.add(notify);
      return () => {
        read.listeners.delete(notify);
        this.#reviewSoon();
      };
    };
    return { key, get, subscribe };
  }

  /** Resolves when each read that has a listener has a result that reflects the client's index. */
  synced(timeoutMs: number, signal: AbortSignal | undefined): Promise<void> {
    return new Promise((resolve, reject) => {
      if (signal?.aborted || this.#source.isCanceled()) return reject(canceled("wait"));
      if (this.#isSynced()) return resolve();
      const waiter: Waiter = (error) => {
        this.#waiters.delete(waiter);
        clearTimeout(timer);
        signal?.removeEventListener("abort", cancel);
        if (error) reject(error);
        else resolve();
      };
      const cancel = () => waiter(canceled("wait"));
      const expire = () => waiter(failed("the live reads have not caught up in time", Code.DeadlineExceeded, "no"));
      const timer = setTimeout(expire, timeoutMs);
      signal?.addEventListener("abort", cancel);
      this.#waiters.add(waiter);
      this.#reviewSoon();
    });
  }

  /** Shows `edits` until the results include `write`, or it has failed. */
  expect(edits: Edit[], write: Promise<CallReply>): void {
    const drop = (): void => {
      if (this.#expected.delete(expected)) this.#show([]);
    };
    const confirm = ({ index }: CallReply): void => {
      expected.index = index;
      // A write that changes no result causes no message.
      this.synced(this.#source.timeoutMs, undefined).then(drop, drop);
    };
    const expected: Expected = { edits, after: this.#source.seen.index, settled: write.then(confirm, drop) };
    this.#expected.add(expected);
    this.#show([]);
  }

  /** Forgets all results, and reads again as another user. Returns the function that tells the listeners. */
  changeUser(source: Source): () => void {
    const reads = [...this.#reads.values()];
    this.#source = source;
    this.#expected.clear();
    this.#turn?.abort();
    for (const read of reads) read.forget();
    for (const waiter of this.#waiters) waiter(canceled("wait"));
    return () => reads.forEach((read) => read.notify());
  }

  /** For `Client.close`. */
  close(): void {
    this.#turn?.abort();
  }

  #wanted(): Read[] {
    return [...this.#reads.values()].filter((read) => read.listeners.size > 0);
  }

  #unfailed(): Read[] {
    return this.#streamed.filter(({ state }) => state.status !== "failed");
  }

  #isSynced(): boolean {
    const [wanted, { index, origin }] = [this.#wanted(), this.#source.seen];
    const isRecent = this.#origin === origin && this.#index >= index;
    return wanted.every(({ state }) => isRecent && (state.status === "ready" || state.status === "rejected"));
  }

  /** All changes of one task, such as a page's rendering, cost one new stream. */
  #reviewSoon(): void {
    if (this.#isReviewDue) return;
    this.#isReviewDue = true;
    setTimeout(() => {
      this.#isReviewDue = false;
      if (!this.#turn) return void this.#run();
      const wanted = this.#wanted();
      const isSame = wanted.length === this.#streamed.length && wanted.every((read, at) => read === this.#streamed[at]);
      if (wanted.length === 0 || (!this.#isOpening && (!isSame || this.#waiters.size > 0))) this.#turn.abort();
    });
  }

  async #run(): Promise<void> {
    this.#source.subscriptions.add(this);
    // Plain requests cannot check their connection, so the stream begins again.
    const stopWaking = onWake(() => this.#place.host.hasSocket || this.#turn?.abort());
    let [source, attempts] = [this.#source, this.#newAttempts()];
    for (;;) {
      if (source !== this.#source) [source, attempts] = [this.#source, this.#newAttempts()];
      for (const [key, read] of this.#reads) if (read.listeners.size === 0) this.#reads.delete(key);
      this.#streamed = this.#wanted();
      if (this.#streamed.length === 0 || this.#source.isCanceled()) break;
      this.#turn = new AbortController();
      await this.#attempt(attempts, this.#turn.signal);
    }
    stopWaking();
    this.#turn = undefined;
    this.#source.subscriptions.delete(this);
    if (this.#source.isCanceled()) this.#fail(canceled("wait"), this.#unfailed());
    else for (const waiter of this.#waiters) waiter();
  }

  #newAttempts(): Attempts {
    const { timeoutMs, attemptTimeoutMs } = this.#source;
    return { deadline: performance.now() + timeoutMs, limitMs: attemptTimeoutMs, wasRefused: false };
  }

  /** Follows one stream to its end, and pauses if it has failed. */
  async #attempt(attempts: Attempts, signal: AbortSignal): Promise<void> {
    const { seen, tokens, timeoutMs } = this.#source;
    this.#isOpening = true;
    // Reads that have not failed yet must learn of a failure in time.
    await this.#place.choose(this.#unfailed().length > 0 ? attempts.deadline : performance.now() + timeoutMs, signal);
    if (signal.aborted) return;
    const [begun, waiters] = [performance.now(), [...this.#waiters]];
    let [token, origin]: [Token | undefined, string] = [undefined, seen.origin];
    try {
      token = await tokens.get(begun + timeoutMs, signal);
      origin = seen.origin;
      await this.#follow(token, waiters, attempts.limitMs, signal);
    } catch (failure) {
      if (!this.#isOpening) {
        Object.assign(attempts, this.#newAttempts());
        origin = this.#origin;
        // A stream that fails right after it has begun must not be opened in a tight loop.
        if (performance.now() - begun > PAUSES_MS[1]) this.#pauseMs = PAUSES_MS[0];
      } else if (performance.now() - begun >= attempts.limitMs / 2 && attempts.limitMs < SILENCE_MS) {
        attempts.limitMs *= 2;
      }
      if (signal.aborted) return;
      const error = failure instanceof TelegraftError ? failure : failed(`${failure}`, Code.Internal, "no");
      error.applied = "no";
      seen.learn(origin, error);
      // A new token gets one chance.
      const hadChance = attempts.wasRefused;
      attempts.wasRefused = tokens.replaces(token, error);
      if (!attempts.wasRefused || hadChance) await sleep(this.#moveOn(error, attempts), signal);
    }
  }

  /** The first message satisfies `waiters`, which are older than the request. Ends only by throwing. */
  async #follow(token: Token, waiters: Waiter[], limitMs: number, signal: AbortSignal): Promise<never> {
    signal.throwIfAborted();
    const { index: minIndex, origin } = this.#source.seen;
    // The indexes of results from another log mean nothing in this one.
    if (origin !== this.#origin) for (const read of this.#streamed) read.digest = undefined;
    const reads = this.#streamed.map(({ asked: { method, payload }, digest }) => ({ method, payload, digest }));
    const stream = this.#place.host.live({ machine: this.#machine, reads, minIndex, origin }, token);
    signal.addEventListener("abort", stream.close);
    try {
      const first = await stream.next(performance.now() + limitMs, performance.now() + limitMs + SILENCE_MS);
      await this.#settled(first, signal);
      signal.throwIfAborted();
      [this.#origin, this.#isOpening] = [first.origin, false];
      this.#take(first);
      for (const waiter of waiters) waiter();
      this.#reviewSoon();
      for (;;) {
        const message = await stream.next(performance.now() + SILENCE_MS);
        await this.#settled(message, signal);
        signal.throwIfAborted();
        this.#take(message);
      }
    } finally {
      stream.close();
    }
  }

  /** Waits for the writes that a message may include. Without their indexes, an edit could count twice. */
  async #settled({ index, results }: LiveResults, signal: AbortSignal): Promise<void> {
    const isChanged = ({ method }: Edit): boolean => results.some(({ read }) => this.#streamed[read].asked.method === method);
    const writes = [...this.#expected].filter(({ after, edits }) => after < index && edits.some(isChanged));
    if (writes.length > 0) await unlessAborted(Promise.all(writes.map(({ settled }) => settled)), signal);
  }

  /** Applies the edits of the expected writes. Tells the listeners of what that changes, and of `taken`. */
  #show(taken: Read[]): void {
    const edits = [...this.#expected].flatMap(({ edits }) => edits);
    const edited = [...this.#reads.values()].filter((read) => read.show(edits));
    for (const read of new Set([...taken, ...edited])) read.notify();
  }

  /** No listener runs before all reads have their new results. */
  #take({ index, results }: LiveResults): void {
    this.#index = index;
    this.#source.seen.observe(index, this.#origin);
    for (const result of results) this.#streamed[result.read].take(result, index, this.#place.host.address);
    for (const write of this.#expected) if (write.index !== undefined && write.index <= index) this.#expected.delete(write);
    this.#show(results.map(({ read }) => this.#streamed[read]));
    if (this.#waiters.size > 0 && this.#isSynced()) for (const waiter of this.#waiters) waiter();
  }

  /** Leaves the host, and tells the reads of a failure that lasts. Returns the pause before the next attempt. */
  #moveOn(error: TelegraftError, attempts: Attempts): number {
    // Every host would refuse the same caller.
    const isOfCaller = error.code === Code.Unauthenticated || error.code === Code.PermissionDenied;
    if (error.reason !== "OTHER_ORIGIN" && !isOfCaller) this.#place.leave(this.#place.host);
    this.#isOpening = error.reason === "OTHER_ORIGIN" || isTransient(error);
    if (!this.#isOpening) {
      this.#fail(error, this.#streamed);
      this.#reviewSoon();
      return REFUSED_PAUSE_MS;
    }
    if (performance.now() >= attempts.deadline && this.#unfailed().length > 0) this.#fail(error, this.#unfailed());
    const pauseMs = (this.#pauseMs * (1 + Math.random())) / 2 + (error.retryDelayMs ?? 0);
    this.#pauseMs = Math.min(this.#pauseMs * 2, PAUSES_MS[1]);
    return pauseMs;
  }

  #fail(error: TelegraftError, reads: Read[]): void {
    for (const read of reads) read.fail(error);
    for (const waiter of this.#waiters) waiter(error);
    for (const read of reads) read.notify();
  }
}
