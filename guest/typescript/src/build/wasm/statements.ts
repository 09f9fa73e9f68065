// The Wasm code of the shortcuts `execute`, `queryObjects` and `queryArrays`, which run a statement in the host's store.
//
// The host's types are those of `store` in `wit/machine.wit`. Their layout is that of the component model's canonical ABI.

import { Held, MANY_VALUES, Slot } from "../../engine/mailbox.js";
import { I32, I64, call, exit, func, i32, i64, increase, is, repeatWhile, set, when, type Code, type DeclareLocal, type Func } from "./assembly.js";
import { add, add64, and, eqDouble, greater, greater64, isZero, less, mul, ne, or, sub } from "./assembly.js";
import { bitsOfDouble, doubleOfBits, narrow, select, toDouble, truncate } from "./assembly.js";
import { load, load64, loadByte, store, store64, storeByte } from "./assembly.js";
import { HOST } from "./imports.js";
import { Class, OBJECT, PROPERTY, SHAPE, Tag, VALUE_BYTES } from "./layout.js";
import { isAscii, lengthOf, takeString, takeStrings, unitsOf, utf8BytesMaxOf, writeUtf8 } from "./text.js";
import { EXCEPTION, NULL, allocate, append, declineIf, doubleAt, endOfValues, free, freeList, giveUpIf, hasClass, integerAt } from "./values.js";
import { isDoubleTag, isInt64, itemAddress, itemsAt, newArray, newInt64, newNumber, newObject, newObjectLike } from "./values.js";
import { hold, isPlain, keysOf, rethrow, setProperty, setSlot, shortcut, tagAt, takeBytes, tryCallSlot } from "./values.js";

/** A `value`: its case in one byte, and then its content. */
const HOST_VALUE = { content: 8, length: 12, bytes: 16 };
const HostCase = { null: 0, integer: 1, real: 2, text: 3, blob: 4 };

/** The buffer of a statement. The result's first byte says whether it is an error. The converted texts follow the parameters. */
const STATEMENT = { result: 0, sql: 24, parameters: 32 };

/** Where the results of `execute` and `query` have their content. */
const EXECUTE_RESULT = { changeCount: 8, error: 8 };
const QUERY_RESULT = { columns: 4, columnCount: 8, values: 12, valueCount: 16, error: 4 };

/** An `error`: its case in one byte, and then its text. */
const HOST_ERROR = { text: 4, length: 8 };

/** More than any module's memory. The room for texts is counted no further, so that its allocation fails and its size cannot wrap. */
const TEXT_BYTES_MAX = 2 ** 31 - 1;

/** The room that the value at an address needs for its UTF-8. */
const roomFor = func({ address: I32 }, [I32], ({ address }) => [
  when(ne(tagAt(address), i32(Tag.string)), [exit(i32(0))]),
  when(call(isAscii, load(address)), [exit(i32(0))]),
  utf8BytesMaxOf(load(address)),
]);

/** Stores the address and the length of a string's UTF-8 at `target`. Returns the address after the room that it has used at `out`. */
const passText = func({ target: I32, string: I32, out: I32 }, [I32], ({ target, string, out }) => [
  when(call(isAscii, string), [store(target, 0, call(unitsOf, string)), store(target, 4, lengthOf(string)), exit(out)]),
  store(target, 0, out),
  set(out, call(writeUtf8, out, string)),
  store(target, 4, sub(out, load(target))),
  out,
]);

/** Stores the parameter at an address as a `value` at `target`. Returns the same as `passText`, or 0 if it gives up. */
const passParameter = func({ target: I32, address: I32, out: I32 }, [I32], ({ target, address, out }, local) => {
  const tag = local(I32);
  const integer = local(I64);
  const pass = (hostCase: number, content: Code): Code[] => [storeByte(target, 0, i32(hostCase)), store64(target, HOST_VALUE.content, content), exit(out)];
  const isInSafeRange = isZero(greater64(add64(integer, i64(Number.MAX_SAFE_INTEGER)), i64(2 * Number.MAX_SAFE_INTEGER)));
  return [
    set(tag, tagAt(address)),
    when(is(tag, Tag.string), [
      storeByte(target, 0, i32(HostCase.text)),
      exit(call(passText, add(target, i32(HOST_VALUE.content)), load(address), out)),
    ]),
    when(or(or(is(tag, Tag.int), is(tag, Tag.bool)), call(isInt64, address)), pass(HostCase.integer, call(integerAt, address))),
    when(is(tag, Tag.null), pass(HostCase.null, i64(0))),
    when(isDoubleTag(tag), [
      set(integer, truncate(doubleAt(address))),
      when(and(eqDouble(doubleAt(address), toDouble(integer)), isInSafeRange), pass(HostCase.integer, integer)),
      ...pass(HostCase.real, bitsOfDouble(doubleAt(address))),
    ]),
    giveUpIf(isZero(call(hasClass, address, i32(Class.bytes)))),
    storeByte(target, 0, i32(HostCase.blob)),
    store(target, HOST_VALUE.content, itemsAt(address)),
    store(target, HOST_VALUE.length, load(load(address), OBJECT.count)),
    out,
  ];
});

/** Allocates and fills the buffer of a statement, or returns 0 if it gives up. `first` is the address of the first parameter. */
const newStatement = func({ sqlAddress: I32, first: I32, count: I32 }, [I32], ({ sqlAddress, first, count }, local) => {
  const statement = local(I32);
  const textsOffset = local(I32);
  const textBytes = local(I32);
  const at = local(I32);
  const target = local(I32);
  const out = local(I32);
  const eachParameter = (body: Code[]): Code[] => [set(at, first), repeatWhile(less(at, endOfValues(first, count)), [...body, increase(at, VALUE_BYTES)])];
  return [
    giveUpIf(ne(tagAt(sqlAddress), i32(Tag.string))),
    set(textBytes, call(roomFor, sqlAddress)),
    ...eachParameter([
      increase(textBytes, call(roomFor, at)),
      set(textBytes, select(i32(TEXT_BYTES_MAX), textBytes, greater(textBytes, i32(TEXT_BYTES_MAX)))),
    ]),
    set(textsOffset, add(i32(STATEMENT.parameters), mul(count, i32(HOST_VALUE.bytes)))),
    set(statement, allocate(add(textsOffset, textBytes))),
    set(out, call(passText, add(statement, i32(STATEMENT.sql)), load(sqlAddress), add(statement, textsOffset))),
    set(target, add(statement, i32(STATEMENT.parameters))),
    ...eachParameter([
      set(out, call(passParameter, target, at, out)),
      when(isZero(out), [free(statement), exit(i32(0))]),
      increase(target, HOST_VALUE.bytes),
    ]),
    statement,
  ];
});

/** The message of the host's error. Its kind is left in the mailbox. */
const takeError = func({ error: I32 }, [I64], ({ error }) => [
  setSlot(Slot.storeErrorKind, loadByte(error)),
  call(takeString, load(error, HOST_ERROR.text), load(error, HOST_ERROR.length)),
]);

/** The engine's value for a `value` of the host, whose memory is freed or taken over. */
const takeValue = func({ from: I32 }, [I64], ({ from }) => {
  const start = load(from, HOST_VALUE.content);
  const length = load(from, HOST_VALUE.length);
  return [
    when(is(loadByte(from), HostCase.text), [exit(call(takeString, start, length))]),
    when(is(loadByte(from), HostCase.integer), [exit(newInt64(load64(from, HOST_VALUE.content)))]),
    when(is(loadByte(from), HostCase.real), [exit(call(newNumber, doubleOfBits(load64(from, HOST_VALUE.content))))]),
    when(is(loadByte(from), HostCase.null), [exit(NULL)]),
    call(takeBytes, start, length),
  ];
});

/** Replaces the host's values of a query with the engine's, which are smaller. Returns the address after the last one. */
const takeValues = func({ result: I32 }, [I32], ({ result }, local) => {
  const from = local(I32);
  const to = local(I32);
  const end = local(I32);
  return [
    set(from, load(result, QUERY_RESULT.values)),
    set(to, from),
    set(end, endOfValues(to, load(result, QUERY_RESULT.valueCount))),
    repeatWhile(less(to, end), [store64(to, 0, call(takeValue, from)), increase(from, HOST_VALUE.bytes), increase(to, VALUE_BYTES)]),
    end,
  ];
});

/** A row as an object, or `EXCEPTION`. `columns` is the array of its keys, and `at` the address of its first value. */
const newRow = func({ columns: I32, at: I32 }, [I64], ({ columns, at }, local) => {
  const row = local(I64);
  const key = local(I32);
  return [
    set(row, newObject()),
    set(key, load(columns, OBJECT.items)),
    repeatWhile(less(key, endOfValues(load(columns, OBJECT.items), load(columns, OBJECT.count))), [
      when(isZero(call(setProperty, row, key, load64(at))), [exit(EXCEPTION)]),
      increase(key, VALUE_BYTES),
      increase(at, VALUE_BYTES),
    ]),
    row,
  ];
});

/**
 * Whether further rows can share the shape of a row. A row has fewer keys than columns if two columns have the same name, or if a
 * setter takes one, as for `__proto__`. A setter may also add a getter.
 */
const canBeShared = func({ shape: I32, columnCount: I32 }, [I32], ({ shape, columnCount }, local) => {
  const property = local(I32);
  return [
    giveUpIf(or(ne(load(shape, SHAPE.count), columnCount), isZero(loadByte(shape, SHAPE.isHashed)))),
    set(property, keysOf(shape)),
    repeatWhile(columnCount, [giveUpIf(isZero(isPlain(property))), increase(property, PROPERTY.bytes), increase(columnCount, -1)]),
    i32(1),
  ];
});

/** The array of a query's rows as objects, or `EXCEPTION`. The values begin at the address `at`. */
const newObjectRows = func({ columns: I64, at: I32, end: I32 }, [I64], ({ columns, at, end }, local) => {
  const rows = local(I64);
  const row = local(I64);
  const model = local(I32);
  const columnCount = load(narrow(columns), OBJECT.count);
  const withoutModel = [
    set(row, call(newRow, narrow(columns), at)),
    rethrow(row),
    when(call(canBeShared, load(narrow(row), OBJECT.shape), columnCount), [set(model, narrow(row))], [setSlot(Slot.mayLackColumn, i32(1))]),
  ];
  return [
    set(rows, newArray()),
    repeatWhile(less(at, end), [
      when(model, [set(row, call(newObjectLike, model, at))], withoutModel),
      append(rows, row),
      set(at, endOfValues(at, columnCount)),
    ]),
    rows,
  ];
});

/** The array of a query's rows as arrays. The values begin at the address `at`. */
const newArrayRows = func({ columns: I64, at: I32, end: I32 }, [I64], ({ columns, at, end }, local) => {
  const rows = local(I64);
  const row = local(I64);
  const rowEnd = local(I32);
  return [
    set(rows, newArray()),
    repeatWhile(less(at, end), [
      set(row, newArray()),
      set(rowEnd, endOfValues(at, load(narrow(columns), OBJECT.count))),
      repeatWhile(less(at, rowEnd), [append(row, load64(at)), increase(at, VALUE_BYTES)]),
      append(rows, row),
    ]),
    rows,
  ];
});

/** A shortcut that has the host run a statement. `takeResult` gets the address of a result that is no error, and a local to set. */
function statementShortcut(run: Func, errorOffset: number, takeResult: (result: Code, value: Code, local: DeclareLocal) => Code[]): Func {
  return shortcut((given, local) => {
    const statement = local(I32);
    const value = local(I64);
    const parameters = itemAddress(given, 1);
    const count = load(load(parameters), OBJECT.count);
    const result = add(statement, i32(STATEMENT.result));
    return [
      set(statement, call(newStatement, given, itemsAt(parameters), count)),
      declineIf(isZero(statement)),
      call(run, load(statement, STATEMENT.sql), load(statement, STATEMENT.sql + 4), add(statement, i32(STATEMENT.parameters)), count, result),
      when(loadByte(result), [set(value, call(takeError, add(result, i32(errorOffset))))], takeResult(result, value, local)),
      free(statement),
      value,
    ];
  });
}

function queryShortcut(newRows: Func): Func {
  return statementShortcut(HOST.query, QUERY_RESULT.error, (result, rows, local) => {
    const columns = local(I64);
    const values = load(result, QUERY_RESULT.values);
    const valueCount = load(result, QUERY_RESULT.valueCount);
    return [
      when(greater(valueCount, i32(MANY_VALUES - 1)), [rethrow(tryCallSlot(Slot.reportManyValues, i32(0), i32(0)))]),
      set(columns, call(takeStrings, load(result, QUERY_RESULT.columns), load(result, QUERY_RESULT.columnCount))),
      set(rows, call(newRows, columns, values, call(takeValues, result))),
      // Not earlier, because a query in a setter would free the columns.
      hold(Held.columns, columns),
      freeList(values, valueCount),
    ];
  });
}

export const execute = statementShortcut(HOST.execute, EXECUTE_RESULT.error, (result, changeCount) => [
  set(changeCount, newInt64(load64(result, EXECUTE_RESULT.changeCount))),
]);
export const queryObjects = queryShortcut(newObjectRows);
export const queryArrays = queryShortcut(newArrayRows);
