// Why a call failed, whether a write was applied, and whether a retry may succeed.

import { Code, ConnectError } from "@connectrpc/connect";
import { type CallFailure, decode } from "./wire.js";

/**
 * Whether a failed write has taken effect.
 *
 * - `no`: it has not, and it will not. Reads always have this value.
 * - `unknown`: it may have, or it still may, at most once. Calling the method again is a new write.
 * - `yes`: it has. Its reply is lost, or the read with which it answers has failed.
 */
export type Applied = "no" | "unknown" | "yes";

const OF_TRANSPORTS = [
  Code.Aborted,
  Code.Canceled,
  Code.DeadlineExceeded,
  Code.Internal,
  Code.Unavailable,
  Code.Unknown,
];

/** The reasons with which a machine refuses a call. The code may then be the module's choice. */
const REJECTIONS = ["REJECTED", "CHECK_FAILED"];

/**
 * A call that has failed, after all retries. If the module has rejected the call, `code` is the module's own, and
 * `findDetails` decodes the details that it has added.
 */
export class TelegraftError extends ConnectError {
  /** Whether any attempt of the write has taken effect. */
  applied: Applied = "unknown";
  /** The host's reason, such as `REJECTED` or `NO_LEADER`. Empty if the error is not a host's answer. */
  reason = "";
  /** What else the host said, such as `cause` and `limit`. */
  info: Record<string, string> = {};
  /** How long the host asks the client to wait. */
  retryDelayMs?: number;

  /** The inherited test would accept every `ConnectError`. */
  static override [Symbol.hasInstance](value: unknown): boolean {
    return Object.prototype.isPrototypeOf.call(TelegraftError.prototype, value as object);
  }
}

/** Reads the details of a failed attempt. Names the host in errors that are not its answer. */
export function ofFailure(failure: unknown, address: string): TelegraftError {
  const from = ConnectError.from(failure);
  const said: Partial<TelegraftError> = { details: from.details };
  for (const detail of from.details) {
    if (!("type" in detail)) continue;
    if (detail.type === "google.rpc.RetryInfo") {
      const delay = decode("RetryInfo", detail.value).retryDelay;
      said.retryDelayMs = delay && Math.max(0, Number(delay.seconds) * 1e3 + delay.nanos / 1e6);
    } else if (detail.type === "google.rpc.ErrorInfo") {
      const { domain, reason, metadata } = decode("ErrorInfo", detail.value);
      if (domain !== "telegraft") continue;
      const info = Object.fromEntries(metadata.map(({ key, value }) => [key, value]));
      const applied = info.applied === "no" || info.applied === "yes" ? info.applied : "unknown";
      Object.assign(said, { reason, info, applied });
      // All further details are the module's, even a `RetryInfo` or another `ErrorInfo`.
      if (REJECTIONS.includes(reason)) break;
    }
  }
  // A browser does not tell a page why a request has failed.
  const isHidden = "document" in globalThis && /^(Failed to fetch|Load failed|NetworkError)/.test(from.rawMessage);
  const causes = isHidden ? `: the host is down, or its web.allowed_origins lacks ${location.origin}` : "";
  const message = said.reason ? from.rawMessage : `${address}: ${from.rawMessage}${causes}`;
  return Object.assign(new TelegraftError(message, from.code, from.metadata, undefined, from.cause), said);
}

/** Like `ofFailure`, for a failure that is a part of a message. */
export function ofCallFailure(failure: CallFailure, address: string): TelegraftError {
  const error = new ConnectError(failure.message, failure.code);
  const { details } = decode("Status", failure.details);
  error.details = details.map(({ typeUrl, value }) => ({ type: typeUrl.slice(typeUrl.lastIndexOf("/") + 1), value }));
  return ofFailure(error, address);
}

/** Whether another attempt may have another result. */
export function isTransient(error: TelegraftError): boolean {
  if (REJECTIONS.includes(error.reason)) return false;
  if (["DEADLINE", "OVERLOADED", "READ_FAILED", "STOPPING"].includes(error.reason)) return true;
  if (error.reason === "SUBSCRIBER_TOO_SLOW") return true;
  if (error.reason === "WRITE_EXPIRED") return error.applied === "no";
  if (error.retryDelayMs !== undefined) return true;
  return error.reason === "" ? OF_TRANSPORTS.includes(error.code) : error.code === Code.Unavailable;
}

/** Whether the address has answered. A proxy's report that it reaches no host does not count. */
export function isAnswer(error: TelegraftError): boolean {
  return error.reason !== "" || !isTransient(error);
}

/** For a call, a subscription or a wait that the client has given up. */
export function canceled(what: string, applied: Applied = "no"): TelegraftError {
  return failed(`the ${what} was canceled, the client is closed, or its user has changed`, Code.Canceled, applied);
}

/** An error of the library itself. */
export function failed(message: string, code: Code, applied: Applied): TelegraftError {
  return told(Object.assign(new TelegraftError(message, code), { applied }));
}

/** Makes `applied` a part of the message of the error that the caller gets. */
export function told(error: TelegraftError): TelegraftError {
  error.message += { no: "", unknown: " (the write may have been applied)", yes: " (the write was applied)" }[
    error.applied
  ];
  return error;
}
