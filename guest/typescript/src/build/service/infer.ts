// Infers the shape of a reply from the type that its function returns. The objects of a union become one message with all their fields.

import { TypeFlags, type Checker, type Type } from "typescript/sync";

import type { MessageShape, Shape } from "../../declared/shapes.js";
import { Mistake, Mistakes } from "../mistake.js";

/** Maximum depth of messages. A generic type can have no end. */
const DEPTH_MAX = 32;

type Sort = "nothing" | "string" | "bool" | "number" | "bigint" | "bytes" | "array" | "object" | "other";

const PRIMITIVES: [TypeFlags, Sort][] = [
  [TypeFlags.Null | TypeFlags.Undefined | TypeFlags.Void, "nothing"],
  [TypeFlags.StringLike, "string"],
  [TypeFlags.BooleanLike, "bool"],
  [TypeFlags.NumberLike, "number"],
  [TypeFlags.BigIntLike, "bigint"],
];

const UNTYPED_ROWS_ADVICE =
  'these rows have no types, because their SQL is not constant, or because telegraft.toml lacks sql = "checked". Make the SQL constant ' +
  "(for a list: IN (SELECT value FROM json_each(?))), or state the type, as in store.query<Ticket>(…)";

/** The members of unions, and the other types as they are. */
export function alternativesOf(types: readonly Type[]): Type[] {
  return types.flatMap((type) => (type.isUnionType() ? type.getTypes() : [type])).filter((type) => !(type.flags & TypeFlags.Never));
}

/** Whether these are the alternatives of `Value`, which the columns of an unchecked statement have. */
export function isAnyValue(types: Type[]): boolean {
  const flags = [TypeFlags.Null, TypeFlags.BigInt, TypeFlags.Number, TypeFlags.String, TypeFlags.Object];
  return flags.every((flag) => types.some((type) => type.flags & flag));
}

export class Inference {
  #checker: Checker;
  /** By the ids of their types. */
  #messages = new Map<string, MessageShape>();

  constructor(checker: Checker) {
    this.#checker = checker;
  }

  /** Undefined if the function returns nothing. */
  reply(type: Type): MessageShape | undefined {
    const shape = this.#shape([type], []);
    if (shape && shape.kind !== "message") {
      throw this.#mistake([type], [], "return an object with fields, such as { rows }, or nothing");
    }
    return shape;
  }

  #mistake(types: readonly Type[], path: string[], advice: string): Mistake {
    const shown = [...new Set(types.map((type) => this.#checker.typeToString(type)))].join(" | ");
    return new Mistake(`returns ${path.length > 0 ? `${path.join(".")} with ` : ""}the type ${shown}: ${advice}`);
  }

  #sortOf(type: Type): Sort {
    if (type.isIntersectionType()) {
      // A branded type is what it brands.
      return type.getTypes().map((it) => this.#sortOf(it)).find((sort) => sort !== "object") ?? "object";
    }
    if (!type.isObjectType()) {
      return PRIMITIVES.find(([flags]) => type.flags & flags)?.[1] ?? "other";
    }
    if (this.#checker.isArrayLikeType(type)) {
      return "array";
    }
    const name = type.getSymbol()?.name ?? "";
    const isBuiltIn = /^(Date|Promise|(Readonly)?(Map|Set)|ArrayBuffer)$/.test(name);
    return name === "Uint8Array" ? "bytes" : isBuiltIn || type.getCallSignatures().length > 0 ? "other" : "object";
  }

  /** The shape of a value that has one of these types. Undefined if there is never a value. */
  #shape(types: readonly Type[], path: string[], isItem = false): Shape | undefined {
    const all = alternativesOf(types);
    if (isAnyValue(all) && types.some((type) => this.#checker.typeToString(type).startsWith("Value"))) {
      throw this.#mistake(types, path, UNTYPED_ROWS_ADVICE);
    }
    const sorts = all.map((type) => this.#sortOf(type));
    const present = all.filter((_, at) => sorts[at] !== "nothing");
    const sort = [...new Set(sorts)].filter((it) => it !== "nothing").sort().reverse().join(" | ");
    if (isItem && present.length < all.length) {
      throw this.#mistake(types, path, "an item cannot be null or undefined, so filter these out");
    }
    const scalar = (of: Shape): Shape => (present.length < all.length ? { kind: "optional", of } : of);
    switch (sort) {
      case "":
        return undefined;
      case "string":
      case "bool":
      case "bytes":
        return scalar({ kind: "scalar", type: sort });
      case "bigint":
      case "number":
      case "number | bigint":
        return scalar({ kind: "scalar", type: sort === "bigint" ? "int64" : "double", inferred: sort });
      case "array":
        return { kind: "repeated", of: this.#item(present.map((type) => type.getNumberIndexType()!), path) };
      case "object":
        return this.#object(present, path);
      default:
        throw this.#mistake(types, path, "protobuf has no such type. Convert the value, in SQL with CAST, or declare the reply");
    }
  }

  #known(types: readonly Type[], path: string[], isItem: boolean): Shape {
    if (path.length > DEPTH_MAX) {
      throw this.#mistake(types, path.slice(0, 3), "it is nested too deeply");
    }
    const shape = this.#shape(types, path, isItem);
    if (!shape) {
      throw this.#mistake(types, path, "say with `as` what it can hold, or declare the reply");
    }
    return shape;
  }

  #item(types: Type[], path: string[]): Shape {
    return this.#known(types, [...path, "*"], true);
  }

  #object(types: Type[], path: string[]): Shape {
    const id = [...new Set(types.map((type) => type.id))].sort().join();
    if (this.#messages.has(id)) {
      return this.#messages.get(id)!;
    }
    const values = types.flatMap((type) => type.getStringIndexType() ?? []);
    if (values.length > 0) {
      return { kind: "map", of: this.#item(values, path) };
    }
    const message: MessageShape = { kind: "message", fields: new Map() };
    this.#messages.set(id, message);
    const properties = types.flatMap((type) => type.getProperties()).filter(({ name }) => name !== "$typeName" && name !== "$unknown");
    const ofProperties = this.#checker.getTypeOfSymbol(properties);
    const mistakes = new Mistakes();
    for (const name of new Set(properties.map((it) => it.name))) {
      const own = ofProperties.filter((_, at) => properties[at].name === name);
      const possible = own.length < types.length ? [...own, this.#checker.getUndefinedType()] : own;
      mistakes.attempt(() => message.fields.set(name, this.#known(possible, [...path, name], false)));
    }
    if (mistakes.messages.length > 0) {
      // Another method with this type needs its own report.
      this.#messages.delete(id);
    }
    mistakes.throwIfAny();
    return message;
  }
}
