// Reads the snapshot of the engine's memory, and changes how its bindings pass rows. This and `encoder.ts` know the inside of one
// version of componentize-qjs.

import { readFileSync } from "node:fs";

import { MARKS } from "../engine/mailbox.js";
import { call, exit, i32, isZero, locals, when } from "./wasm/assembly.js";
import { CORE, Reader, importsOf, join, list, number, sectionsOf, sized, unexpected } from "./binary.js";
import { DOUBLE_ADDEND } from "./wasm/encoder.js";
import { Mistake } from "./mistake.js";

export const VERSION = "0.5.0";

export function checkVersion(): void {
  const { version } = JSON.parse(readFileSync(new URL("package.json", import.meta.resolve("componentize-qjs")), "utf8"));
  if (version !== VERSION) {
    throw new Mistake(`the library needs componentize-qjs ${VERSION}, not ${version}: run \`telegraft module update\``);
  }
}

/** The address of the mailbox's values (`engine/mailbox.ts`) in the data of these core modules. */
export function mailboxIn(modules: Uint8Array[]): number {
  const marks = Buffer.from(new BigUint64Array(Float64Array.from(MARKS.toReversed()).buffer).map((bits) => bits - DOUBLE_ADDEND).buffer);
  const found = modules.flatMap(sectionsOf).flatMap(({ id, content }) => {
    const reader = new Reader(id === CORE.data ? content : join([0]));
    return reader.list(() => {
      // An active segment with a positive constant as its address, or a passive one.
      const [, address] = reader.byte() === 0 ? [reader.byte(), reader.number(), reader.byte()] : [];
      const data = Buffer.from(reader.sized());
      const places = new Set([data.indexOf(marks), data.lastIndexOf(marks)]);
      return address === undefined || places.has(-1) ? [] : [...places].map((at) => address + at);
    });
  });
  return found.flat().length === 1 ? found.flat()[0] : unexpected("a snapshot without exactly one mailbox");
}

/**
 * If a core module is the engine, makes its bindings pass each value of a row as it is. They would wrap it in a `{ tag, val }`, which
 * takes about as much fuel as all the rest.
 */
export function withBareValues(module: Uint8Array): Uint8Array {
  const sections = sectionsOf(module);
  const [exports, code] = [CORE.export, CORE.code].map((id) => new Reader(sections.find((it) => it.id === id)?.content ?? join([0])));
  const indexes = new Map(exports.list(() => [exports.name(), (exports.byte(), exports.number())]));
  const [pushVariant, pushOption] = ["variant", "option"].map((what) => indexes.get(`wit_dylib_push_${what}`));
  if (pushVariant === undefined || pushOption === undefined) {
    return module;
  }
  // `value` is the first variant in `machine.wit`, and `null` its first case. The payload of any other case has been pushed, and an
  // absent option is pushed as null.
  const [state, type, variantCase] = locals(3);
  const added = when(isZero(type), [when(isZero(variantCase), [call(number(pushOption), state, i32(0), i32(0))]), exit()]);
  const bodies = code.list(() => code.sized());
  const at = pushVariant - importsOf(module).length;
  const body = new Reader(bodies[at]);
  bodies[at] = join(body.raw(() => body.list(() => [body.number(), body.byte()])), added, body.bytes.subarray(body.at));
  const contents = sections.map(({ id, content }) => join([id], sized(id === CORE.code ? list(bodies.map(sized)) : content)));
  return join(module.subarray(0, 8), ...contents);
}
