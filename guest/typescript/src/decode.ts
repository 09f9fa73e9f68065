// Decodes messages. In the module's engine, `engine/decoder.ts` takes all that have nothing wrong or unusual. The others are left to
// Protobuf-ES, which takes much more fuel.

import { fromBinary, type DescMessage } from "@bufbuild/protobuf";

/** Decodes a message at a lower cost. Returns undefined if it cannot. */
export type DirectDecoder = (type: DescMessage, bytes: Uint8Array) => object | undefined;

let direct: DirectDecoder | undefined;

export function decodeWith(cheaper: DirectDecoder): void {
  direct = cheaper;
}

/** The message with these bytes. Throws if they are malformed. */
export function decode(type: DescMessage, bytes: Uint8Array): object {
  return direct?.(type, bytes) ?? fromBinary(type, bytes);
}
