// The module's interface to the host: the exports of the WIT world `state-machine`, and the host's
// store as a `Store`. Imported only inside the component, where the bindings
// (`telegraft:machine/…`) exist.

import { cancel, set } from "telegraft:machine/alarms@0.2.0";
import { http, write } from "telegraft:machine/calls@0.2.0";
import { emit, follow, unfollow } from "telegraft:machine/events@0.2.0";
import { get } from "telegraft:machine/settings@0.2.0";
import { execute, query, type Tagged } from "telegraft:machine/store@0.2.0";

import main from "telegraft-module";
import { Caller, Context, type CallerFields } from "../context.js";
import { encodeWith } from "../encode.js";
import { Failure, STATUS_CODES, StoreError, UsageError, forget, isStatus, type StoreErrorKind } from "../failure.js";
import { Module } from "../module.js";
import { Store, type Callback, type HostRequest, type Param, type Row, type Value } from "../store.js";
import { reportCaught } from "./caught.js";
import { show } from "./console.js";
import { encoderFor } from "./encoder.js";
import { beginOutputs, checkOutput, checkRequest, checkWrite } from "./outputs.js";
import { INSTEAD } from "./refusals.js";
import { messagesOf, prepareSnapshot } from "./snapshot.js";
import { beginCall, gotValues, locate, log, watchHandlers } from "./watch.js";

const INTEGER_MIN = -(1n << 63n);
const INTEGER_MAX = (1n << 63n) - 1n;

/** A text for the host. The bindings trap on anything else, also on half of a surrogate pair. */
function text(given: string): string {
  if (typeof given !== "string") {
    throw new UsageError(`a statement, a topic or a name is ${typeof given}: want string`);
  }
  return given.toWellFormed();
}

function value(param: Param): Tagged {
  switch (typeof param) {
    case "string":
      return { tag: "text", val: param.toWellFormed() };
    case "bigint":
      if (param < INTEGER_MIN || param > INTEGER_MAX) {
        throw new StoreError("invalid", `the parameter ${param} is beyond SQLite's integers, which have 64 bits`);
      }
      return { tag: "integer", val: param };
    case "number":
      return Number.isSafeInteger(param) ? { tag: "integer", val: BigInt(param) } : { tag: "real", val: param };
    case "boolean":
      return { tag: "integer", val: param ? 1n : 0n };
  }
  if (param === null) {
    return { tag: "null" };
  }
  if (param instanceof Uint8Array) {
    return { tag: "blob", val: param };
  }
  throw new StoreError("invalid", `a parameter is ${typeof param}: want null, bigint, number, string, boolean or Uint8Array`);
}

function runInStore<T>(run: (sql: string, params: Tagged[]) => T, sql: string, params: Param[]): T {
  const values = params.map(value);
  try {
    return run(text(sql), values);
  } catch (error) {
    const payload = (error as { payload?: { tag: StoreErrorKind; val: string } })?.payload;
    throw payload?.tag ? new StoreError(payload.tag, payload.val) : error;
  }
}

/** The payload, which is empty by default. */
function bytes(payload: Uint8Array = new Uint8Array()): Uint8Array {
  if (!(payload instanceof Uint8Array)) {
    throw new UsageError(`a payload is ${typeof payload}: want Uint8Array`);
  }
  return payload;
}

/** The number of values from which on it pays to generate a function for their columns. */
const GENERATED_VALUES_MIN = 150;

function objects(columns: string[], values: Value[]): Row[] {
  const rows: Row[] = [];
  for (let at = 0; at < values.length; ) {
    const row: Row = {};
    for (let column = 0; column < columns.length; column++) {
      row[columns[column]] = values[at++];
    }
    rows.push(row);
  }
  return rows;
}

/** `objects` for these columns, without the inner loop. */
function generatedFor(columns: string[]): (values: Value[]) => Row[] {
  const fields = columns.map((name) => `${JSON.stringify(name)}: values[at++]`);
  const loop = `for (var rows = [], row = 0, at = 0, count = values.length; at < count; ) rows[row++] = { ${fields.join(", ")} };`;
  return new Function("values", `${loop} return rows;`) as (values: Value[]) => Row[];
}

class HostStore extends Store {
  execute(sql: string, ...params: Param[]): bigint {
    return runInStore(execute, sql, params);
  }

  rows<R extends Value[] = Value[]>(sql: string, ...params: Param[]): { columns: string[]; rows: R[] } {
    const { columns, values } = runInStore(query, sql, params);
    gotValues(values.length);
    const rows: Value[][] = [];
    for (let at = 0; at < values.length; at += columns.length) {
      rows.push(values.slice(at, at + columns.length));
    }
    return { columns, rows: rows as R[] };
  }

  /** Makes the objects directly, which saves much fuel. */
  override query<R extends object = Row>(sql: string, ...params: Param[]): R[] {
    const { columns, values } = runInStore(query, sql, params);
    gotValues(values.length);
    return (values.length < GENERATED_VALUES_MIN ? objects(columns, values) : generatedFor(columns)(values)) as R[];
  }

  emit(topic: string, payload?: Uint8Array): void {
    emit(text(topic), bytes(payload));
    checkOutput(topic, payload);
  }

  follow(topic: string, other: string): void {
    follow(text(topic), text(other));
    checkOutput(topic + other, undefined, !topic || !other);
  }

  unfollow(topic: string, other: string): void {
    unfollow(text(topic), text(other));
    checkOutput(topic + other, undefined, !topic || !other);
  }

  setAlarm(name: string, atUs: bigint, payload?: Uint8Array): void {
    if (typeof atUs !== "bigint" || BigInt.asUintN(64, atUs) !== atUs) {
      throw new UsageError("the time of an alarm is microseconds, as a BigInt of 64 bits without a sign");
    }
    set(text(name), atUs, bytes(payload));
    checkOutput(name, payload);
  }

  cancelAlarm(name: string): void {
    cancel(text(name));
    checkOutput(name);
  }

  setting(name: string): string | undefined {
    return get(text(name)) ?? undefined;
  }

  sendRequest(request: HostRequest, callback?: Callback): void {
    http(request, callback);
    checkRequest(request, callback);
  }

  sendWrite(machine: string, path: string, request: Uint8Array, callback?: Callback): void {
    write(text(machine), text(path), bytes(request), callback);
    checkWrite(machine, request, callback);
  }
}

/** A context as the host passes it. */
type Passed = Pick<Context, "index" | "timeUs" | "entropy"> & { caller?: CallerFields | null };

const store = new HostStore();

/** Tells the host the code and the details of a `Status`. Returns the `failure-code` of any failure, which a status overrides. */
function reportCode(failure: Failure): string {
  if (isStatus(failure)) {
    store.hostReplies().setStatus(STATUS_CODES.indexOf(failure.code), failure.details);
    return "internal";
  }
  return failure.code.toLowerCase().replaceAll("_", "-");
}

function answerWith<T>({ index, timeUs, entropy, caller }: Passed, answer: (context: Context) => T): T {
  beginCall();
  beginOutputs();
  try {
    return answer(new Context(index, timeUs, entropy, caller ? new Caller(caller) : undefined));
  } catch (failure) {
    if (failure instanceof Failure) {
      // The bindings return a thrown value as the error of the result.
      throw { code: reportCode(failure), message: String(failure.message).toWellFormed() };
    }
    throw failure;
  }
}

/** An uncaught exception with its stack, and with the alternative if it is about a global of Node.js. */
function explain(error: unknown): string {
  // After the end of memory, the host gives some more at the next call of an import.
  log("debug", "telegraft:at\n");
  forget(error);
  const name = error instanceof ReferenceError ? error.message.split(" ")[0] : "";
  const instead = INSTEAD.get(name);
  // The engine throws null if it has no memory for an error.
  const shown = locate(error === null ? "out of memory, or null was thrown" : show(error));
  return instead ? `${shown}\n${name} is not available in a module: ${instead}` : shown;
}

/** Defined by the first line of the bundle: whether the component that is being built exports `downgrade`. */
declare const $telegraft: { isReversible: boolean };

if (!(main instanceof Module)) {
  throw new UsageError("the main file must end with `export default new Module({ … })`");
}
const project: Module = main;
if (project.isReversible !== $telegraft.isReversible) {
  // The build begins again, with the other world.
  throw new Error("telegraft:other-world");
}
project.log = log;
project.explain = explain;
project.afterCall = reportCaught;
project.beforeHandler = watchHandlers(project.functions());
const encoder = encoderFor(messagesOf(project));
prepareSnapshot(project);
// Imports can be called only after the snapshot.
encodeWith(encoder);

export const machine = {
  describe() {
    const { name, version, schema, service } = project;
    return { name, version, schema, service };
  },
  init(passed: Passed, fromSchema?: number | null): void {
    answerWith(passed, (context) => project.init(store, context, fromSchema ?? undefined));
  },
  apply(passed: Passed, method: string, command: Uint8Array): Uint8Array {
    return answerWith(passed, (context) => project.apply(store, context, method, command));
  },
  query(passed: Passed, method: string, request: Uint8Array): Uint8Array {
    return answerWith(passed, (context) => project.read(store, context, method, request));
  },
};

/** Exported only by a module of the world `reversible-state-machine`. */
export const downgrade = {
  downgrade(passed: Passed, toSchema: number): void {
    answerWith(passed, (context) => project.downgrade(store, context, toSchema));
  },
};
