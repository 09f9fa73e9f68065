// One live read: what a page sees of it, and how results and failures change that.

import { Code } from "@connectrpc/connect";
import { failed, ofCallFailure, type TelegraftError } from "./error.js";
import type { LiveResult } from "./wire.js";

/** The state of a live read. It is the same object until it changes. `index` is where in the log the result arose. */
export type LiveState<Reply> =
  /** No result has arrived yet. */
  | { status: "loading"; value?: undefined; error?: undefined; index?: undefined }
  | { status: "ready"; value: Reply; error?: undefined; index: bigint }
  /** The result is a rejection. The read stays live. */
  | { status: "rejected"; value?: undefined; error: TelegraftError; index: bigint }
  /** Hosts refuse the stream, or none has answered within `timeoutMs`. `value` is the last. Attempts go on. */
  | { status: "failed"; value?: Reply; error: TelegraftError; index?: bigint };

/** A store, also for Svelte. The read is live while it has a listener. Its functions need no `this`. */
export interface LiveRead<Reply> {
  /** Equal for equal methods and requests. Such reads of one client share their state. */
  readonly key: string;
  get(): LiveState<Reply>;
  /** Calls `listener` at once, and after each change. Returns the function that ends this. */
  subscribe(listener: (state: LiveState<Reply>) => void): () => void;
}

export const LOADING: LiveState<never> = Object.freeze({ status: "loading" });

/** A method with its request. */
export interface Asked {
  method: string;
  payload: Uint8Array;
  decode(reply: Uint8Array): unknown;
}

/** What a write is expected to do to the results of a method. */
export interface Edit {
  method: string;
  /** Changes a copy of the reply to `request`. */
  apply(reply: unknown, request: Uint8Array): void;
}

/** What equal live reads share. */
export class Read {
  readonly listeners = new Set<() => void>();
  state: LiveState<unknown> = LOADING;
  /** Of the result in `state`. Without it, a host sends the result again. */
  digest?: Uint8Array;
  /** The reply as the host has sent it, and the edits that `state` has in addition. */
  #payload: Uint8Array = new Uint8Array();
  #edits: Edit[] = [];

  constructor(readonly asked: Asked) {}

  take({ digest, payload, failure }: LiveResult, index: bigint, address: string): void {
    [this.digest, this.#payload, this.#edits] = [digest, payload, []];
    if (failure) {
      const error = Object.assign(ofCallFailure(failure, address), { applied: "no" });
      this.state = { status: "rejected", error, index };
      return;
    }
    try {
      this.state = { status: "ready", value: this.asked.decode(payload), index };
    } catch (error) {
      this.state = { status: "rejected", error: failed(`the reply: ${error}`, Code.Internal, "no"), index };
    }
  }

  /** Shows the result with these edits, and no others. Returns whether the state has changed. */
  show(all: Edit[]): boolean {
    const { state } = this;
    if (state.status === "loading" || state.status === "rejected" || state.value === undefined) return false;
    const edits = all.filter(({ method }) => method === this.asked.method);
    if (edits.length === this.#edits.length && edits.every((edit, at) => edit === this.#edits[at])) return false;
    // Fields of bytes are views of what is decoded.
    const value = this.asked.decode(new Uint8Array(this.#payload));
    for (const edit of edits) reporting(() => edit.apply(value, this.asked.payload));
    [this.state, this.#edits] = [{ ...state, value }, edits];
    return true;
  }

  forget(): void {
    [this.state, this.digest, this.#payload, this.#edits] = [LOADING, undefined, new Uint8Array(), []];
  }

  fail(error: TelegraftError): void {
    this.digest = undefined;
    this.state = { status: "failed", value: this.state.value, error, index: this.state.index };
  }

  notify(): void {
    for (const listener of [...this.listeners]) if (this.listeners.has(listener)) reporting(listener);
  }
}

/** Runs a function of the page. Its error is reported like that of an event's listener, and others still get their turn. */
function reporting(run: () => void): void {
  try {
    run();
  } catch (error) {
    queueMicrotask(() => {
      throw error;
    });
  }
}
