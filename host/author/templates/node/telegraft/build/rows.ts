// The Wasm code of the library's function `write-rows`, which encodes the items of a list (see `engine/rows.ts`). It takes:
//
// - `count`, the number of items, at least one;
// - `tags`, the tag of the list, and then those of at least one column, each a text or a varint;
// - `texts`, all texts in their order, each with a NUL after it;
// - `numbers`, all numbers in their order.
//
// It leaves out empty texts and zeros. If a text has a NUL of its own, the result is empty.

type Code = number[];

const [I32, I64] = [0x7f, 0x7e];
const [ADD, SUB, MUL, AND, EQ, LESS] = [0x6a, 0x6b, 0x6c, 0x71, 0x46, 0x49];
const [WIDEN, IS_ZERO, IS_ZERO_64, OR_64, SHIFT_RIGHT_64, GREATER_64] = [0xad, 0x45, 0x50, 0x84, 0x88, 0x56];
const [LOAD, LOAD_64, LOAD_BYTE, STORE, STORE_BYTE_64] = [0x28, 0x29, 0x2d, 0x36, 0x3c];
const [LOOP, IF, ELSE, END, BRANCH, BRANCH_IF, CALL, SELECT] = [0x03, 0x04, 0x05, 0x0b, 0x0c, 0x0d, 0x10, 0x1b];
const NO_RESULT = 0x40;

/** The indexes of the functions. */
const [REALLOC, VARINT] = [0, 1];

const op = (code: number, ...operands: Code[]): Code => [...operands.flat(), code];
const access = (code: number, ...operands: Code[]): Code => [...op(code, ...operands), 0, 0];
const get = (local: number): Code => [0x20, local];
const set = (local: number, value: Code): Code => [...value, 0x21, local];
const add = (local: number, value: Code): Code => set(local, op(ADD, get(local), value));
/** Constants from 0 to 8,191. */
const i32 = (value: number): Code => [0x41, (value & 127) | 128, value >> 7];
const i64 = (value: number): Code => [0x42, (value & 127) | 128, value >> 7];
const call = (index: number, ...operands: Code[]): Code => [...operands.flat(), CALL, index];
const copy = (to: Code, from: Code, length: Code): Code => [...to, ...from, ...length, 0xfc, 10, 0, 0];
const choose = (condition: Code, yes: Code[], no: Code[] = []): Code => [...condition, IF, NO_RESULT, ...yes.flat(), ELSE, ...no.flat(), END];
const doWhile = (body: Code[], condition: Code): Code => [LOOP, NO_RESULT, ...body.flat(), ...condition, BRANCH_IF, 0, END];

/** Writes a number at an address, and returns the address after it. */
function varint(): Code {
  const [at, value] = [0, 1];
  const more = [
    access(STORE_BYTE_64, get(at), op(OR_64, get(value), i64(128))),
    add(at, i32(1)),
    set(value, op(SHIFT_RIGHT_64, get(value), i64(7))),
    [BRANCH, 1],
  ];
  const loop = [LOOP, NO_RESULT, ...choose(op(GREATER_64, get(value), i64(127)), more), END];
  return [0, ...loop, ...access(STORE_BYTE_64, get(at), get(value)), ...op(ADD, get(at), i32(1)), END];
}

/** The most bytes of an item's tag and length, and of a column's tag and number. */
const [ITEM_HEAD_MAX, COLUMN_HEAD_MAX] = [10, 15];

function writeRows(): Code {
  const [count, tags, tagCount, text, textBytes, number, , result] = [0, 1, 2, 3, 4, 5, 6, 7];
  const [start, item, out, column, scan, length, textEnd] = [8, 9, 10, 11, 12, 13, 14];
  const tag = access(LOAD, op(ADD, get(tags), op(MUL, get(column), i32(4))));
  const head = (at: number, ownTag: Code, value: Code) => set(at, call(VARINT, call(VARINT, get(at), op(WIDEN, ownTag)), value));
  const sized = (at: number, ownTag: Code, from: Code) => [
    head(at, ownTag, op(WIDEN, get(length))),
    copy(get(at), from, get(length)),
    add(at, get(length)),
  ];
  const writeText = [
    set(scan, op(SUB, get(text), i32(1))),
    doWhile([add(scan, i32(1))], access(LOAD_BYTE, get(scan))),
    set(length, op(SUB, get(scan), get(text))),
    choose(get(length), sized(out, tag, get(text))),
    set(text, op(ADD, get(scan), i32(1))),
  ];
  const value = access(LOAD_64, get(number));
  const writeNumber = [choose(op(IS_ZERO, op(IS_ZERO_64, value)), [head(out, tag, value)]), add(number, i32(8))];
  // The columns are written after room for the item's head, and moved when their length is known.
  const columns = op(ADD, get(item), i32(ITEM_HEAD_MAX));
  const writeItem = [
    set(out, columns),
    set(column, i32(1)),
    doWhile([choose(op(AND, tag, i32(2)), writeText, writeNumber), add(column, i32(1))], op(LESS, get(column), get(tagCount))),
    set(scan, columns),
    set(length, op(SUB, get(out), get(scan))),
    ...sized(item, access(LOAD, get(tags)), get(scan)),
    set(count, op(SUB, get(count), i32(1))),
  ];
  const room = op(ADD, get(textBytes), op(MUL, get(count), op(MUL, get(tagCount), i32(COLUMN_HEAD_MAX))));
  const body = [
    set(start, call(REALLOC, i32(0), i32(0), i32(1), room)),
    set(item, get(start)),
    set(textEnd, op(ADD, get(text), get(textBytes))),
    doWhile(writeItem, get(count)),
    access(STORE, get(result), get(start)),
    access(STORE, op(ADD, get(result), i32(4)), op(SELECT, op(SUB, get(item), get(start)), i32(0), op(EQ, get(text), get(textEnd)))),
  ];
  return [1, 7, I32, ...body.flat(), END];
}

/** The types of `realloc`, which is imported, and of the two functions. */
export const ROWS_TYPES: Code[] = [
  [0x60, 4, I32, I32, I32, I32, 1, I32],
  [0x60, 2, I32, I64, 1, I32],
  [0x60, 8, ...Array<number>(8).fill(I32), 0],
];

/** The bodies of the two functions. The second is `write-rows`. */
export const ROWS_CODE: Code[] = [varint(), writeRows()];
