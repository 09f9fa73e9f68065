// Encodes messages with the Wasm code of `build/wasm/encoder.ts`, which takes a tenth of the fuel that any JavaScript would.

import type { DescField, DescMessage, DescOneof } from "@bufbuild/protobuf";

import { isWrittenHere, membersInOrder } from "../encode.js";
import { shortcuts } from "../shortcuts.js";
import { interned, isUsualField, planOfField } from "./fields.js";
import { Kind, Mode } from "./mailbox.js";

const plans = new Map<DescMessage, object>();

function planOfMember(member: DescField | DescOneof): unknown[] {
  if (member.kind === "oneof") {
    const cases = member.fields.map((field) => ({ case: interned(field.localName), value: planOfMember(field) }));
    return [0, Kind.oneof, Mode.explicit, [...cases, { case: undefined }]];
  }
  if (!isUsualField(member)) {
    return [0, Kind.other, member.fieldKind === "list" ? Mode.list : Mode.explicit, 0];
  }
  return planOfField(member, planOf);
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
    const plan = plans.get(type);
    return plan && shortcuts.encode(fields, plan);
  };
}
