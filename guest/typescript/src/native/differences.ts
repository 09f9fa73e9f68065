// Tells the author of a project without strict checks where a call in a native test has done what it cannot do on a host.

import process from "node:process";

const reported = new Set<string>();

/** Prints each difference once. It bypasses `console`, which a test may have replaced to collect the module's lines. */
export function warnOfDifference(difference: string): void {
  if (!reported.has(difference)) {
    reported.add(difference);
    process.stderr.write(`warning: ${difference}. With checks = "strict" in telegraft.toml, a test behaves like a host here\n`);
  }
}
