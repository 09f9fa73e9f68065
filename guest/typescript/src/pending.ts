// The calls of a machine in tests: how a test sees and answers them.

import type { Failure } from "./failure.js";
import { HttpMessage, contentOf, type Content } from "./http.js";
import { STATUS_CODES, type CallError, type Outcome } from "./results.js";
import type { Callback, HostRequest } from "./store.js";

/** A call as the module has made it. */
export type Made = { callback?: Callback } & (
  | { http: HostRequest; write?: undefined }
  | { http?: undefined; write: { machine: string; path: string; request: Uint8Array } }
);

/** A use of `cancelCall`. It ends only the calls before it. */
export interface Cancellation {
  canceledName: string;
}

/** What is known about a result whose handler has failed. */
export interface Retried {
  /** The time of the next attempt; undefined if the result is parked, or if there is none yet. */
  dueUs?: bigint;
  failures: number;
  /** The failure of the last attempt. */
  failure?: Failure;
}

/** A call that has not ended. Its handler has had `offset` bytes of the response in parts. */
export type Outgoing = Made & Retried & { id: bigint; madeUs: bigint; outcome?: Outcome; offset?: number };

/** What a test sees of any call. */
export interface Pending extends Retried {
  id: bigint;
  handler?: string;
  /** The value for the handler. */
  value?: unknown;
}

/** A request as a server gets it, with its `idempotency-key`. A secret appears as its name in angle brackets. */
export class ServerRequest extends HttpMessage {
  readonly method: string;
  readonly url: string;

  constructor({ method, url, headers, body }: HostRequest, key: string) {
    super(headers.map(({ name, value, secret }) => ({ name, value: secret === undefined ? value : `${value}<${secret}>` })), body);
    this.method = method;
    this.url = url;
    this.headers.set("idempotency-key", this.headers.get("idempotency-key") ?? key);
  }
}

/** The response of a server in a test. */
export interface ServerResponse extends Content {
  /** By default 200. */
  status?: number;
  headers?: Record<string, string>;
}

export function responded(response: ServerResponse): Outcome {
  return { response: { status: response.status ?? 200, ...contentOf(response, response.headers) } };
}

export function failed(code: CallError["code"], message: string, mayHaveArrived: boolean): Outcome {
  return { failure: { code: STATUS_CODES.indexOf(code), message, mayHaveArrived } };
}
