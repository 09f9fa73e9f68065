// Writes the signatures of statements as TypeScript, for `CheckedStore`.

import type { Parameter } from "./expressions.js";
import type { Signature } from "./inference.js";
import { BLOB, INTEGER, NULL, NUMBER, REAL, TEXT, type Kinds } from "./kinds.js";

type Names = [Kinds, string][];

const OTHERS: Names = [[TEXT, "string"], [BLOB, "Uint8Array"], [NULL, "null"]];
const OF_VALUES: Names = [[INTEGER, "bigint"], [REAL, "number"], ...OTHERS];
const OF_PARAMETERS: Names = [[NUMBER, "bigint | number"], [INTEGER, "boolean"], ...OTHERS];

export function typeOf(kinds: Kinds, names = OF_VALUES): string {
  return names.filter(([kind]) => kinds & kind).map(([, name]) => name).join(" | ");
}

/** Editors show the label. With its `$`, it is never a reserved word. */
function parameter({ kinds, name = "" }: Parameter, at: number): string {
  return `$${/^\w+$/.test(name) ? name : at + 1}: ${typeOf(kinds, OF_PARAMETERS)}`;
}

/** Of two columns with one name, an object has the last. `lost.ts` reports that. */
function row({ columns }: Signature): string {
  const fields = new Map(columns.map(({ name, kinds }) => [name, `${JSON.stringify(name)}: ${typeOf(kinds)}`]));
  return fields.size > 0 ? `{ ${[...fields.values()].join("; ")} }` : "never";
}

function entry(sql: string, signatures: Signature[]): string {
  const either = (type: (signature: Signature) => string): string => [...new Set(signatures.map(type))].join(" | ");
  return `  ${JSON.stringify(sql)}: {
    params: ${either(({ parameters }) => `[${parameters.map(parameter).join(", ")}]`)};
    row: ${either(row)};
    values: ${either(({ columns }) => `[${columns.map(({ kinds }) => typeOf(kinds)).join(", ")}]`)};
    none: ${signatures.every(({ hasRow }) => hasRow) ? "never" : "undefined"};
  };\n`;
}

/** The text of `statements.ts`. Without signatures, the store has its loose types. */
export function declarations(signatures?: Map<string, Set<Signature>>): string {
  if (!signatures) {
    return 'export type { Store } from "@telegraft/module";\n';
  }
  return `import type { CheckedStore } from "@telegraft/module";

export interface Statements {
${[...signatures].map(([sql, all]) => entry(sql, [...all])).join("")}}

export type Store = CheckedStore<Statements>;
`;
}
