// What the build finds in the engine's memory, and what `encoder.ts` and the Wasm code in `build/wasm/encoder.ts` agree on.

/** The warnings of the top level are the byte 1, this text, their own text, and the byte 2. */
export const CAUGHT = "telegraft:caught";

/**
 * The mailbox is an array, whose values the Wasm code reads and writes in the engine's memory. It begins with two numbers by which
 * the build finds it in the snapshot.
 */
export const MARKS = [Math.PI * 1e77, Math.E * 1e-55];
export const Slot = { fields: 2, plan: 3, isWritten: 4 };

/**
 * The plan of a message is an object with a property for each of its fields, in their order. That is an array with these items.
 * `inner` is the plan of a message; for a oneof, an array with a `{ case, value }` for each case; for `$typeName`, that name.
 */
export const Item = { tag: 0, kind: 1, mode: 2, inner: 3, bits: 4, isSigned: 5 };

/** The kinds of fields. An integer has at most `bits` bits besides its sign. A value of the kind `other` is left to `encode.ts`. */
export const Kind = { text: 0, bytes: 1, message: 2, other: 3, oneof: 4, typeName: 5, double: 6, float: 7, varint: 8, zigzag: 9, fixed: 10 };

/** An implicit field is left out if it is empty or 0. */
export const Mode = { explicit: 0, implicit: 1, list: 2, packed: 3 };
