// The Wasm code of the shortcut `id`. It computes the same as `idOf` in `context.ts`, whose BigInts cost much fuel.

import { I32, I64, call, exit, func, i32, i64, increase, is, repeatWhile, select, set, when, type Code } from "./assembly.js";
import { add, and, isZero, less, ne, narrow } from "./assembly.js";
import { add64, and64, divide64, isZero64, mul64, or64, remainder64, shiftLeft64, shiftRight64, xor64, load } from "./assembly.js";
import { BIG_INT, Tag } from "./layout.js";
import { write } from "./text.js";
import { allocate, declineIf, free, giveUpIf, integerAt, isInt64, itemAddress, newString, shortcut, tagAt } from "./values.js";

const ID_BYTES = 36;
const HYPHEN = i32("-".charCodeAt(0));

/** Whether the value at an address is a BigInt that fits into 64 bits without a sign. */
const isUint64 = func({ address: I32 }, [I32], ({ address }) => [
  when(call(isInt64, address), [exit(isZero64(shiftRight64(call(integerAt, address), i64(63))))]),
  giveUpIf(ne(tagAt(address), i32(Tag.bigInt))),
  // From 2^63 on, a third limb has the sign.
  and(is(load(load(address), BIG_INT.limbCount), 3), isZero(load(load(address), BIG_INT.limbs + 8))),
]);

/** `mix` of `context.ts`. */
const mix = func({ bits: I64 }, [I64], ({ bits }) => {
  const folded = (shift: number): Code => xor64(bits, shiftRight64(bits, i64(shift)));
  return [set(bits, mul64(folded(30), i64(0xbf58476d1ce4e5b9n))), set(bits, mul64(folded(27), i64(0x94d049bb133111ebn))), folded(31)];
});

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
  const start = local(I32);
  const out = local(I32);
  const text = local(I64);
  const addresses = [0, 1, 2, 3].map((index) => itemAddress(given, index));
  const [timeUs, high, low, number] = addresses.map((address) => call(integerAt, address));
  const milliseconds = divide64(timeUs, i64(1000));
  const fraction = divide64(mul64(remainder64(timeUs, i64(1000)), i64(4096)), i64(1000));
  const first = call(mix, xor64(high, call(mix, low)));
  const writeGroup = (bits: Code, skippedDigits: number, count: number): Code =>
    set(out, call(writeDigits, out, shiftLeft64(bits, i64(4 * skippedDigits)), i32(count)));
  return [
    ...addresses.map((address) => declineIf(isZero(call(isUint64, address)))),
    set(head, or64(or64(shiftLeft64(milliseconds, i64(16)), i64(7 << 12)), fraction)),
    set(tail, or64(i64(1n << 63n), and64(add64(first, number), i64((1n << 62n) - 1n)))),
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
