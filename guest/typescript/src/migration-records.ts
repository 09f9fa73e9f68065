// The table `telegraft_migrations`, in which a machine records the names of the migrations that it has run, and in which order. The
// libraries for the other languages use the same, and hosts recognize its statements.

import { Failure, StoreError } from "./failure.js";
import type { Store } from "./store.js";

const CREATE =
  "CREATE TABLE IF NOT EXISTS telegraft_migrations (module TEXT NOT NULL, position INTEGER NOT NULL, " +
  "name TEXT NOT NULL, PRIMARY KEY (module, position)) WITHOUT ROWID";

interface Named {
  name?: string;
}

/** Throws unless machines can tell the migrations apart. */
export function checkMigrationNames(migrations: readonly Named[]): void {
  const names = new Set<string>();
  for (const [place, { name }] of migrations.entries()) {
    if (name === undefined) {
      if (names.size > 0) {
        throw new Error(`migration ${place + 1} needs a name, because an earlier one has a name: write { name: "…", up }`);
      }
    } else if (typeof name !== "string" || name === "") {
      throw new Error(`the name of migration ${place + 1} must be a text that is not empty`);
    } else if (names.has(name)) {
      throw new Error(`two migrations have the name ${name}`);
    } else {
      names.add(name);
    }
  }
}

/** The records of one module, in one entry. A module whose migrations have no names runs no statement here. */
export class MigrationRecords<Migration extends Named> {
  #store: Store;
  #module: string;
  #migrations: readonly Migration[];
  /** The names of the migrations that have run, by the schema versions to which they have led. */
  #names = new Map<number, string>();

  constructor(store: Store, module: string, migrations: readonly Migration[]) {
    this.#store = store;
    this.#module = module;
    this.#migrations = migrations;
    if (migrations.some(({ name }) => name !== undefined)) {
      this.#read();
    }
  }

  /**
   * The migrations in the order in which this machine runs them: first the `appliedCount` that have run, and then the others. One
   * without a record has run at its place in the list.
   */
  runOrder(appliedCount: number): Migration[] {
    const order = new Set<Migration>();
    for (const [place, listed] of this.#migrations.slice(0, appliedCount).entries()) {
      const name = this.#names.get(place + 1);
      const migration = name === undefined ? listed : this.#migrations.find((it) => it.name === name);
      if (!migration) {
        throw refusal(`the migration ${name} has run, and this version does not have it: merge the branch that has it, or restore its name`);
      }
      if (name !== undefined && listed.name === undefined) {
        throw refusal(`migration ${place + 1} has no name, and ${name} has run in its place: give it a name`);
      }
      if (order.has(migration)) {
        throw refusal(`the migration ${name} stands before one that has run without a name: move it back`);
      }
      order.add(migration);
    }
    return [...new Set([...order, ...this.#migrations])];
  }

  /** Records that a migration leads to the schema version `position`, if it has a name. */
  add(position: number, { name }: Migration): void {
    if (name === undefined || this.#names.get(position) === name) {
      return;
    }
    if (this.#names.size === 0) {
      this.#store.execute(CREATE);
    }
    this.#store.execute("REPLACE INTO telegraft_migrations VALUES (?, ?, ?)", this.#module, BigInt(position), name);
    this.#names.set(position, name);
  }

  /** Removes the records of the migrations after this schema version. */
  removeAfter(schema: number): void {
    if (this.#names.size > 0) {
      this.#store.execute("DELETE FROM telegraft_migrations WHERE module = ? AND position > ?", this.#module, BigInt(schema));
    }
  }

  #read(): void {
    try {
      const { rows } = this.#store.rows<[bigint, string]>("SELECT position, name FROM telegraft_migrations WHERE module = ?", this.#module);
      this.#names = new Map(rows.map(([position, name]) => [Number(position), name]));
    } catch (error) {
      // The first named migration creates the table.
      if (!(error instanceof StoreError && error.kind === "invalid")) {
        throw error;
      }
    }
  }
}

function refusal(message: string): Failure {
  return new Failure("FAILED_PRECONDITION", message);
}
