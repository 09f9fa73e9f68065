// Finds the values that a reply would lose or invent, by comparing what a method's function returns with the method's message.
//
// Protobuf gives a field that is not set a default, which a client cannot tell from a real 0 or empty text. The encoder needs no
// help with the other mismatches: it refuses unknown fields, wrong types, and integers that do not fit.

import { ScalarType, type DescField, type DescMessage } from "@bufbuild/protobuf";
import { FeatureSet_FieldPresence } from "@bufbuild/protobuf/wkt";
import { SymbolFlags, TypeFlags, type Checker, type Project, type Type } from "typescript/sync";

import { methodsOf, registryOf } from "../../descriptors.js";
import { Mistake } from "../mistake.js";
import { noteRead } from "../sources.js";
import { Functions } from "./compiler.js";
import { alternativesOf, isAnyValue } from "./infer.js";

const NOTHING = TypeFlags.Null | TypeFlags.Undefined | TypeFlags.Void;
/** Maximum depth of messages. A generic type can have no end. */
const DEPTH_MAX = 32;

/** Whether a client sees a default in place of a missing value. */
function hasDefault(field: DescField): boolean {
  return (field.fieldKind === "scalar" || field.fieldKind === "enum") && field.presence === FeatureSet_FieldPresence.IMPLICIT;
}

function defaultOf({ scalar }: DescField): string {
  if (scalar === ScalarType.STRING || scalar === ScalarType.BYTES) {
    return "an empty value";
  }
  return scalar === ScalarType.BOOL ? "false" : "0";
}

/** Whether a type is that of a statement's rows. */
function isRow(type: Type): boolean {
  return type.getSymbol()?.declarations[0]?.path.endsWith("/.telegraft/statements.ts") ?? false;
}

/** The comparison for one method. */
class ReplyComparison {
  readonly problems = new Set<string>();
  #checker: Checker;
  #compared = new Set<string>();

  constructor(checker: Checker, returned: Type, reply: DescMessage) {
    this.#checker = checker;
    const types = alternativesOf([returned]);
    const objects = types.filter((type) => !(type.flags & NOTHING));
    const givenNames = objects.length < types.length ? objects.flatMap((type) => [...this.#valuesOf(type).keys()]) : [];
    const invented = reply.fields.find((field) => hasDefault(field) && givenNames.includes(field.localName));
    if (invented) {
      const advice = "throw a Failure if there is no row, or return the row in a field, as in { ticket }";
      this.problems.add(`can return nothing, and clients would then get ${defaultOf(invented)} for ${invented.localName}: ${advice}`);
    }
    objects.forEach((type) => this.#compareMessage(type, reply, []));
  }

  /** The types of the properties that an object always has. An optional one is left out on purpose, and no row has one. */
  #valuesOf(type: Type): Map<string, Type> {
    const properties = type.getProperties().filter(({ flags }) => !(flags & SymbolFlags.Optional));
    const types = properties.length > 0 ? this.#checker.getTypeOfSymbol(properties) : [];
    return new Map(properties.map(({ name }, at) => [name, types[at]]));
  }

  #compareMessage(type: Type, message: DescMessage, path: string[]): void {
    const pair = `${type.id} ${message.typeName}`;
    if (!(type.isObjectType() || type.isIntersectionType()) || this.#compared.has(pair) || path.length > DEPTH_MAX) {
      return;
    }
    this.#compared.add(pair);
    const values = this.#valuesOf(type);
    for (const field of message.fields) {
      const value = values.get(field.localName);
      const place = [...path, field.localName];
      if (value) {
        this.#compareField(alternativesOf([value]), field, place);
      } else if (hasDefault(field) && isRow(type)) {
        const advice = "select that column, or make the field optional";
        this.problems.add(`returns a row without ${place.join(".")}, so clients would get ${defaultOf(field)} for it: ${advice}`);
      }
    }
  }

  #compareField(types: Type[], field: DescField, path: string[]): void {
    if (field.fieldKind === "list" || field.fieldKind === "map") {
      const objects = types.filter((type) => type.isObjectType());
      const items = objects.flatMap((type) => (field.fieldKind === "list" ? type.getNumberIndexType() : type.getStringIndexType()) ?? []);
      this.#compareValue(alternativesOf(items), field, [...path, "*"]);
      return;
    }
    if (hasDefault(field) && types.some(({ flags }) => flags & TypeFlags.Null) && !isAnyValue(types)) {
      const advice = "make the field optional, or choose the value with coalesce or ??";
      this.problems.add(`can return null for ${path.join(".")}, which clients would get as ${defaultOf(field)}: ${advice}`);
    }
    this.#compareValue(types, field, path);
  }

  #compareValue(types: Type[], field: DescField, path: string[]): void {
    if (field.message) {
      types.forEach((type) => this.#compareMessage(type, field.message, path));
      return;
    }
    const isFloatingPoint = field.scalar === ScalarType.DOUBLE || field.scalar === ScalarType.FLOAT;
    if (isFloatingPoint && types.some(({ flags }) => flags & TypeFlags.BigInt) && !isAnyValue(types)) {
      const advice = "return only integers in an integer field, or convert the value with Number(…), in SQL with CAST(… AS REAL)";
      this.problems.add(`can return a bigint for ${path.join(".")}, whose floating-point field rounds large integers: ${advice}`);
    }
  }
}

/** A text for each value that a reply of the service would lose or invent, with the place of the method's function. */
function replyLosses(service: Uint8Array, functions: Functions, checker: Checker): string[] {
  const methods = methodsOf(registryOf(service)).filter((method) => method.methodKind === "unary");
  return methods.flatMap(({ parent, name, localName, output }) => {
    const key = [`${parent.name}/${name}`, localName].find((it) => functions.has(it));
    const returned = key && functions.returnType(key);
    const problems = returned ? [...new ReplyComparison(checker, returned, output).problems] : [];
    return problems.map((problem) => functions.mistake(key!, problem).message);
  });
}

/** Prints the losses of the module's replies, and throws `Mistake` if there is one. */
export function checkReplies(project: Project, service: Uint8Array): void {
  const functions = new Functions(project, noteRead([...project.program.getSourceFileNames()]));
  const losses = replyLosses(service, functions, project.checker);
  losses.forEach((loss) => console.error(`error: ${loss}`));
  if (losses.length > 0) {
    throw new Mistake("replies would lose or invent values");
  }
}
