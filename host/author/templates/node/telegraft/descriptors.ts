// The descriptors of a module's messages and methods, and the names that these have in JavaScript.

import { create, createFileRegistry, fromBinary } from "@bufbuild/protobuf";
import type { DescMessage, DescMethod, FileRegistry } from "@bufbuild/protobuf";
import { FieldDescriptorProto_Label as Label, FieldDescriptorProto_Type as Type } from "@bufbuild/protobuf/wkt";
import { FileDescriptorSetSchema, MethodOptions_IdempotencyLevel } from "@bufbuild/protobuf/wkt";

/** What the function of a streaming method returns: `telegraft.v1.TopicSelection`. */
export const SelectionSchema = hostMessage("Selection", Label.REPEATED, { keys: Type.STRING, prefixes: Type.STRING });

/** An alarm that fires: `telegraft.v1.Alarm`. */
export const AlarmSchema = hostMessage("Alarm", Label.OPTIONAL, {
  name: Type.STRING,
  payload: Type.BYTES,
  at_us: Type.UINT64,
  failures: Type.UINT32,
});

/** The descriptor of a message of the host, by the types of its fields, which are numbered from 1. */
function hostMessage(name: string, label: Label, types: Record<string, Type>): DescMessage {
  const field = Object.entries(types).map(([name, type], at) => ({ name, number: at + 1, type, label }));
  const files = create(FileDescriptorSetSchema, { file: [{ name, syntax: "proto3", messageType: [{ name, field }] }] });
  return createFileRegistry(files).getMessage(name)!;
}

/**
 * The descriptors in a serialized FileDescriptorSet. Appends `$` to the name of each field and oneof that every object has, or
 * that another one of its message has. Protobuf-ES does so only for a few names, such as `constructor`.
 */
export function registryOf(service: Uint8Array): FileRegistry {
  const registry = createFileRegistry(fromBinary(FileDescriptorSetSchema, service));
  for (const type of registry) {
    if (type.kind !== "message") {
      continue;
    }
    for (const oneof of type.oneofs) {
      makeDistinct(oneof.fields, () => false);
    }
    makeDistinct(type.members, (name) => name in Object.prototype);
    Object.assign(type, { field: Object.fromEntries(type.fields.map((field) => [field.localName, field])) });
  }
  return registry;
}

function makeDistinct(members: { localName: string }[], isReserved: (name: string) => boolean): void {
  const taken = new Set<string>();
  for (const member of members) {
    while (taken.has(member.localName) || isReserved(member.localName)) {
      member.localName += "$";
    }
    taken.add(member.localName);
  }
}

/** The methods of all services. */
export function methodsOf(registry: FileRegistry): DescMethod[] {
  return [...registry].flatMap((type) => (type.kind === "service" ? type.methods : []));
}

/** Whether a method streams its replies. */
export function isStream(method: DescMethod): boolean {
  return method.methodKind === "server_streaming";
}

/** Whether a method only reads. */
export function isQuery(method: DescMethod): boolean {
  return isStream(method) || method.idempotency === MethodOptions_IdempotencyLevel.NO_SIDE_EFFECTS;
}
