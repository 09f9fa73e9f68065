// The library's own core module, which `link.ts` adds to a component. The engine interprets JavaScript, and the bindings of
// componentize-qjs convert any type, so both take much fuel. This module does the work that each call has: it takes the call from the
// host, and has the code of each function in `shortcuts.ts`.

import { SHORTCUT_NAMES, type Shortcuts } from "../../shortcuts.js";
import { CORE, CORE_FUNC, CORE_MEMORY, CORE_PREAMBLE, CORE_TABLE, join, list, name, number, section, sized, type Bytes } from "../binary.js";
import { END, I32, i32, type Code, type DefinedFunc, type Func, type ImportedFunc } from "./assembly.js";
import { decode } from "./decoder.js";
import { encode } from "./encoder.js";
import { EXPORTS } from "./exports.js";
import { id } from "./ids.js";
import { log } from "./log.js";
import { randomBits } from "./random.js";
import { execute, queryArrays, queryObjects } from "./statements.js";
import { byteLength } from "./text.js";
import { resizeBuffer } from "./values.js";

const SHORTCUTS: Record<keyof Shortcuts, Func> = { byteLength, decode, encode, execute, id, log, queryArrays, queryObjects, randomBits };

/** The functions that the engine calls through its table. The shortcuts come first, in the order of `SHORTCUT_NAMES`. */
export const TABLE_FUNCTIONS: Func[] = [...SHORTCUT_NAMES.map((shortcutName) => SHORTCUTS[shortcutName]), resizeBuffer];

const FUNCTION_REFERENCE = 0x70;
const IMMUTABLE = 0;

/** What the module must know about the engine that it is added to. */
export interface EnginePlaces {
  mailboxAddress: number;
  contextAddress: number;
  /** The index in the table of functions at which `TABLE_FUNCTIONS` begin. */
  firstTableIndex: number;
}

/** These functions and all that they call, each defined one with its code. */
function reachableFrom(roots: Func[]): { imports: ImportedFunc[]; definitions: Map<DefinedFunc, Code> } {
  const imports: ImportedFunc[] = [];
  const definitions = new Map<DefinedFunc, Code>();
  const found = new Set(roots);
  // The loop also visits what it adds.
  for (const func of found) {
    if ("from" in func) {
      imports.push(func);
      continue;
    }
    const code = func.code();
    definitions.set(func, code);
    code.filter((part) => typeof part !== "number").forEach((callee) => found.add(callee));
  }
  return { imports, definitions };
}

export function libraryModule({ mailboxAddress, contextAddress, firstTableIndex }: EnginePlaces): Uint8Array {
  const constants = [mailboxAddress, contextAddress, firstTableIndex + TABLE_FUNCTIONS.indexOf(resizeBuffer)];
  const { imports, definitions } = reachableFrom([...TABLE_FUNCTIONS, ...Object.values(EXPORTS)]);
  // Each function has a type of its own, with the same index.
  const functions: Func[] = [...imports, ...definitions.keys()];
  const indexOf = (func: Func): number[] => number(functions.indexOf(func));
  const importEntry = (from: string, field: string, description: Bytes): Bytes => join(name(from), name(field), description);
  return join(
    CORE_PREAMBLE,
    section(CORE.type, functions.map(({ type }) => type)),
    section(CORE.import, [
      ...imports.map((func) => importEntry(func.from, func.field, [CORE_FUNC, ...indexOf(func)])),
      importEntry("env", "memory", [CORE_MEMORY, 0, 0]),
      importEntry("env", "__indirect_function_table", [CORE_TABLE, FUNCTION_REFERENCE, 0, 0]),
    ]),
    section(CORE.function, [...definitions.keys()].map(indexOf)),
    section(CORE.global, constants.map((constant) => [I32, IMMUTABLE, ...i32(constant), END])),
    section(CORE.export, Object.entries(EXPORTS).map(([field, func]) => join(name(field), [CORE_FUNC], indexOf(func)))),
    section(CORE.element, [join([0], i32(firstTableIndex), [END], list(TABLE_FUNCTIONS.map(indexOf)))]),
    section(CORE.code, [...definitions.values()].map((code) => sized(code.flatMap((part) => (typeof part === "number" ? part : indexOf(part)))))),
  );
}
