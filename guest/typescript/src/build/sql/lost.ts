// Finds the columns that are lost when a row becomes an object.

import type { Checked, Finding } from "./checker.js";
import type { Signature } from "./inference.js";
import type { Site } from "./sites.js";

/** Whether the rows of a statement become objects, whose keys are the names of the columns. */
export function makesObjects({ method }: Site): boolean {
  return method === "query" || method === "first";
}

function problemsOf({ columns }: Signature): string[] {
  const names = columns.map(({ name }) => name);
  const repeatedNames = new Set(names.filter((name, at) => names.indexOf(name) < at));
  const problems = [];
  if (repeatedNames.size > 0) {
    const advice = "select only one, name the others with AS, or use store.rows";
    problems.push(`several columns have the name ${[...repeatedNames].join(", and several ")}, and a row keeps only the last: ${advice}`);
  }
  if (names.includes("__proto__")) {
    problems.push("a row cannot keep a column with the name __proto__: rename it with AS");
  }
  return problems;
}

export function lostColumns(sites: Site[], signatures: Checked["signatures"]): Finding[] {
  return sites.filter(makesObjects).flatMap((site) => {
    const problems = [...(signatures.get(site.sql) ?? [])].flatMap(problemsOf);
    return problems.map((message) => ({ at: site, message }));
  });
}
