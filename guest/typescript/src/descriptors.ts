// The descriptors of a module's messages and methods, and the names that these have in JavaScript.

import { ScalarType, create, createFileRegistry, fromBinary, getOption } from "@bufbuild/protobuf";
import type { DescFile, DescMessage, DescMethod, FileRegistry } from "@bufbuild/protobuf";
import { FieldDescriptorProto_Label as Label, FieldDescriptorProto_Type as Type } from "@bufbuild/protobuf/wkt";
import { FileDescriptorSetSchema, MethodOptions_IdempotencyLevel } from "@bufbuild/protobuf/wkt";

import { KEY_MARK } from "./declared/shapes.js";
import { sized, varint } from "./wire.js";

/** The field of a FileDescriptorSet that has the paths of the internal methods. Other readers than hosts skip it. */
const INTERNAL_FIELD = 52741;

/** The name of the method option that makes a read linearizable. Each .proto file declares it itself, with any number. */
export const LINEARIZABLE_OPTION = "telegraft_linearizable";

/** The messages of the host, by the types of their fields, which are numbered from 1. A list has its type in an array. */
const HOST_MESSAGES: Record<string, Record<string, Type | string | [Type | string]>> = {
  Selection: { keys: [Type.STRING], prefixes: [Type.STRING] },
  Alarm: { name: Type.STRING, payload: Type.BYTES, at_us: Type.UINT64, failures: Type.UINT32 },
  CallResult: {
    id: Type.UINT64,
    handler: Type.STRING,
    value: Type.BYTES,
    failures: Type.UINT32,
    response: "HttpResponse",
    reply: Type.BYTES,
    failure: "CallError",
    part: Type.BYTES,
    offset: Type.UINT64,
  },
  HttpResponse: { status: Type.UINT32, headers: ["HttpHeader"], body: Type.BYTES },
  HttpHeader: { name: Type.STRING, value: Type.STRING },
  CallError: { code: Type.UINT32, message: Type.STRING, may_have_arrived: Type.BOOL },
  StreamStep: { method: Type.STRING, kind: Type.UINT32, message: Type.BYTES, cursor: Type.BYTES },
  StreamStepResult: { messages: [Type.BYTES], cursor: Type.BYTES, polls: Type.BOOL, finishes: Type.BOOL },
};

const messageType = Object.entries(HOST_MESSAGES).map(([name, types]) => ({
  name,
  field: Object.entries(types).map(([name, given], at) => {
    const [type, label] = Array.isArray(given) ? [given[0], Label.REPEATED] : [given, Label.OPTIONAL];
    return { name, number: at + 1, label, ...(typeof type === "string" ? { type: Type.MESSAGE, typeName: `.${type}` } : { type }) };
  }),
}));

export const hostRegistry = createFileRegistry(create(FileDescriptorSetSchema, { file: [{ name: "host", syntax: "proto3", messageType }] }));

/** What the function of a subscription returns: `telegraft.v1.TopicSelection`. */
export const SelectionSchema: DescMessage = hostRegistry.getMessage("Selection")!;

/** An alarm that fires: `telegraft.v1.Alarm`. */
export const AlarmSchema: DescMessage = hostRegistry.getMessage("Alarm")!;

/** How a call has ended: `telegraft.v1.CallResult`, with the fields of its oneof as plain ones. */
export const CallResultSchema: DescMessage = hostRegistry.getMessage("CallResult")!;

/** One step of a stream: `telegraft.v1.StreamStep`. */
export const StreamStepSchema: DescMessage = hostRegistry.getMessage("StreamStep")!;

/** What a step has done: `telegraft.v1.StreamStepResult`. */
export const StreamStepResultSchema: DescMessage = hostRegistry.getMessage("StreamStepResult")!;

/**
 * The descriptors in a serialized FileDescriptorSet. Appends `$` to the name of each field and oneof that every object has, or
 * that another one of its message has. Protobuf-ES does so only for a few names, such as `constructor`.
 */
export function registryOf(service: Uint8Array): FileRegistry {
  const registry = createFileRegistry(fromBinary(FileDescriptorSetSchema, service));
  [...registry.files].forEach(restoreKeys);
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

/** Gives the fields of a derived service the names that the module's functions use, such as that of the column `due_ms`. */
function restoreKeys(file: DescFile): void {
  for (const { path, trailingComments } of file.proto.sourceCodeInfo?.location ?? []) {
    const field = trailingComments.startsWith(KEY_MARK) && file.messages[path[1]]?.fields[path[3]];
    if (field) {
      Object.assign(field, { localName: trailingComments.slice(KEY_MARK.length).trim() });
    }
  }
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

/** Adds the internal methods to a serialized FileDescriptorSet, so that a deployment can name those that clients would lose. */
export function withInternal(service: Uint8Array, paths: string[]): Uint8Array {
  const fields = paths.map((path) => varint((INTERNAL_FIELD << 3) | 2) + sized(path)).join("");
  const all = new Uint8Array(service.length + fields.length);
  all.set(service);
  all.set(Array.from(fields, (byte) => byte.charCodeAt(0)), service.length);
  return all;
}

/** The methods of all services. */
export function methodsOf(registry: FileRegistry): DescMethod[] {
  return [...registry].flatMap((type) => (type.kind === "service" ? type.methods : []));
}

function hasText(message: DescMessage, name: string): boolean {
  return message.fields.some((field) => field.name === name && field.fieldKind === "scalar" && field.scalar === ScalarType.STRING);
}

/** Whether a method is a subscription. */
export function isStream(method: DescMethod): boolean {
  return method.methodKind === "server_streaming" && hasText(method.input, "after") && hasText(method.output, "position");
}

/** Whether a method streams its requests or its replies, and is not a subscription. */
export function runsInSteps(method: DescMethod): boolean {
  return method.methodKind !== "unary" && !isStream(method);
}

/** Whether a method has the option `LINEARIZABLE_OPTION`. */
export function isLinearizable(method: DescMethod, registry: FileRegistry): boolean {
  const options = [...registry].filter((type) => type.kind === "extension").filter(({ name }) => name === LINEARIZABLE_OPTION);
  return options.some((option) => option.extendee.typeName === "google.protobuf.MethodOptions" && getOption(method, option) === true);
}

/** Whether a method only reads. */
export function isQuery(method: DescMethod): boolean {
  return isStream(method) || method.idempotency === MethodOptions_IdempotencyLevel.NO_SIDE_EFFECTS;
}

/** A write that a module can call on a machine. */
export interface Callee {
  /** "loyalty.v1.Loyalty/Redeem" */
  path: string;
  input: DescMessage;
  output: DescMessage;
}

/**
 * The writes of the module's own services and of the imported ones, by each of their names that no other has: "Redeem",
 * "Loyalty/Redeem" and the path. `imported` has the path and the names of both messages for each.
 */
export function calleesOf(registry: FileRegistry, imported: string[][]): Map<string, Callee> {
  const own = methodsOf(registry).filter((method) => !isQuery(method) && !runsInSteps(method));
  const all = [
    ...own.map(({ parent, name, input, output }) => ({ path: `${parent.typeName}/${name}`, input, output })),
    ...imported.map(([path, input, output]) => ({ path, input: registry.getMessage(input)!, output: registry.getMessage(output)! })),
  ];
  const byName = new Map<string, Callee[]>();
  for (const callee of all) {
    for (const name of new Set([callee.path.split("/")[1], callee.path.split(".").at(-1)!, callee.path])) {
      byName.set(name, [...(byName.get(name) ?? []), callee]);
    }
  }
  return new Map([...byName].flatMap(([name, alike]) => alike.filter(({ path }) => alike.length === 1 || path === name).map((it) => [name, it])));
}
