// The token of a client: when it is replaced, and that concurrent calls ask for a new one only once.

import { Code } from "@connectrpc/connect";
import { TelegraftError } from "./error.js";
import { refuseToken } from "./plaintext.js";

/** Returns a token that is valid now. */
export type FreshToken = () => string | Promise<string>;

/** One token, or the lack of one. */
export class Token {
  /** Whose sessions its writes are in, as a host has said. A token that is never replaced does not need to know. */
  principal?: string;
  /** In a field that is not printed. */
  readonly #text: string | undefined;

  constructor(text: string | undefined) {
    if (!/^[ -~]*$/.test(text ?? "")) throw new TypeError("the token must be ASCII text without a line break");
    this.#text = text;
  }

  /** The caller's own headers, with this token unless they have another one. */
  header(own?: HeadersInit): Headers {
    const header = new Headers(own);
    if (this.#text !== undefined && !header.has("authorization")) header.set("authorization", `Bearer ${this.#text}`);
    return header;
  }
}

/** Where a client gets its token. */
export class Tokens {
  readonly #fresh?: FreshToken;
  readonly #plaintextHost?: string;
  #current?: Token;
  #asked?: Promise<Token>;

  /** With a `plaintextHost`, any token is refused: others could read it on its way there. */
  constructor(source: string | FreshToken | undefined, plaintextHost?: string) {
    if (source !== undefined) refuseToken(plaintextHost);
    this.#plaintextHost = plaintextHost;
    if (typeof source === "function") this.#fresh = source;
    else this.#current = Object.assign(new Token(source), { principal: "" });
  }

  /** The source for a call with these headers. One that brings its own token must not have the client's replaced. */
  unlessIn(own: HeadersInit | undefined): Tokens {
    if (!own || !new Headers(own).has("authorization")) return this;
    refuseToken(this.#plaintextHost);
    return new Tokens(undefined);
  }

  /** The token for the next attempt. */
  async get(deadline: number, signal: AbortSignal | undefined): Promise<Token> {
    if (this.#current) return this.#current;
    const asked = (this.#asked ??= this.#ask());
    const waiting = new AbortController();
    try {
      const token = await new Promise<Token>((resolve, reject) => {
        // Each call gets an error of its own, because it sets `applied`.
        const fail = (code: Code, message: string, cause?: unknown): void =>
          reject(Object.assign(new TelegraftError(message, code, undefined, undefined, cause), { applied: "no" }));
        const late = "the function for tokens has not returned in time";
        const timer = setTimeout(() => fail(Code.DeadlineExceeded, late), deadline - performance.now());
        waiting.signal.addEventListener("abort", () => clearTimeout(timer));
        signal?.addEventListener("abort", () => fail(Code.Canceled, "the call was canceled"), { signal: waiting.signal });
        asked.then(resolve, (cause: unknown) =>
          fail(Code.Unauthenticated, `the function for tokens has failed: ${String(cause)}`, cause),
        );
      });
      return (this.#current ??= token);
    } finally {
      waiting.abort();
      // A function that hangs must not fail later calls too.
      if (this.#asked === asked) this.#asked = undefined;
    }
  }

  /** Takes in the failure of an attempt with `token`. Returns whether it was refused, so that the next one gets a new token. */
  replaces(token: Token | undefined, error: unknown): boolean {
    if (!this.#fresh || !(error instanceof TelegraftError) || error.reason !== "UNAUTHENTICATED") return false;
    if (this.#current === token) this.#current = undefined;
    return true;
  }

  async #ask(): Promise<Token> {
    const text: unknown = await this.#fresh?.();
    if (typeof text !== "string") throw new TypeError("it must return a string");
    return new Token(text);
  }
}
