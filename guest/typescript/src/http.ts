// The requests of HTTP calls, and their responses.

import { UsageError } from "./failure.js";
import type { HostRequest } from "./store.js";
import { toBytes, utf8 } from "./utf8.js";

/** The header by which a request tells the host its name. It is not sent. */
export const NAME_HEADER = "telegraft-call-name";

/** A header's value that the host fills in; see `secret`. */
export class Secret {
  readonly name: string;
  readonly prefix: string;

  constructor(name: string, prefix: string) {
    this.name = name;
    this.prefix = prefix;
  }

  toString(): never {
    throw new UsageError('a secret can only be the whole value of a header: write secret(name, "Bearer ") for a prefix');
  }

  toJSON(): never {
    return this.toString();
  }
}

/** The operator's secret of this name, as the value of a header: `authorization: secret("payments", "Bearer ")`. */
export function secret(name: string, prefix = ""): Secret {
  return new Secret(name, prefix);
}

/** When a request is sent again: after a failed connection, a timeout, or the status 408, 429, 500, 502, 503 or 504. */
export interface Retry {
  /** Maximum number of attempts. By default there is none. */
  attempts?: number;
  /** The pause after the first attempt (1 s). It doubles with each further one, up to `pauseMaxMs` (5 minutes). */
  firstPauseMs?: number;
  pauseMaxMs?: number;
  /** The time after the write from which no attempt begins (24 hours). */
  giveUpAfterMs?: number;
  /** Further statuses that are retried. */
  statuses?: readonly number[];
}

/** The content of a request or a response. */
export interface Content {
  /** At most 1 MiB. A text is sent as UTF-8. */
  body?: string | Uint8Array;
  /** A body in JSON, with its Content-Type. A BigInt becomes a number. */
  json?: unknown;
}

export interface HttpRequest extends Content {
  /** By default POST if there is a body, and otherwise GET. */
  method?: string;
  url: string;
  /** The host adds `Idempotency-Key`, unless it is among them. */
  headers?: Readonly<Record<string, string | Secret>>;
  /** How long the server may be silent, before its response and within it (30 s); at most 5 minutes. */
  timeoutMs?: number;
  retry?: Retry;
  /** For `cancelCall`: 1 to 256 bytes. The server does not get it. */
  name?: string;
}

/** Headers and a body. */
export class HttpMessage {
  /** By their names in lowercase. The values of a repeated name are joined by commas. */
  readonly headers = new Map<string, string>();
  readonly body: Uint8Array;

  constructor(headers: { name: string; value: string }[], body: Uint8Array) {
    for (const { name, value } of headers) {
      const before = this.headers.get(name.toLowerCase());
      this.headers.set(name.toLowerCase(), before === undefined ? value : `${before}, ${value}`);
    }
    this.body = body;
  }

  /** The body, read as UTF-8. */
  text(): string {
    return new TextDecoder().decode(this.body);
  }

  /** The body, read as JSON. Throws if it is none. Nothing checks that it has the type `T`. */
  json<T = unknown>(): T {
    return JSON.parse(this.text());
  }
}

export class HttpResponse extends HttpMessage {
  readonly status: number;
  /** Whether the status is 200 to 299. */
  readonly ok: boolean;
  /** Whether an earlier attempt may have arrived. Then a failure here does not mean that the request has had no effect. */
  readonly repeated: boolean;

  constructor(status: number, headers: { name: string; value: string }[], body: Uint8Array) {
    super(headers, body);
    this.status = status;
    this.ok = status >= 200 && status < 300;
    this.repeated = this.headers.has("telegraft-repeated");
  }
}

function withoutBigInt(_key: string, value: unknown): unknown {
  if (typeof value === "bigint" && !Number.isSafeInteger(Number(value))) {
    throw new UsageError("a BigInt in `json` is too large for a number of JSON: send it as a string");
  }
  return typeof value === "bigint" ? Number(value) : value;
}

/** The bytes of a content, and its headers as the host takes them. */
export function contentOf({ body, json }: Content, given: HttpRequest["headers"] = {}): Pick<HostRequest, "headers" | "body"> {
  if (Object.prototype.toString.call(given) !== "[object Object]") {
    throw new UsageError("headers are a plain object");
  }
  const headers = Object.entries(given).map(([name, value]) =>
    value instanceof Secret
      ? { name: name.toWellFormed(), value: text("a secret's prefix", value.prefix), secret: text("a secret's name", value.name) }
      : { name: name.toWellFormed(), value: text(`the header ${name}`, value) },
  );
  if (json !== undefined) {
    if (body !== undefined) {
      throw new UsageError("give either `body` or `json`");
    }
    body = JSON.stringify(json, withoutBigInt);
    if (!headers.some(({ name }) => name.toLowerCase() === "content-type")) {
      headers.push({ name: "content-type", value: "application/json" });
    }
  }
  return { headers, body: body instanceof Uint8Array ? body : toBytes(utf8(text("a body that is no Uint8Array", body ?? ""))) };
}

function text(what: string, value: unknown): string {
  if (typeof value !== "string") {
    throw new UsageError(`${what} must be a string, not ${typeof value}`);
  }
  return value.toWellFormed();
}

function whole(what: string, value = 0, max = 0xffffffff): number {
  if (!Number.isInteger(value) || value < 0 || value > max) {
    throw new UsageError(`${what} must be a whole number from 0 to ${max}`);
  }
  return value;
}

/** A request as the host takes it. The bindings would trap on a wrong type. */
export function hostRequest({ method, url, headers, body, json, timeoutMs, retry = {}, name, ...unknown }: HttpRequest): HostRequest {
  const { attempts, firstPauseMs, pauseMaxMs, giveUpAfterMs, statuses = [], ...unknownOfRetry } = retry;
  for (const key of Object.keys(unknown)) {
    throw new UsageError(`a request has no ${key}: it has method, url, headers, body, json, timeoutMs, retry and name`);
  }
  for (const key of Object.keys(unknownOfRetry)) {
    throw new UsageError(`retry has no ${key}: it has attempts, firstPauseMs, pauseMaxMs, giveUpAfterMs and statuses`);
  }
  const content = contentOf({ body, json }, headers);
  if (name !== undefined) {
    content.headers.push({ name: NAME_HEADER, value: text("`name`", name) });
  }
  return {
    method: text("`method`", method ?? (body === undefined && json === undefined ? "GET" : "POST")),
    url: text("`url`", url),
    ...content,
    timeoutMs: whole("timeoutMs", timeoutMs),
    retry: {
      attempts: whole("retry.attempts", attempts),
      firstPauseMs: whole("retry.firstPauseMs", firstPauseMs),
      pauseMaxMs: whole("retry.pauseMaxMs", pauseMaxMs),
      giveUpAfterMs: BigInt(whole("retry.giveUpAfterMs", giveUpAfterMs, Number.MAX_SAFE_INTEGER)),
      statuses: statuses.map((status) => whole("a status", status, 999)),
    },
  };
}
