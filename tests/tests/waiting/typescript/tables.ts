// What both forms of the fixture do with their tables. Their locks have no leases.

import { Failure, continuity, type Context, type Store } from "./.telegraft/index.js";

export const JOBS_MAX = 3;

export function schema1(store: Store): void {
  store.execute("CREATE TABLE tickets (id INTEGER PRIMARY KEY, lock TEXT NOT NULL, owner TEXT NOT NULL, generation INTEGER NOT NULL) STRICT");
  store.execute("CREATE TABLE jobs (id INTEGER PRIMARY KEY, payload BLOB NOT NULL) STRICT");
}

export function joinLine(store: Store, context: Context, lock: string, owner: string): void {
  store.execute("INSERT INTO tickets VALUES (?, ?, ?, ?)", context.index, lock, owner, continuity.generation(store));
}

export function leaveLine(store: Store, lock: string, owner: string): void {
  store.execute("DELETE FROM tickets WHERE lock = ? AND owner = ?", lock, owner);
}

export function holderOf(store: Store, lock: string) {
  return store.first("SELECT id, owner, generation FROM tickets WHERE lock = ? ORDER BY id", lock);
}

export function requireTicket(store: Store, context: Context, lock: string, owner: string): void {
  if (!store.first("SELECT id FROM tickets WHERE lock = ? AND owner = ?", lock, owner)) {
    throw new Failure("NOT_FOUND", "no such ticket");
  }
  const servingSinceUs = continuity.servingSinceUs(store);
  if (servingSinceUs === 0n || servingSinceUs > context.timeUs) {
    throw new Failure("INTERNAL", `service has resumed at ${servingSinceUs}, but the time is ${context.timeUs}`);
  }
}

export function addJob(store: Store, payload: Uint8Array) {
  return store.first("INSERT INTO jobs (payload) VALUES (?) RETURNING id, payload", payload);
}

export function jobsAfter(store: Store, id: bigint) {
  return store.query("SELECT id, payload FROM jobs WHERE id > ? ORDER BY id", id);
}
