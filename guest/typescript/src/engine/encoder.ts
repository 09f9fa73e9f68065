// Encodes messages with the Wasm code of `build/wasm/encoder.ts`, which takes a tenth of the fuel that any JavaScript would.

import { ScalarType, type DescField, type DescMessage, type DescOneof } from "@bufbuild/protobuf";
import { FeatureSet_FieldPresence } from "@bufbuild/protobuf/wkt";
import { encode } from "telegraft:machine/encoder@0.2.0";

import { isConverted, isWrittenHere, membersInOrder } from "../encode.js";
import { Kind, MARKS, Mode, Slot } from "./mailbox.js";

/** Its length never changes, so its values stay where they are. */
const mailbox: unknown[] = [0, 0, 0, 0, 0];
// Only the mailbox has the marks in this order.
[mailbox[1], mailbox[0]] = MARKS;

/** For each type: its kind, its wire type, and for an integer its bits and whether it has a sign. */
const SCALARS: Record<ScalarType, number[]> = {
  [ScalarType.STRING]: [Kind.text, 2],
  [ScalarType.BYTES]: [Kind.bytes, 2],
  [ScalarType.DOUBLE]: [Kind.double, 1],
  [ScalarType.FLOAT]: [Kind.float, 5],
  [ScalarType.BOOL]: [Kind.varint, 0, 1, 0],
  [ScalarType.INT32]: [Kind.varint, 0, 31, 1],
  [ScalarType.UINT32]: [Kind.varint, 0, 32, 0],
  [ScalarType.INT64]: [Kind.varint, 0, 63, 1],
  [ScalarType.UINT64]: [Kind.varint, 0, 63, 0],
  [ScalarType.SINT32]: [Kind.zigzag, 0, 31, 1],
  [ScalarType.SINT64]: [Kind.zigzag, 0, 63, 1],
  [ScalarType.SFIXED32]: [Kind.fixed, 5, 31, 1],
  [ScalarType.FIXED32]: [Kind.fixed, 5, 32, 0],
  [ScalarType.SFIXED64]: [Kind.fixed, 1, 63, 1],
  [ScalarType.FIXED64]: [Kind.fixed, 1, 63, 0],
};

/** The greatest number of a field whose tag the engine keeps as an integer. */
const NUMBER_MAX = 2 ** 28 - 1;

const plans = new Map<DescMessage, object>();

/** The engine's one copy of a text that is a key or a literal. Such texts are compared by their addresses. */
function interned(text: string): string {
  return Object.keys({ [text]: 0 })[0];
}

function planOfMember(member: DescField | DescOneof): unknown[] {
  if (member.kind === "oneof") {
    const cases = member.fields.map((field) => ({ case: interned(field.localName), value: planOfMember(field) }));
    return [0, Kind.oneof, Mode.explicit, [...cases, { case: undefined }]];
  }
  const { message, number } = member;
  const isList = member.fieldKind === "list";
  if (member.fieldKind === "map" || number > NUMBER_MAX || (message && (isConverted(member) || !isWrittenHere(message)))) {
    return [0, Kind.other, isList ? Mode.list : Mode.explicit, 0];
  }
  const [kind, wireType, bits = 0, isSigned = 0] = message ? [Kind.message, 2] : SCALARS[member.scalar ?? ScalarType.INT32];
  const isImplicit = !message && !member.oneof && member.presence === FeatureSet_FieldPresence.IMPLICIT;
  const mode = isList ? (member.packed ? Mode.packed : Mode.list) : isImplicit ? Mode.implicit : Mode.explicit;
  return [(number << 3) | (mode === Mode.packed ? 2 : wireType), kind, mode, message ? planOf(message) : 0, bits, isSigned];
}

function planOf(type: DescMessage): object {
  if (!plans.has(type)) {
    const plan: Record<string, unknown> = {};
    // Before its fields, because a message may contain itself.
    plans.set(type, plan);
    for (const member of membersInOrder(type)) {
      plan[member.localName] = planOfMember(member);
    }
    plan.$typeName = [0, Kind.typeName, Mode.explicit, type.typeName];
  }
  return plans.get(type)!;
}

/** Makes the plans of these messages, and returns a function that encodes them. That returns undefined for anything unusual. */
export function encoderFor(types: DescMessage[]): (type: DescMessage, fields: unknown) => Uint8Array | undefined {
  types.filter(isWrittenHere).forEach(planOf);
  return (type, fields) => {
    mailbox[Slot.plan] = plans.get(type);
    if (!mailbox[Slot.plan]) {
      return undefined;
    }
    mailbox[Slot.fields] = fields;
    const bytes = encode();
    mailbox[Slot.fields] = undefined;
    return mailbox[Slot.isWritten] ? bytes : undefined;
  };
}
