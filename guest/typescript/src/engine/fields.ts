// The plan of a single field (see `mailbox.ts`), which encoding and decoding share.

import { ScalarType, type DescField, type DescMessage } from "@bufbuild/protobuf";
import { FeatureSet_FieldPresence } from "@bufbuild/protobuf/wkt";

import { isConverted, isWrittenHere } from "../encode.js";
import { Kind, Mode } from "./mailbox.js";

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

/** The engine's one copy of a text that is a key or a literal. Such texts are compared by their addresses. */
export function interned(text: string): string {
  return Object.keys({ [text]: 0 })[0];
}

/** Whether the Wasm code takes the values of a field. */
export function isUsualField(field: DescField): boolean {
  const hasUnusualMessage = field.message && (isConverted(field) || !isWrittenHere(field.message));
  return field.fieldKind !== "map" && field.number <= NUMBER_MAX && !hasUnusualMessage;
}

/** The items of a usual field's plan, up to `isSigned`. */
export function planOfField(field: DescField, planOfMessage: (type: DescMessage) => object): unknown[] {
  const { message, number } = field;
  const [kind, wireType, bits = 0, isSigned = 0] = message ? [Kind.message, 2] : SCALARS[field.scalar ?? ScalarType.INT32];
  const isImplicit = !message && !field.oneof && field.presence === FeatureSet_FieldPresence.IMPLICIT;
  const mode = field.fieldKind === "list" ? (field.packed ? Mode.packed : Mode.list) : isImplicit ? Mode.implicit : Mode.explicit;
  return [(number << 3) | (mode === Mode.packed ? 2 : wireType), kind, mode, message ? planOfMessage(message) : 0, bits, isSigned];
}
