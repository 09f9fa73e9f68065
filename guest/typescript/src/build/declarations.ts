// Generates the types of a service: `messages.ts` for authors, and `service.ts` with the tables from which `types.ts` derives the
// types of a module's functions. Messages have the forms that Protobuf-ES gives them.

import { ScalarType } from "@bufbuild/protobuf";
import type { DescEnum, DescField, DescMessage, DescMethod, DescOneof, FileRegistry } from "@bufbuild/protobuf";
import { Edition, FeatureSet_FieldPresence, isWrapperDesc } from "@bufbuild/protobuf/wkt";

import { calleesOf, isQuery, isStream, methodsOf, runsInSteps } from "../descriptors.js";
import { isConverted } from "../encode.js";
import { HEAD } from "./generated.js";

/** Names that the generated files need for themselves. Those of the language begin with a lowercase letter. */
const RESERVED = /^([a-z]|(Uint8Array|Object|JsonObject)$)/;

const LONG = [ScalarType.INT64, ScalarType.UINT64, ScalarType.SINT64, ScalarType.FIXED64, ScalarType.SFIXED64];

/** The name of each message and enum: `Outer_Inner`, with its package if another has that name too. */
type Names = Map<DescMessage | DescEnum, string>;

function namesOf(types: (DescMessage | DescEnum)[]): Names {
  const short = (type: DescMessage | DescEnum): string => (type.parent ? `${short(type.parent)}_${type.name}` : type.name);
  const names: Names = new Map();
  const taken = new Set<string>();
  // A file follows those that it imports, and the later file has the first choice.
  for (const type of types.toReversed()) {
    let name = taken.has(short(type)) ? type.typeName.replaceAll(".", "_") : short(type);
    name += RESERVED.test(name) ? "$" : "";
    while (taken.has(name)) {
      name += "$";
    }
    taken.add(name);
    names.set(type, name);
  }
  return names;
}

/** A name as the key of a type. TypeScript's messages repeat its quotes, so it has them only if it needs them. */
function keyOf(name: string): string {
  return /^[a-z_$][\w$]*$/i.test(name) ? name : JSON.stringify(name);
}

function scalar(type: ScalarType, isGiven: boolean, isText = false): string {
  switch (type) {
    case ScalarType.STRING:
      return "string";
    case ScalarType.BYTES:
      return "Uint8Array";
    case ScalarType.BOOL:
      return "boolean";
    default:
      return isGiven ? `number | bigint${isText ? " | string" : ""}` : isText ? "string" : LONG.includes(type) ? "bigint" : "number";
  }
}

/** The type of one value of a field: as a module gets it, or as it may give it. */
function value(field: DescField, names: Names, isGiven: boolean): string {
  if (field.enum) {
    return isGiven ? `messages.${names.get(field.enum)} | bigint` : names.get(field.enum)!;
  }
  if (!field.message) {
    return scalar(field.scalar, isGiven, "longAsString" in field && field.longAsString);
  }
  if (isConverted(field)) {
    return isWrapperDesc(field.message) ? scalar(field.message.fields[0].scalar, isGiven) : "JsonObject";
  }
  return isGiven ? `${names.get(field.message)}Fields` : names.get(field.message)!;
}

function member(it: DescField | DescOneof, names: Names, isGiven: boolean): string {
  let type;
  if (it.kind === "oneof") {
    const cases = it.fields.map((field) => `{ case: "${field.localName}"; value: ${value(field, names, isGiven)} }`);
    type = [...cases, "{ case: undefined; value?: undefined }"].join(" | ");
  } else if (it.fieldKind === "list") {
    type = `${isGiven ? "readonly " : ""}(${value(it, names, isGiven)})[]`;
  } else {
    type = it.fieldKind === "map" ? `{ [key: string]: ${value(it, names, isGiven)} }` : value(it, names, isGiven);
  }
  if (isGiven) {
    return `  ${keyOf(it.localName)}?: ${type} | null;\n`;
  }
  // In proto2, a field that is not set has its default.
  const isExplicit = it.kind === "field" && it.presence !== FeatureSet_FieldPresence.IMPLICIT;
  const isOptional = isExplicit && (it.fieldKind === "message" || it.parent.file.edition === Edition.EDITION_PROTO3);
  return `  ${keyOf(it.localName)}${isOptional ? "?" : ""}: ${type};\n`;
}

function declaration(type: DescMessage | DescEnum, names: Names): string {
  const name = names.get(type);
  if (type.kind === "enum") {
    const values = type.values.map(({ localName, number }) => `${JSON.stringify(localName)}: ${number}`).join(", ");
    return `export const ${name} = { ${values} } as const;\nexport type ${name} = (typeof ${name})[keyof typeof ${name}];\n`;
  }
  const members = type.members.map((it) => member(it, names, false)).join("");
  return `export interface ${name} {\n  readonly $typeName: "${type.typeName}";\n${members}}\n`;
}

function table(name: string, rows: [string, string][]): string {
  // An interface would not fit the `Record` of `Service`.
  return `export type ${name} = {\n${rows.map(([key, type]) => `  ${keyOf(key)}: ${type};\n`).join("")}};\n`;
}

function methodTables(methods: DescMethod[], names: Names): string[] {
  const short = (method: DescMethod) => `${method.parent.name}/${method.name}`;
  const path = (method: DescMethod) => `${method.parent.typeName}/${method.name}`;
  const isUnique = (method: DescMethod, key: (method: DescMethod) => string) => methods.filter((it) => key(it) === key(method)).length === 1;
  const all = methods.flatMap((method) => {
    const form = `isStream: ${isStream(method)}${runsInSteps(method) ? "; runsInSteps: true" : ""}`;
    const type = `{ input: messages.${names.get(method.input)}; output: messages.${names.get(method.output)}; ${form} }`;
    return [(it: DescMethod) => it.name, short, path].filter((key) => isUnique(method, key)).map((key): [string, string] => [key(method), type]);
  });
  const qualified = (method: DescMethod) => (isUnique(method, short) ? short(method) : path(method));
  const functions = (areQueries: boolean) =>
    methods
      .filter((method) => isQuery(method) === areQueries)
      .map((method): [string, string] => [isUnique(method, (it) => it.localName) ? method.localName : qualified(method), `"${path(method)}"`]);
  return [table("Methods", all), table("CommandMethods", functions(false)), table("QueryMethods", functions(true))];
}

/** The generated files, by their names. `imported` is as for `calleesOf`. */
export function declarations(registry: FileRegistry, imported: string[][]): Record<string, string> {
  const types = [...registry].filter((type) => type.kind === "message" || type.kind === "enum");
  const messages = types.filter((type) => type.kind === "message");
  const names = namesOf(types);
  const json = 'import type { JsonObject } from "@telegraft/module";\n';
  const fields = messages.map((type) => {
    const members = type.members.map((it) => member(it, names, true)).join("");
    return `interface ${names.get(type)}Fields {\n  readonly $typeName?: "${type.typeName}";\n${members}}\n`;
  });
  const callees = [...calleesOf(registry, imported)].map(([name, { input, output }]): [string, string] => [
    name,
    `{ input: messages.${names.get(input)}; output: messages.${names.get(output)} }`,
  ]);
  return {
    "messages.ts": [HEAD, json, ...types.map((type) => declaration(type, names))].join("\n"),
    "service.ts": [
      HEAD,
      `${json}import type * as messages from "./messages.js";\n`,
      ...fields,
      table("FieldsOf", messages.map((type) => [type.typeName, `${names.get(type)}Fields`])),
      ...methodTables(methodsOf(registry), names),
      table("Callees", callees),
    ].join("\n"),
  };
}
