// The Wasm code of the shortcut `id`. It computes the same as `idOf` in `context.ts`, whose BigInts cost much fuel.

import { ID_NUMBER_MAX, ID_STREAM, SHARED_BITS } from "../../context.js";
import { I32, I64, call, func, i32, i64, increase, repeatWhile, select, set, type Code } from "./assembly.js";
import { add, isZero, less, narrow } from "./assembly.js";
import { divide64, greater64, leadingZeros64, mul64, or64, remainder64, shiftLeft64, shiftRight64, sub64 } from "./assembly.js";
import { isUint64, sipHash } from "./random.js";
import { write } from "./text.js";
import { allocate, declineIf, free, integerAt, itemAddress, newString, shortcut } from "./values.js";

const ID_BYTES = 36;
const HYPHEN = i32("-".charCodeAt(0));

/** Writes the highest `count` hexadecimal digits of a number, and returns the address after them. */
const writeDigits = func({ out: I32, bits: I64, count: I32 }, [I32], ({ out, bits, count }, local) => {
  const digit = local(I32);
  return [
    repeatWhile(count, [
      set(digit, narrow(shiftRight64(bits, i64(60)))),
      write(out, add(digit, select(i32("0".charCodeAt(0)), i32("a".charCodeAt(0) - 10), less(digit, i32(10))))),
      set(bits, shiftLeft64(bits, i64(4))),
      increase(count, -1),
    ]),
    out,
  ];
});

export const id = shortcut((given, local) => {
  const head = local(I64);
  const tail = local(I64);
  const length = local(I64);
  const start = local(I32);
  const out = local(I32);
  const text = local(I64);
  const addresses = [0, 1, 2, 3].map((index) => itemAddress(given, index));
  const [timeUs, high, low, number] = addresses.map((address) => call(integerAt, address));
  const milliseconds = divide64(timeUs, i64(1000));
  const fraction = divide64(mul64(remainder64(timeUs, i64(1000)), i64(4096)), i64(1000));
  const randomBits = sub64(i64(SHARED_BITS), length);
  const random = shiftRight64(call(sipHash, high, low, i64(ID_STREAM), number), sub64(i64(64), randomBits));
  const order = or64(shiftLeft64(length, i64(SHARED_BITS)), shiftLeft64(number, randomBits));
  const writeGroup = (bits: Code, skippedDigits: number, count: number): Code =>
    set(out, call(writeDigits, out, shiftLeft64(bits, i64(4 * skippedDigits)), i32(count)));
  return [
    ...addresses.map((address) => declineIf(isZero(call(isUint64, address)))),
    declineIf(greater64(number, i64(ID_NUMBER_MAX))),
    set(length, sub64(i64(64), leadingZeros64(number))),
    set(head, or64(or64(shiftLeft64(milliseconds, i64(16)), i64(7 << 12)), fraction)),
    set(tail, or64(i64(1n << 63n), or64(order, random))),
    set(start, allocate(i32(ID_BYTES))),
    set(out, start),
    writeGroup(head, 0, 8),
    write(out, HYPHEN),
    writeGroup(head, 8, 4),
    write(out, HYPHEN),
    writeGroup(head, 12, 4),
    write(out, HYPHEN),
    writeGroup(tail, 0, 4),
    write(out, HYPHEN),
    writeGroup(tail, 4, 12),
    set(text, newString(start, i32(ID_BYTES))),
    free(start),
    text,
  ];
});
