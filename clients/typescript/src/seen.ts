// How far a client has seen its machine's log, and which log that is.

import type { TelegraftError } from "./error.js";

/** An index with its origin. */
export class Seen {
  index = 0n;
  /** Empty until a host has named one. */
  origin = "";

  /** Takes in an index, unless it belongs to another log. An empty origin stands for the client's. */
  observe(index: bigint, origin: string): void {
    this.origin ||= origin;
    if ((origin === "" || origin === this.origin) && index > this.index) this.index = index;
  }

  /**
   * Takes in the index of a refusal of a call that was made with `origin`. Origins have no order, and a reply may come from
   * a host that is behind, so only `OTHER_ORIGIN` for its own origin moves a client to another one.
   */
  learn(origin: string, { reason, info }: TelegraftError): void {
    const index = /^\d+$/.test(info.index ?? "") ? BigInt(info.index) : 0n;
    const current = reason === "OTHER_ORIGIN" ? (info.origin ?? origin) : origin;
    if (this.origin === origin && current !== origin) [this.index, this.origin] = [index, current];
    else this.observe(index, current);
  }
}
