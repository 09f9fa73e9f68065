// The results of calls, and the callbacks that ask for them.
//
// The value of a callback is JSON: `value` is the author's (see `values.ts`), `method` is the path of a machine's method, which
// gives the reply its type, and `inParts` says that the handler takes an `HttpPart`.

import type { DescMessage } from "@bufbuild/protobuf";

import { decode } from "./decode.js";
import { CallResultSchema } from "./descriptors.js";
import { STATUS_CODES, type StatusCode } from "./failure.js";
import { HttpResponse } from "./http.js";
import { HttpPart } from "./parts.js";
import type { Callback } from "./store.js";
import { toBytes, utf8 } from "./utf8.js";
import { pack, unpack } from "./values.js";

export { STATUS_CODES };

/** Why a call has no response or reply. */
export interface CallError {
  /** The code of the other machine's rejection, or the host's. */
  code: StatusCode;
  message: string;
  /** Whether the request may have arrived, or the write may have been applied. If not, it never will. */
  mayHaveArrived: boolean;
}

interface Ended {
  /** The call's number in its machine. */
  id: bigint;
  /** How often the handler has failed before with this result. */
  failures: number;
}

/** How an HTTP call has ended: with a response of any status, or with an error. */
export type HttpResult = Ended & ({ response: HttpResponse; error?: undefined } | { response?: undefined; error: CallError });

export type ReplyOrError<Reply> = Ended & ({ reply: Reply; error?: undefined } | { reply?: undefined; error: CallError });

/** The outcome in a `telegraft.v1.CallResult`. */
export interface Outcome {
  response?: { status: number; headers: { name: string; value: string }[]; body: Uint8Array };
  reply?: Uint8Array;
  failure?: { code: number; message: string; mayHaveArrived: boolean };
  part?: Uint8Array;
}

/** What a handler takes, unless that is an `HttpResult`. */
export interface ResultKind {
  method?: string;
  inParts?: true;
}

export function callbackFor(handler: string, value: unknown, kind: ResultKind): Callback {
  return { handler, value: toBytes(utf8(JSON.stringify({ ...kind, value: value === undefined ? value : pack(value) }))) };
}

export function contentOfCallback({ value }: Callback): { value: unknown } & ResultKind {
  const content = JSON.parse(new TextDecoder().decode(value) || "{}");
  return { value: unpack(content.value), method: content.method, inParts: content.inParts };
}

/** The handler's name in a `telegraft.v1.CallResult`, and its arguments. `replyOf` finds the type of a method's reply. */
export function readResult(bytes: Uint8Array, replyOf: (method: string) => DescMessage): { handler: string; value: unknown; result: object } {
  const decoded = decode(CallResultSchema, bytes) as Ended & Callback & Outcome & { offset: bigint };
  const { id, failures, handler, response, reply = new Uint8Array(), failure, part = new Uint8Array(), offset } = decoded;
  const { value, method = "", inParts } = contentOfCallback(decoded);
  if (inParts && !response && !failure) {
    return { handler, value, result: new HttpPart(offset === 0n, part) };
  }
  let outcome;
  if (failure) {
    outcome = { error: { code: STATUS_CODES[failure.code] ?? "UNKNOWN", message: failure.message, mayHaveArrived: failure.mayHaveArrived } };
  } else if (response) {
    outcome = { response: new HttpResponse(response.status, response.headers, response.body) };
  } else {
    outcome = { reply: decode(replyOf(method), reply) };
  }
  const result = { id, failures, ...outcome };
  return { handler, value, result: inParts ? lastPart(result as HttpResult, offset) : result };
}

/** The part that ends a call. After an error, the earlier parts stay the beginning of one response. */
function lastPart(result: HttpResult, offset: bigint): HttpPart {
  const { response } = result;
  return new HttpPart(response !== undefined && offset === 0n, response?.ok ? response.body : new Uint8Array(), result);
}

/** How `Module.dropMachine` has ended. */
export type DropResult = ReplyOrError<object>;
