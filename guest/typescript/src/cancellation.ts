// Cancels HTTP calls. Only a module whose bundle has this file imports that from the host: see `build/bundle.ts`.

import type { Store } from "./store.js";

/**
 * Ends the pending HTTP calls whose requests have this `name`, if this write succeeds. The host closes their connections, and makes no
 * further attempt. Each handler gets the error CANCELLED in a later write. Without such a call, nothing happens.
 */
export function cancelCall(store: Store, name: string): void {
  store.hostCancelCall(name);
}
