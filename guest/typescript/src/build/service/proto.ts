// Writes the .proto file of a module's methods.

import { createHash } from "node:crypto";

import { KEY_MARK, type Declaration, type MessageShape } from "../../declared/shapes.js";
import { LINEARIZABLE_OPTION } from "../../descriptors.js";
import { Mistake } from "../mistake.js";
import type { Lock, LockedMessage } from "./lock.js";
import { camel, capital, snake } from "./names.js";
import { Numbering, type Field } from "./numbering.js";

/** A method, by the name of its function. One without a reply has an empty one. */
export type Method = Declaration & { key: string; comment?: string };

/** Adds a field that hosts need in a subscription. */
function withText(message: MessageShape, name: string, method: string): MessageShape {
  const own = message.fields.get(name) ?? { kind: "scalar", type: "string" };
  if (own.kind !== "scalar" || own.type !== "string") {
    throw new Mistake(`${method} has a stream, so hosts use its field ${name}: rename yours`);
  }
  return { ...message, fields: new Map(message.fields).set(name, own) };
}

function hasText({ fields }: MessageShape, name: string): boolean {
  return [...fields].some(([key, shape]) => {
    const single = shape.kind === "optional" ? shape.of : shape;
    return snake(key) === name && single.kind === "scalar" && single.type === "string";
  });
}

function messagesOf(method: Method): MessageShape[] {
  if (method.input === "route") {
    return [];
  }
  const { key, input, reply = { kind: "message", fields: new Map() } } = method;
  if (method.streamsReplies && !method.streamsRequests && hasText(input, "after") && hasText(reply, "position")) {
    throw new Mistake(`${key} has the fields after and position, so hosts would take it for a subscription: rename one, or use v.stream`);
  }
  return method.isStream ? [withText(input, "after", key), withText(reply, "position", key)] : [input, reply];
}

function block(head: string, lines: string[]): string {
  return lines.length > 0 ? `${head} {\n${lines.map((line) => `  ${line}\n`).join("")}}` : `${head} {}`;
}

/**
 * Declares the option of linearizable reads. Its number is in the range for private use, and follows from the service's name, because
 * a program with the clients of two modules cannot have two options with one number.
 */
function linearizableOption(service: string): string {
  const number = 50_000 + (createHash("sha256").update(service).digest().readUInt32BE() % 50_000);
  return block("extend google.protobuf.MethodOptions", [`bool ${LINEARIZABLE_OPTION} = ${number};`]);
}

function rpc(method: Method, numbering: Numbering, refer: (type: string) => string): string[] {
  const { methods } = numbering.lock;
  const name = methods.has(method.key) ? method.key : capital(method.key);
  const isStream = method.input !== "route" && method.isStream;
  let types = ["telegraft.route.v1.RouteRequest", "telegraft.route.v1.RouteResponse"];
  if (method.input !== "route") {
    const prefixes = [method.streamsRequests, isStream || method.streamsReplies].map((streams) => (streams ? "stream " : ""));
    const wishes = ["Request", isStream ? "Event" : "Reply"].map((ending) => capital(name) + ending);
    const [request, reply] = messagesOf(method).map((shape, at) => numbering.message(shape, methods.get(name)?.[at], [wishes[at]]));
    methods.set(name, [request, reply]);
    types = [request, reply].map((type, at) => prefixes[at] + refer(type));
  }
  const comment = method.comment ? method.comment.split(/\r\n?|\n/).map((line) => `// ${line}`.trim()) : [];
  const options = [
    ...(method.isQuery && !isStream ? ["option idempotency_level = NO_SIDE_EFFECTS;"] : []),
    ...(method.isLinearizable ? [`option (${LINEARIZABLE_OPTION}) = true;`] : []),
  ];
  const end = options.length > 0 ? ` { ${options.join(" ")} }` : ";";
  return [...comment, `rpc ${name}(${types[0]}) returns (${types[1]})${end}`];
}

function members(fields: Field[], locked: LockedMessage, refer: (type: string) => string): string[] {
  const removed = locked.fields.map(({ number }) => number).filter((number) => fields.every((it) => it.number !== number));
  const reserved = [...locked.reserved.map((range) => range.join(" to ")), ...removed.sort((a, b) => a - b)];
  const lines = fields.toSorted((a, b) => a.number - b.number).map(({ key, name, number, label, type, of, isOptional }) => {
    const single = of ? refer(of) : type;
    const whole = label === "map" ? `map<string, ${single}>` : `${label ?? (isOptional ? "optional" : "")} ${single}`.trim();
    return `${whole} ${name} = ${number};${key === camel(name) ? "" : ` //${KEY_MARK}${key}`}`;
  });
  return reserved.length > 0 ? [`reserved ${reserved.join(", ")};`, ...lines] : lines;
}

/**
 * The file's text, which also has the named messages in `details`. Adds all new names and numbers to the lock. `unused` has the lock's
 * methods and fields that the service lacks.
 */
export function protoOf(methods: Method[], lock: Lock, details: MessageShape[] = []): { text: string; warnings: string[]; unused: string[] } {
  const numbering = new Numbering(lock, [...methods.flatMap(messagesOf), ...details]);
  const [path, service] = [lock.service.split(".").slice(0, -1), lock.service.split(".").at(-1)];
  const isMethod = (name: string) => methods.some(({ key }) => capital(key) === capital(name));
  // A method, or the entry of a map, hides a message of its name.
  const refer = (type: string) => (isMethod(type) || /.Entry$/.test(type) ? ["", ...path, type].join(".") : type);
  const rpcs = methods.flatMap((method) => rpc(method, numbering, refer));
  details.forEach((detail) => numbering.message(detail, undefined, []));
  numbering.mistakes.throwIfAny();
  const hasLinearizableRead = methods.some(({ isLinearizable }) => isLinearizable);
  const values = (all: Map<string, number>) => [...all].sort(([, a], [, b]) => Math.abs(a) - Math.abs(b)).map((it) => `${it.join(" = ")};`);
  const parts = [
    "// Generated by `telegraft module build` from the module's functions and service.lock.",
    'syntax = "proto3";',
    path.length > 0 && `package ${path.join(".")};`,
    methods.some(({ input }) => input === "route") && 'import "telegraft_route.proto";',
    hasLinearizableRead && 'import "google/protobuf/descriptor.proto";',
    hasLinearizableRead && linearizableOption(lock.service),
    block(`service ${service}`, rpcs),
    ...[...numbering.messages].map(([name, fields]) => block(`message ${name}`, members(fields, lock.message(name), refer))),
    ...[...numbering.enums].map(([name, all]) => block(`enum ${name}`, values(all))),
  ];
  const unused = [...lock.methods.keys()].filter((name) => !isMethod(name));
  for (const [message, fields] of numbering.messages) {
    const lost = lock.message(message).fields.filter(({ name }) => fields.every((it) => it.name !== name));
    unused.push(...lost.map(({ name }) => `${message}.${name}`));
  }
  return { text: `${parts.filter(Boolean).join("\n\n")}\n`, warnings: numbering.warnings, unused };
}
