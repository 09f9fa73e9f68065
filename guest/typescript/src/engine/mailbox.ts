// What the build finds in the engine's memory, and what the library's JavaScript and its Wasm code (`build/wasm`) agree on.

import { Context } from "../context.js";
import { SHORTCUT_NAMES, shortcuts } from "../shortcuts.js";

/** The warnings of the top level are the byte 1, this text, their own text, and the byte 2. */
export const CAUGHT = "telegraft:caught";

/**
 * The mailbox is an array, whose values the Wasm code reads and writes in the engine's memory. It begins with two numbers by which
 * the build finds it in the snapshot.
 */
export const MARKS = [Math.PI * 1e77, Math.E * 1e-55];

/** The indexes of the mailbox's items. */
export const Slot = {
  /** The `Answer` for the exports `apply` and `query`. */
  answer: 2,
  /** The index of a case of `failure-code` in `wit/machine.wit`, if `answer` has returned a text. */
  failureCode: 3,
  /** The index of a case of `error` in `wit/machine.wit`, if a statement has failed. */
  storeErrorKind: 4,
  /** The array `held`. */
  held: 5,
  /** 1 if the last message was decoded to its end, or else 0. */
  isDecoded: 6,
  /** The models of new arrays and objects. */
  emptyArray: 7,
  emptyObject: 8,
  /** The constructor of Uint8Array. */
  bytesClass: 9,
  /** A function from a start, an end and a Uint8Array to a view of that part. */
  newView: 10,
  /** A function that is called before a query's result with at least `MANY_VALUES` is converted. */
  reportManyValues: 11,
  /** The arguments with which the Wasm code calls these functions. */
  firstArgument: 12,
  secondArgument: 13,
  thirdArgument: 14,
  /** The buffer into which a message is being encoded. */
  bufferAddress: 15,
  bufferBytes: 16,
  /** The model of a call's context. In place of each argument of its constructor, it has that argument's index. */
  context: 17,
  /** Set to 1 when a query makes a row that may have fewer keys than columns. JavaScript resets it. */
  mayLackColumn: 18,
  /** The functions of `shortcuts.ts` follow, in the order of `SHORTCUT_NAMES`. */
  firstShortcut: 19,
};

/** The indexes in `held`: the arguments of the last call of `answer`, what that has returned, and the columns of the last query. */
export const Held = { isRead: 0, context: 1, method: 2, request: 3, outcome: 4, columns: 5 };

/** Values that the Wasm code has made. Each is freed when the next one replaces it, so a call from the snapshot spends no fuel on that. */
export const held: unknown[] = Object.keys(Held).map(() => 0);

/** Its length never changes, so its values stay where they are. */
export const mailbox: unknown[] = [...Array(Slot.firstShortcut).fill(0), ...SHORTCUT_NAMES.map((name) => shortcuts[name])];
// Only the mailbox has the marks in this order.
[mailbox[1], mailbox[0]] = MARKS;
mailbox[Slot.context] = Reflect.construct(Context, [0, 1, 2, 3]);
mailbox[Slot.held] = held;
mailbox[Slot.emptyArray] = [];
mailbox[Slot.emptyObject] = {};
mailbox[Slot.bytesClass] = Uint8Array;
mailbox[Slot.newView] = (start: number, end: number, bytes: Uint8Array): Uint8Array => bytes.subarray(start, end);

/** Answers a command or a query. Returns the reply, or the message of a failure. */
export type Answer = (isRead: boolean, context: Context, method: string, request: Uint8Array) => Uint8Array | string;

/** The number of values from which on rows cost much fuel. */
export const MANY_VALUES = 3_000;

/** Maximum depth of the messages that the Wasm code takes. It ends a cycle. */
export const DEPTH_MAX = 64;

/**
 * The plan of a field is an array with these items.
 *
 * For encoding, the plan of a message is an object with a property for each of its fields, in their order. `inner` is the plan of a
 * message; for a oneof, an array with a `{ case, value }` for each case; for `$typeName`, that name.
 *
 * For decoding, the plan of a message is an array: the message with no field set, and then the plans of its fields, in their order.
 * `key` is the property that a field sets. If that is a oneof, `choice` is the `{ case, value }` to copy for it.
 */
export const Item = { tag: 0, kind: 1, mode: 2, inner: 3, bits: 4, isSigned: 5, key: 6, choice: 7 };

/** The kinds of fields. An integer has at most `bits` bits besides its sign. A value of the kind `other` is left to `encode.ts`. */
export const Kind = { text: 0, bytes: 1, message: 2, other: 3, oneof: 4, typeName: 5, double: 6, float: 7, varint: 8, zigzag: 9, fixed: 10 };

/** An implicit field is left out if it is empty or 0. */
export const Mode = { explicit: 0, implicit: 1, list: 2, packed: 3 };
