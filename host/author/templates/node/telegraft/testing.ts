// Runs a module in memory: its real dispatch and its real statements, on SQLite in Node.js
// (sql.js), without a host. Events and alarms have the host's limits. SQL does not have its rules
// and limits: what the host rejects may work here.

import { fromBinary } from "@bufbuild/protobuf";
import initSqlJs, { type Database as Connection, type Statement } from "sql.js";

import { withEntrySources } from "./entry.js";
import { AlarmSchema, Context, Failure, ON_ALARM, Store, StoreError, encode } from "./index.js";
import type { Caller, Code, Fields, Method, MethodName, Module, Output, Param, Reply, Request, Value } from "./index.js";

const { Database } = await initSqlJs();

// As on a host: the pause after an alarm's first failure, which doubles with each further one, and the number of failures after
// which it is parked.
const FIRST_PAUSE_US = 1_000_000n;
const ATTEMPTS_MAX = 10;

// The host's limits: of a topic or an alarm's name, of the payloads, and of all events and changes of alarms in one call.
const NAME_BYTES_MAX = 256;
const EVENT_BYTES_MAX = 1 << 20;
const ALARM_BYTES_MAX = 64 << 10;
const COUNT_MAX = 10_000;
const BYTES_MAX = 4 << 20;

/** An event, which has a `payload`, or a change of selections, which has `other` and `isFollowed`. */
interface Emitted {
  topic: string;
  payload?: Uint8Array;
  other?: string;
  isFollowed?: boolean;
}

type Positioned = Emitted & { position: string };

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

/** SQLite in memory. */
export class MemoryStore extends Store {
  database: Connection = new Database();
  /** The alarms by their names; see `Machine.alarms`. */
  alarms = new Map<string, PendingAlarm>();
  /** What the current entry has emitted. */
  emitted: Emitted[] = [];
  /** Its time, the number and size of its events and changes of alarms, and the first one that was refused. */
  entry: { timeUs: bigint; count: number; bytes: number; refusal?: Failure } = { timeUs: 0n, count: 0, bytes: 0 };

  #run<T>(sql: string, params: Param[], read: (statement: Statement) => T): T {
    let statement;
    try {
      statement = this.database.prepare(sql);
      // sql.js binds a bigint as text, so an integer that a double can represent exactly is passed
      // as a number.
      const isExact = (param: Param) => typeof param === "bigint" && BigInt(Number(param)) === param;
      statement.bind(params.map((param) => (isExact(param) ? Number(param) : param)));
      return read(statement);
    } catch (error) {
      const text = (error as Error)?.message ?? String(error);
      const kind = /constraint failed/.test(text) ? "constraint" : /too big/.test(text) ? "too-large" : "invalid";
      throw new StoreError(kind, text);
    } finally {
      statement?.free();
    }
  }

  execute(sql: string, ...params: Param[]): bigint {
    const before = this.#changes();
    this.#run(sql, params, (statement) => {
      while (statement.step());
    });
    return this.#changes() - before;
  }

  #changes(): bigint {
    return BigInt(this.database.exec("SELECT total_changes()")[0].values[0][0]);
  }

  rows<R extends Value[] = Value[]>(sql: string, ...params: Param[]): { columns: string[]; rows: R[] } {
    return this.#run(sql, params, (statement) => {
      const rows: R[] = [];
      while (statement.step()) {
        rows.push(statement.get(null, { useBigInt: true }) as R);
      }
      return { columns: statement.getColumnNames(), rows };
    });
  }

  emit(topic: string, payload: Uint8Array = new Uint8Array()): void {
    this.#admit([topic], [], payload.length, EVENT_BYTES_MAX);
    this.emitted.push({ topic, payload });
  }

  follow(topic: string, other: string): void {
    this.#admit([topic, other], []);
    this.emitted.push({ topic, other, isFollowed: true });
  }

  unfollow(topic: string, other: string): void {
    this.#admit([topic, other], []);
    this.emitted.push({ topic, other, isFollowed: false });
  }

  setAlarm(name: string, atUs: bigint, payload: Uint8Array = new Uint8Array()): void {
    this.#admit([], [name], payload.length, ALARM_BYTES_MAX);
    // As on a host, an alarm for a past time is due at the time of its entry.
    const dueUs = atUs > this.entry.timeUs ? atUs : this.entry.timeUs;
    this.alarms.set(name, { name, payload, atUs, dueUs, failures: 0 });
  }

  cancelAlarm(name: string): void {
    this.#admit([], [name]);
    this.alarms.delete(name);
  }

  /** For `Machine`. */
  beginEntry(timeUs: bigint): void {
    this.emitted = [];
    this.entry = { timeUs, count: 0, bytes: 0 };
  }

  /** Checks an event or a change of an alarm like a host, which ends the call even if the module catches the failure. */
  #admit(topics: string[], names: string[], payloadBytes = 0, payloadMax = 0): void {
    const { entry } = this;
    const refuse = (code: Code, why: string) => {
      throw (entry.refusal ??= new Failure(code, `the module cannot emit this event, or change this alarm: ${why}`));
    };
    if (this.database.exec("PRAGMA query_only")[0].values[0][0]) {
      refuse("ABORTED", "only writes and migrations can do that");
    }
    if (topics.some((topic) => topic.startsWith("changes/"))) {
      refuse("ABORTED", `topics that begin with "changes/" are the host's`);
    }
    for (const name of [...topics, ...names]) {
      const bytes = Buffer.byteLength(name);
      if (bytes < 1 || bytes > NAME_BYTES_MAX || /\p{Cc}/u.test(name)) {
        refuse("ABORTED", `a topic or a name must have 1 to ${NAME_BYTES_MAX} bytes, and no control characters`);
      }
      entry.bytes += bytes;
    }
    if (payloadBytes > payloadMax) {
      refuse("RESOURCE_EXHAUSTED", `the payload has ${payloadBytes} bytes, over the limit of ${payloadMax}`);
    }
    entry.count += 1;
    entry.bytes += payloadBytes;
    if (entry.count > COUNT_MAX || entry.bytes > BYTES_MAX) {
      refuse("RESOURCE_EXHAUSTED", `one call can have at most ${COUNT_MAX} of them, with ${BYTES_MAX} bytes in all`);
    }
  }
}

/** A subscription to a streaming method; see `Machine.subscribe`. */
export class Subscriber<Name extends MethodName> {
  #method;
  #topics;
  #prefixes;
  #emitted;
  #after;

  constructor(method: Method<Name>, { keys, prefixes }: Record<"keys" | "prefixes", string[]>, emitted: Positioned[], after: string) {
    this.#method = method;
    this.#topics = new Set(keys.map((key) => method.topic(key)));
    this.#prefixes = prefixes.map((prefix) => method.topic(prefix));
    this.#emitted = emitted;
    this.#after = after;
    // The selection is the newest one, so undo its changes since the position.
    for (const { topic, other, isFollowed } of this.#ahead().reverse()) {
      if (other && this.#selects(topic)) {
        this.#topics[isFollowed ? "delete" : "add"](other);
      }
    }
  }

  /** The messages that the subscriber has not had yet, each with its `position`. */
  receive(): Output<Name>[] {
    const messages: Output<Name>[] = [];
    for (const { position, topic, payload, other, isFollowed } of this.#ahead()) {
      this.#after = position;
      if (this.#selects(topic) && other) {
        this.#topics[isFollowed ? "add" : "delete"](other);
      } else if (this.#selects(topic)) {
        messages.push({ ...fromBinary(this.#method.output, payload!), position } as unknown as Output<Name>);
      }
    }
    return messages;
  }

  #ahead(): Positioned[] {
    const numbers = (position: string) => position.split(".").map(Number);
    const [index, number = Infinity] = numbers(this.#after);
    const isAhead = ([entry, within]: number[]) => entry > index || (entry === index && within > number);
    return this.#emitted.filter(({ position }) => isAhead(numbers(position)));
  }

  #selects(topic: string): boolean {
    return this.#topics.has(topic) || this.#prefixes.some((prefix) => topic.startsWith(prefix));
  }
}

/** Applies entries to a module, one after the other. Time and entropy depend only on the entry's index. */
export class Machine {
  module: Module;
  store: MemoryStore;
  index = 0n;
  timeUs = 1_700_000_000_000_000n;
  caller: Caller | undefined;
  #emitted: Positioned[] = [];

  /** A machine at the module's schema. Pass a `store` created by another module to test an upgrade. */
  constructor(module: Module, store?: MemoryStore) {
    this.module = module;
    this.store = store ?? new MemoryStore();
    if (!store) {
      this.upgrade(undefined);
    }
  }

  /** Activates the module on a store of this schema (undefined: an empty one). */
  upgrade(fromSchema?: number): void {
    this.index += 1n;
    this.#rollingBack(() => this.module.init(this.store, this.#context(), fromSchema));
  }

  /** Rolls back to a version of the module with this schema. */
  downgrade(toSchema: number): void {
    this.index += 1n;
    this.#rollingBack(() => this.module.downgrade(this.store, this.#context(), toSchema));
  }

  /** Sets the `Caller` of the following writes and reads, and returns the machine. At first it is anonymous. */
  callAs(caller: Caller | undefined): this {
    this.caller = caller;
    return this;
  }

  /** Applies one command, named as in the .proto ("CreatePoll"), and returns the reply. Throws `Failure`. */
  apply<Name extends MethodName>(method: Name, fields?: Fields<Request<Name>>): Reply<Name> {
    this.index += 1n;
    this.timeUs += 1_000n;
    return this.#rollingBack(() => this.#call("apply", method, fields));
  }

  /** Answers one query; otherwise as `apply`. */
  read<Name extends MethodName>(method: Name, fields?: Fields<Request<Name>>): Reply<Name> {
    this.store.database.exec("PRAGMA query_only = true");
    try {
      return withEntrySources(() => this.#call("read", method, fields));
    } finally {
      this.store.database.exec("PRAGMA query_only = false");
    }
  }

  /**
   * Calls a streaming method, and returns a `Subscriber`. It begins after the position in the field `after`; without one, after
   * the newest entry. Throws `Failure`.
   */
  subscribe<Name extends MethodName>(method: Name, fields?: Fields<Request<Name>>): Subscriber<Name> {
    const selection = this.read(method, fields) as unknown as Record<"keys" | "prefixes", string[]>;
    const after = (fields as { after?: string } | undefined)?.after || `${this.index}`;
    return new Subscriber(this.module.method(method), selection, this.#emitted, after);
  }

  /** The events of the writes that have succeeded, in their order. */
  events(): { position: string; topic: string; payload: Uint8Array }[] {
    return this.#emitted.flatMap(({ position, topic, payload }) => (payload ? [{ position, topic, payload }] : []));
  }

  /** The alarms that have not fired, the earliest first, the parked ones last. */
  alarms(): PendingAlarm[] {
    const due = ({ dueUs }: PendingAlarm) => dueUs ?? 1n << 64n;
    const byName = (a: PendingAlarm, b: PendingAlarm) => Buffer.compare(Buffer.from(a.name), Buffer.from(b.name));
    return [...this.store.alarms.values()].sort((a, b) => Number(due(a) - due(b)) || byName(a, b));
  }

  /**
   * Lets time pass, and fires the alarms that become due, each in an entry at its time. Alarms fire only here. One that fails is
   * tried again after growing pauses and then parked, as on a host; `alarms` shows its failure.
   */
  advance(seconds: number): void {
    const untilUs = this.timeUs + BigInt(Math.round(seconds * 1_000_000));
    for (let [next] = this.alarms(); next?.dueUs !== undefined && next.dueUs <= untilUs; [next] = this.alarms()) {
      this.#fire(next, next.dueUs);
    }
    this.timeUs = untilUs > this.timeUs ? untilUs : this.timeUs;
  }

  #fire(alarm: PendingAlarm, dueUs: bigint): void {
    this.index += 1n;
    this.timeUs = dueUs > this.timeUs ? dueUs : this.timeUs + 1_000n;
    this.store.alarms.delete(alarm.name);
    const { name, payload, atUs } = alarm;
    const command = encode(AlarmSchema, { name, payload, atUs, failures: alarm.failures });
    try {
      this.#rollingBack(() => this.module.apply(this.store, this.#context(), ON_ALARM, command));
    } catch (failure) {
      const failures = alarm.failures + 1;
      const dueUs = failures < ATTEMPTS_MAX ? this.timeUs + (FIRST_PAUSE_US << BigInt(alarm.failures)) : undefined;
      this.store.alarms.set(alarm.name, { ...alarm, dueUs, failures, failure: failure as Failure });
    }
  }

  #context(caller?: Caller): Context {
    const entropy: [bigint, bigint] = [BigInt.asUintN(64, this.index * 0x9e3779b97f4a7c15n), this.index];
    return new Context(this.index, this.timeUs, entropy, caller);
  }

  #call<Name extends MethodName>(answer: "apply" | "read", name: Name, fields: unknown): Reply<Name> {
    const { path, input, answer: output } = this.module.method(name);
    const request = encode(input, fields ?? {});
    return fromBinary(output, this.module[answer](this.store, this.#context(this.caller), path, request)) as Reply<Name>;
  }

  /** Rolls back what an entry wrote if it fails, like the host. */
  #rollingBack<T>(run: () => T): T {
    this.store.database.exec("SAVEPOINT entry");
    const alarms = new Map(this.store.alarms);
    this.store.beginEntry(this.timeUs);
    try {
      const reply = withEntrySources(run);
      if (this.store.entry.refusal) {
        throw this.store.entry.refusal;
      }
      this.#emitted.push(...this.store.emitted.map((emitted, number) => ({ position: `${this.index}.${number}`, ...emitted })));
      return reply;
    } catch (error) {
      this.store.alarms = alarms;
      this.store.database.exec("ROLLBACK TO entry");
      throw error;
    } finally {
      this.store.database.exec("RELEASE entry");
    }
  }
}
