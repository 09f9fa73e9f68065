// The errors of the library.

/** The codes of gRPC, by their numbers. */
export const STATUS_CODES = [
  "OK",
  "CANCELLED",
  "UNKNOWN",
  "INVALID_ARGUMENT",
  "DEADLINE_EXCEEDED",
  "NOT_FOUND",
  "ALREADY_EXISTS",
  "PERMISSION_DENIED",
  "RESOURCE_EXHAUSTED",
  "FAILED_PRECONDITION",
  "ABORTED",
  "OUT_OF_RANGE",
  "UNIMPLEMENTED",
  "INTERNAL",
  "UNAVAILABLE",
  "DATA_LOSS",
  "UNAUTHENTICATED",
] as const;

/** In the order of `failure-code` in `wit/machine.wit`. */
export const CODES = [
  "INVALID_ARGUMENT",
  "NOT_FOUND",
  "ALREADY_EXISTS",
  "PERMISSION_DENIED",
  "FAILED_PRECONDITION",
  "OUT_OF_RANGE",
  "RESOURCE_EXHAUSTED",
  "UNIMPLEMENTED",
  "UNAUTHENTICATED",
  "ABORTED",
  "INTERNAL",
] as const;

/** The gRPC codes of a `Failure`. */
export type Code = (typeof CODES)[number];

/** The gRPC codes of a `Status`: all but OK. */
export type StatusCode = Exclude<(typeof STATUS_CODES)[number], "OK">;

/** An encoded protobuf message, as in `google.protobuf.Any`. */
export interface StatusDetail {
  typeUrl: string;
  value: Uint8Array;
}

/** A failed call: everything the entry did is rolled back, and the client gets the code and the message. */
export class Failure extends Error {
  code: Code;

  constructor(code: Code, message: string) {
    super(message);
    if (!CODES.includes(code)) {
      throw new RangeError(`${code} is not a code that a module may fail with; use one of ${CODES.join(", ")}, or throw a Status`);
    }
    this.name = "Failure";
    this.code = code;
  }
}

/** The key that marks a `Status`. With `instanceof`, every module would bundle that class, and import `replies`. */
export const STATUS_MARK = Symbol("Status");

/** Whether an error is a `Status`. An author's own subclass of `Failure` may have `details` too. */
export function isStatus(error: unknown): error is { details: StatusDetail[] } {
  return error instanceof Failure && STATUS_MARK in error;
}

/** What `wait` throws to end a read. It is made once, because the stack of an error costs fuel. */
export const NOT_YET = new Error("the read waits: do not catch this");

export type StoreErrorKind = "constraint" | "invalid" | "denied" | "too-large";

/** The store rejected a statement. */
export class StoreError extends Error {
  kind: StoreErrorKind;

  constructor(kind: StoreErrorKind, message: string) {
    super(message);
    this.name = "StoreError";
    this.kind = kind;
  }
}

/** The module has broken a rule of the library. The message has no values of a call, so clients get it too. */
export class UsageError extends TypeError {
  override name = "UsageError";
}

/** The errors for something unavailable that have been thrown, and not been reported. A package may have caught them. */
export const unreported: { error: Error; isFatal: boolean }[] = [];

/** Notes an error for something unavailable, and returns it. With `isFatal`, the call fails even if the error is caught. */
export function noted(error: Error, isFatal = false): Error {
  if (!unreported.some((it) => it.error.message === error.message)) {
    unreported.push({ error, isFatal });
  }
  return error;
}

/** Notes that an error has been reported. */
export function forget(error: unknown): void {
  const at = unreported.findIndex((it) => it.error.message === (error as Error | undefined)?.message);
  unreported.splice(at, at < 0 ? 0 : 1);
}
