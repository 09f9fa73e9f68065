// Finds the line at which the host has refused an event, an alarm or a call. These have no result: the host ends the call, but lets
// the module go on until its next statement, which gets the reason. So a statement follows each output that may have been refused.

import { isInRead } from "../entry.js";
import { StoreError } from "../failure.js";
import type { Callback, HostRequest } from "../store.js";
import { byteLength } from "../utf8.js";
import { queryTable } from "./statements.js";

/** Up to these bounds the host refuses nothing for its size. */
const NAME_BYTES_MAX = 256;
const PAYLOAD_BYTES_MAX = 64 << 10;
const COUNT_MAX = 10_000;
const BYTES_MAX = 4 << 20;
const TIMEOUT_MS_MAX = 300_000;

const USUAL_REQUEST = /^(GET|POST|PUT|PATCH|DELETE) https?:\/\/[\w.-]{1,253}(:[1-5]?\d{1,4})?(\/[!-[\]-~]{0,2000})?$/;
/** The name, the value and the secret, with § between them. */
const USUAL_HEADER = /^(accept|authorization|content-type|idempotency-key|telegraft-call-name|telegraft-parts|user-agent|x-[\w-]+)§[ -~]*(§[!-~]{1,128})?$/i;
const USUAL_HEADERS_BYTES_MAX = 4 << 10;
const MACHINE_NAME = /^[a-z0-9][a-z0-9_./-]{0,127}$/;

/** The outputs of the call, and no less than their bytes. */
let count = 0;
let bytes = 0;

export function beginOutputs(): void {
  count = bytes = 0;
}

/** Whether the host takes a topic or a name. A regular expression would cost more. */
function isUsual(name: string): boolean {
  const escaped = encodeURI(name.toWellFormed());
  bytes += escaped.length;
  if (escaped.length === name.length) {
    return name !== "" && name.length <= NAME_BYTES_MAX && !name.startsWith("changes/");
  }
  return byteLength(name) <= NAME_BYTES_MAX && !/\p{Cc}|^changes\//u.test(name);
}

/** Throws if the host has refused the output with this name and payload. */
export function checkOutput(name: string, payload?: Uint8Array, isDoubtful = false): void {
  const size = payload?.length ?? 0;
  bytes += size;
  if (++count > COUNT_MAX || !isUsual(name) || isDoubtful || size > PAYLOAD_BYTES_MAX || bytes > BYTES_MAX || isInRead()) {
    try {
      queryTable("SELECT 1 WHERE 0", []);
    } catch (error) {
      throw new StoreError("denied", (error as StoreError).message);
    }
  }
}

function checkCall(request: Uint8Array, callback: Callback | undefined, isDoubtful: boolean): void {
  const valueBytes = callback?.value.length ?? 0;
  bytes += valueBytes;
  checkOutput(callback?.handler ?? "none", request, isDoubtful || valueBytes > PAYLOAD_BYTES_MAX);
}

export function checkRequest({ method, url, headers, body, timeoutMs }: HostRequest, callback?: Callback): void {
  const texts = headers.map(({ name, value, secret }) => `${name}§${value}${secret === undefined ? "" : `§${secret}`}`);
  const headerBytes = texts.join().length;
  bytes += url.length + headerBytes;
  const isUsualHead = USUAL_REQUEST.test(`${method} ${url}`) && texts.every((text) => USUAL_HEADER.test(text));
  checkCall(body, callback, !isUsualHead || headerBytes > USUAL_HEADERS_BYTES_MAX || timeoutMs > TIMEOUT_MS_MAX);
}

export function checkWrite(machine: string, request: Uint8Array, callback?: Callback): void {
  // With the longest names of a machine and a method.
  bytes += 2 * NAME_BYTES_MAX;
  checkCall(request, callback, !MACHINE_NAME.test(machine));
}
