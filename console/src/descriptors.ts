// A module's methods, and its messages for people, from the descriptors that it brings.

import { createFileRegistry, fromBinary, ScalarType, toJson } from "@bufbuild/protobuf";
import type { DescMessage, DescMethod, Registry } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema, MethodOptions_IdempotencyLevel } from "@bufbuild/protobuf/wkt";

import { Chat } from "../generated/chat/v1/chat_pb";
import { Modules, type ModuleInfo } from "../generated/telegraft/v1/telegraft_pb";
import { isFailure, nameOf } from "./connect";
import { textOrHex } from "./format";
import { ask } from "./session";
import { useLoad } from "./store";

export class Service {
  readonly registry: Registry;
  readonly methods: DescMethod[];

  constructor(descriptors: Uint8Array = new Uint8Array()) {
    this.registry = createFileRegistry(fromBinary(FileDescriptorSetSchema, descriptors));
    this.methods = [...this.registry].flatMap((type) => (type.kind === "service" ? type.methods : []));
  }

  method(name: string) {
    return this.methods.find((method) => nameOf(method) === name);
  }

  isChat() {
    return !!this.method(nameOf(Chat.method.subscribe));
  }

  /** A message as JSON; as text or in hexadecimal if it does not have this type. */
  show(type: DescMessage | undefined, data: Uint8Array, indent?: number) {
    try {
      if (type) return JSON.stringify(toJson(type, fromBinary(type, data), { registry: this.registry }), null, indent);
    } catch {
      // It may come from another module, or be cut off.
    }
    return textOrHex(data);
  }
}

const hasText = (message: DescMessage, name: string): boolean =>
  message.fields.some(
    (field) => field.name === name && field.fieldKind === "scalar" && field.scalar === ScalarType.STRING,
  );

export function kindOf(method: DescMethod) {
  const hasPositions = hasText(method.input, "after") && hasText(method.output, "position");
  if (method.methodKind === "server_streaming" && hasPositions) return "subscription";
  if (method.methodKind !== "unary") return "stream";
  return method.idempotency === MethodOptions_IdempotencyLevel.NO_SIDE_EFFECTS ? "read" : "write";
}

export interface Active {
  module?: ModuleInfo;
  service: Service;
}

/** A machine's active module. It is the same object until another one is activated. */
export function useActive(machine: string) {
  async function load(before?: Active): Promise<Active> {
    try {
      const { module, service } = await ask(Modules.method.describe, { machine });
      return before && before.module?.activatedIndex === module?.activatedIndex
        ? before
        : { module, service: new Service(service) };
    } catch (error) {
      if (isFailure(error, "failed_precondition", "not_found") && error.reason === "NO_MODULE")
        return { service: new Service() };
      throw error;
    }
  }
  return useLoad(load, [machine], 5000);
}
