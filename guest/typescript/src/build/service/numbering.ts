// Gives shapes their names and numbers in protobuf. It takes those of the lock, and adds to the lock what is new.
//
// Numbers belong to a place: a method's request or reply, or a field of a message. So a message that gets another name, or is no
// longer like the others of its name, takes along the numbers that its place had.

import type { EnumShape, Label, MessageShape, Shape, Single } from "../../declared/shapes.js";
import { Mistake, Mistakes } from "../mistake.js";
import { LOCK, inherit, nextNumber, type Lock, type LockedField, type LockedMessage } from "./lock.js";
import { camel, capital, singular, snake } from "./names.js";

export interface Field extends LockedField {
  /** Its name in the module. */
  key: string;
  isOptional: boolean;
}

/** Names that generated clients use for something else. */
const AVOIDED = ["Message", "Option", "Result", "Self", "String", "Error", "Object"];

function unwrap(shape: Shape, place: string): { label?: Label; single: Single; isOptional: boolean } {
  if (!("of" in shape)) {
    return { single: shape, isOptional: false };
  }
  if ("of" in shape.of) {
    throw new Mistake(`${place}: the items of an array or a record cannot be null, arrays or records: put each into an object`);
  }
  const label = shape.kind === "optional" ? undefined : shape.kind;
  return { label, single: shape.of, isOptional: !label && shape.of.kind !== "message" };
}

function typeOf(single: Single): string {
  return single.kind === "scalar" ? single.type : single.kind;
}

/** Whether a field of this type can stay. The build never chooses a narrower type itself, so such a one is the author's choice. */
function carries(type: string, single: Single): boolean {
  if (single.kind !== "scalar" || !single.inferred) {
    return type === typeOf(single);
  }
  return /\d|enum/.test(type) ? type !== "int64" || single.inferred !== "number" : /double|float/.test(type) && single.inferred !== "bigint";
}

/** Whether two shapes can be one message. An inferred number is like any that can carry it. */
function isLike(shape: Shape, other: Shape, assumed = new Map<Shape, Set<Shape>>()): boolean {
  if (shape === other || assumed.get(shape)?.has(other)) {
    return true;
  }
  assumed.set(shape, (assumed.get(shape) ?? new Set<Shape>()).add(other));
  if ("of" in shape || "of" in other) {
    return "of" in shape && "of" in other && shape.kind === other.kind && isLike(shape.of, other.of, assumed);
  }
  if (shape.kind === "message" && other.kind === "message") {
    const hasLike = ([key, it]: [string, Shape]) => other.fields.has(key) && isLike(it, other.fields.get(key)!, assumed);
    return (shape.name ?? other.name) === other.name && shape.fields.size === other.fields.size && [...shape.fields].every(hasLike);
  }
  return shape.kind === "enum" ? JSON.stringify(shape) === JSON.stringify(other) : carries(typeOf(other), shape);
}

export class Numbering {
  readonly messages = new Map<string, Field[]>();
  readonly enums = new Map<string, Map<string, number>>();
  readonly warnings: string[] = [];
  /** Those in fields. A field that has one is left out. */
  readonly mistakes = new Mistakes();
  readonly lock: Lock;
  /** The first shape of each name. */
  #shapes = new Map<string, MessageShape | EnumShape>();
  /** The messages that are being numbered, which may contain themselves. */
  #open = new Map<MessageShape, string>();
  /** The lock's messages before this build. */
  #earlier: Map<string, LockedMessage>;
  #service: string;

  /** `all` has the requests and replies, whose declared names no other message may take. */
  constructor(lock: Lock, all: MessageShape[]) {
    this.lock = lock;
    this.#earlier = structuredClone(lock.messages);
    this.#service = lock.service.split(".").at(-1)!;
    const reached = new Set<Shape>(all);
    for (const shape of reached) {
      ("of" in shape ? [shape.of] : shape.kind === "message" ? [...shape.fields.values()] : []).forEach((it) => reached.add(it));
      if ("name" in shape && shape.name !== undefined) {
        this.#claim(shape.name, shape);
      }
    }
  }

  #claim(name: string, shape: MessageShape | EnumShape): void {
    if (!/^[A-Z]\w*$/.test(name) || name === this.#service) {
      throw new Mistake(`${JSON.stringify(name)} cannot name a type: use letters and digits, a capital first, and not the service's name`);
    }
    if (!isLike(shape, this.#shapes.get(name) ?? shape)) {
      throw new Mistake(`two different types have the name ${name}: rename one. The message of a stream has the further field position`);
    }
    this.#shapes.set(name, shape);
  }

  /** Numbers a message, and returns its name. `before` is the name that its place has in the lock, and `wishes` are for a new one. */
  message(shape: MessageShape, before: string | undefined, wishes: string[]): string {
    const name = shape.name ?? this.#open.get(shape) ?? this.#nameFor(shape, before, wishes);
    const replaced = before && before !== name && this.#earlier.get(before);
    const lost = replaced ? inherit(this.lock.message(name), replaced).map((it) => `${it.name} = ${it.number}`) : [];
    if (lost.length > 0) {
      this.warnings.push(`${name} replaces ${before}, but cannot keep ${lost.join(", ")}, which deployed clients may use`);
    }
    if (this.messages.has(name)) {
      return name;
    }
    const [first, fields] = [(this.#shapes.get(name) ?? shape) as MessageShape, [] as Field[]];
    this.#shapes.set(name, first);
    this.messages.set(name, fields);
    this.#open.set(first, name);
    for (const [key, it] of first.fields) {
      this.mistakes.attempt(() => {
        const field = this.#field(name, key, it);
        for (const other of fields.filter((one) => camel(one.name).toLowerCase() === camel(field.name).toLowerCase())) {
          throw new Mistake(`${name} has both ${other.key} and ${key}, which are one name in protobuf: rename one`);
        }
        fields.push(field);
      });
    }
    this.#open.delete(first);
    return name;
  }

  #nameFor(shape: MessageShape, before: string | undefined, wishes: string[]): string {
    if (before && isLike(shape, this.#shapes.get(before) ?? shape)) {
      return before;
    }
    const taken = [this.#service, ...AVOIDED, ...[...this.lock.methods.values()].flat()];
    for (let at = 0; ; at++) {
      const name = wishes[at] ?? `${wishes.at(-1)}${at - wishes.length + 2}`;
      const other = this.#shapes.get(name);
      // A place that has numbers cannot take those of another message. Only a declared name may narrow an inferred number.
      const isShared = other && !before && isLike(shape, other) && (other.name !== undefined || isLike(other, shape));
      if (other ? isShared : !(taken.includes(name) || this.lock.messages.has(name) || this.lock.enums.has(name))) {
        return name;
      }
    }
  }

  #field(message: string, key: string, shape: Shape): Field {
    if (!/^[A-Za-z]\w*$/.test(key) || key in Object.prototype || key === "toJSON") {
      throw new Mistake(`${message} cannot have a field ${JSON.stringify(key)}: rename it, in SQL with AS`);
    }
    const { label, single, isOptional } = unwrap(shape, `${message}.${key}`);
    const locked = this.lock.message(message);
    const earlier = locked.fields.filter(({ name }) => name === snake(key) || camel(name) === camel(key)).sort((a, b) => b.number - a.number);
    let field = earlier.find((it) => it.label === label && carries(it.type, single));
    if (!field) {
      field = { name: earlier[0]?.name ?? snake(key), number: nextNumber(locked), label, type: typeOf(single) };
      locked.fields.push(field);
      if (earlier.length > 0) {
        const [was, is] = [earlier[0], field].map((it) => `${it.label ?? ""} ${it.type}`.trim());
        this.warnings.push(`${message}.${key} was ${was} and is now ${is}, so it has a new number, which deployed clients do not know`);
      }
    }
    if (single.kind === "message") {
      const wish = capital(camel(label ? singular(key) : key));
      field.of = this.message(single, field.of, [wish, message.replace(/Reply$/, "") + wish]);
    } else if (field.type === "enum") {
      field.of = single.kind === "enum" ? single.name : field.of!;
      const declared = this.#shapes.get(field.of);
      this.enums.set(field.of, declared?.kind === "enum" ? this.#values(declared) : this.lock.values(field.of));
    }
    return { ...field, key, isOptional };
  }

  #values({ name: of, values }: EnumShape): Map<string, number> {
    const locked = this.lock.values(of);
    const holderOf = (number: number) => [...locked].find(([, it]) => it === number)?.[0];
    const zero: [string, number][] = Object.values(values).includes(0) ? [] : [[holderOf(0) ?? "UNSPECIFIED", 0]];
    const all = [...zero, ...Object.entries(values)].map(([key, number]): [string, number] => {
      if (!/^[A-Za-z]\w*$/.test(key) || typeof number !== "number" || (number | 0) !== number) {
        throw new Mistake(`the enum ${of} takes names with 32-bit integers, such as { OPEN: 1 }`);
      }
      const name = locked.has(key) ? key : `${snake(of)}_${/[a-z]/.test(key) ? snake(key) : key}`.toUpperCase();
      if ((holderOf(number) ?? name) !== name) {
        const advice = `choose another number, or delete that value from ${LOCK} if no client knows it`;
        throw new Mistake(`${of}.${key} has the number ${number}, which belongs to ${holderOf(number)}: ${advice}`);
      }
      locked.set(name, number);
      return [name, number];
    });
    return new Map(all);
  }
}
