// Functions that do common work in Wasm code (`build/wasm`), for a small part of the fuel that JavaScript takes.
//
// Each returns undefined if it declines, and has then done nothing. It always declines in Node.js and at the top level of a file,
// because the build connects it to its code only after the snapshot. That code trusts the types of all but `unknown` arguments.

import type { Row, Value } from "./store.js";

/** The outcome of a statement. A text is the message of the store's error, whose kind is in the mailbox. */
export type StatementOutcome<Result> = Result | string | undefined;

export interface Shortcuts {
  byteLength(text: unknown): number | undefined;
  /** The message is incomplete unless the mailbox says that it is decoded. */
  decode(bytes: unknown, plan: unknown[]): object | undefined;
  encode(fields: unknown, plan: object): Uint8Array | undefined;
  /** Declines a wrong parameter, and a text that the engine keeps in several pieces. So do the queries. */
  execute(sql: unknown, params: unknown[]): StatementOutcome<bigint>;
  id(timeUs: unknown, entropyHigh: unknown, entropyLow: unknown, number: unknown): string | undefined;
  /** `level` is the index of a case of `level` in `wit/machine.wit`. */
  log(level: number, text: unknown): true | undefined;
  /** The names of the columns are left in the mailbox. */
  queryArrays(sql: unknown, params: unknown[]): StatementOutcome<Value[][]>;
  queryObjects(sql: unknown, params: unknown[]): StatementOutcome<Row[]>;
  randomBits(entropyHigh: unknown, entropyLow: unknown, stream: unknown, position: unknown): number | undefined;
}

/** A new function of the engine's own kind, which returns undefined. The build replaces its pointer to C code. */
function placeholder(): () => undefined {
  return Proxy.revocable({}, {}).revoke as () => undefined;
}

export const shortcuts: Shortcuts = {
  byteLength: placeholder(),
  decode: placeholder(),
  encode: placeholder(),
  execute: placeholder(),
  id: placeholder(),
  log: placeholder(),
  queryArrays: placeholder(),
  queryObjects: placeholder(),
  randomBits: placeholder(),
};

export const SHORTCUT_NAMES = Object.keys(shortcuts) as (keyof Shortcuts)[];
