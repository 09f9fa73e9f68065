// Makes the first lock of a module that had a written .proto file, so that its clients keep working.

import { ScalarType, createFileRegistry, fromBinary } from "@bufbuild/protobuf";
import type { AnyDesc, DescEnum, DescField, DescMessage, Registry } from "@bufbuild/protobuf";
import { Edition, FileDescriptorSetSchema, MethodOptions_IdempotencyLevel as Idempotency } from "@bufbuild/protobuf/wkt";

import { LINEARIZABLE_OPTION } from "../../descriptors.js";
import { Mistake } from "../mistake.js";
import { Lock } from "./lock.js";
import { camel, capital, snake } from "./names.js";

function refuse(what: string, otherwise = ""): never {
  throw new Mistake(`a derived service cannot have ${what}: keep the written file, and name it as \`proto\` in telegraft.toml${otherwise}`);
}

function check(field: DescField): void {
  const flaws = {
    "a oneof": field.oneof,
    "a json_name": field.jsonName !== camel(field.name),
    "a map whose keys are no strings": field.fieldKind === "map" && field.mapKey !== ScalarType.STRING,
    "a field of proto2": field.parent.file.edition !== Edition.EDITION_PROTO3,
  };
  for (const [flaw] of Object.entries(flaws).filter(([, has]) => has)) {
    refuse(`${flaw}, such as ${field.parent.name}.${field.name}`);
  }
}

/** A derived file has only the options that mark a read and a linearizable one. Hosts, proxies or generators of clients may depend on any other. */
function checkOptions(owner: AnyDesc, registry: Registry, linearizableKeys: string[]): void {
  const { $typeName, $unknown = [], ...standard } = owner.proto.options ?? {};
  const isLost = ([key, value]: [string, unknown]) => String(value) !== "" && (key !== "idempotencyLevel" || value === Idempotency.IDEMPOTENT);
  const custom = $unknown.map(({ no }) => [...registry].find((it) => it.kind === "extension" && it.number === no && it.extendee.typeName === $typeName)?.name ?? no);
  for (const option of [...custom, ...Object.entries(standard).filter(isLost).map(([key]) => snake(key))]) {
    if (option !== LINEARIZABLE_OPTION) {
      refuse(`the option ${option} of the ${owner}`, ". If nothing needs the option, delete it");
    }
    if (!linearizableKeys.map(capital).includes(capital(owner.name))) {
      throw new Mistake(`the ${owner} has the option ${option}: declare its function with linearizable(query(…)), or delete the option`);
    }
  }
}

/** The lock for a serialized FileDescriptorSet. `linearizableKeys` names the functions that are declared with `linearizable`. */
export function adopt(descriptors: Uint8Array, linearizableKeys: string[] = []): Lock {
  const registry = createFileRegistry(fromBinary(FileDescriptorSetSchema, descriptors));
  const services = [...registry].filter((it) => it.kind === "service");
  if (services.length !== 1) {
    refuse("several services");
  }
  const [lock, named] = [new Lock(), new Map<string, DescMessage | DescEnum>()];
  const flat = (type: DescMessage | DescEnum): string => (type.parent ? `${flat(type.parent)}_${type.name}` : type.name);
  const nameOf = (type: DescMessage | DescEnum): string => {
    // JSON has special forms for these.
    if (/^google\.protobuf\.(?!Empty$)/.test(type.typeName) || (named.get(flat(type)) ?? type) !== type) {
      refuse(`the type ${type.typeName}`);
    }
    named.set(flat(type), type);
    return flat(type);
  };
  lock.service = services[0].typeName;
  for (const { name, input, output } of services[0].methods.filter((it) => it.input.typeName !== "telegraft.route.v1.RouteRequest")) {
    lock.methods.set(name, [nameOf(input), nameOf(output)]);
  }
  // This also visits the types that it adds.
  for (const [name, type] of named) {
    if (type.kind === "enum") {
      type.values.forEach((value) => lock.values(name).set(value.name, value.number));
      continue;
    }
    lock.message(name).reserved = type.proto.reservedRange.map(({ start, end }) => [start, end - 1]);
    lock.message(name).fields = type.fields.map((field) => {
      check(field);
      const label = field.fieldKind === "list" ? "repeated" : field.fieldKind === "map" ? "map" : undefined;
      const of = field.message ?? field.enum;
      return { name: field.name, number: field.number, label, type: of?.kind ?? ScalarType[field.scalar!].toLowerCase(), of: of && nameOf(of) };
    });
  }
  for (const type of [services[0], ...named.values()].filter((it) => it.typeName !== "google.protobuf.Empty")) {
    const members = type.kind === "service" ? type.methods : type.kind === "enum" ? type.values : type.fields;
    [...members, type, type.file].forEach((owner) => checkOptions(owner, registry, linearizableKeys));
  }
  return lock;
}
