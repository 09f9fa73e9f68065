// The Wasm code of the library's function `encode`, which writes a message in Protobuf's wire format. It reads the message and its
// plan (`engine/mailbox.ts`) directly in the engine's memory, and changes neither. It gives up on all that is wrong or unusual, such as a
// getter, a class or a map; `encode.ts` then does the work, or names the mistake.
//
// The functions take the address `out` at which they write, and return the address after that, or 0 if they give up. `buffer` is the
// address of the buffer's address and size. The buffer moves when it grows, so a *mark* is an offset in it.

import { Item, Kind, Mode, Slot } from "../../engine/mailbox.js";
import { F64, I32, I64, call, copy, exit, func, i32, i64, increase, locals, repeatWhile, select, set, when, type Code } from "./assembly.js";
import { add, and, eq, greater, isZero, less, mul, ne, or, shiftLeft, shiftRight, sub } from "./assembly.js";
import { add64, eq64, greater64, isZero64, or64, shiftLeft64, shiftRight64, shiftSigned64, xor64 } from "./assembly.js";
import { bitsOfDouble, bitsOfFloat, doubleOfBits, eqDouble, narrow, toDouble, toFloat, truncate, widen, widenSigned } from "./assembly.js";
import { load, load16, load64, loadByte, store, store64, storeByte } from "./assembly.js";
import { CORE, CORE_FUNC, CORE_MEMORY, CORE_PREAMBLE, join, name, section, sized } from "../binary.js";

// The layout of values in QuickJS-ng 0.16 for 32 bits, from its `quickjs.h` and `quickjs.c`. A value has 8 bytes: a number or an
// address, and then a tag. Any other tag is part of a double, from whose bits `DOUBLE_ADDEND` was subtracted.
const Tag = { bigInt: -9, string: -7, object: -1, int: 0, bool: 1, null: 2, shortBigInt: 7, double: 8 };
export const DOUBLE_ADDEND = 0x7ff8000an << 32n;
const Class = { object: 1, array: 2, bytes: 24 };
const OBJECT = { flags: 8, class: 10, shape: 12, properties: 16, items: 28, count: 32 };
const IS_DENSE = 16;
const SHAPE = { hashMask: 16, count: 24, deleted: 28, prototype: 36, hashTable: 40 };
/** A property of a shape has 8 bytes. These are the flags of its kind and of `enumerable`, and their value for plain data. */
const [KEY, FLAGS, FLAGS_MASK, FLAGS_PLAIN] = [4, 3, 0xd0, 0x10];
/** The highest bit of a string's length says that its units have 16 bits. Only the kind 0 has them in place. */
const STRING = { length: 0, kind: 7, units: 16 };
const STRING_KIND_MASK = 0x30;
const BIG_INT = { limbCount: 0, limbs: 4 };

/** The indexes of the functions. The first is imported. */
const [REALLOC, VARINT, ROOM, CLOSE, TEXT, NUMBER, VALUE, FIELD, MESSAGE, ENCODE] = Array(10).keys();

/** The room that is kept for a tag, a length and a number. */
const SLACK = 32;
const FIRST_BYTES = 512;

/** Maximum depth of messages. It ends a cycle. */
const DEPTH_MAX = 64;

const is = (value: Code, constant: number) => eq(value, i32(constant));
const tagOf = (address: Code) => load(address, 4);
const giveUpIf = (condition: Code) => when(condition, [exit(i32(0))]);
const item = (field: Code, index: number) => load(field, index * 8);
const itemsOf = (address: Code) => load(load(address), OBJECT.items);
const markOf = (buffer: Code, address: Code) => sub(address, load(buffer));
const atMark = (buffer: Code, mark: Code) => add(load(buffer), mark);
const keysOf = (shape: Code) => add(add(shape, shiftLeft(load(shape, SHAPE.hashMask), i32(2))), i32(SHAPE.hashTable + 4));
const makeRoom = (buffer: Code, out: Code, bytes = i32(0)) => set(out, call(ROOM, buffer, out, bytes));
const write = (out: Code, ...bytes: Code[]) => [...bytes.flatMap((byte, at) => storeByte(out, at, byte)), ...increase(out, bytes.length)];
const writeOrGiveUp = (out: Code, written: Code) => [...set(out, written), ...giveUpIf(isZero(out))];

/** Sets `object` to the value at an address, which must be of this class. */
function expect(object: Code, address: Code, wanted: number): Code {
  return [giveUpIf(ne(tagOf(address), i32(Tag.object))), set(object, load(address)), giveUpIf(ne(load16(object, OBJECT.class), i32(wanted)))].flat();
}

function varint() {
  const [out, value] = locals(2);
  return func([I32, I64], [I32], [], [
    repeatWhile(greater64(value, i64(127)), [write(out, narrow(or64(value, i64(128)))), set(value, shiftRight64(value, i64(7)))]),
    write(out, narrow(value)),
    out,
  ]);
}

/** Makes room for these bytes and `SLACK`. */
function room() {
  const [buffer, out, bytes, mark] = locals(4);
  return func([I32, I32, I32], [I32], [I32], [
    set(mark, markOf(buffer, out)),
    increase(bytes, add(mark, i32(SLACK))),
    when(greater(bytes, load(buffer, 4)), [
      increase(bytes, shiftRight(mark, i32(1))),
      store(buffer, 0, call(REALLOC, load(buffer), load(buffer, 4), i32(1), bytes)),
      store(buffer, 4, bytes),
    ]),
    atMark(buffer, mark),
  ]);
}

/** Writes the length of all that follows the byte at a mark into that byte, and moves it if the length needs more. */
function close() {
  const [buffer, out, mark, length, head, moved] = locals(6);
  return func([I32, I32, I32], [I32], [I32, I32, I32], [
    set(length, sub(sub(markOf(buffer, out), mark), i32(1))),
    when(less(length, i32(128)), [storeByte(atMark(buffer, mark), 0, length), exit(out)]),
    makeRoom(buffer, out),
    set(head, atMark(buffer, mark)),
    // Written first after the content, to learn its size.
    set(moved, add(head, sub(call(VARINT, out, widen(length)), out))),
    copy(moved, add(head, i32(1)), length),
    add(call(VARINT, head, widen(length)), length),
  ]);
}

/** Writes the UTF-8 of a string. Half of a surrogate pair becomes U+FFFD. */
function text() {
  const [out, at, end, step, point, next] = locals(6);
  const bits = (from: number, lead: number) => or(and(shiftRight(point, i32(from)), i32(63)), i32(lead));
  const isSurrogate = (unit: Code, mask: number, first: number) => is(and(unit, i32(mask)), first);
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
  return func([I32, I32, I32, I32], [I32], [I32, I32], [
    repeatWhile(less(at, end), [
      when(is(step, 1), [set(point, loadByte(at))], [set(point, load16(at))]),
      increase(at, step),
      when(less(point, i32(0x80)), [write(out, point)], [when(less(point, i32(0x800)), [write(out, bits(6, 0xc0), bits(0, 0x80))], long)]),
    ]),
    out,
  ]);
}

/** Writes the number, the BigInt or the boolean at an address. */
function number() {
  const [out, address, field, tag, kind, limbCount, integer, double] = locals(8);
  const isDouble = greater(sub(tag, i32(Tag.bigInt)), i32(Tag.double - Tag.bigInt - 1));
  const sign = shiftSigned64(integer, i64(63));
  const isSmall = or(or(is(tag, Tag.int), is(tag, Tag.shortBigInt)), and(is(tag, Tag.bool), is(item(field, Item.bits), 1)));
  const ofDouble = [
    set(double, doubleOfBits(add64(load64(address), i64(DOUBLE_ADDEND)))),
    set(integer, truncate(double)),
    // The greatest integer is also the result for 2^63.
    giveUpIf(and(greater(kind, i32(Kind.float)), or(isZero(eqDouble(double, toDouble(integer))), eq64(integer, i64(2n ** 63n - 1n))))),
  ];
  const ofBigInt = [
    giveUpIf(ne(tag, i32(Tag.bigInt))),
    set(limbCount, load(load(address), BIG_INT.limbCount)),
    giveUpIf(greater(limbCount, i32(2))),
    set(integer, select(load64(load(address), BIG_INT.limbs), widenSigned(load(load(address), BIG_INT.limbs)), is(limbCount, 2))),
  ];
  return func([I32, I32, I32], [I32], [I32, I32, I32, I64, F64], [
    set(tag, tagOf(address)),
    set(kind, item(field, Item.kind)),
    when(isDouble, ofDouble, [when(isSmall, [set(integer, widenSigned(load(address)))], ofBigInt), set(double, toDouble(integer))]),
    when(is(kind, Kind.double), [store64(out, 0, bitsOfDouble(double)), exit(add(out, i32(8)))]),
    when(is(kind, Kind.float), [
      store(out, 0, bitsOfFloat(toFloat(double))),
      // It is not finite, or too large.
      giveUpIf(is(and(load(out), i32(0x7f800000)), 0x7f800000)),
      exit(add(out, i32(4))),
    ]),
    giveUpIf(isZero(isZero64(shiftRight64(select(xor64(integer, sign), integer, item(field, Item.isSigned)), widen(item(field, Item.bits)))))),
    when(is(kind, Kind.fixed), [store64(out, 0, integer), exit(add(out, select(i32(8), i32(4), is(item(field, Item.bits), 63))))]),
    call(VARINT, out, select(xor64(shiftLeft64(integer, i64(1)), sign), integer, is(kind, Kind.zigzag))),
  ]);
}

/** Writes the value at an address, without its tag. */
function value() {
  const [buffer, out, address, field, depth, kind, object, length, mark, step] = locals(10);
  const units = add(object, i32(STRING.units));
  return func([I32, I32, I32, I32, I32], [I32], [I32, I32, I32, I32, I32], [
    set(kind, item(field, Item.kind)),
    when(greater(kind, i32(Kind.typeName)), [exit(call(NUMBER, out, address, field))]),
    set(mark, markOf(buffer, out)),
    when(is(kind, Kind.text), [
      giveUpIf(ne(tagOf(address), i32(Tag.string))),
      set(object, load(address)),
      giveUpIf(and(loadByte(object, STRING.kind), i32(STRING_KIND_MASK))),
      set(length, and(load(object, STRING.length), i32(0x7fffffff))),
      set(step, add(shiftRight(load(object, STRING.length), i32(31)), i32(1))),
      makeRoom(buffer, out, mul(length, add(step, i32(1)))),
      exit(call(CLOSE, buffer, call(TEXT, add(out, i32(1)), units, add(units, mul(length, step)), step), mark)),
    ]),
    when(is(kind, Kind.bytes), [
      expect(object, address, Class.bytes),
      set(length, load(object, OBJECT.count)),
      makeRoom(buffer, out, length),
      set(out, call(VARINT, out, widen(length))),
      copy(out, load(object, OBJECT.items), length),
      exit(add(out, length)),
    ]),
    giveUpIf(ne(kind, i32(Kind.message))),
    writeOrGiveUp(out, call(MESSAGE, buffer, add(out, i32(1)), address, item(field, Item.inner), add(depth, i32(1)))),
    call(CLOSE, buffer, out, mark),
  ]);
}

/** Writes the value at an address as a field. */
function field() {
  const [buffer, out, address, field, depth, mode, mark, head, object, at, end] = locals(11);
  const writeTag = set(out, call(VARINT, out, widen(item(field, Item.tag))));
  const eachItem = (array: Code, body: Code[]) => [
    ...set(at, load(array, OBJECT.items)),
    ...set(end, add(at, shiftLeft(load(array, OBJECT.count), i32(3)))),
    ...repeatWhile(less(at, end), [...body, increase(at, 8)]),
  ];
  const properties = (owner: Code) => load(owner, OBJECT.properties);
  const isThatCase = eq64(load64(properties(object)), load64(properties(load(at))));
  const oneof = [
    expect(object, address, Class.object),
    eachItem(item(field, Item.inner), [
      when(eq(load(object, OBJECT.shape), load(load(at), OBJECT.shape)), [
        when(isThatCase, [
          when(ne(tagOf(properties(object)), i32(Tag.string)), [exit(out)]),
          exit(call(FIELD, buffer, out, add(properties(object), i32(8)), itemsOf(add(properties(load(at)), i32(8))), depth)),
        ]),
      ]),
    ]),
    exit(i32(0)),
  ];
  // An empty text is one byte of 0, and the number 0 is up to eight.
  const size = sub(markOf(buffer, out), head);
  const isEmpty = and(less(size, i32(9)), isZero64(shiftLeft64(load64(atMark(buffer, head)), widen(mul(size, i32(-8))))));
  const single = [
    writeTag,
    set(head, markOf(buffer, out)),
    writeOrGiveUp(out, call(VALUE, buffer, out, address, field, depth)),
    exit(select(atMark(buffer, mark), out, and(mode, isEmpty))),
  ];
  const isPacked = is(mode, Mode.packed);
  return func([I32, I32, I32, I32, I32], [I32], [I32, I32, I32, I32, I32, I32], [
    when(is(item(field, Item.kind), Kind.typeName), [exit(select(out, i32(0), eq64(load64(address), load64(field, Item.inner * 8))))]),
    when(is(item(field, Item.kind), Kind.oneof), oneof),
    makeRoom(buffer, out),
    set(mode, item(field, Item.mode)),
    set(mark, markOf(buffer, out)),
    when(less(mode, i32(Mode.list)), single),
    expect(object, address, Class.array),
    // An array's first property is its length, which is greater than the count if it ends with holes.
    giveUpIf(isZero(and(loadByte(object, OBJECT.flags), i32(IS_DENSE)))),
    giveUpIf(isZero(eq64(load64(properties(object)), widen(load(object, OBJECT.count))))),
    when(isZero(load(object, OBJECT.count)), [exit(out)]),
    when(isPacked, [writeTag, set(mark, markOf(buffer, out)), increase(out, 1)]),
    eachItem(object, [makeRoom(buffer, out), when(isZero(isPacked), [writeTag]), writeOrGiveUp(out, call(VALUE, buffer, out, at, field, depth))]),
    when(isPacked, [exit(call(CLOSE, buffer, out, mark))]),
    out,
  ]);
}

/** Writes the fields of the object at an address. */
function message() {
  const [buffer, out, address, plan, depth, object, shape, keys, keysEnd, left, wanted, wantedEnd, field, key] = locals(14);
  const planShape = load(plan, OBJECT.shape);
  const endOf = (first: Code, ofShape: Code) => add(first, shiftLeft(load(ofShape, SHAPE.count), i32(3)));
  const found = [
    giveUpIf(ne(and(loadByte(key, FLAGS), i32(FLAGS_MASK)), i32(FLAGS_PLAIN))),
    increase(left, -1),
    set(address, add(load(object, OBJECT.properties), sub(key, keys))),
    // The tag of undefined follows that of null.
    when(greater(sub(tagOf(address), i32(Tag.null)), i32(1)), [writeOrGiveUp(out, call(FIELD, buffer, out, address, itemsOf(field), depth))]),
    set(key, keysEnd),
  ];
  return func([I32, I32, I32, I32, I32], [I32], Array(9).fill(I32), [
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
      repeatWhile(less(key, keysEnd), [when(eq(load(key, KEY), load(wanted, KEY)), found), increase(key, 8)]),
      increase(wanted, 8),
      increase(field, 8),
    ]),
    out,
  ]);
}

/** Its parameter is the place for the list of bytes that it returns. If it gives up, that has one byte, so that it is freed. */
function encode(mailbox: number) {
  const [buffer, out] = locals(2);
  const slot = (index: number) => i32(mailbox + index * 8);
  return func([I32], [], [I32], [
    store(buffer, 0, call(REALLOC, i32(0), i32(0), i32(1), i32(FIRST_BYTES))),
    store(buffer, 4, i32(FIRST_BYTES)),
    set(out, call(MESSAGE, buffer, load(buffer), slot(Slot.fields), load(slot(Slot.plan)), i32(0))),
    store(slot(Slot.isWritten), 0, ne(out, i32(0))),
    store(buffer, 4, select(markOf(buffer, out), i32(1), out)),
  ]);
}

/** The core module with `encode`, for a mailbox at this address. It imports the engine's memory. */
export function encoderModule(mailbox: number): Uint8Array {
  const realloc = func([I32, I32, I32, I32], [I32], [], []);
  const functions = [varint(), room(), close(), text(), number(), value(), field(), message(), encode(mailbox)];
  const imported = (field: string, what: number[]) => join(name("engine"), name(field), what);
  return join(
    CORE_PREAMBLE,
    section(CORE.type, [realloc, ...functions].map(({ type }) => type)),
    section(CORE.import, [imported("realloc", [CORE_FUNC, REALLOC]), imported("memory", [CORE_MEMORY, 0, 0])]),
    section(CORE.function, functions.map((_, at) => [at + 1])),
    section(CORE.export, [join(name("encode"), [CORE_FUNC, ENCODE])]),
    section(CORE.code, functions.map(({ code }) => sized(code))),
  );
}
