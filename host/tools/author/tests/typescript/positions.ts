// Programs that would notice the library's reports of positions, if those used or changed what programs can change.

/** Runs long enough for several reports: in a loop, in a function, and in a deep recursion. */
function work(): number {
  const depthOf = (depth: number): number => (depth === 0 ? 0 : depthOf(depth - 1) + 1);
  let total = depthOf(100);
  for (let number = 1; number <= 1_000; number++) {
    total += depthOf(0) + number;
  }
  return total;
}

function fail(): never {
  throw new TypeError("the library has called this");
}

/** Each changes something, works, and returns what it has seen. Each call starts from the snapshot, so nothing is restored. */
export const POSITION_CHECKS: Record<string, () => unknown[]> = {
  withLimit() {
    Error.stackTraceLimit = 3;
    return [work(), Error.stackTraceLimit];
  },
  withFormatter() {
    let calls = 0;
    const formatter = () => [calls++];
    Reflect.set(Error, "prepareStackTrace", formatter);
    return [work(), calls, Reflect.get(Error, "prepareStackTrace") === formatter];
  },
  withReadOnlyLimit() {
    Object.defineProperty(Error, "stackTraceLimit", { value: 1 });
    return [work()];
  },
  withOtherError() {
    Reflect.set(globalThis, "Error", fail);
    return [work()];
  },
  withBrokenMethod() {
    Reflect.set(String.prototype, "lastIndexOf", fail);
    return [work()];
  },
  withSourceCompiled() {
    return [new Function(`return (${work})();`)(), String(work).includes("telegraft")];
  },
  // The other files import luxon as an ES module. Both forms have a source map that names the same files.
  withPackageTwice() {
    // eslint-disable-next-line @typescript-eslint/no-require-imports
    return [work(), require("luxon").Duration.fromObject({ hours: 1 }).as("minutes")];
  },
};
