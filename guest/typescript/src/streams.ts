// The steps of a stream (`proto/telegraft/v1/streams.proto`), and what a module's functions can do in them.
//
// The cursor that the host keeps has one byte that says whether the stream polls, and then the author's cursor as JSON (see
// `values.ts`). A stream outlives a swap of its module, so later libraries must read this format.

import type { DescMessage } from "@bufbuild/protobuf";

import type { Context } from "./context.js";
import { StreamStepResultSchema } from "./descriptors.js";
import { encode } from "./encode.js";
import { UsageError } from "./failure.js";
import { toBytes, utf8 } from "./utf8.js";
import { pack, unpack } from "./values.js";

/** The kinds of steps, by their numbers in `telegraft.v1.StreamStep`. Each is also the name of its function. */
export const STEP_KINDS = ["message", "end", "poll"] as const;

export type StepKind = (typeof STEP_KINDS)[number];

/** A `telegraft.v1.StreamStep`. */
export interface StreamStep {
  method: string;
  kind: number;
  message: Uint8Array;
  cursor: Uint8Array;
}

/** A `telegraft.v1.StreamStepResult`. */
export interface StreamStepResult {
  messages: Uint8Array[];
  cursor: Uint8Array;
  polls: boolean;
  finishes: boolean;
}

/** The host's limit. */
const CURSOR_BYTES_MAX = 64 << 10;

/** The module's side of a stream, during one step. */
export interface Responder<Message, Cursor = undefined> {
  /**
   * All that the stream keeps from one step to the next. Assign it, or change it in place. It has at most 64 KiB of plain objects,
   * arrays, primitives, Uint8Array and Date. After a swap of the module, it is the cursor that the earlier version has left.
   */
  cursor: Cursor;
  /** Sends a message to the client, if this step succeeds. */
  send(message: Message): void;
  /** Has the host run the function `poll` after this step, and again whenever its data or the cursor changes. */
  poll(): void;
  /** Undoes `poll`. A stream ends when it does not poll and the client has no further message. */
  stopPolling(): void;
  /** Ends the stream after the messages of this step. */
  finish(): void;
}

/** The functions of a method that streams, unless it is a subscription. If one throws, the stream ends with that failure. */
export interface StreamFunctions<Store, Request, Message, Cursor = undefined> {
  /** The cursor with which each stream begins. */
  cursor?: Cursor;
  /** Runs for each message of the client. */
  message(store: Store, context: Context, request: Request, stream: Responder<Message, NoInfer<Cursor>>): void;
  /** Runs after the client's last message. Only for a method that streams its requests. */
  end?(store: Store, context: Context, stream: Responder<Message, NoInfer<Cursor>>): void;
  /** Runs as a live read while the stream polls, even if the method is a write. */
  poll?(store: Store, context: Context, stream: Responder<Message, NoInfer<Cursor>>): void;
}

export type AnyStreamFunctions = StreamFunctions<unknown, unknown, unknown, unknown>;

/** Returns what an author has given for the streaming method with this key, or throws if that is not `StreamFunctions`. */
export function checkedStreamFunctions(key: string, given: unknown, streamsRequests: boolean): AnyStreamFunctions {
  const names: string[] = streamsRequests ? [...STEP_KINDS] : ["message", "poll"];
  const functions = given as AnyStreamFunctions | undefined;
  const isKnown = ([name, part]: [string, unknown]): boolean => name === "cursor" || (names.includes(name) && typeof part === "function");
  if (typeof functions?.message !== "function" || !Object.entries(functions).every(isKnown)) {
    const optional = streamsRequests ? "the functions `end` and `poll`" : "the function `poll`";
    const subscription = streamsRequests ? "" : ". A subscription needs the fields `string after` and `string position`";
    throw new Error(`${key} is a stream: give an object with the function \`message\`, and perhaps \`cursor\` and ${optional}${subscription}`);
  }
  return functions;
}

function jsonOf(cursor: unknown): string {
  return cursor === undefined ? "" : JSON.stringify(pack(cursor));
}

/** Collects the result of one step. */
export class StepResponder implements Responder<unknown, unknown> {
  cursor: unknown;
  readonly #output: DescMessage;
  readonly #canPoll: boolean;
  readonly #messages: Uint8Array[] = [];
  #polls: boolean;
  #finishes = false;

  /** `hostCursor` is the cursor of the previous step's result, and empty in the first step. */
  constructor(functions: AnyStreamFunctions, output: DescMessage, hostCursor: Uint8Array) {
    // The first cursor is copied, so that a stream in a native test cannot change that of later streams.
    const json = hostCursor.length === 0 ? jsonOf(functions.cursor) : new TextDecoder().decode(hostCursor.subarray(1));
    this.cursor = json === "" ? undefined : unpack(JSON.parse(json));
    this.#output = output;
    this.#canPoll = functions.poll !== undefined;
    // The version before a swap may have had a function `poll`.
    this.#polls = hostCursor[0] === 1 && this.#canPoll;
  }

  send(message: unknown): void {
    this.#messages.push(encode(this.#output, message));
  }

  poll(): void {
    if (!this.#canPoll) {
      throw new UsageError("this stream cannot poll: add the function `poll` beside `message`");
    }
    this.#polls = true;
  }

  stopPolling(): void {
    this.#polls = false;
  }

  finish(): void {
    this.#finishes = true;
  }

  /** The encoded `StreamStepResult`. */
  result(): Uint8Array {
    const cursor = toBytes((this.#polls ? "\x01" : "\x00") + utf8(jsonOf(this.cursor)));
    if (cursor.length > CURSOR_BYTES_MAX) {
      throw new UsageError(`the cursor of a stream has at most ${CURSOR_BYTES_MAX} bytes: keep larger data in a table`);
    }
    return encode(StreamStepResultSchema, { messages: this.#messages, cursor, polls: this.#polls, finishes: this.#finishes });
  }
}
