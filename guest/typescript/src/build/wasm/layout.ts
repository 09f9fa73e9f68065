// The layout of values in QuickJS-ng 0.16 for 32 bits, from its `quickjs.h` and `quickjs.c`. Offsets are in bytes.
//
// A value has 8 bytes: a number or an address, and then a tag. Any other tag is part of a double, from whose bits `DOUBLE_ADDEND`
// was subtracted. A value with a negative tag has a count of references, in the 4 bytes before its address.

export const VALUE_BYTES = 8;
export const Tag = { bigInt: -9, string: -7, object: -1, int: 0, bool: 1, null: 2, undefined: 3, exception: 6, shortBigInt: 7, double: 8 };
export const DOUBLE_ADDEND = 0x7ff8000an << 32n;

/** The bits of the only NaN that a value may have. The bits of others could look like a tag. */
export const NAN_BITS = 0x7ff8n << 48n;

export const Class = { object: 1, array: 2, arrayBuffer: 20, bytes: 24 };

/** `items` and `count` are those of an array or a Uint8Array. `code` is that of a function. */
export const OBJECT = { flags: 8, class: 10, shape: 12, properties: 16, code: 24, items: 28, count: 32 };
export const IS_DENSE = 16;

/** A shape has the keys of an object. Only a hashed shape may be shared. */
export const SHAPE = { isHashed: 8, hashMask: 16, count: 24, deleted: 28, prototype: 36, hashTable: 40 };

/** A property of a shape. */
export const PROPERTY = { flags: 3, key: 4, bytes: 8 };

/** The flags of a property's kind and of `enumerable`, and their value for plain data. */
export const FLAGS_MASK = 0xd0;
export const FLAGS_PLAIN = 0x10;

/** The highest bit of a string's length says that its units have 16 bits. */
export const STRING = { length: 0, kind: 7, units: 16 };
export const STRING_KIND_MASK = 0x30;

/** A plain string has its units in place. A slice has a `SLICE` there, and the third kind has the address of its units. */
export const StringKind = { plain: 0, slice: 0x10 };
export const SLICE = { parent: 16, offset: 20 };

/** The limbs have 32 bits each, the lowest first, in two's complement. */
export const BIG_INT = { limbCount: 0, limbs: 4 };

/** The code of a function in JavaScript. */
export const BYTECODE = { context: 48 };

/** The code of a function in C that has data. `pointer` is an index in the table of functions. */
export const C_FUNCTION = { pointer: 0 };
