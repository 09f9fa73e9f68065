// The Wasm code of the shortcut `decode`, which reads a message in Protobuf's wire format by its plan (`engine/mailbox.ts`). It makes
// the same object as Protobuf-ES. It gives up on all that is wrong or unusual: a field that the plan lacks, fields out of their
// order, or a single field that comes twice. Protobuf-ES then does the work, or names the mistake.
//
// `at` is the address of the next byte, and `end` the address after the last byte that may be read.

import { DEPTH_MAX, Item, Kind, Mode, Slot } from "../../engine/mailbox.js";
import { I32, I64, call, exit, func, i32, i64, increase, is, repeatWhile, select, set, when, type Code, type Func } from "./assembly.js";
import { add, and, eq, greater, isZero, less, or, sub } from "./assembly.js";
import { add64, and64, greater64, isZero64, ne64, or64, shiftLeft64, shiftRight64, sub64, xor64 } from "./assembly.js";
import { doubleOfBits, floatOfBits, floatToDouble, narrow, toDouble, widen, widenSigned } from "./assembly.js";
import { load, load64, loadByte, store64 } from "./assembly.js";
import { Class, OBJECT, Tag, VALUE_BYTES } from "./layout.js";
import { isUtf8 } from "./text.js";
import { append, callSlot, copyObject, declineIf, endOfValues, giveUpIf, hasClass, item, itemAddress, itemsAt, itemValue } from "./values.js";
import { newArray, newInt64, newNumber, newString, newUint64, setProperty, setSlot, shortcut, slot, tagAt, tagged } from "./values.js";

const WIRE_TYPE_SIZED = 2;
const VARINT_BYTES_MAX = 10;
const TAG_BYTES_MAX = 5;

/** A new message with no field set. `plan` is an array. */
const newMessage = (plan: Code): Code => call(copyObject, load(load(plan, OBJECT.items)));

/** The address after a varint, or 0 if the varint does not end in time. */
const skipVarint = func({ at: I32, end: I32 }, [I32], ({ at, end }) => [
  when(greater(sub(end, at), i32(VARINT_BYTES_MAX)), [set(end, add(at, i32(VARINT_BYTES_MAX)))]),
  repeatWhile(less(at, end), [when(less(loadByte(at), i32(128)), [exit(add(at, i32(1)))]), increase(at, 1)]),
  i32(0),
]);

/** The lowest 64 bits of a varint that is known to end. */
const readVarint = func({ at: I32 }, [I64], ({ at }, local) => {
  const value = local(I64);
  const shift = local(I64);
  const withByte = or64(value, shiftLeft64(widen(and(loadByte(at), i32(127))), shift));
  return [repeatWhile(greater(loadByte(at), i32(127)), [set(value, withByte), set(shift, add64(shift, i64(7))), increase(at, 1)]), withByte];
});

const isFixed = (kind: Code): Code => or(less(kind, i32(Kind.varint)), is(kind, Kind.fixed));
const hasEightBytes = (field: Code): Code => or(is(item(field, Item.kind), Kind.double), is(item(field, Item.bits), 63));

/** The address after a number of this field, or 0 if the number does not end in time. */
const skipNumber = func({ at: I32, end: I32, field: I32 }, [I32], ({ at, end, field }) => [
  when(isZero(isFixed(item(field, Item.kind))), [exit(call(skipVarint, at, end))]),
  increase(at, select(i32(8), i32(4), hasEightBytes(field))),
  select(i32(0), at, greater(at, end)),
]);

/** The number, the BigInt or the boolean of this field. It is known to end. */
const readNumber = func({ at: I32, field: I32 }, [I64], ({ at, field }, local) => {
  const kind = local(I32);
  const integer = local(I64);
  const isSigned = item(field, Item.isSigned);
  const readFixed = when(hasEightBytes(field), [set(integer, load64(at))], [set(integer, widen(load(at)))]);
  return [
    set(kind, item(field, Item.kind)),
    when(isFixed(kind), [readFixed], [set(integer, call(readVarint, at))]),
    when(is(kind, Kind.double), [exit(call(newNumber, doubleOfBits(integer)))]),
    when(is(kind, Kind.float), [exit(call(newNumber, floatToDouble(floatOfBits(narrow(integer)))))]),
    when(is(item(field, Item.bits), 1), [exit(tagged(Tag.bool, isZero(isZero64(integer))))]),
    when(isZero(hasEightBytes(field)), [set(integer, widen(narrow(integer)))]),
    when(is(kind, Kind.zigzag), [set(integer, xor64(shiftRight64(integer, i64(1)), sub64(i64(0), and64(integer, i64(1)))))]),
    when(hasEightBytes(field), [when(isSigned, [exit(newInt64(integer))]), exit(newUint64(integer))]),
    call(newNumber, toDouble(select(widenSigned(narrow(integer)), integer, isSigned))),
  ];
});

/** Appends the numbers of a packed field to an array. Returns 0 if it gives up. */
const readPacked = func({ at: I32, end: I32, field: I32, list: I64 }, [I32], ({ at, end, field, list }, local) => {
  const next = local(I32);
  return [
    repeatWhile(less(at, end), [
      set(next, call(skipNumber, at, end, field)),
      giveUpIf(isZero(next)),
      append(list, call(readNumber, at, field)),
      set(at, next),
    ]),
    i32(1),
  ];
});

/** A view of some of the bytes that are decoded, as Protobuf-ES makes it. `source` is the address of their Uint8Array. */
const newView = func({ source: I32, at: I32, end: I32 }, [I64], ({ source, at, end }, local) => {
  const view = local(I64);
  return [
    setSlot(Slot.firstArgument, sub(at, itemsAt(source))),
    setSlot(Slot.secondArgument, sub(end, itemsAt(source))),
    // The mailbox borrows the Uint8Array, and has no reference of its own.
    store64(slot(Slot.thirdArgument), 0, load64(source)),
    set(view, callSlot(Slot.newView, slot(Slot.firstArgument), i32(3))),
    store64(slot(Slot.thirdArgument), 0, i64(0)),
    view,
  ];
});

/** Sets a single field of a message. Returns 0 if that throws, which it then also does in Protobuf-ES. */
const setField = func({ message: I64, field: I32, value: I64 }, [I32], ({ message, field, value }, local) => {
  const choice = local(I64);
  return [
    when(is(tagAt(itemAddress(field, Item.choice)), Tag.object), [
      set(choice, call(copyObject, item(field, Item.choice))),
      store64(load(narrow(choice), OBJECT.properties), VALUE_BYTES, value),
      set(value, choice),
    ]),
    call(setProperty, message, itemAddress(field, Item.key), value),
  ];
});

/** Reads fields into a new message. Returns 0 if it gives up; all that it has made then belongs to the message. */
const readFields: Func = func(
  { source: I32, at: I32, end: I32, plan: I32, message: I64, depth: I32 },
  [I32],
  ({ source, at, end, plan, message, depth }, local) => {
    const planned = local(I32);
    const plannedEnd = local(I32);
    const field = local(I32);
    const next = local(I32);
    const isWhole = local(I32);
    const tag = local(I64);
    const listTag = local(I64);
    const length = local(I64);
    const list = local(I64);
    const value = local(I64);
    const kind = item(field, Item.kind);
    const isList = greater(item(field, Item.mode), i32(Mode.implicit));
    const setOrGiveUp = (content: Code): Code => giveUpIf(isZero(call(setField, message, field, content)));
    const advanceInPlan = [increase(planned, VALUE_BYTES), giveUpIf(eq(planned, plannedEnd)), set(field, itemsAt(planned))];
    const readTag = [
      set(next, call(skipVarint, at, end)),
      giveUpIf(or(isZero(next), greater(sub(next, at), i32(TAG_BYTES_MAX)))),
      set(tag, call(readVarint, at)),
      set(at, next),
    ];
    // The plan has its fields in their order, so the search never goes back.
    const beginField = [
      ...advanceInPlan,
      repeatWhile(ne64(tag, itemValue(field, Item.tag)), advanceInPlan),
      set(listTag, select(tag, i64(-1), isList)),
      when(isList, [set(list, newArray()), setOrGiveUp(list)]),
    ];
    const readLength = [
      set(next, call(skipVarint, at, end)),
      giveUpIf(isZero(next)),
      set(length, call(readVarint, at)),
      set(at, next),
      giveUpIf(greater64(length, widen(sub(end, at)))),
      set(next, add(at, narrow(length))),
    ];
    const readValue = [
      set(isWhole, i32(1)),
      when(is(kind, Kind.text), [giveUpIf(isZero(call(isUtf8, at, next))), set(value, newString(at, sub(next, at)))]),
      when(is(kind, Kind.bytes), [set(value, call(newView, source, at, next))]),
      when(is(kind, Kind.message), [
        set(value, newMessage(item(field, Item.inner))),
        set(isWhole, call(readFields, source, at, next, item(field, Item.inner), value, add(depth, i32(1)))),
      ]),
      when(greater(kind, i32(Kind.typeName)), [set(value, call(readNumber, at, field))]),
      when(isList, [append(list, value)], [setOrGiveUp(value)]),
    ];
    return [
      giveUpIf(greater(depth, i32(DEPTH_MAX))),
      set(planned, load(plan, OBJECT.items)),
      set(plannedEnd, endOfValues(planned, load(plan, OBJECT.count))),
      set(listTag, i64(-1)),
      repeatWhile(less(at, end), [
        ...readTag,
        when(ne64(tag, listTag), beginField),
        when(is(and(narrow(tag), i32(7)), WIRE_TYPE_SIZED), readLength, [set(next, call(skipNumber, at, end, field)), giveUpIf(isZero(next))]),
        when(is(item(field, Item.mode), Mode.packed), [set(isWhole, call(readPacked, at, next, field, list))], readValue),
        giveUpIf(isZero(isWhole)),
        set(at, next),
      ]),
      i32(1),
    ];
  },
);

export const decode = shortcut((given, local) => {
  const message = local(I64);
  const start = local(I32);
  const source = given;
  const plan = item(given, 1);
  return [
    declineIf(isZero(call(hasClass, source, i32(Class.bytes)))),
    set(start, itemsAt(source)),
    set(message, newMessage(plan)),
    setSlot(Slot.isDecoded, call(readFields, source, start, add(start, load(load(source), OBJECT.count)), plan, message, i32(0))),
    message,
  ];
});
