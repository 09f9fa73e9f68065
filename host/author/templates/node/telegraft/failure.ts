// The errors of the library.

const CODES = [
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

/** The gRPC codes that a module may fail with. */
export type Code = (typeof CODES)[number];

/** A failed call: everything the entry did is rolled back, and the client gets the code and the message. */
export class Failure extends Error {
  code: Code;

  constructor(code: Code, message: string) {
    super(message);
    if (!CODES.includes(code)) {
      throw new RangeError(`${code} is not a code that a module may fail with; use one of ${CODES.join(", ")}`);
    }
    this.name = "Failure";
    this.code = code;
  }
}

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
