// Encodes long lists of flat messages, such as the rows of a query, with a function in Wasm (`build/rows.ts`). That costs less
// fuel than `lists.ts`, above all for texts that are not ASCII. All that is unusual is left to that file.

import { ScalarType, type DescField, type DescMessage, type DescOneof } from "@bufbuild/protobuf";
import { FeatureSet_FieldPresence } from "@bufbuild/protobuf/wkt";
import { writeRows } from "telegraft:machine/text@0.2.0";

import type { RowsWriter } from "../encode.js";
import { keysOf } from "../lists.js";

/** The least and the greatest value of the types that are plain varints. */
const RANGES: Partial<Record<ScalarType, [bigint, bigint]>> = {
  [ScalarType.BOOL]: [0n, 1n],
  [ScalarType.INT32]: [-(2n ** 31n), 2n ** 31n - 1n],
  [ScalarType.UINT32]: [0n, 2n ** 32n - 1n],
  [ScalarType.INT64]: [-(2n ** 63n), 2n ** 63n - 1n],
  [ScalarType.UINT64]: [0n, 2n ** 64n - 1n],
};

/** The statements that collect a field of `item`, and its tag. Without a tag, they only check that it is unset. */
function columnOf(member: DescField | DescOneof): { code: string; tag?: number } {
  const read = `value = item[${JSON.stringify(member.localName)}];`.replace(/\["([a-z]\w*)"\]/i, ".$1");
  const isSingle = member.kind === "field" && (member.fieldKind === "scalar" || member.fieldKind === "enum");
  if (isSingle && member.presence === FeatureSet_FieldPresence.IMPLICIT) {
    const range = RANGES[member.scalar ?? ScalarType.INT32];
    if (member.scalar === ScalarType.STRING) {
      const code = `${read} if (typeof value !== "string") { if (value != null) return false; value = ""; } texts[text++] = value;`;
      return { code, tag: member.number * 8 + 2 };
    }
    if (range) {
      const code = `${read}
        if (typeof value !== "bigint") {
          if (value == null) value = 0n;
          else if (typeof value === "number" ? value % 1 === 0 : ${member.scalar === ScalarType.BOOL} && typeof value === "boolean") value = BigInt(value);
          else return false;
        }
        if (value < ${range[0]}n || value > ${range[1]}n) return false;
        numbers[number++] = value;`;
      return { code, tag: member.number * 8 };
    }
  }
  return { code: `${read} if (value != null) return false;` };
}

/** The writer of a list with this number and these items; undefined if they have no column that it can write. */
export function rowsWriter(number: number, type: DescMessage): RowsWriter | undefined {
  const columns = type.members.map(columnOf);
  const tags = Uint32Array.of(number * 8 + 2, ...columns.flatMap(({ tag }) => tag ?? []));
  if (tags.length === 1) {
    return undefined;
  }
  const numberColumns = tags.filter((tag) => tag % 8 === 0).length;
  const names = new Set(type.members.map(({ localName }) => localName));
  const source = `"use strict";
    for (var item, value, Plain = Object, text = 0, number = 0, at = 0, length = items.length; at < length; at++) {
      item = items[at];
      if (item?.constructor !== Plain) return false;
      ${columns.map(({ code }) => code).join("\n")}
    }
    texts[text] = "";
    return true;`;
  const collect = new Function("items", "texts", "numbers", source);
  return (items) => {
    const [texts, numbers] = [[] as string[], new BigInt64Array(items.length * numberColumns)];
    if (!collect(items, texts, numbers) || !keysOf(items).every((key) => names.has(key))) {
      return undefined;
    }
    const bytes = writeRows(items.length, tags, texts.join("\0").toWellFormed(), numbers);
    return bytes.length > 0 ? bytes : undefined;
  };
}
