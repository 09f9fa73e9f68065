// `v`: declares the fields of requests and replies, for both TypeScript and protobuf.

import type { Label, MessageShape, Shape } from "./shapes.js";

/** A declared type. A function gets a `Got`, and may return a `Given`. */
export interface Declared<Got = unknown, Given = unknown, Kind extends Shape["kind"] = Shape["kind"]> {
  readonly $shape: Shape & { kind: Kind };
  /** Only for the type checker. */
  readonly $types?: [Got, Given];
}

type DeclaredFields = Record<string, Declared>;
type Item = Declared<unknown, unknown, "scalar" | "enum" | "message">;
export type DeclaredMessage = DeclaredFields | Declared<unknown, unknown, "message">;

type MayLack<F> = { [Key in keyof F]: F[Key] extends Declared<unknown, unknown, "optional" | "message"> ? Key : never }[keyof F];
type Flat<T> = { [Key in keyof T]: T[Key] } & {};

/** The type of a declaration's values, as a function gets them. */
export type Infer<D> =
  D extends Declared<infer Got> ? Got : Flat<{ [Key in Exclude<keyof D, MayLack<D>>]: Infer<D[Key]> } & { [Key in MayLack<D>]?: Infer<D[Key]> }>;

/** What a function may return for a declaration. */
export type Given<D> = D extends Declared<unknown, infer Value> ? Value : { [Key in keyof D]?: Given<D[Key]> | null };

export interface Stream {
  readonly $stream: MessageShape;
}

/** What `v.requests` returns. */
export interface Requests<D = unknown> {
  readonly $requests: D;
}

/** What `v.replies` returns. */
export interface Replies<D = unknown> {
  readonly $replies: D;
}

function shapeOf(declared: unknown, what: string): Shape {
  const shape = (declared as Declared | undefined)?.$shape;
  if (!shape) {
    throw new Error(`${what} needs a type, such as v.string() or v.object({ … })`);
  }
  return shape;
}

export function messageOf(declared: unknown): MessageShape {
  const shape = (declared as Declared | undefined)?.$shape;
  if (shape?.kind === "message") {
    return shape;
  }
  if (shape || typeof declared !== "object" || declared === null) {
    throw new Error("a request or a reply is an object with fields, such as { title: v.string() }, or {} for none");
  }
  return { kind: "message", fields: new Map(Object.entries(declared).map(([key, it]) => [key, shapeOf(it, `the field ${key}`)])) };
}

function scalar<Got, Value = Got>(type: string): () => Declared<Got, Value, "scalar"> {
  return () => ({ $shape: { kind: "scalar", type } });
}

const short = scalar<number, number | bigint>;
const long = scalar<bigint, number | bigint>;

function labeled<Kind extends Label>(kind: Kind, item: Item): { $shape: { kind: Kind; of: Shape } } {
  return { $shape: { kind, of: shapeOf(item, "an item") } };
}

/** The types of fields. One that a client leaves out is empty, 0 or false; an optional one or an object is undefined. */
export const v = {
  string: scalar<string>("string"),
  boolean: scalar<boolean>("bool"),
  bytes: scalar<Uint8Array>("bytes"),
  /** A `double`. */
  number: short("double"),
  /** An `int64`, like SQLite's integers. */
  bigint: long("int64"),
  bool: scalar<boolean>("bool"),
  double: short("double"),
  float: short("float"),
  int32: short("int32"),
  uint32: short("uint32"),
  sint32: short("sint32"),
  fixed32: short("fixed32"),
  sfixed32: short("sfixed32"),
  int64: long("int64"),
  uint64: long("uint64"),
  sint64: long("sint64"),
  fixed64: long("fixed64"),
  sfixed64: long("sfixed64"),
  optional: <D extends Item>(item: D): Declared<Infer<D>, Given<D>, "optional"> => labeled("optional", item),
  array: <D extends Item>(item: D): Declared<Infer<D>[], readonly Given<D>[], "repeated"> => labeled("repeated", item),
  /** A map whose keys are strings. */
  record: <D extends Item>(item: D): Declared<Record<string, Infer<D>>, Record<string, Given<D>>, "map"> => labeled("map", item),
  object: <F extends DeclaredFields>(fields: F): Declared<Infer<F>, Given<F>, "message"> => ({ $shape: messageOf(fields) }),
  /** An object whose message has this name. */
  message<F extends DeclaredFields>(name: string, fields: F): Declared<Infer<F>, Given<F>, "message"> {
    return { $shape: { ...messageOf(fields), name } };
  },
  /** An enum, with its values as properties. Unless one is 0, clients also get `UNSPECIFIED`. They can send any number. */
  enum<const Values extends Record<string, number>>(name: string, values: Values): Declared<number, number | bigint, "enum"> & Values {
    return { ...values, $shape: { kind: "enum", name, values } };
  },
  /** In place of a query's reply: the messages of a subscription. */
  stream: (message: DeclaredMessage): Stream => ({ $stream: messageOf(message) }),
  /** In place of an input: the client sends a stream of these messages. */
  requests: <D extends DeclaredMessage>(message: D): Requests<D> => ({ $requests: message }),
  /** In place of a reply: the method sends a stream of these messages. */
  replies: <D extends DeclaredMessage>(message: D): Replies<D> => ({ $replies: message }),
  /** In place of an input: the method answers an HTTP route. */
  route: "route" as const,
};
