// The language's clocks and random sources, computed from the entry of the running call.

import { withHyphens, type Context } from "./context.js";
import { UsageError, noted } from "./failure.js";
import { shortcuts } from "./shortcuts.js";
import { randomBitsOf } from "./siphash.js";

export interface Call {
  context: Context;
  isRead: boolean;
  /** Number of the call's draws of random bits, once it has made one. */
  draws?: bigint;
}

let running: Call | undefined;

/** Sets the running call, and returns the one before. */
export function enter(call: Call | undefined): Call | undefined {
  const before = running;
  running = call;
  return before;
}

/** Whether a call runs. If none does, this is the top level of a file, which runs during the build. */
export function isInCall(): boolean {
  return running !== undefined;
}

export function isInRead(): boolean {
  return running?.isRead === true;
}

function callFor(what: string): Call {
  if (!running) {
    const why = "which runs once, during the build: use it inside a method's function";
    throw noted(new UsageError(`${what} is not available at the top level of a file, ${why}`));
  }
  return running;
}

function milliseconds(what: string): number {
  return Number(callFor(what).context.timeUs / 1000n);
}

/** The call's next 53 random bits. Bitwise operators take the lowest 32 of them. */
function draw(call: Call): number {
  const { entropy } = call.context;
  // On hosts before 0.7.0, a read has the entropy of the newest write.
  const stream = call.isRead ? 1n : 0n;
  const position = call.draws ?? 0n;
  call.draws = position + 1n;
  return shortcuts.randomBits(entropy[0], entropy[1], stream, position) ?? randomBitsOf(entropy[0], entropy[1], stream, position);
}

function random(): number {
  return draw(callFor("Math.random()")) / 2 ** 53;
}

function getRandomValues<T extends ArrayBufferView>(array: T): T {
  const call = callFor("crypto.getRandomValues()");
  if (!ArrayBuffer.isView(array) || /Float|DataView/.test(array.constructor.name)) {
    throw new TypeError("crypto.getRandomValues() takes a typed array of integers");
  }
  const bytes = new Uint8Array(array.buffer, array.byteOffset, array.byteLength);
  for (let at = 0, bits = 0; at < bytes.length; at++, bits >>>= 8) {
    bytes[at] = at % 4 === 0 ? (bits = draw(call) >>> 0) : bits;
  }
  return array;
}

function randomUUID(): string {
  const call = callFor("crypto.randomUUID()");
  const words = [draw(call), (draw(call) & ~0xf000) | 0x4000, (draw(call) >>> 2) | 0x80000000, draw(call)];
  return withHyphens(words.map((word) => (word >>> 0).toString(16).padStart(8, "0")).join(""));
}

const EngineDate = Date;

/** `Date` with the entry's time. It shares the prototype, so both constructors make the same kind of object. */
const EntryDate = function Date(...parts: unknown[]): Date | string {
  if (!new.target) {
    return new EngineDate(milliseconds("Date()")).toString();
  }
  return Reflect.construct(EngineDate, parts.length > 0 ? parts : [milliseconds("new Date()")], new.target);
};
Object.defineProperties(EntryDate, {
  ...Object.getOwnPropertyDescriptors(EngineDate),
  now: { value: () => milliseconds("Date.now()"), writable: true, configurable: true },
});

/** Replaces the clocks and random sources, and returns a function that puts them back. */
export function useEntrySources(): () => void {
  const replacements: [object, string, unknown][] = [
    [globalThis, "Date", EntryDate],
    [EngineDate.prototype, "constructor", EntryDate],
    [globalThis, "performance", { timeOrigin: 0, now: () => Number(callFor("performance.now()").context.timeUs) / 1000 }],
    [Math, "random", random],
    [crypto, "getRandomValues", getRandomValues],
    [crypto, "randomUUID", randomUUID],
  ];
  const undoes = replacements.map(([owner, name, value]) => {
    const before = Object.getOwnPropertyDescriptor(owner, name);
    Object.defineProperty(owner, name, { value, writable: true, configurable: true });
    return () => (before ? Object.defineProperty(owner, name, before) : Reflect.deleteProperty(owner, name));
  });
  return () => undoes.forEach((undo) => undo());
}

/** Runs a call in Node.js, whose own clocks and random sources are needed again afterwards. */
export function withEntrySources<T>(run: () => T): T {
  const undo = useEntrySources();
  try {
    return run();
  } finally {
    undo();
  }
}
