// Whom a client calls as. A change of the user replaces all of this.

import { type FreshToken, Tokens } from "./token.js";

/** The token, the session and the calls of one user. */
export class User {
  readonly tokens: Tokens;
  // `crypto.randomUUID` is missing in pages that were loaded without TLS.
  readonly clientId = Array.from(crypto.getRandomValues(new Uint32Array(4)), (part) => part.toString(16)).join("-");
  lastRequestId = 0n;
  hasLeft = false;
  readonly #calls = new Set<() => void>();

  constructor(token: string | FreshToken | undefined, plaintextHost: string | undefined) {
    this.tokens = new Tokens(token, plaintextHost);
  }

  /** Runs a call with a signal that aborts with the caller's own, and when the user leaves. */
  async run<T>(own: AbortSignal | undefined, call: (signal: AbortSignal) => Promise<T>): Promise<T> {
    const canceler = new AbortController();
    const cancel = (): void => canceler.abort();
    if (own?.aborted || this.hasLeft) cancel();
    own?.addEventListener("abort", cancel);
    this.#calls.add(cancel);
    try {
      return await call(canceler.signal);
    } finally {
      own?.removeEventListener("abort", cancel);
      this.#calls.delete(cancel);
    }
  }

  leave(): void {
    this.hasLeft = true;
    for (const cancel of this.#calls) cancel();
  }
}
