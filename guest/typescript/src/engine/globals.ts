// What the engine lacks of the globals that programs expect: each works, or throws an error that names the alternative. This file
// runs before all others.

import { useEntrySources } from "../entry.js";
import { noted } from "../failure.js";
import "../json.js";
import { structuredClone } from "./clone.js";
import { console } from "./console.js";
import { define, setRefusals } from "./refusals.js";
import { TextDecoder, TextEncoder } from "./text.js";

const GLOBALS = { self: globalThis, console, structuredClone, TextDecoder, TextEncoder, crypto: { subtle: {} }, Intl: {} };
for (const [name, value] of Object.entries(GLOBALS)) {
  define(globalThis, name, value);
}
setRefusals(define, Intl, crypto.subtle);

/** Defined by the first line of the bundle. `build/bundle.ts` calls `missing` in place of a module of Node.js. */
declare const $telegraft: { missing(text: string): Error };
$telegraft.missing = (text) => noted(new Error(text));

useEntrySources();
