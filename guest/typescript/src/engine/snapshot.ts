// Prepares the engine for its snapshot. Each call starts from that, so whatever is left for the first use is done in every call.

import { create, fromBinary, toBinary, type DescMessage } from "@bufbuild/protobuf";

import { Context } from "../context.js";
import { AlarmSchema, hostRegistry, methodsOf } from "../descriptors.js";
import { encode } from "../encode.js";
import { prepareLimited } from "../first.js";
import type { Module } from "../module.js";
import { keepCaught } from "./caught.js";
import { collectGarbage, resetCounters } from "./watch.js";

/** Defined by the first line of the bundle: the author's texts that look like queries. */
declare const $telegraft: { queries: string[] };

/** Free memory for a call. If a call needs more, the memory grows, and the host cannot restore the instance. */
const FREE_BYTES = 1 << 20;

/** The messages that a module may use. */
export function messagesOf({ registry }: Module): DescMessage[] {
  const messages = [...hostRegistry, ...registry].filter((type) => type.kind === "message");
  const ofMethods = methodsOf(registry).flatMap(({ input, output }) => [input, output]);
  return [...new Set([...ofMethods, ...messages.filter((it) => !it.file.name.endsWith("/descriptor"))])];
}

export function prepareSnapshot(module: Module): void {
  // The engine creates each built-in function when it is first read.
  for (const global of Object.values(Object.getOwnPropertyDescriptors(globalThis))) {
    for (const owner of [global.value, global.value?.prototype]) {
      for (let object = owner; object instanceof Object; object = Object.getPrototypeOf(object)) {
        Object.getOwnPropertyDescriptors(object);
      }
    }
  }
  // Protobuf-ES and `encode` make their functions for a message at its first use.
  for (const type of messagesOf(module)) {
    try {
      fromBinary(type, new Uint8Array());
      toBinary(type, create(type));
      encode(type, {});
    } catch {
      // A required field of proto2 is missing.
    }
  }
  fromBinary(AlarmSchema, encode(AlarmSchema, { name: "é", atUs: 1n << 60n }));
  new Context(1n, 1n, [1n, 1n]).ids().next();
  prepareLimited($telegraft.queries);
  keepCaught();
  resetCounters();
  collectGarbage();
  // The allocator keeps this memory when the buffer is freed.
  void new ArrayBuffer(FREE_BYTES);
}
