// The module's interface to the host: the exports of the WIT world `state-machine`, and the host's
// store as a `Store`. Imported only inside the component, where the bindings
// (`telegraft:machine/…`) exist.

import { cancel, set } from "telegraft:machine/alarms@0.2.0";
import { http, write } from "telegraft:machine/calls@0.2.0";
import { emit, follow, unfollow } from "telegraft:machine/events@0.2.0";
import { get } from "telegraft:machine/settings@0.2.0";

import main from "telegraft-module";
import { Caller, Context, type CallerFields } from "../context.js";
import { decodeWith } from "../decode.js";
import { encodeWith } from "../encode.js";
import { CODES, Failure, STATUS_CODES, UsageError, forget, isStatus } from "../failure.js";
import { Module } from "../module.js";
import { shortcuts } from "../shortcuts.js";
import { Store, type Callback, type HostRequest, type Param, type Row, type Value } from "../store.js";
import { reportCaught } from "./caught.js";
import { show } from "./console.js";
import { decoderFor } from "./decoder.js";
import { encoderFor } from "./encoder.js";
import { Slot, mailbox, type Answer } from "./mailbox.js";
import { beginOutputs, checkOutput, checkRequest, checkWrite } from "./outputs.js";
import { INSTEAD } from "./refusals.js";
import { messagesOf, prepareSnapshot } from "./snapshot.js";
import { checkLastColumns, queryTable, runStatement, text } from "./statements.js";
import { beginCall, locate, log, watchHandlers } from "./watch.js";

/** The payload, which is empty by default. */
function bytes(payload: Uint8Array = new Uint8Array()): Uint8Array {
  if (!(payload instanceof Uint8Array)) {
    throw new UsageError(`a payload is ${typeof payload}: want Uint8Array`);
  }
  return payload;
}

class HostStore extends Store {
  execute(sql: string, ...params: Param[]): bigint {
    return runStatement(shortcuts.execute, sql, params);
  }

  rows<R extends Value[] = Value[]>(sql: string, ...params: Param[]): { columns: string[]; rows: R[] } {
    return queryTable(sql, params) as { columns: string[]; rows: R[] };
  }

  /** Makes the objects directly, which saves much fuel. */
  override query<R extends object = Row>(sql: string, ...params: Param[]): R[] {
    const rows = runStatement(shortcuts.queryObjects, sql, params) as R[];
    if (mailbox[Slot.mayLackColumn]) {
      checkLastColumns();
    }
    return rows;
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

/** A context as the bindings pass it. */
type Passed = Pick<Context, "index" | "timeUs" | "entropy"> & { caller?: CallerFields | null };

/** The cases of `failure-code` in `wit/machine.wit`, which has them in the order of `CODES`. */
const FAILURE_CODES = CODES.map(failureCodeOf);

const store = new HostStore();

function failureCodeOf(code: string): string {
  return code.toLowerCase().replaceAll("_", "-");
}

/** Tells the host the code and the details of a `Status`. Returns the `failure-code` of any failure, which a status overrides. */
function reportCode(failure: Failure): string {
  if (isStatus(failure)) {
    store.hostReplies().setStatus(STATUS_CODES.indexOf(failure.code), failure.details);
    return "internal";
  }
  return failureCodeOf(failure.code);
}

/** The `failure` of `wit/machine.wit` for an error. Throws any error that is no `Failure`, which makes the module trap. */
function hostFailure(error: unknown): { code: string; message: string } {
  if (!(error instanceof Failure)) {
    throw error;
  }
  return { code: reportCode(error), message: String(error.message).toWellFormed() };
}

/** Runs a migration, which comes through the bindings. */
function migrate({ index, timeUs, entropy, caller }: Passed, run: (context: Context) => void): void {
  beginCall();
  beginOutputs();
  try {
    run(new Context(index, timeUs, entropy, caller ? new Caller(caller) : undefined));
  } catch (error) {
    // The bindings return a thrown value as the error of the result.
    throw hostFailure(error);
  }
}

const answer: Answer = (isRead, context, method, request) => {
  beginCall();
  beginOutputs();
  try {
    return isRead ? project.read(store, context, method, request) : project.apply(store, context, method, request);
  } catch (error) {
    const { code, message } = hostFailure(error);
    if (!FAILURE_CODES.includes(code)) {
      throw error;
    }
    mailbox[Slot.failureCode] = FAILURE_CODES.indexOf(code);
    return message;
  }
};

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
const messageTypes = messagesOf(project);
encodeWith(encoderFor(messageTypes));
decodeWith(decoderFor(messageTypes));
mailbox[Slot.answer] = answer;
prepareSnapshot(project);

/** The Wasm code exports `apply` and `query`, and passes them to `answer`. */
export const machine = {
  describe() {
    const { name, version, schema, service } = project;
    return { name, version, schema, service };
  },
  init(passed: Passed, fromSchema?: number | null): void {
    migrate(passed, (context) => project.init(store, context, fromSchema ?? undefined));
  },
};

/** Exported only by a module of the world `reversible-state-machine`. */
export const downgrade = {
  downgrade(passed: Passed, toSchema: number): void {
    migrate(passed, (context) => project.downgrade(store, context, toSchema));
  },
};
