// Secret tokens. Only a module whose bundle has this file imports them from the host: see `build/bundle.ts`.

import { UsageError } from "./failure.js";
import type { Store } from "./store.js";

/**
 * 32 hexadecimal digits that no caller can guess, for an invitation or a private link. All replicas get the same token. Store it in a
 * table, and delete its row to end the link. Only in writes and migrations.
 */
export function newSecretToken(store: Store): string {
  const token = store.hostSecretToken();
  if (!token) {
    throw new UsageError("a read cannot make a secret token: make it in a command, and store it");
  }
  return token;
}
