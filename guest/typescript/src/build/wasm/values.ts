// Wasm code that reads and makes the engine's values.
//
// An *address* is that of a value's 8 bytes; a *value* is those bytes as a number of 64 bits. Whoever makes a value owns one reference
// to it. Storing the value in an object, or returning it to the engine, passes that reference on.
//
// If the engine has no memory for a value, the code traps. The host has then already ended the call.
//
// Setting a property or calling a function may run the author's code, such as a setter of `Object.prototype`. That code may throw, and
// may call a shortcut, which frees what is in `held`.

import { Slot } from "../../engine/mailbox.js";
import { F64, I32, I64, call, exit, func, global, i32, i64, increase, is, repeatWhile, select, set, trap, when } from "./assembly.js";
import { add, and, eq, eq64, eqDouble, greater, less, mul, ne, or64, shiftLeft, shiftRight64, sub, sub64 } from "./assembly.js";
import { add64, bitsOfDouble, doubleOfBits, narrow, toDouble, truncate, widen, widenSigned } from "./assembly.js";
import { load, load16, load64, loadByte, store, store64, type Code, type DeclareLocal, type DefinedFunc, type Func } from "./assembly.js";
import { ALLOCATOR, QUICKJS } from "./imports.js";
import { BIG_INT, Class, DOUBLE_ADDEND, FLAGS_MASK, FLAGS_PLAIN, NAN_BITS, OBJECT, PROPERTY, SHAPE, Tag, VALUE_BYTES } from "./layout.js";

/** The module's constants: the addresses of the mailbox's items and of the engine's context, and the table's index of `resizeBuffer`. */
const MAILBOX = global(0);
const CONTEXT = global(1);
const RESIZE_BUFFER_INDEX = global(2);

/** The flag of `JS_SetPropertyValue` that makes a failure an exception. */
const THROWS = 1 << 14;

/** The flags of `JS_CallInternal` for a call with `new`, and for one that leaves the caller's arguments unchanged. */
const CONSTRUCTS = 1;
const COPIES_ARGUMENTS = 2;

export const tagged = (tag: number, content: Code): Code => or64(i64(BigInt(tag) << 32n), widen(content));
export const UNDEFINED = i64(BigInt(Tag.undefined) << 32n);
export const NULL = i64(BigInt(Tag.null) << 32n);

/** The result of a function that has thrown. The engine has the thrown value. */
export const EXCEPTION = i64(BigInt(Tag.exception) << 32n);

export const tagAt = (address: Code): Code => load(address, 4);
export const tagOf = (value: Code): Code => narrow(shiftRight64(value, i64(32)));
export const isDoubleTag = (tag: Code): Code => greater(sub(tag, i32(Tag.bigInt)), i32(Tag.double - Tag.bigInt - 1));
export const doubleAt = (address: Code): Code => doubleOfBits(add64(load64(address), i64(DOUBLE_ADDEND)));

/** The address of the value with this index, among values that follow each other. */
export const itemAddress = (first: Code, index: number): Code => add(first, i32(index * VALUE_BYTES));
export const endOfValues = (first: Code, count: Code): Code => add(first, mul(count, i32(VALUE_BYTES)));

/** The integer or the address in the value with this index. */
export const item = (first: Code, index: number): Code => load(first, index * VALUE_BYTES);
export const itemValue = (first: Code, index: number): Code => load64(first, index * VALUE_BYTES);

/** The first item of the array at an address. */
export const itemsAt = (address: Code): Code => load(load(address), OBJECT.items);

/** The address of a shape's first property. */
export const keysOf = (shape: Code): Code => add(add(shape, shiftLeft(load(shape, SHAPE.hashMask), i32(2))), i32(SHAPE.hashTable + 4));

/** Whether the property at an address in a shape is enumerable, and has a value instead of a getter. */
export const isPlain = (property: Code): Code => is(and(loadByte(property, PROPERTY.flags), i32(FLAGS_MASK)), FLAGS_PLAIN);

export const slot = (index: number): Code => itemAddress(MAILBOX, index);
export const setSlot = (index: number, integer: Code): Code => store(MAILBOX, index * VALUE_BYTES, integer);

/** Ends a function whose result is 0 if it gives up. */
export const giveUpIf = (condition: Code): Code => when(condition, [exit(i32(0))]);

/** Ends a shortcut, so that JavaScript does the work. */
export const declineIf = (condition: Code): Code => when(condition, [exit(UNDEFINED)]);

/** Ends a function if this result is `EXCEPTION`. What the function owns is not freed, so it stays until the end of the call. */
export const rethrow = (result: Code): Code => when(eq64(result, EXCEPTION), [exit(EXCEPTION)]);

/** Defines a function that the engine calls for one of `shortcuts.ts`. `body` gets the address of the first argument. */
export function shortcut(body: (given: Code, local: DeclareLocal) => Code[]): DefinedFunc {
  const parameters = { context: I32, receiver: I64, count: I32, given: I32, magic: I32, data: I32 };
  return func(parameters, [I64], ({ given }, local) => body(given, local));
}

export const allocate = (bytes: Code): Code => call(ALLOCATOR.reallocate, i32(0), i32(0), i32(VALUE_BYTES), add(bytes, i32(VALUE_BYTES)));
export const free = (address: Code): Code => call(ALLOCATOR.free, i32(0), address, i32(1), i32(1), i32(0));

/** Frees a text or a list from the host. An empty one has no memory. */
export const freeList = (address: Code, length: Code): Code => when(length, [free(address)]);

/** Whether the value at an address is an object of this class. */
export const hasClass = func({ address: I32, wanted: I32 }, [I32], ({ address, wanted }) => [
  giveUpIf(ne(tagAt(address), i32(Tag.object))),
  eq(load16(load(address), OBJECT.class), wanted),
]);

/** Whether the value at an address is a BigInt that fits into 64 bits with a sign. */
export const isInt64 = func({ address: I32 }, [I32], ({ address }) => [
  when(is(tagAt(address), Tag.bigInt), [exit(less(load(load(address), BIG_INT.limbCount), i32(3)))]),
  is(tagAt(address), Tag.shortBigInt),
]);

/** The lowest 64 bits of the BigInt, the small integer or the boolean at an address. */
export const integerAt = func({ address: I32 }, [I64], ({ address }) => [
  when(ne(tagAt(address), i32(Tag.bigInt)), [exit(widenSigned(load(address)))]),
  when(is(load(load(address), BIG_INT.limbCount), 1), [exit(widenSigned(load(load(address), BIG_INT.limbs)))]),
  load64(load(address), BIG_INT.limbs),
]);

/** Adds a reference to a string, an object or a shape. */
export const retain = (pointer: Code): Code => store(sub(pointer, i32(4)), 0, add(load(sub(pointer, i32(4))), i32(1)));

/** Removes a reference, which must not be the last one. */
const release = (pointer: Code): Code => store(sub(pointer, i32(4)), 0, sub(load(sub(pointer, i32(4))), i32(1)));

const checked = func({ value: I64 }, [I64], ({ value }) => [when(is(tagOf(value), Tag.exception), [trap()]), value]);

export const newInt64 = (integer: Code): Code => call(checked, call(QUICKJS.newBigInt64, CONTEXT, integer));
export const newUint64 = (integer: Code): Code => call(checked, call(QUICKJS.newBigUint64, CONTEXT, integer));

/** The string for valid UTF-8. */
export const newString = (start: Code, length: Code): Code => call(checked, call(QUICKJS.newString, CONTEXT, start, length));

/** The engine computes faster with a number that has the tag of an integer. */
export const newNumber = func({ double: F64 }, [I64], ({ double }, local) => {
  const integer = local(I32);
  return [
    set(integer, narrow(truncate(double))),
    // The bits tell 0 from -0.
    when(eq64(bitsOfDouble(toDouble(widenSigned(integer))), bitsOfDouble(double)), [exit(widen(integer))]),
    sub64(select(bitsOfDouble(double), i64(NAN_BITS), eqDouble(double, double)), i64(DOUBLE_ADDEND)),
  ];
});

/** `given` is the address of the first argument. A constructor in C takes `new.target` as its receiver. */
function callValue(callee: Code, receiver: Code, given: Code, count: Code, flags: number): Code {
  return call(QUICKJS.call, CONTEXT, callee, receiver, UNDEFINED, count, given, i32(flags));
}

/** Calls the function in a slot of the mailbox. `given` is the address of the first argument. The result may be `EXCEPTION`. */
export function tryCallSlot(index: number, given: Code, count: Code): Code {
  return callValue(load64(slot(index)), UNDEFINED, given, count, COPIES_ARGUMENTS);
}

/** The same, but traps if the function throws. */
export const callSlot = (index: number, given: Code, count: Code): Code => call(checked, tryCallSlot(index, given, count));

/**
 * Resizes memory from the allocator, or frees it if the length is 0. Returns the new address, or 0 if there is none.
 * The engine calls this for the ArrayBuffers of `takeBytes`, so it has the parameters of a `JSReallocArrayBufferDataFunc`.
 */
export const resizeBuffer = func({ runtime: I32, opaque: I32, start: I32, length: I32 }, [I32], ({ start, length }) => [
  when(length, [exit(call(QUICKJS.realloc, start, length))]),
  free(start),
  i32(0),
]);

/**
 * A Uint8Array that takes over memory from the allocator, such as a list from the host. An empty list has no memory.
 * A copy would cost 2 fuel for each byte, because the engine first fills a new buffer with zeros.
 */
export const takeBytes = func({ start: I32, length: I32 }, [I64], ({ start, length }, local) => {
  const buffer = local(I64);
  const bytes = local(I64);
  const bytesClass = load64(slot(Slot.bytesClass));
  const [noMaximum, noOpaque, noCopy] = [i32(0), i32(0), i32(0)];
  // Without an address, the engine makes an empty buffer of its own.
  const content = select(start, i32(0), length);
  const bufferArguments = [UNDEFINED, widen(length), noMaximum, i32(Class.arrayBuffer), content, RESIZE_BUFFER_INDEX, noOpaque, noCopy];
  return [
    set(buffer, call(checked, call(QUICKJS.newArrayBuffer, CONTEXT, ...bufferArguments))),
    store64(slot(Slot.thirdArgument), 0, buffer),
    set(bytes, call(checked, callValue(bytesClass, bytesClass, slot(Slot.thirdArgument), i32(1), COPIES_ARGUMENTS | CONSTRUCTS))),
    // Only the Uint8Array keeps the buffer, so both are freed together.
    store64(slot(Slot.thirdArgument), 0, i64(0)),
    release(narrow(buffer)),
    bytes,
  ];
});

/** An object with the class and the keys of `model`. It takes over the values that begin at the address `values`. */
export const newObjectLike = func({ model: I32, values: I32 }, [I64], ({ model, values }, local) => {
  const shape = local(I32);
  return [
    set(shape, load(model, OBJECT.shape)),
    retain(shape),
    call(checked, call(QUICKJS.newObject, CONTEXT, shape, load16(model, OBJECT.class), values)),
  ];
});

export const newArray = (): Code => call(newObjectLike, load(slot(Slot.emptyArray)), i32(0));
export const newObject = (): Code => call(newObjectLike, load(slot(Slot.emptyObject)), i32(0));

/** A copy of an object that has only data. Objects in it are copied too, and arrays in it must be empty. */
export const copyObject: Func = func({ model: I32 }, [I64], ({ model }, local) => {
  const object = local(I64);
  const at = local(I32);
  const end = local(I32);
  const classAt = select(load16(load(at), OBJECT.class), i32(0), is(tagAt(at), Tag.object));
  const hasReferences = less(sub(tagAt(at), i32(Tag.bigInt)), i32(-Tag.bigInt));
  const ownValue = when(
    is(classAt, Class.object),
    [store64(at, 0, call(copyObject, load(at)))],
    [when(is(classAt, Class.array), [store64(at, 0, newArray())], [retain(load(at))])],
  );
  return [
    set(object, call(newObjectLike, model, load(model, OBJECT.properties))),
    set(at, load(narrow(object), OBJECT.properties)),
    set(end, endOfValues(at, load(load(model, OBJECT.shape), SHAPE.count))),
    repeatWhile(less(at, end), [when(hasReferences, [ownValue]), increase(at, VALUE_BYTES)]),
    object,
  ];
});

/** Does what `object[key] = value` does. The result is 0 if that throws. */
const tryAssign = (object: Code, key: Code, value: Code): Code => ne(call(QUICKJS.setProperty, CONTEXT, object, key, value, i32(THROWS)), i32(-1));

const assign = func({ object: I64, key: I64, value: I64 }, [], ({ object, key, value }) => [when(tryAssign(object, key, value), [exit()]), trap()]);

/** Sets a property, whose key is the string at an address. Returns 0 if that throws. */
export const setProperty = func({ object: I64, keyAddress: I32, value: I64 }, [I32], ({ object, keyAddress, value }) => [
  retain(load(keyAddress)),
  tryAssign(object, load64(keyAddress), value),
]);

/** Passes a value to `held` of `engine/mailbox.ts`. */
export const hold = (index: number, value: Code): Code => call(assign, load64(slot(Slot.held)), i64(index), value);

/** Adds a value to an array that has no holes. */
export const append = (array: Code, value: Code): Code => call(assign, array, widen(load(narrow(array), OBJECT.count)), value);
