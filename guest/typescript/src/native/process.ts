// The child process `telegraft module store`, which has all stores of this process, and ends with it. The crate `telegraft-store`
// describes its requests.

import { execFileSync, spawn } from "node:child_process";
import { closeSync, existsSync, mkdtempSync, openSync, readFileSync, readSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { Failure, STATUS_CODES, StoreError, type Code, type StoreErrorKind } from "../failure.js";
import type { Param, Value } from "../store.js";
import { decodeValues, encodeFrame } from "./frame.js";

/** The text of another program would be taken for a greater length. */
const REPLY_BYTES_MAX = 511 << 20;

/** The file descriptors of this side. */
interface Child {
  requests: number;
  replies: number;
  errors: number;
}

let builder: string | undefined;
let child: Child | undefined;

/** Names the program that has built the module. TELEGRAFT_BIN comes before it, and `telegraft` on the PATH after it. */
export function useProgram(path: string | undefined): void {
  builder = path;
}

function program(): string {
  return process.env.TELEGRAFT_BIN || (builder && existsSync(builder) ? builder : "telegraft");
}

/** Opens a file for reading and for writing. For a named pipe, each would wait for the other without the third descriptor. */
function bothEnds(path: string): number[] {
  const third = openSync(path, "a+");
  const ends = [openSync(path, "r"), openSync(path, "w")];
  closeSync(third);
  return ends;
}

/** Uses named pipes, because those of Node.js cannot be read synchronously. A read of one ends when the child does. */
function start(): Child {
  const folder = mkdtempSync(join(tmpdir(), "telegraft-pipes-"));
  try {
    const paths = ["requests", "replies", "errors"].map((name) => join(folder, name));
    execFileSync("mkfifo", paths.slice(0, 2), { env: { PATH: `/usr/bin:/bin:${process.env.PATH}` } });
    const [[input, requests], [replies, output], [errors, errorOutput]] = paths.map(bothEnds);
    const stdio = [input, output, errorOutput];
    // If it does not start, the first request fails.
    spawn(program(), ["module", "store"], { stdio }).on("error", () => undefined).unref();
    stdio.forEach((descriptor) => closeSync(descriptor));
    return { requests, replies, errors };
  } finally {
    rmSync(folder, { recursive: true });
  }
}

function read(descriptor: number, length: number): Buffer {
  if (length > REPLY_BYTES_MAX) {
    throw new Error("the output is not a reply");
  }
  const bytes = Buffer.allocUnsafe(length);
  for (let at = 0; at < length; ) {
    const count = readSync(descriptor, bytes, at, length - at, null);
    if (count === 0) {
      throw new Error("the output has ended");
    }
    at += count;
  }
  return bytes;
}

function exchange(request: Buffer): Value[] {
  const { requests, replies, errors } = (child ??= start());
  try {
    writeFileSync(requests, request);
    return decodeValues(read(replies, read(replies, 4).readUInt32BE()));
  } catch (cause) {
    child = undefined;
    const said = readFileSync(errors, "utf8");
    [requests, replies, errors].forEach((descriptor) => closeSync(descriptor));
    const advice = "run `telegraft module build` again, or set TELEGRAFT_BIN to the program of this library's release";
    throw new Error(`\`${program()} module store\` has not started, or has ended: ${advice}\n${said}`.trim(), { cause });
  }
}

/** Sends a request, and returns its result. Throws `StoreError` if the module may continue, and `Failure` if a host ends the call. */
export function ask(name: string, store: number, params: Param[] = []): Value[] {
  const reply = exchange(encodeFrame([name, store, ...params]));
  const [status, message, code] = reply as [StoreErrorKind | "ok" | "ended" | "failed", string, bigint];
  switch (status) {
    case "ok":
      return reply.slice(1);
    case "ended":
      throw new Failure(STATUS_CODES[Number(code)] as Code, message);
    case "failed":
      throw new Error(`the store cannot do "${name}": ${message}`);
    default:
      throw new StoreError(status, message);
  }
}

/** Removes a store, unless it has gone with the child process. */
export function release(store: number): void {
  try {
    if (child) {
      ask("close", store);
    }
  } catch {
    // Nothing is left to remove.
  }
}
