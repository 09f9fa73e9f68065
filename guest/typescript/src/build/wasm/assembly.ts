// The instructions of Wasm that the library's own code needs, as functions that take the code of their operands.

import { number } from "../binary.js";

/** The bytes of instructions. A function stands for its index, which it gets when the module is assembled. */
export type Code = (number | Func)[];

export type Func = ImportedFunc | DefinedFunc;

export interface ImportedFunc {
  type: number[];
  from: string;
  field: string;
}

export interface DefinedFunc {
  type: number[];
  /** Makes the locals and the instructions. That happens late, so that functions can call each other in any order. */
  code(): Code;
}

export const [I32, I64, F64] = [0x7f, 0x7e, 0x7c];
export const END = 0x0b;

const op = (...code: Code) => (...operands: Code[]): Code => [...operands.flat(), ...code];

/** An access to memory at an offset, without a hint of its alignment. */
const access = (code: number) => (address: Code, offset = 0, value: Code = []): Code => [...address, ...value, code, 0, ...number(offset)];

/** A number in signed LEB128. */
function signed(value: bigint): number[] {
  const [byte, rest] = [Number(value & 127n), value >> 7n];
  return rest === (byte & 64 ? -1n : 0n) ? [byte] : [byte | 128, ...signed(rest)];
}

export const i32 = (value: number): number[] => [0x41, ...signed(BigInt(value))];
export const i64 = (value: number | bigint): Code => [0x42, ...signed(BigInt.asIntN(64, BigInt(value)))];

export const global = (index: number): Code => [0x23, index];
export const set = ([, index]: Code, value: Code): Code => [...value, 0x21, index];

// The comparisons, divisions and `shiftRight` take their operands as numbers without a sign.
export const [isZero, eq, ne, less, greater] = [0x45, 0x46, 0x47, 0x49, 0x4b].map((code) => op(code));
export const [add, sub, mul, and, or, shiftLeft, shiftRight] = [0x6a, 0x6b, 0x6c, 0x71, 0x72, 0x74, 0x76].map((code) => op(code));
export const [isZero64, eq64, ne64, greater64] = [0x50, 0x51, 0x52, 0x56].map((code) => op(code));
export const [add64, sub64, mul64, divide64, remainder64] = [0x7c, 0x7d, 0x7e, 0x80, 0x82].map((code) => op(code));
export const [and64, or64, xor64, shiftLeft64, shiftSigned64, shiftRight64] = [0x83, 0x84, 0x85, 0x86, 0x87, 0x88].map((code) => op(code));
export const [leadingZeros64, rotateLeft64] = [0x79, 0x89].map((code) => op(code));
export const [eqDouble, toFloat, toDouble, floatToDouble] = [0x61, 0xb6, 0xb9, 0xbb].map((code) => op(code));
export const [bitsOfFloat, bitsOfDouble, floatOfBits, doubleOfBits] = [0xbc, 0xbd, 0xbe, 0xbf].map((code) => op(code));
export const [narrow, widenSigned, widen, select, drop, exit, trap] = [0xa7, 0xac, 0xad, 0x1b, 0x1a, 0x0f, 0x00].map((code) => op(code));
export const [truncate, copy] = [op(0xfc, 6), op(0xfc, 10, 0, 0)];
export const [load, load64, loadByte, load16, store, store64, storeByte] = [0x28, 0x29, 0x2d, 0x2f, 0x36, 0x37, 0x3a].map(access);

export const call = (callee: Func, ...operands: Code[]): Code => [...operands.flat(), 0x10, callee];
export const is = (value: Code, constant: number): Code => eq(value, i32(constant));
export const increase = (local: Code, by: Code | number): Code => set(local, add(local, typeof by === "number" ? i32(by) : by));

export function when(condition: Code, yes: Code[], no?: Code[]): Code {
  return [...condition, 0x04, 0x40, ...yes.flat(), ...(no ? [0x05, ...no.flat()] : []), END];
}

export function repeatWhile(condition: Code, body: Code[]): Code {
  return [0x03, 0x40, ...when(condition, [...body, [0x0c, 1]]), END];
}

/** The encoded type of a function. */
export function signature(parameters: number[], results: number[]): number[] {
  return [0x60, parameters.length, ...parameters, results.length, ...results];
}

export function imported(from: string, field: string, parameters: number[], results: number[]): ImportedFunc {
  return { type: signature(parameters, results), from, field };
}

/** Declares a further local of a function, which begins as 0. Returns the code that reads the local. */
export type DeclareLocal = (type: number) => Code;

/** Defines a function. `body` gets the code that reads each parameter, and returns the statements. */
export function func<Name extends string>(
  parameters: Record<Name, number>,
  results: number[],
  body: (parameters: Record<Name, Code>, local: DeclareLocal) => Code[],
): DefinedFunc {
  const names = Object.keys(parameters);
  const readLocal = (index: number): Code => [0x20, index];
  return {
    type: signature(Object.values(parameters), results),
    code(): Code {
      const localTypes: number[] = [];
      const readers = Object.fromEntries(names.map((name, index) => [name, readLocal(index)])) as Record<Name, Code>;
      const statements = body(readers, (type) => readLocal(names.length + localTypes.push(type) - 1));
      return [localTypes.length, ...localTypes.flatMap((type) => [1, type]), ...statements.flat(), END];
    },
  };
}
