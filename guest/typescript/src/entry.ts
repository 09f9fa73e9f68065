// The language's clocks and random sources, computed from the entry of the running call.

import { mix, withHyphens, type Context } from "./context.js";
import { UsageError, noted } from "./failure.js";

export interface Call {
  context: Context;
  isRead: boolean;
  /** The state of the generator, once the call has drawn a number. */
  random?: number[];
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

/** A read has the context of the newest write, and must not repeat the ids that this has drawn. */
function seed({ context: { index, timeUs, entropy }, isRead }: Call): number[] {
  const high = mix(entropy[0] ^ mix(index ^ (isRead ? 1n << 63n : 0n)));
  const low = mix(entropy[1] ^ mix(timeUs ^ high));
  const words = [high ^ mix(low), low].flatMap((half) => [half >> 32n, half]);
  return words.map((word) => Number(BigInt.asIntN(32, word)));
}

/** The next 32 bits of xoshiro128** (Blackman and Vigna, "Scrambled linear pseudorandom number generators", 2021). */
function draw(call: Call): number {
  const state = (call.random ??= seed(call));
  const times5 = Math.imul(state[1], 5);
  const shifted = state[1] << 9;
  state[2] ^= state[0];
  state[3] ^= state[1];
  state[1] ^= state[2];
  state[0] ^= state[3];
  state[2] ^= shifted;
  state[3] = (state[3] << 11) | (state[3] >>> 21);
  return Math.imul((times5 << 7) | (times5 >>> 25), 9) >>> 0;
}

function random(): number {
  const call = callFor("Math.random()");
  return ((draw(call) >>> 5) * 2 ** 26 + (draw(call) >>> 6)) / 2 ** 53;
}

function getRandomValues<T extends ArrayBufferView>(array: T): T {
  const call = callFor("crypto.getRandomValues()");
  if (!ArrayBuffer.isView(array) || /Float|DataView/.test(array.constructor.name)) {
    throw new TypeError("crypto.getRandomValues() takes a typed array of integers");
  }
  const bytes = new Uint8Array(array.buffer, array.byteOffset, array.byteLength);
  for (let at = 0, bits = 0; at < bytes.length; at++, bits >>>= 8) {
    bytes[at] = at % 4 === 0 ? (bits = draw(call)) : bits;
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
