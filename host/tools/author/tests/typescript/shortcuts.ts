// Compares each of the library's shortcuts in Wasm with a general way to the same result. Each check returns what differs.

import { ScalarType, fromBinary, type DescField, type DescMessage } from "@bufbuild/protobuf";
import { idOf } from "@telegraft/module/inner/context";
import { decode } from "@telegraft/module/inner/decode";
import { shortcuts } from "@telegraft/module/inner/shortcuts";
import { randomBitsOf } from "@telegraft/module/inner/siphash";

import module from "./module.js";
import { Context, Store, StoreError, byteLength, type Param, type Value } from "./.telegraft/index.js";

/** A seeded source of choices: xorshift32. */
class Dice {
  #state = 0x2545f491;

  /** A whole number below `count`. */
  below(count: number): number {
    this.#state ^= this.#state << 13;
    this.#state ^= this.#state >>> 17;
    this.#state ^= this.#state << 5;
    return (this.#state >>> 0) % count;
  }

  pick<Item>(items: Item[]): Item {
    return items[this.below(items.length)];
  }

  /** A number of up to 64 bits. Each length is as likely as the others. */
  bits(): bigint {
    const all = (BigInt(this.below(2 ** 32)) << 32n) | BigInt(this.below(2 ** 32));
    return all >> BigInt(this.pick([0, 0, 1, 31, 32, 33, this.below(65)]));
  }

  text(): string {
    const pieces = ["a", "seven b", "eight by", "\0", "\x7f", "\x80", "é", "\u07ff", "\u0800", "\ufeff", "😀", "\u{10ffff}", "\ud83d", "\ude00"];
    return Array.from({ length: this.below(5) }, () => this.pick(pieces)).join("");
  }
}

/** A text that shows all that a program can learn about a value: also the order of keys, -0, and which buffer bytes are part of. */
function shown(value: unknown): string {
  if (value instanceof Uint8Array) {
    return `<${value.join()} at ${value.byteOffset} of ${value.buffer.byteLength}>`;
  }
  if (typeof value === "object" && value !== null) {
    return `${value.constructor?.name}{${Object.entries(value).map(([key, item]) => `${key}: ${shown(item)}`)}}`;
  }
  return `${typeof value} ${Object.is(value, -0) ? "-0" : value}`;
}

function outcomeOf(run: () => unknown): string {
  try {
    return shown(run());
  } catch (error) {
    return `${(error as Error).name} ${error instanceof StoreError ? error.kind : ""}: ${(error as Error).message}`;
  }
}

/** The first and last sequences of UTF-8 that are well-formed, and their neighbors that are not. */
const EDGE_SEQUENCES = [
  [0xc1, 0xbf],
  [0xc2, 0x80],
  [0xe0, 0x9f, 0xbf],
  [0xe0, 0xa0, 0x80],
  [0xe1, 0x80, 0xc0],
  [0xed, 0x9f, 0xbf],
  [0xed, 0xa0, 0x80],
  [0xf0, 0x8f, 0xbf, 0xbf],
  [0xf0, 0x90, 0x80, 0x80],
  [0xf4, 0x8f, 0xbf, 0xbf],
  [0xf4, 0x90, 0x80, 0x80],
  [0xf5, 0x80, 0x80, 0x80],
  [0xf1, 0x80, 0x80],
  [0x80],
];

function varint(number: bigint | number): number[] {
  const bits = BigInt(number);
  return bits < 128n ? [Number(bits)] : [Number(bits & 127n) | 128, ...varint(bits >> 7n)];
}

function sized(bytes: number[]): number[] {
  return [...varint(bytes.length), ...bytes];
}

/** The wire type and the bytes of one value of a field. */
function randomValue(dice: Dice, field: DescField, depth: number): { wireType: number; bytes: number[] } {
  // These bytes often make a number that is -0, infinite or NaN.
  const fixed = (length: number) => Array.from({ length }, () => dice.pick([0, 0, 0x80, 0xff, 0xff, 0x7f, dice.below(256)]));
  if (field.message || field.fieldKind === "map") {
    return { wireType: 2, bytes: sized(field.message ? randomMessage(dice, field.message, depth + 1) : []) };
  }
  switch (field.scalar) {
    case ScalarType.STRING:
    case ScalarType.BYTES:
      return { wireType: 2, bytes: sized([...new TextEncoder().encode(dice.text())]) };
    case ScalarType.DOUBLE:
    case ScalarType.FIXED64:
    case ScalarType.SFIXED64:
      return { wireType: 1, bytes: fixed(8) };
    case ScalarType.FLOAT:
    case ScalarType.FIXED32:
    case ScalarType.SFIXED32:
      return { wireType: 5, bytes: fixed(4) };
    default:
      return { wireType: 0, bytes: varint(dice.bits()) };
  }
}

function randomField(dice: Dice, field: DescField, depth: number): number[] {
  const isList = field.fieldKind === "list";
  const count = isList ? dice.below(4) : dice.below(20) === 0 ? 2 : 1;
  const values = Array.from({ length: count }, () => randomValue(dice, field, depth));
  if (isList && field.packed) {
    return [...varint(field.number * 8 + 2), ...sized(values.flatMap(({ bytes }) => bytes))];
  }
  return values.flatMap(({ wireType, bytes }) => [...varint(field.number * 8 + wireType), ...bytes]);
}

function randomMessage(dice: Dice, type: DescMessage, depth: number): number[] {
  const fields = type.fields.filter(() => depth < 3 && dice.below(5) === 0).sort((a, b) => a.number - b.number);
  return fields.flatMap((field) => randomField(dice, field, depth));
}

/** The same bytes, with one of them changed, or cut off somewhere. */
function damaged(dice: Dice, bytes: number[]): number[] {
  const at = dice.below(bytes.length + 1);
  return dice.below(3) === 0 ? bytes.slice(0, at) : bytes.toSpliced(at, 1, dice.pick([0, 0x80, 0xff, dice.below(256)]));
}

function checkDecoder(): string[] {
  const dice = new Dice();
  const types = ["probe.Forms", "probe.Tree"].map((name) => module.registry.getMessage(name)!);
  const samples = Array.from({ length: 120 }, () => dice.pick(types)).flatMap((type) => {
    const bytes = randomMessage(dice, type, 0);
    return [{ type, bytes }, { type, bytes: damaged(dice, bytes) }];
  });
  const texts = EDGE_SEQUENCES.map((sequence) => ({ type: types[0], bytes: [10, ...sized([0x61, ...sequence])] }));
  const differences: string[] = [];
  let declinedCount = 0;
  for (const { type, bytes } of [...samples, ...texts]) {
    const given = Uint8Array.from(bytes);
    const { buffer } = given;
    // Only Protobuf-ES asks for this property.
    const watched = Object.defineProperty(new Uint8Array(buffer), "buffer", { get: () => (declinedCount++, buffer) });
    if (outcomeOf(() => decode(type, watched)) !== outcomeOf(() => fromBinary(type, given))) {
      differences.push(`${type.name} ${bytes}`);
    }
  }
  // A decoder that declines everything would have no differences.
  return declinedCount < samples.length * 0.7 ? differences : [`${declinedCount} messages were declined`];
}

function checkIds(): string[] {
  const dice = new Dice();
  const differences: string[] = [];
  for (let round = 0; round < 200; round++) {
    const number = BigInt.asUintN(round % 32, dice.bits());
    const given = [dice.bits(), dice.bits(), dice.bits(), number] as const;
    if (shortcuts.id(...given) !== idOf(...given) || shortcuts.randomBits(...given) !== randomBitsOf(...given)) {
      differences.push(given.join());
    }
  }
  // An author can make a context with any numbers.
  for (const unusual of [-1n, -(1n << 63n) - 1n, 1n << 64n, 1n << 96n]) {
    if (new Context(1n, 2n, [unusual, 3n]).ids().next().value !== idOf(2n, unusual, 3n, 0n)) {
      differences.push(String(unusual));
    }
  }
  return differences;
}

/** The engine keeps long texts as slices of others, or in several pieces. */
function longTexts(): string[] {
  return ["ab", "é", "€a"].flatMap((piece) => [`x${piece.repeat(2000)}`.slice(1), piece.repeat(9000) + piece.repeat(600)]);
}

function checkByteLengths(): string[] {
  const dice = new Dice();
  const texts = [...Array.from({ length: 200 }, () => dice.text()), ...longTexts()];
  return texts.filter((text) => byteLength(text) !== new TextEncoder().encode(text).length);
}

/** What a row has for a parameter, by the rules in the comment of `Store`. */
function storedValue(param: Param): Value {
  if (typeof param === "boolean" || Number.isSafeInteger(param)) {
    return BigInt(param as number | boolean);
  }
  if (param instanceof Uint8Array) {
    return param.slice();
  }
  return typeof param === "string" ? (param as string & { toWellFormed(): string }).toWellFormed() : Number.isNaN(param) ? null : param;
}

function checkParameters(store: Store): string[] {
  const dice = new Dice();
  const numbers = [0, -0, -1, 0.5, 2 ** 31, 2 ** 53 - 1, 1 - 2 ** 53, 2 ** 53, -(2 ** 53), 2 ** 63, 1e300, -Infinity, NaN];
  const others = [null, true, false, -(1n << 63n), (1n << 63n) - 1n, new Uint8Array(), Uint8Array.of(1, 2, 3).subarray(1)];
  const randomParam = () => dice.pick<Param>([dice.text(), BigInt.asIntN(64, dice.bits()), -(dice.bits() >> 1n)]);
  const params = [...numbers, ...others, ...longTexts(), ...Array.from({ length: 100 }, randomParam)];
  const echoed = (...given: unknown[]) => outcomeOf(() => store.rows(String("SELECT ?, ?, ? -- é"), ...(given as Param[])).rows);
  const isChanged = (param: Param) => echoed("ä", param, "ö") !== shown([["ä", storedValue(param), "ö"]]);
  const isAccepted = (wrong: unknown) => !/^StoreError invalid: (a|the) parameter /.test(echoed(1, wrong, 2));
  const disguised = Object.setPrototypeOf(new Int8Array(1), Uint8Array.prototype);
  const wrongParams = [undefined, {}, [], new Int8Array(1), disguised, 1n << 63n, -(1n << 63n) - 1n];
  return [...params.filter(isChanged), ...wrongParams.filter(isAccepted)].map((param) => shown(param).slice(0, 80));
}

/** The outcome of `run` while an object has this property. */
function outcomeWith(owner: object, key: string, property: PropertyDescriptor, run: () => unknown): string {
  const before = Object.getOwnPropertyDescriptor(owner, key);
  Object.defineProperty(owner, key, { ...property, configurable: true });
  const outcome = outcomeOf(run);
  Reflect.deleteProperty(owner, key);
  if (before) {
    Object.defineProperty(owner, key, before);
  }
  return outcome;
}

/** A program may change the built-in objects, so that its own code runs or throws in the middle of a shortcut. */
function differencesAfterPatches(store: Store): string[] {
  const sql = (count: number) =>
    `WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ${count}) SELECT i AS odd, 2 AS b, 3 AS c FROM n`;
  const queryAgain = () => store.query(String("SELECT 0.5 AS x")).length;
  function addGetter(this: object, value: unknown): void {
    Object.defineProperty(this, "odd", { get: () => value, enumerable: true });
  }
  const differences: string[] = [];
  const compare = (name: string, found: string, expected: string) => found === expected || differences.push(`${name}: ${found}`);

  const properties = { readOnly: { value: 0 }, queryAgain: { set: queryAgain }, addGetter: { set: addGetter } };
  for (const [name, property] of Object.entries(properties)) {
    const outcome = (run: () => unknown) => outcomeWith(Object.prototype, "odd", property, run);
    const assigned = () => store.rows(sql(3)).rows.map(([odd, b, c]) => Object.assign({}, { odd, b, c }));
    compare(name, outcome(() => store.query(sql(3))), outcome(assigned));
  }

  // The library takes a stack before it converts many values.
  const last = () => store.query(sql(1000)).at(-1);
  Reflect.set(Error, "prepareStackTrace", queryAgain);
  compare("stack", outcomeOf(last), shown({ odd: 1000n, b: 2n, c: 3n }));
  Reflect.set(Error, "prepareStackTrace", undefined);
  compare("limit", outcomeWith(Error, "stackTraceLimit", { value: 1 }, last), shown({ odd: 1000n, b: 2n, c: 3n }));

  const [, inPieces] = longTexts();
  const measured = () => store.first(String("SELECT length(?) AS size"), inPieces);
  compare("map", outcomeWith(Array.prototype, "map", { value: sparseMap }, measured), shown({ size: BigInt(inPieces.length) }));

  const decoded = (run: typeof decode) => () => run(module.registry.getMessage("probe.Forms")!, Uint8Array.of(15 * 8 + 2, 0));
  const [found, expected] = [decode, fromBinary].map((run) => outcomeWith(Object.prototype, "seat", { value: 0 }, decoded(run)));
  compare("decode", found, expected);
  return differences;
}

/** A `map` whose result the engine does not keep as a dense array. */
function sparseMap(this: unknown[], convert: (item: unknown) => unknown): unknown[] {
  return Object.defineProperty(Array.from(this, convert), 0, { writable: false });
}

function checkRows(store: Store): string[] {
  const source = "FROM (SELECT 1 AS n UNION ALL SELECT -5000000000 UNION ALL SELECT NULL)";
  const columnLists = ["n", "n, n / 2.0 AS é, 'a' || n AS text, x'0001' AS bytes, -0.0 AS zero", "n AS a, 2 AS b, 3 AS a", "n, 7, 0", "none"];
  const statements = columnLists.flatMap((columns) => [`SELECT ${columns} ${source}`, `SELECT ${columns} ${source} WHERE 0`]);
  // The general `query` makes its objects from `rows`.
  const differences = statements.filter((sql) => outcomeOf(() => store.query(sql)) !== outcomeOf(() => Store.prototype.query.call(store, sql)));
  const table = store.rows(String("SELECT -0.0 AS a, 0.5 AS b"));
  store.rows(String("SELECT 1"));
  // Without the LIMIT that the build has prepared for it, this statement would not end.
  const first = store.first("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT 'é' AS text FROM n");
  const found = shown([table, first]);
  differences.push(...differencesAfterPatches(store));
  return found === shown([{ columns: ["a", "b"], rows: [[-0, 0.5]] }, { text: "é" }]) ? differences : [found];
}

/** A blob's Uint8Array takes over the host's memory, and must still behave like any other. */
function checkBlobs(store: Store): string[] {
  const selected = (sql: string) => store.rows<[Uint8Array<ArrayBuffer>]>(sql).rows[0][0];
  const resized = (bytes: Uint8Array<ArrayBuffer>, length: number) =>
    outcomeOf(() => [shown(bytes), bytes.buffer.resizable, new Uint8Array(bytes.buffer.transfer(length)), bytes.length]);
  const differences: string[] = [];
  for (const content of [[], [1, 2, 3]]) {
    const sql = `SELECT x'${content.map((byte) => `0${byte}`).join("")}'`;
    for (const length of [0, 1, 3, 600, 2 ** 31]) {
      if (resized(selected(sql), length) !== resized(Uint8Array.from(content), length)) {
        differences.push(`${sql} resized to ${length}`);
      }
    }
  }
  // These blobs fit into the memory only if they are freed.
  for (let round = 0; round < 100; round++) {
    selected("SELECT zeroblob(1000000)");
  }
  return differences;
}

/** The Wasm code makes the context of a call without its constructor. */
function checkContext(_store: Store, context: Context): string[] {
  const constructed = new Context(context.index, context.timeUs, [...context.entropy]);
  const described = (it: Context) => shown([it, Object.getOwnPropertyDescriptors(it), it.ids().next(), it.ids().next(), it.caller()]);
  const found = described(context);
  return found === described(constructed) ? [] : [found];
}

export const SHORTCUT_CHECKS: Record<string, (store: Store, context: Context) => string[]> = {
  checkBlobs,
  checkByteLengths,
  checkContext,
  checkDecoder,
  checkIds,
  checkParameters,
  checkRows,
};
