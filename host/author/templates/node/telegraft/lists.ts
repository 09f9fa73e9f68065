// Encodes long lists of messages, such as the rows of a query. In the module's engine, each call and each operation on a string costs
// about a thousand units of fuel. So the loop over a list is generated for its type, and checks are made for many items at once.
// Whatever is unusual is left to the writers of `encode.ts`.

import { isAscii, utf8 } from "./utf8.js";
import { BYTE, varint, type Writer } from "./wire.js";

/** A field or a oneof of the items. */
export interface Column {
  name: string;
  /** Writes any of its values, with the tag. */
  write: Writer;
  /** Set for a single text or integer that is left out if it is empty or 0. */
  plain?: { kind: "text" | "integer"; tag: string };
}

/** The number of items that are checked together, and the least for which that pays. */
export const BATCH_MAX = 512;
const BATCH_MIN = 8;

/** Writes items. With `texts`, it assumes that their texts are ASCII, and adds them to this array. */
type Loop = (items: unknown[], texts: string[] | undefined) => string;

/** The statements that set `head${at}` and `text${at}` to the bytes of a column of `item`. */
function statements({ name, plain }: Column, at: number): string {
  const [head, text, heads] = [`head${at}`, `text${at}`, `heads${at}`];
  const other = `${head} = value === undefined || value === null ? "" : columns[${at}].write(value);`;
  const value = `value = item[${JSON.stringify(name)}];`.replace(/\["(\w+)"\]/, ".$1");
  if (plain?.kind === "text") {
    return `${value}
      if (typeof value === "string") {
        ${text} = texts ? (texts[count++] = value) : utf8(value);
        ${head} = ${heads}[${text}.length] ?? columns[${at}].plain.tag + varint(${text}.length);
      } else { ${text} = ""; ${other} }`;
  }
  if (plain?.kind === "integer") {
    return `${value}
      number = typeof value === "bigint" ? toNumber(value) : typeof value === "number" ? value : -1;
      if ((bits = number & 0xfffffff) !== number) { ${other} }
      else if (bits < 0x80) ${head} = ${heads}[bits];
      else if (bits < 0x4000) ${head} = ${heads}[bits & 127 | 128] + BYTE[bits >> 7];
      else ${head} = ${heads}[bits & 127 | 128] + varint(bits >> 7);`;
  }
  return value + other;
}

function loopFor(tag: string, columns: Column[], writeItem: Writer): Loop {
  // A tag with each first byte of a number. For a length, only those that are the whole number.
  const heads = (tag: string, count: number) => BYTE.slice(0, count).map((byte) => tag + byte);
  const tables = columns.map(({ plain }) => plain && heads(plain.tag, plain.kind === "text" ? 128 : 256).with(0, ""));
  const parts = columns.flatMap(({ plain }, at) => (plain?.kind === "text" ? [`head${at}`, `text${at}`] : [`head${at}`]));
  const given = { tag, columns, writeItem, itemHeads: heads(tag, 128), BYTE, utf8, varint, toNumber: Number, Plain: Object };
  const source = `"use strict";
    return (items, texts) => {
      var ${["value", "number", "bits", "size", "item", ...parts].join(", ")};
      for (var written = [], count = 0, at = 0, length = items.length; at < length; at++) {
        item = items[at];
        if (item?.constructor !== Plain) { written[at] = tag + writeItem(item); continue; }
        ${columns.map(statements).join("\n")}
        size = ${parts.map((part) => `${part}.length`).join(" + ") || 0};
        written[at] = (itemHeads[size] ?? tag + varint(size)).concat(${parts.join(", ")});
      }
      return written.join("");
    };`;
  return new Function(...Object.keys(given), ...tables.map((_, at) => `heads${at}`), source)(...Object.values(given), ...tables);
}

/** The keys that any item of a batch has. */
export function keysOf(batch: unknown[]): string[] {
  return Object.keys(Reflect.apply(Object.assign, undefined, [Object.create(null)].concat(batch)));
}

/** The writer of a list with this tag. `writeItem` writes any item, with its length. */
export function listWriter(tag: string, columns: Column[], writeItem: Writer): (items: unknown[]) => string {
  const loop = loopFor(tag, columns, writeItem);
  const names = new Set(columns.map(({ name }) => name));
  return (items) => {
    const written: string[] = [];
    let wasAscii = true;
    for (let at = 0; at < items.length; at += BATCH_MAX) {
      const batch = items.slice(at, at + BATCH_MAX);
      const keys = batch.length < BATCH_MIN ? undefined : keysOf(batch);
      if (!keys?.every((key) => names.has(key))) {
        written.push(tag + Array.from(batch, writeItem).join(tag));
        continue;
      }
      const texts: string[] = [];
      const binary = wasAscii ? loop(batch, texts) : "";
      wasAscii &&= isAscii(texts.join(""));
      written.push(wasAscii ? binary : loop(batch, undefined));
    }
    return written.join("");
  };
}
