// Finds what the library's Wasm code needs in the engine: functions of QuickJS in its code, and the mailbox in its memory. This file
// and the folder `wasm` know the inside of one version of componentize-qjs.

import { readFileSync } from "node:fs";

import { MARKS, Slot } from "../engine/mailbox.js";
import { SHORTCUT_NAMES } from "../shortcuts.js";
import { CORE, CORE_FUNC, Reader, exportsOf, importsOf, join, list, name, number, readerOf, unexpected, withSections } from "./binary.js";
import { Mistake } from "./mistake.js";
import { QUICKJS, type EngineFunc } from "./wasm/imports.js";
import { BYTECODE, C_FUNCTION, DOUBLE_ADDEND, OBJECT, VALUE_BYTES } from "./wasm/layout.js";

export const VERSION = "0.5.0";

/** The opcode of `call`. */
const CALL = 0x10;

export function checkVersion(): void {
  const { version } = JSON.parse(readFileSync(new URL("package.json", import.meta.resolve("componentize-qjs")), "utf8"));
  if (version !== VERSION) {
    throw new Mistake(`the library needs componentize-qjs ${VERSION}, not ${version}: run \`telegraft module update\``);
  }
}

/** A function that a core module defines. */
interface Definition {
  type: Uint8Array;
  body: Uint8Array;
}

/** By their indexes. */
function definitionsOf(module: Uint8Array): Map<number, Definition> {
  const typeReader = readerOf(module, CORE.type);
  const functionReader = readerOf(module, CORE.function);
  const codeReader = readerOf(module, CORE.code);
  const types = typeReader.list(() => typeReader.raw(() => [typeReader.byte(), typeReader.sized(), typeReader.sized()]));
  const typeIndexes = functionReader.list(() => functionReader.number());
  const bodies = codeReader.list(() => codeReader.sized());
  const importCount = importsOf(module).length;
  return new Map(bodies.map((body, at) => [importCount + at, { type: types[typeIndexes[at]], body }]));
}

/** The indexes of all functions that a body calls. The body is not parsed, so an operand with the byte of `call` may add another index. */
function calleesIn(body: Uint8Array): number[] {
  const callees: number[] = [];
  const reader = new Reader(body);
  for (let at = body.indexOf(CALL); at >= 0; at = body.indexOf(CALL, at + 1)) {
    reader.at = at + 1;
    callees.push(reader.number());
  }
  return callees;
}

/** The index of a function of QuickJS. It is not a constant, because the engine is compiled separately for each platform. */
function findFunction({ field, type, reachedFrom }: EngineFunc, definitions: Map<number, Definition>, exports: Map<string, number>): number {
  const reached = new Set([exports.get(reachedFrom) ?? -1]);
  for (let countBefore = 0; reached.size > countBefore; ) {
    countBefore = reached.size;
    const callees = [...reached].flatMap((index) => calleesIn(definitions.get(index)?.body ?? new Uint8Array()));
    callees.forEach((index) => reached.add(index));
    const matches = [...reached].filter((index) => Buffer.from(type).equals(definitions.get(index)?.type ?? new Uint8Array()));
    if (matches.length > 0) {
      return matches.length === 1 ? matches[0] : unexpected(`an engine with several functions like ${field}`);
    }
  }
  return unexpected(`an engine without ${field}`);
}

export function isEngine(module: Uint8Array): boolean {
  return exportsOf(module).has(QUICKJS.call.reachedFrom);
}

/** The engine's core module, which also exports the functions of `QUICKJS`. */
export function withQuickJsExports(engine: Uint8Array): Uint8Array {
  const definitions = definitionsOf(engine);
  const exports = exportsOf(engine);
  const reader = readerOf(engine, CORE.export);
  const entries = reader.list(() => reader.raw(() => [reader.name(), reader.byte(), reader.number()]));
  const added = Object.values(QUICKJS).map((func) => join(name(func.field), [CORE_FUNC], number(findFunction(func, definitions, exports))));
  return withSections(engine, { [CORE.export]: list([...entries, ...added]) });
}

/** The mailbox (`engine/mailbox.ts`) in a snapshot of the engine's memory. */
export class Mailbox {
  /** The address of its first item. */
  readonly address: number;
  readonly #memory: Buffer;

  constructor(memory: Uint8Array) {
    const bits = new BigUint64Array(Float64Array.from(MARKS.toReversed()).buffer);
    const marks = Buffer.from(bits.map((mark) => mark - DOUBLE_ADDEND).buffer);
    this.#memory = Buffer.from(memory.buffer, memory.byteOffset, memory.length);
    this.address = this.#memory.indexOf(marks);
    if (this.address < 0 || this.address !== this.#memory.lastIndexOf(marks)) {
      unexpected("a snapshot without exactly one mailbox");
    }
  }

  /** The address of the code of the function in a slot. */
  #codeAt(slot: number): number {
    const object = this.#memory.readUInt32LE(this.address + slot * VALUE_BYTES);
    return this.#memory.readUInt32LE(object + OBJECT.code);
  }

  contextAddress(): number {
    return this.#memory.readUInt32LE(this.#codeAt(Slot.answer) + BYTECODE.context);
  }

  /** Changes the snapshot, so that the shortcuts call the functions that begin at this index of the table. */
  connectShortcuts(firstIndex: number): void {
    for (const position of SHORTCUT_NAMES.keys()) {
      this.#memory.writeUInt32LE(firstIndex + position, this.#codeAt(Slot.firstShortcut + position) + C_FUNCTION.pointer);
    }
  }
}
