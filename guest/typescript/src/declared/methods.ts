// `command` and `query`: a method's function, with the declaration from which the build derives its messages.

import type { Context } from "../context.js";
import type { Store } from "../store.js";
import type { StreamFunctions } from "../streams.js";
import type { Selection, Surplus, Without } from "../types.js";
import type { Declaration } from "./shapes.js";
import { messageOf, type DeclaredMessage, type Given, type Infer, type Replies, type Requests, type Stream } from "./v.js";

/** An HTTP request: `telegraft.route.v1.RouteRequest`. */
export interface RouteRequest {
  method: string;
  path: string;
  params: Record<string, string>;
  query: Record<string, string>;
  rawQuery: string;
  headers: Record<string, string>;
  body: Uint8Array;
}

/** The fields of a `telegraft.route.v1.RouteResponse`. */
export interface RouteResponse {
  status?: number | bigint | null;
  contentType?: string | null;
  headers?: Record<string, string> | null;
  body?: Uint8Array | null;
}

type Run<S, Input, Reply> = (store: S, context: Context, input: Input) => Reply;
type InputOf<I> = I extends "route" ? RouteRequest : Infer<I>;
type ReplyOf<O> = O extends Stream ? Selection : Given<O>;
type Exactly<Reply, Wanted> = NoInfer<Without<Surplus<Reply, Wanted>>>;
type Steps<S, I, O, Cursor> = StreamFunctions<S, Infer<I extends Requests<infer D> ? D : I>, Given<O extends Replies<infer D> ? D : O>, Cursor>;

/** The type of `command` and `query`, for a module's store. */
export interface Declare<S> {
  /** Declares a method's input. Its reply follows from what the function returns. */
  <I extends DeclaredMessage | "route", R extends I extends "route" ? RouteResponse | void : unknown>(
    input: I,
    run: Run<S, InputOf<I>, R> & NoInfer<I extends "route" ? Exactly<R, RouteResponse> : unknown>,
  ): Run<S, InputOf<I>, R>;
  /** Declares a stream: with `v.requests` as its input, with `v.replies` as its reply, or with both. */
  <I extends DeclaredMessage | Requests, O extends (I extends Requests ? DeclaredMessage : never) | Replies, Cursor = undefined>(
    input: I,
    reply: O,
    functions: Steps<S, NoInfer<I>, NoInfer<O>, Cursor>,
  ): Steps<S, I, O, Cursor>;
  /** Declares a method's input, and its reply or the messages of its subscription. */
  <I extends DeclaredMessage, O extends DeclaredMessage | Stream, R extends ReplyOf<O> | void>(
    input: I,
    reply: O,
    run: Run<S, Infer<I>, R> & Exactly<R, ReplyOf<O>>,
  ): Run<S, Infer<I>, R>;
}

const declarations = new WeakMap<object, Declaration>();

/** Undefined for a function that is not from `command` or `query`. */
export function declarationOf(run: object): Declaration | undefined {
  return declarations.get(run);
}

function declareStream(isQuery: boolean, input: unknown, reply: unknown, functions: unknown): object {
  if (typeof functions !== "object" || functions === null || (reply as Stream | undefined)?.$stream) {
    throw new Error("a stream takes its input, its reply, and then its functions: command(v.requests({}), v.replies({}), { message(…) {} })");
  }
  const requests = (input as Requests).$requests;
  const replies = (reply as Replies | undefined)?.$replies;
  // Two methods may share their functions.
  const own = { ...functions };
  declarations.set(own, {
    isQuery,
    input: messageOf(requests ?? input),
    reply: messageOf(replies ?? reply),
    isStream: false,
    streamsRequests: requests !== undefined,
    streamsReplies: replies !== undefined,
  });
  return own;
}

function declare(isQuery: boolean, input: unknown, ...rest: unknown[]): object {
  if ((input as Requests | undefined)?.$requests || (rest[0] as Replies | undefined)?.$replies) {
    return declareStream(isQuery, input, rest[0], rest[1]);
  }
  const [run, reply] = rest.toReversed();
  if (typeof run !== "function" || rest.length > (input === "route" ? 1 : 2)) {
    throw new Error("a method takes its input, perhaps its reply, and then its function: command({}, (store, context, input) => …)");
  }
  const stream = (reply as Stream | undefined)?.$stream;
  if (stream && !isQuery) {
    throw new Error("only a query can have a stream with v.stream, which is a subscription. For other streams, use v.replies");
  }
  // The function itself costs no further call, and keeps its place in stacks. But two methods may share it.
  const own: object = declarations.has(run) ? (...all: unknown[]): unknown => run(...all) : run;
  const declared = rest.length > 1 ? (stream ?? messageOf(reply)) : undefined;
  declarations.set(own, input === "route" ? { isQuery, input } : { isQuery, input: messageOf(input), reply: declared, isStream: Boolean(stream) });
  return own;
}

/** Declares a write. */
export const command = declare.bind(undefined, false) as Declare<Store>;

/** Declares a read, or a subscription. */
export const query = declare.bind(undefined, true) as Declare<Store>;

/** Makes a read linearizable, whatever its clients ask for: `linearizable(query(…))`. */
export function linearizable<Read extends object>(read: Read): Read {
  const declaration = declarations.get(read);
  if (!declaration?.isQuery) {
    throw new Error("only a read can be declared linearizable: linearizable(query({ … }, function))");
  }
  declarations.set(read, { ...declaration, isLinearizable: true });
  return read;
}
