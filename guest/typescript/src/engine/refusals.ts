// The globals that throw an error in a module, which names the alternative. The engine and native tests both use this file.

import { isInCall } from "../entry.js";
import { UsageError, noted } from "../failure.js";

/** Sets a property of a global object: for good in the engine, and during calls in native tests. */
export type Setter = (owner: object, name: string, value: unknown) => void;

const NETWORK = "make the request with module.http, whose handler gets the response";
const TIMERS = "set an alarm with store.setAlarm";
const WAITING = "a call ends when its function returns, so use the synchronous form";
const LOCALES = "it has no locales, so format in the client, or use toISOString and toFixed";

const FORMATS = ["Collator", "DateTimeFormat", "DisplayNames", "ListFormat", "Locale", "NumberFormat", "PluralRules", "RelativeTimeFormat", "Segmenter"];
const SUBTLE = ["decrypt", "deriveBits", "deriveKey", "digest", "encrypt", "exportKey", "generateKey", "importKey", "sign", "verify"];

/** What to use instead of the globals that stay undefined, because packages test for them. */
export const INSTEAD = new Map([
  ["Buffer", "use Uint8Array, with toHex, toBase64, fromHex and fromBase64, or import the package buffer"],
  ["process", "read the machine's settings with store.setting"],
  ["__dirname", "keep data in tables, or import a JSON file"],
  ["__filename", "keep data in tables, or import a JSON file"],
  ["navigator", "have the client send its language or its browser in the request"],
  ["WebAssembly", "use a package that is written in JavaScript"],
]);

/** A function that throws. With `isFatal`, the call fails even if the error is caught. */
export function unavailable(what: string, instead: string, isFatal = false): () => never {
  // No arrow, so that `new` gets the error too.
  return function () {
    throw noted(new UsageError(`${what} is not available in a module: ${instead}`), isFatal);
  };
}

export function caughtWarning(error: Error): string {
  return `this error was caught, so check what the code does without it: ${error.message}`;
}

export function define(owner: object, name: string, value: unknown): void {
  Object.defineProperty(owner, name, { value, writable: true, configurable: true });
}

/** Sets the refusals with `set`. `intl` and `subtle` are the objects for the globals `Intl` and `crypto.subtle`. */
export function setRefusals(set: Setter, intl: object, subtle: object): void {
  function refuse(owner: object, prefix: string, names: string[], instead: string): void {
    for (const name of names) {
      set(owner, name, unavailable(prefix + name, instead));
    }
  }
  refuse(globalThis, "", ["fetch", "XMLHttpRequest", "WebSocket", "EventSource"], NETWORK);
  refuse(globalThis, "", ["setTimeout", "setInterval", "setImmediate", "clearTimeout", "clearInterval", "clearImmediate"], TIMERS);
  refuse(globalThis, "", ["Worker"], "a call has one thread, so call the function directly");
  refuse(globalThis, "", ["queueMicrotask"], WAITING);
  refuse(subtle, "crypto.subtle.", SUBTLE, "use a package that is written in JavaScript, such as @noble/hashes");
  refuse(intl, "Intl.", FORMATS, LOCALES);

  // The engine would ignore the locale.
  refuse(Date.prototype, "Date.", ["toLocaleString", "toLocaleDateString", "toLocaleTimeString"], LOCALES);
  refuse(Number.prototype, "Number.", ["toLocaleString"], LOCALES);
  refuse(BigInt.prototype, "BigInt.", ["toLocaleString"], LOCALES);
  const { localeCompare } = String.prototype;
  const compareIn = unavailable("localeCompare with a locale or options", "compare with <, or sort in SQL");
  set(String.prototype, "localeCompare", function (this: string, other: string, locale?: unknown, options?: unknown) {
    return locale === undefined && options === undefined ? localeCompare.call(this, other) : compareIn();
  });

  // The callback would never run.
  const { then } = Promise.prototype;
  const wait = unavailable("waiting for a promise", WAITING);
  set(Promise.prototype, "then", function (this: Promise<unknown>, ...callbacks: Parameters<typeof then>) {
    return isInCall() ? wait() : then.apply(this, callbacks);
  });
}
