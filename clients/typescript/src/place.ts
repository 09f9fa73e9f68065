// The choice of a host. Calls and streams move only to a host that has answered: others may be behind a firewall.

import { type Host, PAUSES_MS } from "./host.js";
import { sleep } from "./wait.js";

/** How long a host that has failed, but answers, waits for the probes of the others before it is tried again. */
const HEAD_START_MS = 250;

/** Where the calls of a machine go, or one stream. */
export class Place {
  host: Host;
  readonly #hosts: Host[];
  /** Whether `host` has failed, so that the next attempt prefers another one. */
  #isLeft = false;
  /** Replaces `host` when it answers. */
  #goal?: Host;

  constructor(hosts: Host[], host: Host) {
    [this.#hosts, this.host] = [hosts, host];
  }

  /** Moves to a host, now or when it has answered. */
  approach(goal: Host | undefined): void {
    this.#goal = goal?.hasFailedLately() ? undefined : goal;
    if (this.#goal?.answers()) [this.host, this.#isLeft, this.#goal] = [this.#goal, false, undefined];
  }

  /** Takes in a failure. The probes run during the pause before the next attempt. */
  leave(failed: Host): void {
    // Concurrent calls move on only once.
    if (this.host !== failed || this.#hosts.length === 1) return;
    this.#isLeft = true;
    for (const host of this.#hosts) host.probe(PAUSES_MS[0]);
  }

  /** Chooses the host of the next attempt. If none answers until shortly before `deadline`, it is the same one. */
  async choose(deadline: number, signal: AbortSignal | undefined): Promise<void> {
    this.approach(this.#goal);
    const { host } = this;
    if (this.#hosts.length === 1 || !(this.#isLeft || host.isSilent)) return;
    const chosen = await this.#next(host, deadline - Math.min((deadline - performance.now()) / 10, 500), signal);
    if (this.host === host) [this.host, this.#isLeft] = [chosen, false];
  }

  /** The first host after `failed` that answers, which may be that one itself. */
  async #next(failed: Host, until: number, signal: AbortSignal | undefined): Promise<Host> {
    const [at, begun] = [this.#hosts.indexOf(failed), performance.now()];
    const others = [...this.#hosts.slice(at + 1), ...this.#hosts.slice(0, at)];
    for (;;) {
      const other = others.find((host) => host.answers());
      if (other) return other;
      const waitedMs = performance.now() - begun;
      const isEarly = waitedMs < HEAD_START_MS && others.some((host) => host.isProbing(HEAD_START_MS));
      const isOver = performance.now() >= until || signal?.aborted || failed.isClosed;
      if (isOver || (failed.answers() && !isEarly)) return failed;
      const intervalMs = Math.min(Math.max(waitedMs / 2, PAUSES_MS[0]), PAUSES_MS[1]);
      for (const host of this.#hosts) host.probe(intervalMs);
      await sleep(intervalMs / 10, signal);
    }
  }
}
