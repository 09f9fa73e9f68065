// The Wasm code of the shortcut `randomBits`. It computes the same as `siphash.ts`, whose BigInts cost much fuel.

import { INITIAL_STATE, LAST_WORD } from "../../siphash.js";
import { I32, I64, call, exit, func, i32, i64, is, set, when, type Code } from "./assembly.js";
import { add64, and, isZero, isZero64, load, ne, rotateLeft64, shiftRight64, toDouble, xor64 } from "./assembly.js";
import { BIG_INT, Tag } from "./layout.js";
import { declineIf, giveUpIf, integerAt, isInt64, itemAddress, newNumber, shortcut, tagAt } from "./values.js";

/** Whether the value at an address is a BigInt that fits into 64 bits without a sign. */
export const isUint64 = func({ address: I32 }, [I32], ({ address }) => [
  when(call(isInt64, address), [exit(isZero64(shiftRight64(call(integerAt, address), i64(63))))]),
  giveUpIf(ne(tagAt(address), i32(Tag.bigInt))),
  // From 2^63 on, a third limb has the sign.
  and(is(load(load(address), BIG_INT.limbCount), 3), isZero(load(load(address), BIG_INT.limbs + 8))),
]);

/** `sipHash` of `siphash.ts`. */
export const sipHash = func({ keyHigh: I64, keyLow: I64, stream: I64, position: I64 }, [I64], (given, local) => {
  const { keyHigh, keyLow, stream, position } = given;
  const state = INITIAL_STATE.map(() => local(I64));
  const [v0, v1, v2, v3] = state;
  const combine = (word: Code, other: Code): Code => set(word, xor64(word, other));
  const addAndRotate = (sum: Code, word: Code, by: number): Code[] => [
    set(sum, add64(sum, word)),
    set(word, xor64(rotateLeft64(word, i64(by)), sum)),
  ];
  const round = [
    ...addAndRotate(v0, v1, 13),
    set(v0, rotateLeft64(v0, i64(32))),
    ...addAndRotate(v2, v3, 16),
    ...addAndRotate(v0, v3, 21),
    ...addAndRotate(v2, v1, 17),
    set(v2, rotateLeft64(v2, i64(32))),
  ].flat();
  return [
    ...state.map((word, index) => set(word, xor64(i64(INITIAL_STATE[index]), index % 2 === 0 ? keyHigh : keyLow))),
    ...[stream, position, i64(LAST_WORD)].flatMap((word) => [combine(v3, word), round, round, combine(v0, word)]),
    combine(v2, i64(0xff)),
    ...Array.from({ length: 4 }, () => round),
    xor64(xor64(v0, v1), xor64(v2, v3)),
  ];
});

export const randomBits = shortcut((given) => {
  const addresses = [0, 1, 2, 3].map((index) => itemAddress(given, index));
  const hash = call(sipHash, ...addresses.map((address) => call(integerAt, address)));
  return [
    ...addresses.map((address) => declineIf(isZero(call(isUint64, address)))),
    call(newNumber, toDouble(shiftRight64(hash, i64(11)))),
  ];
});
