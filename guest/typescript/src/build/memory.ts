// Reads and replaces the initial content of a core module's memory.

import { CORE, join, list, number, readerOf, sized, unexpected, withSections, type Bytes } from "./binary.js";

const PAGE_BYTES = 1 << 16;

/** Maximum number of a snapshot's data segments, as with componentize-qjs. */
const SEGMENTS_MAX = 10_000;

/** Whether a core module defines a memory. */
export function hasMemory(module: Uint8Array): boolean {
  return readerOf(module, CORE.memory).number() > 0;
}

/** The content with which the memory of a core module begins. */
export function memoryOf(module: Uint8Array): Uint8Array {
  const limits = readerOf(module, CORE.memory);
  const [{ pageCount }] = limits.list(() => ({ flags: limits.byte(), pageCount: limits.number() }));
  const memory = new Uint8Array(pageCount * PAGE_BYTES);
  const segments = readerOf(module, CORE.data);
  segments.list(() => {
    if (segments.byte() !== 0) {
      unexpected("a data segment without an address");
    }
    // The address is a positive constant, between its opcode and `end`.
    const [, address] = [segments.byte(), segments.number(), segments.byte()];
    memory.set(segments.sized(), address);
  });
  return memory;
}

/** The data segments of a memory. They leave out the longest runs of zeros. */
function segmentsOf(memory: Uint8Array): Bytes[] {
  const words = new Int32Array(memory.buffer);
  for (let gap = 4; ; gap *= 2) {
    const runs: [number, number][] = [];
    for (let at = 0; at < words.length; at++) {
      const last = words[at] === 0 ? undefined : (runs.at(-1) ?? [0, -Infinity]);
      if (last && at - last[1] < gap) {
        last[1] = at + 1;
      } else if (last) {
        runs.push([at, at + 1]);
      }
    }
    if (runs.length <= SEGMENTS_MAX) {
      // An address is signed, so its last byte is 0.
      const address = (at: number) => [0x41, ...number(at).map((byte) => byte | 128), 0, 0x0b];
      return runs.map(([start, end]) => join([0], address(start * 4), sized(memory.subarray(start * 4, end * 4))));
    }
  }
}

/** A core module whose memory begins with this content. */
export function withMemory(module: Uint8Array, memory: Uint8Array): Uint8Array {
  const limits = list([[0, ...number(memory.length / PAGE_BYTES)]]);
  return withSections(module, { [CORE.memory]: limits, [CORE.data]: list(segmentsOf(memory)) });
}
