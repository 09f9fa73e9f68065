// Compares the type that an author states for rows, as in `store.query<Ticket>(…)`, with the columns of the statement. TypeScript
// believes that type, so a reply would get a default in place of a missing column or of NULL.

import { resolve } from "node:path";

import { SyntaxKind, type CallExpression, type Node } from "typescript/ast";
import { SymbolFlags, TypeFlags, type Checker, type Type } from "typescript/sync";

import { openProject } from "../typecheck.js";
import type { Checked, Finding } from "./checker.js";
import { typeOf } from "./declarations.js";
import type { Signature } from "./inference.js";
import { ANY, BLOB, INTEGER, NULL, PRESENT, REAL, TEXT, union, type Kinds } from "./kinds.js";
import type { Program } from "./program.js";
import type { Site } from "./sites.js";

const KINDS_OF_TYPES: [TypeFlags, Kinds][] = [
  [TypeFlags.Null | TypeFlags.Undefined, NULL],
  // The field of a reply takes 0 and 1 for a boolean.
  [TypeFlags.BigIntLike | TypeFlags.BooleanLike, INTEGER],
  [TypeFlags.NumberLike, REAL],
  [TypeFlags.StringLike, TEXT],
  [TypeFlags.Object, BLOB],
];

function kindsOf(type: Type): Kinds {
  if (type.isUnionType() || type.isIntersectionType()) {
    return union(type.getTypes().map(kindsOf));
  }
  return KINDS_OF_TYPES.find(([flags]) => type.flags & flags)?.[1] ?? ANY;
}

function problemsOf(checker: Checker, stated: Type, { columns }: Signature): string[] {
  const properties = stated.isUnionType() ? [] : stated.getProperties();
  const types = checker.getTypeOfSymbol([...properties]);
  return properties.flatMap(({ name, flags }, at) => {
    const column = columns.findLast((it) => it.name === name);
    if (!column) {
      return flags & SymbolFlags.Optional ? [] : [`the stated type has ${name}, but the statement has no such column`];
    }
    const statedKinds = kindsOf(types[at]);
    const hasOtherValues = (column.kinds & PRESENT) !== 0 && (column.kinds & statedKinds & PRESENT) === 0;
    // Of a column that can be anything, the build knows nothing.
    const lacksNull = column.kinds !== ANY && (column.kinds & ~statedKinds & NULL) !== 0;
    const problem = `the stated type has ${name} as ${checker.typeToString(types[at])}, but the column is ${typeOf(column.kinds)}`;
    return hasOtherValues || lacksNull ? [`${problem}: correct the type, or convert the column with CAST or coalesce`] : [];
  });
}

/** The type arguments of a file's calls, by the offset of each call's first argument. */
function collectTypeArguments(node: Node, found: Map<number, Node>): Map<number, Node> {
  const call = node.kind === SyntaxKind.CallExpression ? (node as CallExpression) : undefined;
  if (call?.typeArguments?.length && call.arguments.length > 0 && /\.(query|first)$/.test(call.expression.getText())) {
    found.set(call.arguments[0].getStart(), call.typeArguments[0]);
  }
  node.forEachChild((child) => void collectTypeArguments(child, found));
  return found;
}

export function wrongStatedTypes(program: Program, sites: Site[], signatures: Checked["signatures"]): Finding[] {
  const project = openProject();
  const findings: Finding[] = [];
  for (const file of new Set(sites.map(({ node }) => program.place(node).file))) {
    const source = project.program.getSourceFile(resolve(file));
    const typeArguments = source ? collectTypeArguments(source, new Map()) : undefined;
    for (const site of sites.filter(({ node }) => program.place(node).file === file)) {
      // Counted from the end, because only one of the two texts may have a byte order mark.
      const argument = source && typeArguments?.get(source.text.length - program.source(site.node).from.length);
      const stated = argument && project.checker.getTypeAtLocation(argument);
      const problems = stated ? [...(signatures.get(site.sql) ?? [])].flatMap((it) => problemsOf(project.checker, stated, it)) : [];
      findings.push(...problems.map((message) => ({ at: site, message })));
    }
  }
  return findings;
}
