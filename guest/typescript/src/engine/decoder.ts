// Decodes messages with the Wasm code of `build/wasm/decoder.ts`.

import { create, type DescField, type DescMessage } from "@bufbuild/protobuf";

import type { DirectDecoder } from "../decode.js";
import { isWrittenHere } from "../encode.js";
import { shortcuts } from "../shortcuts.js";
import { interned, isUsualField, planOfField } from "./fields.js";
import { Slot, mailbox } from "./mailbox.js";

const plans = new Map<DescMessage, unknown[]>();

/** Protobuf-ES has some integers as texts, and keeps the unknown values of a closed enum elsewhere. */
function isDecodedHere(field: DescField): boolean {
  const isIntegerAsText = "longAsString" in field && field.longAsString;
  return isUsualField(field) && !isIntegerAsText && field.enum?.open !== false;
}

function planOf(type: DescMessage): unknown[] {
  const known = plans.get(type);
  if (known) {
    return known;
  }
  const plan: unknown[] = [create(type)];
  // Before its fields, because a message may contain itself.
  plans.set(type, plan);
  for (const field of type.fields.filter(isDecodedHere).sort((a, b) => a.number - b.number)) {
    const key = interned((field.oneof ?? field).localName);
    const choice = field.oneof && { case: field.localName, value: 0 };
    plan.push([...planOfField(field, planOf), key, choice]);
  }
  return plan;
}

/** Makes the plans of these messages, and returns a function that decodes them. */
export function decoderFor(types: DescMessage[]): DirectDecoder {
  types.filter(isWrittenHere).forEach(planOf);
  return (type, bytes) => {
    const plan = plans.get(type);
    const message = plan && shortcuts.decode(bytes, plan);
    return mailbox[Slot.isDecoded] ? message : undefined;
  };
}
