// The instructions of Wasm that the library's own code needs, as functions that take the code of their operands.

export type Code = number[];

export const [I32, I64, F64] = [0x7f, 0x7e, 0x7c];
export const END = 0x0b;

const op = (...code: Code) => (...operands: Code[]): Code => [...operands.flat(), ...code];

/** An access to memory at an offset below 128, without a hint of its alignment. */
const access = (code: number) => (address: Code, offset = 0, value: Code = []): Code => [...address, ...value, code, 0, offset];

/** A number in signed LEB128. */
function signed(value: bigint): Code {
  const [byte, rest] = [Number(value & 127n), value >> 7n];
  return rest === (byte & 64 ? -1n : 0n) ? [byte] : [byte | 128, ...signed(rest)];
}

export const i32 = (value: number): Code => [0x41, ...signed(BigInt(value))];
export const i64 = (value: number | bigint): Code => [0x42, ...signed(BigInt.asIntN(64, BigInt(value)))];

/** The first locals. Each is the code that reads it. */
export const locals = (count: number): Code[] => Array.from({ length: count }, (_, index) => [0x20, index]);
export const set = ([, index]: Code, value: Code): Code => [...value, 0x21, index];

export const [isZero, eq, ne, less, greater] = [0x45, 0x46, 0x47, 0x49, 0x4b].map((code) => op(code));
export const [add, sub, mul, and, or, shiftLeft, shiftRight] = [0x6a, 0x6b, 0x6c, 0x71, 0x72, 0x74, 0x76].map((code) => op(code));
export const [isZero64, eq64, greater64, add64, or64, xor64] = [0x50, 0x51, 0x56, 0x7c, 0x84, 0x85].map((code) => op(code));
export const [shiftLeft64, shiftSigned64, shiftRight64] = [0x86, 0x87, 0x88].map((code) => op(code));
export const [eqDouble, toFloat, toDouble, bitsOfFloat, bitsOfDouble, doubleOfBits] = [0x61, 0xb6, 0xb9, 0xbc, 0xbd, 0xbf].map((code) => op(code));
export const [narrow, widenSigned, widen, select, exit] = [0xa7, 0xac, 0xad, 0x1b, 0x0f].map((code) => op(code));
export const [truncate, copy] = [op(0xfc, 6), op(0xfc, 10, 0, 0)];
export const [load, load64, loadByte, load16, store, store64, storeByte] = [0x28, 0x29, 0x2d, 0x2f, 0x36, 0x37, 0x3a].map(access);

export const call = (index: Code | number, ...operands: Code[]): Code => [...operands.flat(), 0x10, ...[index].flat()];
export const increase = (local: Code, by: Code | number): Code => set(local, add(local, typeof by === "number" ? i32(by) : by));

export function when(condition: Code, yes: Code[], no?: Code[]): Code {
  return [...condition, 0x04, 0x40, ...yes.flat(), ...(no ? [0x05, ...no.flat()] : []), END];
}

export function repeatWhile(condition: Code, body: Code[]): Code {
  return [0x03, 0x40, ...when(condition, [...body, [0x0c, 1]]), END];
}

/** A function: its type, and its code with the types of its further locals. */
export function func(parameters: number[], results: number[], further: number[], body: Code[]): { type: Code; code: Code } {
  return {
    type: [0x60, parameters.length, ...parameters, results.length, ...results],
    code: [further.length, ...further.flatMap((type) => [1, type]), ...body.flat(), END],
  };
}
