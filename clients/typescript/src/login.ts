// A page's login (docs/modules/sign-in.md). It is a cookie that scripts cannot read, for which hosts give short-lived tokens.

import { chooseTestUser } from "./chooser.js";
import type { Client } from "./client.js";
import { type Answer, isTemporary, NO_ANSWER, refusal, reserved, RETRY_PAUSES_MS } from "./site.js";
import type { FreshToken } from "./token.js";
import { sleep } from "./wait.js";
import { onWake } from "./wake.js";

const ATTEMPT_TIMEOUT_MS = 20_000;
/** Hosts ignore a longer `return_to`. */
const RETURN_BYTES_MAX = 1024;

export interface SignedInUser {
  /** The principal that modules see. */
  id: string;
  provider: string;
  /** Those that the project's file names. `email` is missing unless the provider has verified it. */
  claims: Partial<Record<string, string>>;
}

export interface LoginState {
  user: SignedInUser | null;
  /** Their names in the project's file. */
  providers: string[];
  /** Null except under `telegraft dev`. */
  testUsers: string[] | null;
}

export interface SignInOptions {
  /** Needed if there are several. Without it, `telegraft dev` offers its test users. */
  provider?: string;
  /** The path at which the user continues; by default the current one. */
  returnTo?: string;
}

interface Session extends LoginState {
  token: string | null;
}

/** A store with the user. */
export interface Login {
  get(): LoginState;
  /** Calls `listener` now, and after each change. Returns the function that ends this. */
  subscribe(listener: (state: LoginState) => void): () => void;
  /** Leaves the page for the provider's. Throws a `TelegraftError` if that cannot be reached. */
  signIn(options?: SignInOptions): Promise<void>;
  /** Ends the login, in all tabs. If this throws a `TelegraftError`, the user may still be signed in. */
  signOut(): Promise<void>;
}

/** Asks who is signed in. From then on, `client` and the clients of all its machines call as that user. */
export async function connectLogin(client: Client): Promise<Login> {
  return new PageLogin(client, await post<Session>("session"));
}

class PageLogin implements Login {
  readonly #client: Client;
  readonly #listeners = new Set<(state: LoginState) => void>();
  readonly #tabs = new BroadcastChannel("telegraft-login");
  #state: LoginState;
  #token: string | null;
  /** Requests are numbered, so that a late answer cannot undo a newer one, or a sign-out. */
  #asked = 0;
  #taken = 0;

  constructor(client: Client, { user, providers, testUsers, token }: Session) {
    this.#client = client;
    this.#state = { user, providers, testUsers };
    this.#token = token;
    this.#changeUser();
    // A failure says nothing about the login, so the user stays.
    const check = (): void => void this.#refresh().catch(() => {});
    onWake(check);
    this.#tabs.addEventListener("message", ({ data }) => data !== this.#userId && check());
  }

  readonly get = (): LoginState => this.#state;

  readonly subscribe = (listener: (state: LoginState) => void): (() => void) => {
    this.#listeners.add(listener);
    listener(this.#state);
    return () => void this.#listeners.delete(listener);
  };

  readonly signIn = async ({ provider, returnTo }: SignInOptions = {}): Promise<void> => {
    const { pathname, search, hash } = new URL(returnTo ?? location.href, location.href);
    // Hosts refuse a path that begins with two slashes, since it would name another site.
    const path = pathname.replace(/^\/+/, "/") + search + hash;
    const query = { return_to: path.length <= RETURN_BYTES_MAX ? path : "/" };
    const { testUsers } = this.#state;
    if (provider !== undefined || !testUsers) {
      const { url } = await oneTabAtATime(() => post<{ url: string }>("sign-in", { ...query, ...(provider && { provider }) }));
      return location.assign(url);
    }
    const name = await chooseTestUser(testUsers);
    if (name === undefined) return;
    const { url } = await post<{ url: string }>("sign-in", { ...query, test_user: name });
    await this.#refresh();
    if (returnTo !== undefined) location.assign(url);
  };

  readonly signOut = async (): Promise<void> => {
    await post("sign-out");
    this.#take(++this.#asked, { ...this.#state, user: null, token: null });
  };

  get #userId(): string {
    return this.#state.user?.id ?? "";
  }

  async #refresh(): Promise<void> {
    const number = ++this.#asked;
    this.#take(number, await post<Session>("session"));
  }

  #take(number: number, { user, providers, testUsers, token }: Session): void {
    if (number < this.#taken) return;
    [this.#taken, this.#token] = [number, token];
    const [before, state] = [this.#userId, { user, providers, testUsers }];
    if (JSON.stringify(state) === JSON.stringify(this.#state)) return;
    this.#state = state;
    if (this.#userId !== before) this.#changeUser();
    for (const listener of this.#listeners) listener(state);
  }

  #changeUser(): void {
    const id = this.#userId;
    let given: string | null = null;
    const fresh: FreshToken = async () => {
      // Only the first token is known to be new. The client asks again when a host has refused it.
      if (given !== null) await this.#refresh();
      if (this.#userId !== id || this.#token === null) throw new Error("the login has ended");
      return (given = this.#token);
    };
    this.#client.changeUser(id === "" ? undefined : fresh);
    this.#tabs.postMessage(id);
  }
}

/** All of these requests are safe to repeat. */
async function post<Reply>(path: string, query?: Record<string, string>): Promise<Reply> {
  for (const pauses = [...RETRY_PAUSES_MS]; ; ) {
    const answer = await attempt(reserved(path, query)).catch(() => NO_ANSWER);
    if (answer.status === 200 && answer.json) return answer.json as Reply;
    const pause = pauses.shift();
    if (pause === undefined || !(isTemporary(answer) || answer.status === 429)) throw refusal(answer, "sign_in");
    await sleep(pause, undefined);
  }
}

/**
 * Each sign-in that begins sets a cookie, and removes the oldest ones that its request had. If many tabs began at once, as when a
 * browser restores them, their cookies would pile up until proxies refuse every request.
 */
async function oneTabAtATime<Reply>(request: () => Promise<Reply>): Promise<Reply> {
  const locks: LockManager | undefined = globalThis.navigator?.locks;
  return locks ? await locks.request("telegraft-sign-in", request) : await request();
}

async function attempt(url: string): Promise<Answer> {
  // Under a page's policy `no-referrer`, browsers may hide the origin, which hosts check.
  const response = await fetch(url, { method: "POST", referrerPolicy: "same-origin", signal: AbortSignal.timeout(ATTEMPT_TIMEOUT_MS) });
  return { status: response.status, json: response.headers.get("content-type")?.includes("json") ? await response.json() : null };
}
