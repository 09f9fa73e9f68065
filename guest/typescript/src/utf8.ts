// Conversions between texts, bytes, and *binary strings*, which have one character for each byte. A loop over bytes costs much fuel
// in an interpreter, so these use the engine's own functions.

import { shortcuts } from "./shortcuts.js";

/** The `lib` in a project's `tsconfig.json` may lack this conversion. */
const Bytes = Uint8Array as unknown as { fromBase64(text: string): Uint8Array<ArrayBuffer> };

/** The UTF-8 of a text, as a binary string. Half of a surrogate pair becomes U+FFFD. */
export function utf8(text: string): string {
  const escaped = encodeURIComponent(text.toWellFormed());
  return escaped.length === text.length ? text : unescape(escaped);
}

/** The length of a text in UTF-8 bytes, as limits count it. */
export function byteLength(text: string): number {
  return shortcuts.byteLength(text) ?? utf8(text).length;
}

export function toBytes(binary: string): Uint8Array<ArrayBuffer> {
  return Bytes.fromBase64(btoa(binary));
}

/** The number of bytes that are passed as the arguments of one call. */
const CHUNK_BYTES = 4096;

export function fromBytes(bytes: Uint8Array): string {
  if (bytes.length <= CHUNK_BYTES) {
    return Reflect.apply(String.fromCharCode, undefined, bytes);
  }
  let binary = "";
  for (let at = 0; at < bytes.length; at += CHUNK_BYTES) {
    binary += fromBytes(bytes.subarray(at, at + CHUNK_BYTES));
  }
  return binary;
}
