// Runs a module's migrations on an empty store, and prepares each constant statement against the schema that it will meet.

import { Context } from "../../context.js";
import { enter, withEntrySources } from "../../entry.js";
import { StoreError } from "../../failure.js";
import { limited } from "../../first.js";
import { MemoryStore } from "../../native/store.js";
import type { Param, Value } from "../../store.js";
import type { Migration, MigrationParts } from "../../types.js";
import { infer, type Signature } from "./inference.js";
import { scannedTables } from "./scans.js";
import { Schema } from "./schema.js";
import { textOf, type Site, type Sites } from "./sites.js";
import { Tokens } from "./tokens.js";

export interface Finding {
  /** The place of an error is in its stack. */
  at: { node: Site["node"]; sql?: string } | Error;
  message: string;
  isWarning?: boolean;
}

export interface Checked {
  findings: Finding[];
  /** By text. One that runs at several moments has a signature for each. */
  signatures: Map<string, Set<Signature>>;
  /** The tables that the statements of calls read in full, by the texts that the store gets. */
  scans: Map<string, string[]>;
}

type Outcome = Signature | StoreError;

/** Each build sees the same entry, of January 1, 2025. */
const TIME_US = 1_735_689_600_000_000n;
/** A machine may have a higher limit than the default. An endless statement still ends. */
const STEPS_MAX = 100_000_000;
const UNDO = Symbol("undo");

function attempt<T>(run: () => T): T | StoreError {
  try {
    return run();
  } catch (error) {
    if (error instanceof StoreError) {
      return error;
    }
    throw error;
  }
}

function isDefinition(sql: string): boolean {
  return new Tokens(sql).isAt("create", "alter", "drop");
}

/** Lets the checker see each statement. If `around` returns nothing, the statement seems to have found no rows. */
class WatchedStore extends MemoryStore {
  around: <T>(sql: string, run: () => T) => T | undefined = (_sql, run) => run();

  override execute(sql: string, ...params: Param[]): bigint {
    return this.around(sql, () => super.execute(sql, ...params)) ?? 0n;
  }

  override rows<R extends Value[] = Value[]>(sql: string, ...params: Param[]): { columns: string[]; rows: R[] } {
    return this.around(sql, () => super.rows<R>(sql, ...params)) ?? { columns: [], rows: [] };
  }
}

class Checker implements Checked {
  readonly findings: Finding[] = [];
  readonly signatures = new Map<string, Set<Signature>>();
  readonly scans = new Map<string, string[]>();
  readonly store = new WatchedStore();
  #schema = new Schema(this.store);
  /** For the current schema. */
  #outcomes = new Map<string, Outcome>();
  #sites: Sites;
  #entries = 0n;
  #hasRun = new Set<Site>();
  /** The definitions that have failed. That their names are missing afterwards is no news. */
  #failed: string[] = [];

  constructor(sites: Sites) {
    this.#sites = sites;
    this.store.limits.sql_steps = STEPS_MAX;
  }

  check(migrations: MigrationParts[]): void {
    const { all, ofCalls, ofMigrations, steps } = this.#sites;
    migrations.forEach(({ up, down, backfills = [] }, at) => {
      const step = steps?.length === migrations.length ? steps[at] : undefined;
      this.#migrate(`migration ${at + 1}`, up, step?.up);
      step?.backfills?.forEach((site) => this.#note(site, this.#prepare(site.sql)));
      for (const { name, table, key, set } of backfills) {
        const outcome = this.#prepare(set ? `UPDATE ${table} SET ${set} WHERE (${key}) = (${key})` : `SELECT ${key} FROM ${table}`);
        if (outcome instanceof StoreError) {
          this.findings.push({ at: this.#sites.backfills.get(name) ?? outcome, message: `the backfill ${name}: ${outcome.message}` });
        }
      }
      if (down) {
        this.#migrate(`the downgrade of migration ${at + 1}`, down, step?.down, true);
      }
    });
    // A write may create a table for itself.
    const creations = ofCalls.filter(({ sql }) => new Tokens(sql).isAt("create"));
    this.store.around = (_sql, run) => run();
    for (const site of creations) {
      const outcome = this.#prepare(site.sql);
      if (!(outcome instanceof StoreError) || !this.#wasCreated(site, creations)) {
        this.#note(site, outcome);
      }
      this.#write(() => attempt(() => this.store.execute(site.sql)));
    }
    const [called, migrating] = [new Set(ofCalls), new Set([...ofMigrations, ...this.#hasRun])];
    const rest = all.filter((site) => (called.has(site) ? !creations.includes(site) : !migrating.has(site)));
    rest.forEach((site) => this.#note(site, this.#prepare(site.sql)));
    // Migrations are left out: each runs once, and most have to visit every row.
    for (const text of new Set(ofCalls.filter(({ sql }) => this.signatures.has(sql)).map(textOf))) {
      const tables = attempt(() => scannedTables(text, this.store, this.#schema));
      this.scans.set(text, tables instanceof StoreError ? [] : tables);
    }
  }

  #wasCreated(site: Site, creations: Site[]): boolean {
    return this.#hasRun.has(site) || creations.find(({ sql }) => sql === site.sql) !== site;
  }

  #prepare(sql: string): Outcome {
    const outcome = this.#outcomes.get(sql) ?? attempt(() => infer(sql, this.store.prepare(sql), this.#schema));
    this.#outcomes.set(sql, outcome);
    return outcome;
  }

  #forgetSchema(): void {
    this.#schema = new Schema(this.store);
    this.#outcomes.clear();
  }

  #note(site: Site, outcome: Outcome): void {
    if (outcome instanceof StoreError) {
      const name = /\w+$/.exec(outcome.message)?.[0];
      // A missing text index shows as its table of rows.
      const isConsequence = this.#failed.some((sql) => sql !== site.sql && sql.split(/\W+/).some((word) => name === word || name === `${word}_rows`));
      // The table of backfills exists only while they run.
      if (!isConsequence && !site.sql.includes("telegraft_backfill")) {
        this.findings.push({ at: site, message: outcome.message });
      }
      return;
    }
    this.signatures.set(site.sql, new Set(this.signatures.get(site.sql)).add(outcome));
    const { length } = outcome.parameters;
    if (site.given !== undefined && site.given !== length) {
      this.findings.push({ at: site, message: `the statement has ${length} parameter${length === 1 ? "" : "s"}, but gets ${site.given}` });
    }
  }

  #write(run: () => void): void {
    const context = new Context(++this.#entries, TIME_US, [1n, 2n]);
    const before = enter({ context, isRead: false });
    try {
      this.store.write(context, () => withEntrySources(run), "migration");
    } finally {
      enter(before);
      this.#forgetSchema();
    }
  }

  /** What a failed migration has done is kept, so that the other statements can still be checked. */
  #migrate(name: string, migration: Migration, own: Site[] | undefined, isUndone = false): void {
    const count = this.findings.length;
    const failed = (error: unknown): void => {
      if (error !== UNDO && (error instanceof StoreError || this.findings.length === count)) {
        const at = error instanceof Error ? error : new Error(String(error));
        // It may need a setting, rows or higher limits.
        const isWarning = !(error instanceof StoreError) || ["constraint", "too-large"].includes(error.kind);
        this.findings.push({ at, isWarning, message: `${name} fails on an empty machine without settings: ${at.message}` });
      }
    };
    try {
      this.#write(() => {
        const finish = this.#watch(own ?? []);
        try {
          migration(this.store);
        } catch (error) {
          failed(error);
        }
        finish();
        if (isUndone) {
          throw UNDO;
        }
      });
    } catch (error) {
      failed(error);
    }
    if (!own) {
      this.#typeUnplaced();
    }
  }

  /** In a computed migration, a statement that does not run has no known moment. It gets types, but no findings. */
  #typeUnplaced(): void {
    for (const site of this.#sites.ofMigrations.filter(({ sql }) => !this.signatures.has(sql) && !isDefinition(sql))) {
      const outcome = this.#prepare(site.sql);
      if (!(outcome instanceof StoreError)) {
        this.#note(site, outcome);
      }
    }
  }

  /**
   * Checks the statements of one migration as it runs. One that is passed over, as in a loop over no rows, is checked before the next
   * one that runs. Returns a function for the end.
   */
  #watch(own: Site[]): () => void {
    const [ahead, passed] = [[...own], new Map<Site, Outcome>()];
    const pass = (sites: Site[]): void => {
      sites.filter((site) => !passed.has(site) || passed.get(site) instanceof StoreError).forEach((site) => passed.set(site, this.#prepare(site.sql)));
    };
    this.store.around = (sql, run) => {
      const isIt = (site: Site): boolean => site.sql === sql || (sql.endsWith(" LIMIT 1") && limited(site.sql) === sql);
      const site = ahead.find(isIt) ?? own.find(isIt) ?? this.#sites.ofMigrations.find(isIt) ?? this.#sites.all.find(isIt);
      const defines = isDefinition(sql);
      // A computed definition has no place among the sites, so each of those ahead may come before it.
      pass(site ? ahead.splice(0, ahead.indexOf(site) + 1).slice(0, -1) : defines ? ahead.filter((it) => !isDefinition(it.sql)) : []);
      if (site) {
        passed.delete(site);
        this.#hasRun.add(site);
        const outcome = this.#prepare(site.sql);
        const count = this.findings.length;
        if (!(outcome instanceof StoreError && site.isInTry)) {
          this.#note(site, outcome);
          if (outcome instanceof StoreError || this.findings.length > count) {
            this.#failed.push(...(defines ? [sql] : []));
            return undefined;
          }
        }
      }
      if (defines) {
        this.#forgetSchema();
      }
      return run();
    };
    return () => {
      pass(ahead);
      // After a definition that has not run, the schema of that branch is unknown.
      const isSure = ![...passed.keys()].some(({ sql }) => isDefinition(sql));
      passed.forEach((outcome, site) => (isSure || !(outcome instanceof StoreError)) && this.#note(site, outcome));
    };
  }
}

export function check(sites: Sites, migrations: MigrationParts[]): Checked {
  const checker = new Checker(sites);
  try {
    checker.check(migrations);
    return checker;
  } finally {
    checker.store.close();
  }
}
