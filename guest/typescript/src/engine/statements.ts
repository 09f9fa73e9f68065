// Runs statements in the host's store, with the Wasm code of `build/wasm/statements.ts`.

import { checkColumnNames } from "../columns.js";
import { StoreError, UsageError, type StoreErrorKind } from "../failure.js";
import { shortcuts, type StatementOutcome } from "../shortcuts.js";
import type { Param, Value } from "../store.js";
import { Held, Slot, held, mailbox } from "./mailbox.js";

const INTEGER_MIN = -(1n << 63n);
const INTEGER_MAX = (1n << 63n) - 1n;

/** The cases of `error` in `wit/machine.wit`. */
const ERROR_KINDS: StoreErrorKind[] = ["constraint", "invalid", "denied", "too-large"];

/** A text for the host, in one piece. The bindings trap on anything else, also on half of a surrogate pair. */
export function text(given: string): string {
  if (typeof given !== "string") {
    throw new UsageError(`a statement, a topic or a name is ${typeof given}: want string`);
  }
  return given.toWellFormed();
}

function wrongParam(type: string): StoreError {
  return new StoreError("invalid", `a parameter is ${type}: want null, bigint, number, string, boolean or Uint8Array`);
}

/** A parameter in a form that the shortcuts take, unless it only pretends to be a Uint8Array. */
function checkedParam(param: Param): Param {
  switch (typeof param) {
    case "string":
      return text(param);
    case "bigint":
      if (param < INTEGER_MIN || param > INTEGER_MAX) {
        throw new StoreError("invalid", `the parameter ${param} is beyond SQLite's integers, which have 64 bits`);
      }
      return param;
    case "number":
    case "boolean":
      return param;
  }
  if (param === null) {
    return param;
  }
  if (param instanceof Uint8Array) {
    return ArrayBuffer.isView(param) ? param : Uint8Array.from(param);
  }
  throw wrongParam(typeof param);
}

/** Runs a statement with one of the shortcuts for that. May change `params`. Throws `StoreError`. */
export function runStatement<Result>(run: (sql: string, params: Param[]) => StatementOutcome<Result>, sql: string, params: Param[]): Result {
  let outcome = run(sql, params);
  if (outcome === undefined) {
    // In place, because the shortcuts need a dense array, which a replaced `map` may not return.
    for (let at = 0; at < params.length; at++) {
      params[at] = checkedParam(params[at]);
    }
    outcome = run(text(sql), params);
    if (outcome === undefined) {
      throw wrongParam("object");
    }
  }
  if (typeof outcome === "string") {
    throw new StoreError(ERROR_KINDS[mailbox[Slot.storeErrorKind] as number], outcome);
  }
  return outcome;
}

/** Runs a statement that returns rows, each as an array. Throws `StoreError`. */
export function queryTable(sql: string, params: Param[]): { columns: string[]; rows: Value[][] } {
  const rows = runStatement(shortcuts.queryArrays, sql, params);
  return { columns: held[Held.columns] as string[], rows };
}

/** Checks the columns of the last query, one of whose rows may lack a column. Throws `StoreError`. */
export function checkLastColumns(): void {
  mailbox[Slot.mayLackColumn] = 0;
  checkColumnNames(held[Held.columns] as string[]);
}
