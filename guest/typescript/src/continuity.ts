// The breaks in a machine's service. Only a module whose bundle has this file imports them from the host: see `build/bundle.ts`.

import type { Store } from "./store.js";

/** What a lease or a fencing token must know about the machine's history. Both values are the same on every replica. */
export const continuity = {
  /**
   * When the machine last resumed taking writes, after an election, a restart, a migration or a restore. In microseconds since the
   * Unix epoch, and never later than `context.timeUs`.
   */
  servingSinceUs(store: Store): bigint {
    return store.hostContinuity().servingSinceUs();
  },

  /** A number that grows whenever the machine's history may have gone back. Together with `context.index`, it orders all writes. */
  generation(store: Store): bigint {
    return store.hostContinuity().generation();
  },
};
