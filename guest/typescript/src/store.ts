// The store as a module sees it. The host has one behind it, and `testing.ts` another.

import { checkColumnNames } from "./columns.js";
import type { StatusDetail } from "./failure.js";
import { limited } from "./first.js";

/** An `unfollow` of this topic has hosts run the selections of subscribers again. */
export const RECHECK = "telegraft/recheck";

/** The request that hosts answer themselves, by ending logins. */
export const END_LOGINS_URL = "https://sign-in.telegraft.invalid/end";

/** A value in a row. */
export type Value = null | bigint | number | string | Uint8Array;

/** A parameter of a statement. */
export type Param = Value | boolean;

/** A row of any statement, by the names of its columns. */
export type Row = Record<string, Value>;

/** An HTTP request as the host takes it: `http-request` in `wit/machine.wit`. */
export interface HostRequest {
  method: string;
  url: string;
  headers: { name: string; value: string; secret?: string }[];
  body: Uint8Array;
  timeoutMs: number;
  retry: { attempts: number; firstPauseMs: number; pauseMaxMs: number; giveUpAfterMs: bigint; statuses: number[] };
}

/** Asks the host for the result of a call. */
export interface Callback {
  handler: string;
  value: Uint8Array;
}

/** A file that a user has uploaded. */
export interface StoredFile {
  id: string;
  /** As the user has given it: any text. */
  name: string;
  contentType: string;
  /** In bytes. */
  size: bigint;
  /** In hexadecimal. */
  sha256: string;
  /** The principal that has uploaded it. */
  uploader: string;
}

/** `files` in `wit/machine.wit`. */
export interface HostFiles {
  attach(id: string): StoredFile | null;
  describe(id: string): StoredFile | null;
  delete(id: string): boolean;
  link(id: string, download: boolean): string | null;
}

/** `replies` in `wit/machine.wit`. */
export interface HostReplies {
  wait(): void;
  answerWith(method: string, request: Uint8Array): void;
  setStatus(code: number, details: StatusDetail[]): void;
}

/** `continuity` in `wit/machine.wit`. */
export interface HostContinuity {
  servingSinceUs(): bigint;
  generation(): bigint;
}

/**
 * SQLite. Parameters are null, bigint, number, string, boolean (as 0 or 1) or Uint8Array, in the order of the `?`; a number
 * without a fraction becomes an integer. In rows every integer is a BigInt.
 *
 * Writes and migrations can also emit events, set alarms and make calls, which are undone like rows. A topic or a name has 1 to
 * 256 bytes and no control characters. The host ends a call that breaks a rule; `wit/machine.wit` has all of them.
 */
export abstract class Store {
  /** Runs one statement, and returns the number of rows it changed, a BigInt. Throws `StoreError`. */
  abstract execute(sql: string, ...params: Param[]): bigint;

  /** Runs one statement that returns rows: `{columns, rows}`, each row an array. Throws `StoreError`. */
  abstract rows<R extends Value[] = Value[]>(sql: string, ...params: Param[]): { columns: string[]; rows: R[] };
  // With an overload, here and below, TypeScript takes a `Store` for a `CheckedStore` and the other way around.
  abstract rows(sql: string, ...params: Param[]): { columns: string[]; rows: Value[][] };

  /** All rows, each an object with the column names as keys, which must differ. Nothing checks that they have the type `R`. */
  query<R extends object = Row>(sql: string, ...params: Param[]): R[];
  query(sql: string, ...params: Param[]): Row[];
  query(sql: string, ...params: Param[]): Row[] {
    const { columns, rows } = this.rows(sql, ...params);
    // As on a host, which checks only when it makes a row.
    if (rows.length > 0) {
      checkColumnNames(columns);
    }
    return rows.map((row) => Object.fromEntries(row.map((value, at) => [columns[at], value])));
  }

  /** The first row; undefined if there is none. A SELECT without a LIMIT gets `LIMIT 1`. */
  first<R extends object = Row>(sql: string, ...params: Param[]): R | undefined;
  first(sql: string, ...params: Param[]): Row | undefined;
  first(sql: string, ...params: Param[]): Row | undefined {
    // Spreading the parameters would cost several times the fuel.
    params.unshift(limited(sql));
    return (Reflect.apply(this.query, this, params) as Row[])[0];
  }

  /** Emits an event for those who watch `topic`: a Uint8Array of at most 1 MiB. For a streaming method, use `Method.emit`. */
  abstract emit(topic: string, payload?: Uint8Array): void;

  /** Like `Method.follow`, with full topics. */
  abstract follow(topic: string, other: string): void;

  /** Like `Method.unfollow`, with full topics. */
  abstract unfollow(topic: string, other: string): void;

  /** Like `Method.recheck`, with a full topic. */
  recheck(topic: string): void {
    this.unfollow(topic, RECHECK);
  }

  /**
   * Sets an alarm for `atUs`, a BigInt of microseconds since the Unix epoch, or replaces the one with this name. The payload is
   * optional: a Uint8Array of at most 64 KiB.
   */
  abstract setAlarm(name: string, atUs: bigint, payload?: Uint8Array): void;

  /** Removes the alarm with this name, if there is one. */
  abstract cancelAlarm(name: string): void;

  /** The value that an operator has set for this machine; undefined if there is none. Also in reads. */
  abstract setting(name: string): string | undefined;

  /** For `files`. */
  hostFiles(): HostFiles {
    throw new TypeError("this store has no files");
  }

  /** For `wait`, `answerWith` and `Status`. */
  hostReplies(): HostReplies {
    throw new TypeError("this store has no replies");
  }

  /** For `continuity`. */
  hostContinuity(): HostContinuity {
    throw new TypeError("this store has no continuity");
  }

  /** For `newSecretToken`. Null in a read. */
  hostSecretToken(): string | null {
    throw new TypeError("this store has no tokens");
  }

  /** For `cancelCall`. */
  hostCancelCall(name: string): void {
    throw new TypeError(`this store cannot cancel the call ${name}`);
  }

  /** For `Module.http`. */
  abstract sendRequest(request: HostRequest, callback?: Callback): void;

  /** For `Module.call`. */
  abstract sendWrite(machine: string, path: string, request: Uint8Array, callback?: Callback): void;
}

/** What the build has found out about the statement `Sql`, or else `Loose`. */
type Known<Statements, Sql, Part extends string, Loose> = Sql extends keyof Statements
  ? Statements[Sql] extends Record<Part, infer Found extends Loose>
    ? Found
    : Loose
  : Loose;

type Params<Statements, Sql> = Known<Statements, Sql, "params", Param[]>;

/** The type that the author has given, if any. */
type Or<Given, Inferred> = [Given] extends [never] ? Inferred : NoInfer<Given>;

/** A `Store` that knows the parameters and rows of a module's constant statements by their texts. The build writes `Statements`. */
export interface CheckedStore<Statements> extends Omit<Store, "execute" | "rows" | "query" | "first"> {
  /** Runs one statement, and returns the number of rows it changed, a BigInt. Throws `StoreError`. */
  execute<Sql extends string>(sql: Sql, ...params: Params<Statements, Sql>): bigint;

  /** Runs one statement that returns rows: `{columns, rows}`, each row an array. Throws `StoreError`. */
  rows<R extends Value[] = never, Sql extends string = string>(
    sql: Sql,
    ...params: Params<Statements, Sql>
  ): { columns: string[]; rows: Or<R, Known<Statements, Sql, "values", Value[]>>[] };

  /** All rows, each an object with the column names as keys. Give `R` only for SQL that is not constant: nothing checks it. */
  query<R extends object = never, Sql extends string = string>(sql: Sql, ...params: Params<Statements, Sql>): Or<R, Known<Statements, Sql, "row", Row>>[];

  /** The first row; undefined if there is none. A SELECT without a LIMIT gets `LIMIT 1`. */
  first<R extends object = never, Sql extends string = string>(
    sql: Sql,
    ...params: Params<Statements, Sql>
  ): Or<R, Known<Statements, Sql, "row", Row>> | Known<Statements, Sql, "none", undefined>;
}
