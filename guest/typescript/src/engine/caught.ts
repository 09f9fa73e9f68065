// Tells the author of each error for something unavailable that was caught. A package may hide it, and go on with a wrong value.

import { unreported } from "../failure.js";
import { toBytes, utf8 } from "../utf8.js";
import { CAUGHT } from "./mailbox.js";
import { caughtWarning } from "./refusals.js";
import { locate, log, stackOf } from "./watch.js";

function warning(error: Error): string {
  return `${caughtWarning(error)}\n${stackOf(error)}`.trimEnd();
}

function throwFatal(): void {
  const fatal = unreported.find(({ isFatal }) => isFatal);
  if (fatal) {
    throw fatal.error;
  }
}

/** At the end of a call: makes it fail with a fatal error, or logs the errors. */
export function reportCaught(hasSucceeded: boolean): void {
  if (unreported.length === 0) {
    return;
  }
  if (hasSucceeded) {
    throwFatal();
  }
  for (const { error, isFatal } of unreported.splice(0)) {
    log(isFatal ? "error" : "warn", locate(warning(error)));
  }
}

/** Keeps the bytes in the snapshot. */
export const kept: Uint8Array[] = [];

/** At the end of the top level, which has no log: makes the build fail with a fatal error, or leaves it the warnings. */
export function keepCaught(): void {
  throwFatal();
  if (unreported.length > 0) {
    const text = unreported.splice(0).map(({ error }) => `warning: while the module is loaded, ${warning(error)}`);
    // Only this copy of the text has the first byte.
    kept.push(toBytes(utf8(` ${CAUGHT}${text.join("\n")}\x02`)).fill(1, 0, 1));
  }
}
