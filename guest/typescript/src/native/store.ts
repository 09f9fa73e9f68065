// The store of builds and native tests. A host's own store runs its statements, and checks its events, alarms and calls.

import { Failure, StoreError } from "../failure.js";
import { NAME_HEADER } from "../http.js";
import { failed, type Cancellation, type Made, type Outgoing } from "../pending.js";
import { Store, type Callback, type HostContinuity, type HostFiles, type HostReplies, type HostRequest } from "../store.js";
import type { Param, StoredFile, Value } from "../store.js";
import { Database } from "./database.js";
import { ask, release } from "./process.js";

/** An event, which has a `payload`, or a change of selections, which has `other` and `isFollowed`. */
export interface Emitted {
  topic: string;
  payload?: Uint8Array;
  other?: string;
  isFollowed?: boolean;
}

/** An alarm that has not fired. */
export interface PendingAlarm {
  name: string;
  payload: Uint8Array;
  atUs: bigint;
  /** The time of the next attempt, or undefined if the alarm is parked. */
  dueUs: bigint | undefined;
  failures: number;
  /** The failure of the last attempt. */
  failure?: Failure;
}

/** What SQL takes its time and its random numbers from. */
interface Stamp {
  index?: bigint;
  timeUs: bigint;
  entropy: readonly bigint[];
}

type Limits = Record<"rows" | "result_bytes" | "reply_bytes" | "value_bytes", number> & { sql_steps?: number; database_bytes?: number };

const NOTHING = new Uint8Array();

const unused = new FinalizationRegistry(release);
let opened = 0;

function inRows<R>(values: Value[], width: number): R[] {
  return Array.from({ length: width && values.length / width }, (_, row) => values.slice(row * width, (row + 1) * width) as R);
}

function tableOf<R>(result: Value[]): { columns: string[]; rows: R[] } {
  const width = Number(result[0]);
  return { columns: result.slice(1, 1 + width) as string[], rows: inRows(result.slice(1 + width), width) };
}

function fileOf([id, name, contentType, size, sha256, uploader]: Value[]): StoredFile | null {
  return id ? ({ id, name, contentType, size, sha256, uploader } as StoredFile) : null;
}

/** A temporary database, with a host's SQL, refusals and limits. */
export class MemoryStore extends Store {
  readonly #number = ++opened;
  /** The limits as the child process has them. */
  readonly #limits = new Map(inRows<[string, bigint]>(ask("open", this.#number), 2).map(([name, value]) => [name, Number(value)]));
  /** Change one if your machines do not have the default. */
  limits = Object.fromEntries(this.#limits) as Limits;
  /** The alarms by their names; see `Machine.alarms`. */
  alarms = new Map<string, PendingAlarm>();
  /** The calls that have not ended, by their numbers, and the last number. */
  calls = new Map<bigint, Outgoing>();
  lastCall = 0n;
  settings = new Map<string, string>();
  /** Whether the module runs. A test's own statements have higher limits, and may use what is denied to modules. */
  isInModule = false;
  /** What the current entry has emitted, and its calls. */
  emitted: Emitted[] = [];
  made: (Made | Cancellation)[] = [];
  /** Its time, the number and size of its events, calls and changes of alarms, and the first one that was refused. */
  entry: { timeUs: bigint; count: number; bytes: number; refusal?: Failure } = { timeUs: 0n, count: 0, bytes: 0 };
  /** Whether the last call was a read that waits. */
  waits = false;
  /** The read with which the last call has answered, if it was such a write. */
  answeringRead: { path: string; request: Uint8Array } | undefined;
  /** For `continuity`; see `Machine.outage` and `Machine.restore`. */
  servingSinceUs = 0n;
  generation = 0n;
  /** The time of the current write or read. */
  #timeUs = 0n;
  #isInRead = false;

  /** @deprecated Use `rows` and `execute`. */
  readonly database: Database = new Database(this);

  constructor() {
    super();
    unused.register(this, this.#number);
  }

  /** Removes the database now, rather than when it is no longer used. */
  close(): void {
    release(this.#number);
  }

  #ask(name: string, params: Param[]): Value[] {
    for (const [limit, value] of Object.entries(this.limits)) {
      if (this.#limits.get(limit) !== value) {
        ask("limit", this.#number, [limit, Math.min(value, Number.MAX_SAFE_INTEGER)]);
        this.#limits.set(limit, value);
      }
    }
    return ask(name, this.#number, params);
  }

  #run(name: "execute" | "query" | "prepare", params: Param[]): Value[] {
    try {
      return this.#ask(name, params);
    } catch (error) {
      if (error instanceof StoreError && error.kind === "denied" && !this.isInModule && name !== "prepare") {
        const result = this.#ask("inspect", params);
        return name === "query" ? result : [0n];
      }
      // As on a host, the module gets this error, and its call then ends with the failure.
      throw error instanceof Failure ? new StoreError("denied", error.message) : error;
    }
  }

  execute(sql: string, ...params: Param[]): bigint {
    return this.#run("execute", [sql, ...params])[0] as bigint;
  }

  rows<R extends Value[] = Value[]>(sql: string, ...params: Param[]): { columns: string[]; rows: R[] } {
    return tableOf(this.#run("query", [sql, ...params]));
  }

  /** Compiles a statement as for a write, and does not run it. Throws `StoreError`. */
  prepare(sql: string): { columns: string[]; parameters: number } {
    const [parameters, ...columns] = this.#run("prepare", [sql]);
    return { columns: columns as string[], parameters: Number(parameters) };
  }

  /** Like `rows`, without the rules for modules: for EXPLAIN, or to read the schema. Missing parameters are NULL. */
  inspect(sql: string, ...params: Param[]): { columns: string[]; rows: Value[][] } {
    return tableOf(this.#ask("inspect", [sql, ...params]));
  }

  /** Has the store check an event, a call or a change of an alarm, and counts it. */
  #admit(name: string, params: Param[], counted = params as (string | Uint8Array | undefined)[]): void {
    try {
      this.#ask(name, params);
    } catch (error) {
      this.entry.refusal ??= error instanceof Failure ? error : undefined;
      throw error;
    }
    this.entry.count += 1;
    this.entry.bytes += counted.reduce((sum, part) => sum + Buffer.byteLength(part ?? ""), 0);
  }

  emit(topic: string, payload: Uint8Array = NOTHING): void {
    this.#admit("emit", [topic, payload]);
    this.emitted.push({ topic, payload });
  }

  follow(topic: string, other: string): void {
    this.#admit("follow", [topic, other]);
    this.emitted.push({ topic, other, isFollowed: true });
  }

  unfollow(topic: string, other: string): void {
    this.#admit("follow", [topic, other]);
    this.emitted.push({ topic, other, isFollowed: false });
  }

  setAlarm(name: string, atUs: bigint, payload: Uint8Array = NOTHING): void {
    this.#admit("set-alarm", [name, payload]);
    // As on a host, an alarm for a past time is due at the time of its entry.
    this.alarms.set(name, { name, payload, atUs, dueUs: atUs > this.entry.timeUs ? atUs : this.entry.timeUs, failures: 0 });
  }

  cancelAlarm(name: string): void {
    this.#admit("set-alarm", [name, NOTHING]);
    this.alarms.delete(name);
  }

  setting(name: string): string | undefined {
    return this.settings.get(name);
  }

  /** For `Machine.upload`. */
  upload(name: string, contentType: string, content: Uint8Array, uploader: string): string {
    return this.#ask("upload", [name, contentType, content, uploader])[0] as string;
  }

  override hostFiles(): HostFiles {
    return {
      attach: (id) => fileOf(this.#ask("attach-file", [id])),
      describe: (id) => fileOf(this.#ask("describe-file", [id])),
      delete: (id) => this.#ask("delete-file", [id]).length > 0,
      link: (id, download) => (this.#ask("link-file", [id, download])[0] ?? null) as string | null,
    };
  }

  override hostReplies(): HostReplies {
    return {
      wait: () => void (this.waits = true),
      answerWith: (path, request) => void (this.answeringRead = { path, request }),
      // A test catches the `Status` itself.
      setStatus: () => undefined,
    };
  }

  override hostContinuity(): HostContinuity {
    return {
      // The clock of a `Machine` that takes over this store begins again.
      servingSinceUs: () => (this.servingSinceUs < this.#timeUs ? this.servingSinceUs : this.#timeUs),
      generation: () => this.generation,
    };
  }

  override hostSecretToken(): string | null {
    return this.#isInRead ? null : (this.rows("SELECT lower(hex(randomblob(16)))").rows[0][0] as string);
  }

  override hostCancelCall(name: string): void {
    this.#admit("set-alarm", [name, NOTHING]);
    this.made.push({ canceledName: name });
  }

  /** Keeps the calls of the entry that has just succeeded, and ends those that it has canceled. */
  keepCalls(timeUs: bigint): void {
    for (const made of this.made) {
      if ("canceledName" in made) {
        this.#cancelCalls(made.canceledName, timeUs);
      } else {
        const id = ++this.lastCall;
        this.calls.set(id, { ...made, id, madeUs: timeUs, failures: 0 });
      }
    }
  }

  /** As on a host, the handlers of canceled calls are due at once, in entries of their own. */
  #cancelCalls(name: string, timeUs: bigint): void {
    for (const call of this.calls.values()) {
      if (call.outcome || call.http?.headers.find((header) => header.name === NAME_HEADER)?.value !== name) {
        continue;
      }
      if (call.callback) {
        call.outcome = failed("CANCELLED", "the module has canceled the call", true);
        call.dueUs = timeUs;
      } else {
        this.calls.delete(call.id);
      }
    }
  }

  sendRequest(http: HostRequest, callback?: Callback): void {
    const headers = http.headers.flatMap(({ name, value, secret }) => [name, value, secret ?? null]);
    const params = [callback?.handler ?? null, callback?.value ?? NOTHING, http.method, http.url, http.body, http.timeoutMs, ...headers];
    this.#admit("http", params, [callback?.handler, callback?.value, http.body]);
    this.made.push({ http: { ...http, body: http.body.slice() }, callback });
  }

  sendWrite(machine: string, path: string, request: Uint8Array, callback?: Callback): void {
    const params = [callback?.handler ?? null, callback?.value ?? NOTHING, machine, path, request];
    this.#admit("write", params, [callback?.handler, callback?.value, request]);
    this.made.push({ write: { machine, path, request }, callback });
  }

  /** Forgets the events and calls of the last entry. */
  beginEntry(timeUs: bigint): void {
    [this.emitted, this.made, this.entry] = [[], [], { timeUs, count: 0, bytes: 0 }];
  }

  /** Runs an entry, and undoes it if it throws. Throws the `Failure` with which a host would end it, even if `run` catches that. */
  write<T>(stamp: Stamp, run: () => T, kind: "write" | "migration" = "write"): T {
    const alarms = new Map(this.alarms);
    this.beginEntry(stamp.timeUs);
    try {
      return this.#call(kind, stamp, run);
    } catch (error) {
      this.alarms = alarms;
      throw error;
    }
  }

  /** Like `write`, for a call that can change nothing. */
  read<T>(stamp: Stamp, run: () => T): T {
    return this.#call("read", stamp, run);
  }

  #call<T>(kind: string, { timeUs, entropy }: Stamp, run: () => T): T {
    this.#ask("stamp", [timeUs, ...entropy].map((number) => BigInt.asIntN(64, number)));
    this.#ask("begin", [kind]);
    this.#timeUs = timeUs;
    this.#isInRead = kind === "read";
    this.waits = false;
    this.answeringRead = undefined;
    const wasInModule = this.isInModule;
    let hasSucceeded = false;
    this.isInModule = true;
    try {
      const result = run();
      hasSucceeded = true;
      return result;
    } finally {
      this.isInModule = wasInModule;
      this.#isInRead = false;
      this.#ask("end", [hasSucceeded]);
    }
  }
}
