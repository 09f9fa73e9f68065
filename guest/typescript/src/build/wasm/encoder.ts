// The Wasm code of the shortcut `encode`, which writes a message in Protobuf's wire format. It reads the message and its plan
// (`engine/mailbox.ts`) directly in the engine's memory, and changes neither. It gives up on all that is wrong or unusual, such as a
// getter, a class or a map; `encode.ts` then does the work, or names the mistake.
//
// The functions take the address `out` at which they write, and return the address after that, or 0 if they give up. The buffer's
// address and size are in the mailbox. The buffer moves when it grows, so a *mark* is an offset in it.

import { DEPTH_MAX, Item, Kind, Mode, Slot } from "../../engine/mailbox.js";
import { F64, I32, I64, call, copy, exit, func, i32, i64, increase, is, repeatWhile, select, set, when, type Code, type Func } from "./assembly.js";
import { add, and, eq, greater, isZero, less, mul, ne, or, shiftLeft, shiftRight, sub } from "./assembly.js";
import { eq64, greater64, isZero64, or64, shiftLeft64, shiftRight64, shiftSigned64, xor64 } from "./assembly.js";
import { bitsOfDouble, bitsOfFloat, eqDouble, narrow, toDouble, toFloat, truncate, widen, widenSigned } from "./assembly.js";
import { load, load16, load64, loadByte, store, store64, storeByte } from "./assembly.js";
import { ALLOCATOR } from "./imports.js";
import { Class, IS_DENSE, OBJECT, PROPERTY, SHAPE, Tag, VALUE_BYTES } from "./layout.js";
import { utf8BytesMaxOf, write, writeUtf8 } from "./text.js";
import { UNDEFINED, doubleAt, free, giveUpIf, integerAt, isDoubleTag, isInt64, item, itemsAt, itemValue, resizeBuffer, takeBytes } from "./values.js";
import { isPlain, keysOf, setSlot, shortcut, slot, tagAt } from "./values.js";

/** The room that is kept for a tag, a length and a number. */
const SLACK = 32;
const FIRST_BYTES = 512;

const BUFFER = load(slot(Slot.bufferAddress));
const BUFFER_BYTES = load(slot(Slot.bufferBytes));

const markOf = (address: Code) => sub(address, BUFFER);
const atMark = (mark: Code) => add(BUFFER, mark);
const makeRoom = (out: Code, bytes: Code = i32(0)) => set(out, call(growBuffer, out, bytes));
const writeOrGiveUp = (out: Code, written: Code) => [...set(out, written), ...giveUpIf(isZero(out))];

/** Sets `object` to the value at an address, which must be of this class. */
function expect(object: Code, address: Code, wanted: number): Code {
  return [giveUpIf(ne(tagAt(address), i32(Tag.object))), set(object, load(address)), giveUpIf(ne(load16(object, OBJECT.class), i32(wanted)))].flat();
}

const writeVarint = func({ out: I32, value: I64 }, [I32], ({ out, value }) => [
  repeatWhile(greater64(value, i64(127)), [write(out, narrow(or64(value, i64(128)))), set(value, shiftRight64(value, i64(7)))]),
  write(out, narrow(value)),
  out,
]);

/** Makes room for these bytes and `SLACK`. */
const growBuffer = func({ out: I32, bytes: I32 }, [I32], ({ out, bytes }, local) => {
  const mark = local(I32);
  return [
    set(mark, markOf(out)),
    increase(bytes, add(mark, i32(SLACK))),
    when(greater(bytes, BUFFER_BYTES), [
      increase(bytes, shiftRight(mark, i32(1))),
      setSlot(Slot.bufferAddress, call(ALLOCATOR.reallocate, BUFFER, BUFFER_BYTES, i32(1), bytes)),
      setSlot(Slot.bufferBytes, bytes),
      exit(atMark(mark)),
    ]),
    out,
  ];
});

/** Writes the length of all that follows the byte at a mark into that byte, and moves it if the length needs more. */
const writeLength = func({ out: I32, mark: I32 }, [I32], ({ out, mark }, local) => {
  const length = local(I32);
  const head = local(I32);
  const moved = local(I32);
  return [
    set(length, sub(sub(markOf(out), mark), i32(1))),
    when(less(length, i32(128)), [storeByte(atMark(mark), 0, length), exit(out)]),
    makeRoom(out),
    set(head, atMark(mark)),
    // Written first after the content, to learn its size.
    set(moved, add(head, sub(call(writeVarint, out, widen(length)), out))),
    copy(moved, add(head, i32(1)), length),
    add(call(writeVarint, head, widen(length)), length),
  ];
});

/** Writes the number, the BigInt or the boolean at an address. */
const writeNumber = func({ out: I32, address: I32, field: I32 }, [I32], ({ out, address, field }, local) => {
  const tag = local(I32);
  const kind = local(I32);
  const integer = local(I64);
  const double = local(F64);
  const sign = shiftSigned64(integer, i64(63));
  const isSmall = or(or(is(tag, Tag.int), is(tag, Tag.shortBigInt)), and(is(tag, Tag.bool), is(item(field, Item.bits), 1)));
  const ofDouble = [
    set(double, doubleAt(address)),
    set(integer, truncate(double)),
    // The greatest integer is also the result for 2^63.
    giveUpIf(and(greater(kind, i32(Kind.float)), or(isZero(eqDouble(double, toDouble(integer))), eq64(integer, i64(2n ** 63n - 1n))))),
  ];
  const ofBigInt = [giveUpIf(isZero(call(isInt64, address))), set(integer, call(integerAt, address))];
  return [
    set(tag, tagAt(address)),
    set(kind, item(field, Item.kind)),
    when(isDoubleTag(tag), ofDouble, [when(isSmall, [set(integer, widenSigned(load(address)))], ofBigInt), set(double, toDouble(integer))]),
    when(is(kind, Kind.double), [store64(out, 0, bitsOfDouble(double)), exit(add(out, i32(8)))]),
    when(is(kind, Kind.float), [
      store(out, 0, bitsOfFloat(toFloat(double))),
      // It is not finite, or too large.
      giveUpIf(is(and(load(out), i32(0x7f800000)), 0x7f800000)),
      exit(add(out, i32(4))),
    ]),
    giveUpIf(isZero(isZero64(shiftRight64(select(xor64(integer, sign), integer, item(field, Item.isSigned)), widen(item(field, Item.bits)))))),
    when(is(kind, Kind.fixed), [store64(out, 0, integer), exit(add(out, select(i32(8), i32(4), is(item(field, Item.bits), 63))))]),
    call(writeVarint, out, select(xor64(shiftLeft64(integer, i64(1)), sign), integer, is(kind, Kind.zigzag))),
  ];
});

/** Writes the value at an address, without its tag. */
const writeValue: Func = func({ out: I32, address: I32, field: I32, depth: I32 }, [I32], ({ out, address, field, depth }, local) => {
  const kind = local(I32);
  const object = local(I32);
  const length = local(I32);
  const mark = local(I32);
  return [
    set(kind, item(field, Item.kind)),
    when(greater(kind, i32(Kind.typeName)), [exit(call(writeNumber, out, address, field))]),
    set(mark, markOf(out)),
    when(is(kind, Kind.text), [
      giveUpIf(ne(tagAt(address), i32(Tag.string))),
      set(object, load(address)),
      makeRoom(out, utf8BytesMaxOf(object)),
      exit(call(writeLength, call(writeUtf8, add(out, i32(1)), object), mark)),
    ]),
    when(is(kind, Kind.bytes), [
      expect(object, address, Class.bytes),
      set(length, load(object, OBJECT.count)),
      makeRoom(out, length),
      set(out, call(writeVarint, out, widen(length))),
      copy(out, load(object, OBJECT.items), length),
      exit(add(out, length)),
    ]),
    giveUpIf(ne(kind, i32(Kind.message))),
    writeOrGiveUp(out, call(writeMessage, add(out, i32(1)), address, item(field, Item.inner), add(depth, i32(1)))),
    call(writeLength, out, mark),
  ];
});

/** Writes the value at an address as a field. */
const writeField: Func = func({ out: I32, address: I32, field: I32, depth: I32 }, [I32], ({ out, address, field, depth }, local) => {
  const mode = local(I32);
  const mark = local(I32);
  const head = local(I32);
  const object = local(I32);
  const at = local(I32);
  const end = local(I32);
  const writeTag = set(out, call(writeVarint, out, widen(item(field, Item.tag))));
  const eachItem = (array: Code, body: Code[]) => [
    ...set(at, load(array, OBJECT.items)),
    ...set(end, add(at, shiftLeft(load(array, OBJECT.count), i32(3)))),
    ...repeatWhile(less(at, end), [...body, increase(at, VALUE_BYTES)]),
  ];
  const properties = (owner: Code) => load(owner, OBJECT.properties);
  const isThatCase = eq64(load64(properties(object)), load64(properties(load(at))));
  const oneof = [
    expect(object, address, Class.object),
    eachItem(item(field, Item.inner), [
      when(eq(load(object, OBJECT.shape), load(load(at), OBJECT.shape)), [
        when(isThatCase, [
          when(ne(tagAt(properties(object)), i32(Tag.string)), [exit(out)]),
          exit(call(writeField, out, add(properties(object), i32(8)), itemsAt(add(properties(load(at)), i32(8))), depth)),
        ]),
      ]),
    ]),
    exit(i32(0)),
  ];
  // An empty text is one byte of 0, and the number 0 is up to eight.
  const size = sub(markOf(out), head);
  const isEmpty = and(less(size, i32(9)), isZero64(shiftLeft64(load64(atMark(head)), widen(mul(size, i32(-8))))));
  const single = [
    writeTag,
    set(head, markOf(out)),
    writeOrGiveUp(out, call(writeValue, out, address, field, depth)),
    exit(select(atMark(mark), out, and(mode, isEmpty))),
  ];
  const isPacked = is(mode, Mode.packed);
  return [
    when(is(item(field, Item.kind), Kind.typeName), [exit(select(out, i32(0), eq64(load64(address), itemValue(field, Item.inner))))]),
    when(is(item(field, Item.kind), Kind.oneof), oneof),
    makeRoom(out),
    set(mode, item(field, Item.mode)),
    set(mark, markOf(out)),
    when(less(mode, i32(Mode.list)), single),
    expect(object, address, Class.array),
    // An array's first property is its length, which is greater than the count if it ends with holes.
    giveUpIf(isZero(and(loadByte(object, OBJECT.flags), i32(IS_DENSE)))),
    giveUpIf(isZero(eq64(load64(properties(object)), widen(load(object, OBJECT.count))))),
    when(isZero(load(object, OBJECT.count)), [exit(out)]),
    when(isPacked, [writeTag, set(mark, markOf(out)), increase(out, 1)]),
    eachItem(object, [makeRoom(out), when(isZero(isPacked), [writeTag]), writeOrGiveUp(out, call(writeValue, out, at, field, depth))]),
    when(isPacked, [exit(call(writeLength, out, mark))]),
    out,
  ];
});

/** Writes the fields of the object at an address. */
const writeMessage: Func = func({ out: I32, address: I32, plan: I32, depth: I32 }, [I32], ({ out, address, plan, depth }, local) => {
  const object = local(I32);
  const shape = local(I32);
  const keys = local(I32);
  const keysEnd = local(I32);
  const left = local(I32);
  const wanted = local(I32);
  const wantedEnd = local(I32);
  const field = local(I32);
  const key = local(I32);
  const planShape = load(plan, OBJECT.shape);
  const endOf = (first: Code, ofShape: Code) => add(first, shiftLeft(load(ofShape, SHAPE.count), i32(3)));
  const found = [
    giveUpIf(isZero(isPlain(key))),
    increase(left, -1),
    set(address, add(load(object, OBJECT.properties), sub(key, keys))),
    // The tag of undefined follows that of null.
    when(greater(sub(tagAt(address), i32(Tag.null)), i32(1)), [writeOrGiveUp(out, call(writeField, out, address, itemsAt(field), depth))]),
    set(key, keysEnd),
  ];
  return [
    expect(object, address, Class.object),
    set(shape, load(object, OBJECT.shape)),
    giveUpIf(or(greater(depth, i32(DEPTH_MAX)), ne(load(shape, SHAPE.prototype), load(planShape, SHAPE.prototype)))),
    set(keys, keysOf(shape)),
    set(keysEnd, endOf(keys, shape)),
    set(left, sub(load(shape, SHAPE.count), load(shape, SHAPE.deleted))),
    set(wanted, keysOf(planShape)),
    set(wantedEnd, endOf(wanted, planShape)),
    set(field, load(plan, OBJECT.properties)),
    repeatWhile(left, [
      // The object has a key that is no field.
      giveUpIf(eq(wanted, wantedEnd)),
      set(key, keys),
      repeatWhile(less(key, keysEnd), [when(eq(load(key, PROPERTY.key), load(wanted, PROPERTY.key)), found), increase(key, PROPERTY.bytes)]),
      increase(wanted, PROPERTY.bytes),
      increase(field, VALUE_BYTES),
    ]),
    out,
  ];
});

export const encode = shortcut((given, local) => {
  const out = local(I32);
  const length = local(I32);
  const fieldsAddress = given;
  const plan = item(given, 1);
  return [
    setSlot(Slot.bufferAddress, call(ALLOCATOR.reallocate, i32(0), i32(0), i32(1), i32(FIRST_BYTES))),
    setSlot(Slot.bufferBytes, i32(FIRST_BYTES)),
    set(out, call(writeMessage, BUFFER, fieldsAddress, plan, i32(0))),
    when(isZero(out), [free(BUFFER), exit(UNDEFINED)]),
    set(length, markOf(out)),
    // The program may keep the bytes, so the unused room is given back.
    call(takeBytes, call(resizeBuffer, i32(0), i32(0), BUFFER, length), length),
  ];
});
