// The client of a page that the cluster serves itself (docs/modules/routes.md). Its host tells it the other hosts.

import { Client, type Options } from "./client.js";

/** Interval at which a page of `telegraft dev` asks whether it is still the newest one. */
const RELOAD_INTERVAL_MS = 500;

/** What a host answers at `/telegraft.json`. */
interface Config {
  hosts: string[];
  values: Record<string, unknown>;
  page: string;
  dev: boolean;
}

/** The settings of `connectPage`. */
export interface PageOptions extends Options {
  testUser?: string;
  /** The addresses to try when the page's own fails; by default those of all hosts. */
  hosts?: readonly string[];
}

/** A page's connection to its cluster. */
export interface Page {
  /** A client of the machine `main`. */
  client: Client;
  /** The `values` of the page in the project's file. */
  values: Record<string, unknown>;
  /** Only under `telegraft dev`: the test user that calls are made as. */
  testUser?: string;
}

async function config(): Promise<Config> {
  const response = await fetch("/telegraft.json");
  // A development server answers unknown paths with its page.
  const said = response.ok ? ((await response.json().catch(() => null)) as Config | null) : null;
  if (said && Array.isArray(said.hosts)) return said;
  throw new Error(
    `/telegraft.json ${response.ok ? "is not a host's answer" : `has the status ${response.status}`}: do the hosts serve this page? ` +
      "Another server, such as Vite's, must pass /telegraft*, /_telegraft/* and the WebSocket /socket on to a host, and be opened under " +
      "the project's domain, such as NAME.localhost",
  );
}

/**
 * Connects to the cluster that has served this page: at the page's own address, and while that fails, at a host's. Under
 * `telegraft dev`, the page is loaded again when it has changed, and calls are made as a test user instead of with
 * `token`: the one that `?as=NAME` has named in this tab, or else `testUser`.
 */
export async function connectPage({ testUser, hosts: others, ...options }: PageOptions = {}): Promise<Page> {
  const { hosts, values, page, dev } = await config();
  const tls = location.protocol === "https:";
  let user: string | undefined;
  if (dev) {
    const named = new URLSearchParams(location.search).get("as");
    if (named !== null) sessionStorage.setItem("telegraft-as", named);
    user = (sessionStorage.getItem("telegraft-as") ?? testUser) || undefined;
    const reloadIfOld = (now: Config) => now.page !== page && location.reload();
    setInterval(() => config().then(reloadIfOld, () => {}), RELOAD_INTERVAL_MS);
  }
  const own = `${location.hostname}:${location.port || (tls ? 443 : 80)}`;
  const addresses = [...new Set([own, ...(others ?? hosts)])];
  // A test user's token is no secret.
  const asTestUser = user ? { token: `test-user:${user}`, allowPlaintextToken: true } : {};
  const client = new Client(addresses, { tls, preferFirst: true, ...options, ...asTestUser });
  return { client, values, testUser: user?.split(":")[0] };
}
