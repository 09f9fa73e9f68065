// Wasm code that converts between the engine's strings and UTF-8. A `string` is the address of a string's head.

import { I32, I64, call, copy, exit, func, i32, i64, increase, is, repeatWhile, select, set, when, type Code } from "./assembly.js";
import { add, and, and64, eq, greater, isZero, isZero64, less, mul, ne, or, shiftLeft, shiftRight, sub, widen } from "./assembly.js";
import { load, load16, load64, loadByte, storeByte } from "./assembly.js";
import { SLICE, STRING, STRING_KIND_MASK, StringKind, Tag } from "./layout.js";
import { allocate, append, declineIf, free, freeList, giveUpIf, newArray, newString, shortcut, tagAt } from "./values.js";

/** The size of a text in a list from the host: its address and its length. */
export const HOST_TEXT_BYTES = 8;

export const lengthOf = (string: Code): Code => and(load(string, STRING.length), i32(0x7fffffff));
const unitBytesOf = (string: Code): Code => add(shiftRight(load(string, STRING.length), i32(31)), i32(1));

/** No less than the length of a string's UTF-8. */
export const utf8BytesMaxOf = (string: Code): Code => mul(lengthOf(string), add(unitBytesOf(string), i32(1)));

/** Writes bytes at the address in the local `out`, and moves that on. */
export function write(out: Code, ...bytes: Code[]): Code {
  return [...bytes.flatMap((byte, at) => storeByte(out, at, byte)), ...increase(out, bytes.length)];
}

/** The address of a string's first unit. */
export const unitsOf = func({ string: I32 }, [I32], ({ string }, local) => {
  const kind = local(I32);
  return [
    set(kind, and(loadByte(string, STRING.kind), i32(STRING_KIND_MASK))),
    when(is(kind, StringKind.plain), [exit(add(string, i32(STRING.units)))]),
    when(is(kind, StringKind.slice), [exit(add(add(load(string, SLICE.parent), i32(STRING.units)), load(string, SLICE.offset)))]),
    load(string, STRING.units),
  ];
});

/** The address of the first byte that is not ASCII, or `end`. */
const skipAscii = func({ at: I32, end: I32 }, [I32], ({ at, end }) => {
  const areEightAscii = isZero64(and64(load64(at), i64(0x8080808080808080n)));
  const skipOneByOne = [repeatWhile(less(at, end), [when(greater(loadByte(at), i32(0x7f)), [exit(at)]), increase(at, 1)]), exit(end)];
  return [repeatWhile(greater(sub(end, at), i32(7)), [when(isZero(areEightAscii), skipOneByOne), increase(at, 8)]), ...skipOneByOne];
});

/** Whether the units of a string are also its UTF-8. */
export const isAscii = func({ string: I32 }, [I32], ({ string }, local) => {
  const start = local(I32);
  const end = local(I32);
  return [
    giveUpIf(is(unitBytesOf(string), 2)),
    set(start, call(unitsOf, string)),
    set(end, add(start, lengthOf(string))),
    eq(call(skipAscii, start, end), end),
  ];
});

/** Writes the UTF-8 of a string, and returns the address after it. Half of a surrogate pair becomes U+FFFD. */
export const writeUtf8 = func({ out: I32, string: I32 }, [I32], ({ out, string }, local) => {
  const at = local(I32);
  const end = local(I32);
  const step = local(I32);
  const point = local(I32);
  const next = local(I32);
  const bits = (from: number, lead: number): Code => or(and(shiftRight(point, i32(from)), i32(63)), i32(lead));
  const isSurrogate = (unit: Code, mask: number, first: number): Code => is(and(unit, i32(mask)), first);
  const surrogate = [
    set(next, select(load16(at), i32(0), less(at, end))),
    when(
      and(isSurrogate(point, 0xfc00, 0xd800), isSurrogate(next, 0xfc00, 0xdc00)),
      [increase(at, 2), set(point, add(add(shiftLeft(point, i32(10)), next), i32(0x10000 - (0xd800 << 10) - 0xdc00)))],
      [set(point, i32(0xfffd))],
    ),
  ];
  const long = [
    when(isSurrogate(point, 0xf800, 0xd800), surrogate),
    when(less(point, i32(0x10000)), [write(out, bits(12, 0xe0))], [write(out, bits(18, 0xf0), bits(12, 0x80))]),
    write(out, bits(6, 0x80), bits(0, 0x80)),
  ];
  return [
    set(at, call(unitsOf, string)),
    when(call(isAscii, string), [copy(out, at, lengthOf(string)), exit(add(out, lengthOf(string)))]),
    set(step, unitBytesOf(string)),
    set(end, add(at, mul(lengthOf(string), step))),
    repeatWhile(less(at, end), [
      when(is(step, 1), [set(point, loadByte(at))], [set(point, load16(at))]),
      increase(at, step),
      when(less(point, i32(0x80)), [write(out, point)], [when(less(point, i32(0x800)), [write(out, bits(6, 0xc0), bits(0, 0x80))], long)]),
    ]),
    out,
  ];
});

/** Whether bytes are well-formed UTF-8, by table 3-7 of the Unicode Standard. */
export const isUtf8 = func({ at: I32, end: I32 }, [I32], ({ at, end }, local) => {
  const lead = local(I32);
  const sequenceEnd = local(I32);
  // After these four leads, some second bytes would give an overlong form, a surrogate, or more than U+10FFFF.
  const secondMin = select(i32(0xa0), select(i32(0x90), i32(0x80), is(lead, 0xf0)), is(lead, 0xe0));
  const secondMax = select(i32(0x9f), select(i32(0x8f), i32(0xbf), is(lead, 0xf4)), is(lead, 0xed));
  return [
    set(at, call(skipAscii, at, end)),
    repeatWhile(less(at, end), [
      set(lead, loadByte(at)),
      giveUpIf(or(less(lead, i32(0xc2)), greater(lead, i32(0xf4)))),
      set(sequenceEnd, add(add(at, i32(2)), add(greater(lead, i32(0xdf)), greater(lead, i32(0xef))))),
      giveUpIf(greater(sequenceEnd, end)),
      giveUpIf(or(less(loadByte(at, 1), secondMin), greater(loadByte(at, 1), secondMax))),
      increase(at, 2),
      repeatWhile(less(at, sequenceEnd), [giveUpIf(ne(and(loadByte(at), i32(0xc0)), i32(0x80))), increase(at, 1)]),
      set(at, call(skipAscii, at, end)),
    ]),
    i32(1),
  ];
});

/** The string for a text from the host, which is freed. */
export const takeString = func({ start: I32, length: I32 }, [I64], ({ start, length }, local) => {
  const string = local(I64);
  return [set(string, newString(start, length)), freeList(start, length), string];
});

/** The array for a list of texts from the host, which is freed. */
export const takeStrings = func({ list: I32, count: I32 }, [I64], ({ list, count }, local) => {
  const array = local(I64);
  const at = local(I32);
  return [
    set(array, newArray()),
    set(at, list),
    repeatWhile(less(at, add(list, mul(count, i32(HOST_TEXT_BYTES)))), [
      append(array, call(takeString, load(at), load(at, 4))),
      increase(at, HOST_TEXT_BYTES),
    ]),
    freeList(list, count),
    array,
  ];
});

/** Statements that run `use` with the address and the length of a string's UTF-8. `start` and `length` are locals for those. */
export function withUtf8(string: Code, start: Code, length: Code, use: Code[]): Code {
  const inPlace = [set(start, call(unitsOf, string)), set(length, lengthOf(string)), ...use];
  const converted = [set(start, allocate(utf8BytesMaxOf(string))), set(length, sub(call(writeUtf8, start, string), start)), ...use, free(start)];
  return when(call(isAscii, string), inPlace, converted);
}

export const byteLength = shortcut((given, local) => {
  const start = local(I32);
  const length = local(I32);
  return [declineIf(ne(tagAt(given), i32(Tag.string))), withUtf8(load(given), start, length, []), widen(length)];
});
