// The calls that stay open in a native test: those that wait, and streams. They follow the rules by which a host runs them.

import { fromBinary, type DescMessage } from "@bufbuild/protobuf";

import { StreamStepResultSchema, StreamStepSchema } from "../descriptors.js";
import { encode } from "../encode.js";
import { Failure } from "../failure.js";
import type { Method } from "../module.js";
import { STEP_KINDS, type StepKind, type StreamStepResult } from "../streams.js";

/** Maximum number of polls in one `receive`, so that an endless stream fails its test instead of hanging it. */
const POLLS_MAX = 10_000;

/** What a machine tells its open calls. */
export interface Observer {
  /** A write has succeeded. */
  onWrite(): void;
  /** The host has stopped serving. */
  onBreak(failure: Error): void;
}

/** A unary call that may wait; see `Machine.start`. */
export class WaitingCall<Reply> {
  #reply: Reply | undefined;
  #failure: unknown;
  #isWaiting = true;

  /** `read` returns undefined while it waits. The call is in `observers` until it has its answer. */
  constructor(read: () => Reply | undefined, observers: Set<Observer>) {
    const settle = (reply: Reply | undefined, failure?: unknown): void => {
      this.#reply = reply;
      this.#failure = failure;
      this.#isWaiting = false;
      observers.delete(observer);
    };
    const onWrite = (): void => {
      try {
        const reply = read();
        if (reply !== undefined) {
          settle(reply);
        }
      } catch (failure) {
        settle(undefined, failure);
      }
    };
    const observer: Observer = { onWrite, onBreak: (failure) => settle(undefined, failure) };
    observers.add(observer);
    onWrite();
  }

  /** Whether the call has neither a reply nor a failure yet. */
  isWaiting(): boolean {
    return this.#isWaiting;
  }

  /** The call's first answer, or undefined while it waits. Throws the `Failure` if the call has failed. */
  reply(): Reply | undefined {
    if (this.#failure) {
      throw this.#failure;
    }
    return this.#reply;
  }
}

/** Runs an encoded step as a write or as a read, and returns its encoded result. */
type StepRunner = (step: Uint8Array, isRead: boolean) => Uint8Array;

/** The client's side of a stream; see `Machine.open`. */
export class OpenStream<Request, Message> {
  readonly #method: Pick<Method, "name" | "path" | "input" | "output" | "isQuery" | "streamsRequests" | "streamsReplies">;
  readonly #run: StepRunner;
  readonly #observers: Set<Observer>;
  readonly #observer: Observer = { onWrite: () => void (this.#isPollDue = true), onBreak: (failure) => this.#close(failure) };
  /** The messages that the test has not received yet. */
  readonly #messages: Message[] = [];
  #cursor: Uint8Array = new Uint8Array();
  #polls = false;
  /** Whether the data or the cursor may have changed since the last poll. Time alone does not run a poll again. */
  #isPollDue = true;
  /** The encoded result of the last poll with the present cursor. */
  #lastPoll: Uint8Array | undefined;
  #hasClientEnded = false;
  #isClosed = false;
  #failure: unknown;

  /** The stream is in `observers` until it ends. */
  constructor(method: Method, run: StepRunner, observers: Set<Observer>) {
    this.#method = method;
    this.#run = run;
    this.#observers = observers;
    observers.add(this.#observer);
  }

  /** Sends a message, and runs its step. Throws the `Failure` that has ended the stream. */
  send(request: Request): void {
    this.#clientStep("message", encode(this.#method.input, request ?? {}));
  }

  /** Says that the client has no further message; otherwise as `send`. */
  end(): void {
    this.#clientStep("end");
  }

  /**
   * Polls until nothing changes, and returns the messages that the test has not had yet, but at most `countMax`. If the stream has
   * failed, and no message from before that is left, throws the `Failure`.
   */
  receive(countMax = Infinity): Message[] {
    for (let polls = 0; this.#canPoll() && this.#messages.length < countMax; polls += 1) {
      if (polls === POLLS_MAX) {
        throw new Error(`${this.#method.name} still changes after ${POLLS_MAX} polls: for an endless stream, call receive(count)`);
      }
      this.#step("poll");
    }
    if (this.#failure && this.#messages.length === 0) {
      throw this.#failure;
    }
    return this.#messages.splice(0, countMax);
  }

  /** Whether the stream has ended, with or without a failure. `receive` may still have messages. */
  isFinished(): boolean {
    return this.#isClosed;
  }

  #canPoll(): boolean {
    return this.#polls && this.#isPollDue && !this.#isClosed;
  }

  #clientStep(kind: StepKind, message?: Uint8Array): void {
    if (this.#isClosed || this.#hasClientEnded) {
      throw this.#failure ?? new Error(`the stream of ${this.#method.name} takes no further message`);
    }
    this.#hasClientEnded = kind === "end" || !this.#method.streamsRequests;
    this.#step(kind, message);
    if (this.#failure) {
      throw this.#failure;
    }
    if (this.#canPoll()) {
      this.#step("poll");
    }
  }

  #step(kind: StepKind, message?: Uint8Array): void {
    const step = encode(StreamStepSchema, { method: this.#method.path, kind: STEP_KINDS.indexOf(kind), message, cursor: this.#cursor });
    try {
      const result = this.#run(step, kind === "poll" || this.#method.isQuery);
      if (kind === "poll") {
        const isRepeated = this.#lastPoll !== undefined && Buffer.compare(this.#lastPoll, result) === 0;
        this.#lastPoll = result;
        this.#isPollDue = false;
        if (isRepeated) {
          return;
        }
      } else {
        this.#isPollDue = true;
      }
      this.#accept(decoded<StreamStepResult>(StreamStepResultSchema, result));
    } catch (failure) {
      this.#close(failure);
    }
  }

  #accept({ messages, cursor, polls, finishes }: StreamStepResult): void {
    const { name, output, streamsReplies } = this.#method;
    const isLast = finishes || (this.#hasClientEnded && !polls) || (!streamsReplies && messages.length > 0);
    if (isLast && !streamsReplies && messages.length !== 1) {
      throw new Failure("INTERNAL", `${name} does not stream its replies, so it must send exactly one message, not ${messages.length}`);
    }
    messages.forEach((message) => this.#messages.push(decoded(output, message)));
    if (Buffer.compare(cursor, this.#cursor) !== 0) {
      this.#cursor = cursor;
      this.#lastPoll = undefined;
      this.#isPollDue = true;
    }
    this.#polls = polls;
    if (isLast) {
      this.#close();
    }
  }

  #close(failure?: unknown): void {
    this.#isClosed = true;
    this.#failure = failure;
    this.#observers.delete(this.#observer);
  }
}

function decoded<Message>(type: DescMessage, bytes: Uint8Array): Message {
  return fromBinary(type, bytes) as Message;
}
