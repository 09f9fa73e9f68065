// The form in which the host keeps the value for a handler, and the cursor of a stream: JSON. What JSON lacks is an object with one key
// that begins with `$`.

import { UsageError } from "./failure.js";
import { fromBytes, toBytes } from "./utf8.js";

/** Maximum depth of a value. It ends a cycle. */
const DEPTH_MAX = 64;

function isMarked(keys: string[]): boolean {
  return keys.length === 1 && keys[0].startsWith("$");
}

/** A value as `JSON.stringify` can take it without a loss. */
export function pack(value: unknown, depth = 0): unknown {
  switch (typeof value) {
    case "string":
    case "boolean":
      return value;
    case "number":
      return Number.isFinite(value) ? value : { $number: String(value) };
    case "bigint":
      return { $bigint: String(value) };
    case "undefined":
      return { $undefined: true };
  }
  if (depth > DEPTH_MAX) {
    throw new UsageError(`the value for a handler or a cursor contains itself, or has more than ${DEPTH_MAX} levels`);
  }
  if (value === null) {
    return null;
  }
  if (Array.isArray(value)) {
    return Array.from(value, (item) => pack(item, depth + 1));
  }
  if (value instanceof Uint8Array) {
    return { $bytes: btoa(fromBytes(value)) };
  }
  if (value instanceof Date) {
    return { $date: String(value.getTime()) };
  }
  if ((Object.getPrototypeOf(value) ?? Object.prototype) !== Object.prototype) {
    const kind = (value as object).constructor?.name;
    throw new UsageError(`the value for a handler or a cursor has a ${kind}: use plain objects, arrays, primitives, Uint8Array and Date`);
  }
  const entries = Object.entries(value as object).map(([key, item]) => [key, pack(item, depth + 1)]);
  return isMarked(Object.keys(value as object)) ? { $entries: entries } : Object.fromEntries(entries);
}

/** The opposite of `pack`. */
export function unpack(packed: unknown): unknown {
  if (typeof packed !== "object" || packed === null) {
    return packed;
  }
  if (Array.isArray(packed)) {
    return packed.map(unpack);
  }
  const entries = Object.entries(packed);
  if (!isMarked(Object.keys(packed))) {
    return Object.fromEntries(entries.map(([key, item]) => [key, unpack(item)]));
  }
  const [[mark, content]] = entries;
  switch (mark) {
    case "$number":
      return Number(content);
    case "$bigint":
      return BigInt(content);
    case "$bytes":
      return toBytes(atob(content));
    case "$date":
      return new Date(Number(content));
    case "$entries":
      return Object.fromEntries(unpack(content) as [string, unknown][]);
    default:
      return undefined;
  }
}
