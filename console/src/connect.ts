// Calls to one host, in the Connect protocol with binary messages (docs/clients/http.md), over its WebSocket.

import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import type { DescMessage, DescMethod, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { base64Decode } from "@bufbuild/protobuf/wire";

import { Tunnel } from "../generated/client/tunnel";

export type Method<I extends DescMessage, O extends DescMessage> = DescMethod & { input: I; output: O };

export interface Target {
  /** A host's client address. */
  address: string;
  token: string;
  /** The machine, for a call on a module's own path. */
  machine?: string;
  timeoutMs?: number;
  signal?: AbortSignal;
}

/** How long after its deadline a call waits for the host to say so. */
const GRACE_MS = 1500;
const HEAD_BYTES = 5;
const END_OF_STREAM = 2;
const STREAM = "application/connect+proto";

/** The reasons with which a machine refuses a call. The code may then be the module's choice. */
export const REJECTIONS = ["REJECTED", "CHECK_FAILED"];

/** A detail that a module has added to its failure. */
interface ModuleDetail {
  type: string;
  value: Uint8Array;
}

/** A failed call. Its code is one of Connect's, or "unreachable" if no answer came. */
export class CallError extends Error {
  constructor(
    readonly code: string,
    message: string,
    readonly reason = "",
    readonly metadata: Record<string, string> = {},
    readonly details: ModuleDetail[] = [],
  ) {
    super(message);
  }
}

export const isFailure = (error: unknown, ...codes: string[]): error is CallError =>
  error instanceof CallError && codes.includes(error.code);

interface WireError {
  code: string;
  message: string;
  details?: { type: string; value: string; debug?: { reason?: string; metadata?: Record<string, string> } }[];
}

function refusal({ code, message, details }: WireError) {
  const info = details?.find((detail) => detail.type === "google.rpc.ErrorInfo")?.debug;
  // The module's details follow the host's `ErrorInfo`.
  const ofModule = REJECTIONS.includes(info?.reason ?? "") ? (details ?? []).slice(1) : [];
  const decoded = ofModule.map(({ type, value }) => ({ type, value: base64Decode(value) }));
  return new CallError(code, message, info?.reason, info?.metadata, decoded);
}

const unreachable = ({ address }: Target) => new CallError("unreachable", `${address} does not answer`);

export const originOf = (address: string) => `${location.protocol}//${address}`;
export const nameOf = (method: DescMethod) => `${method.parent.typeName}/${method.name}`;

function headers({ token, machine, timeoutMs }: Target, contentType: string): Record<string, string> {
  return {
    "content-type": contentType,
    ...(token && { authorization: `Bearer ${token}` }),
    ...(machine && { "telegraft-machine": machine }),
    ...(timeoutMs && { "connect-timeout-ms": String(timeoutMs) }),
  };
}

/** Runs a step of a call. Whatever fails without a refusal counts as a host that does not answer. */
async function reaching<T>(target: Target, step: Promise<T>): Promise<T> {
  try {
    return await step;
  } catch {
    target.signal?.throwIfAborted();
    throw unreachable(target);
  }
}

const tunnels = new Map<string, Tunnel>();

function tunnelTo(address: string) {
  if (!tunnels.has(address)) tunnels.set(address, Tunnel.acquire(originOf(address)));
  return tunnels.get(address)!;
}

async function post(target: Target, method: DescMethod, contentType: string, body: BodyInit) {
  const signals = [target.signal, target.timeoutMs && AbortSignal.timeout(target.timeoutMs + GRACE_MS)];
  const signal = AbortSignal.any(signals.filter((one) => one instanceof AbortSignal));
  const request = { method: "POST", headers: headers(target, contentType), body, signal };
  const response = await reaching(
    target,
    tunnelTo(target.address).fetch(`${originOf(target.address)}/${nameOf(method)}`, request),
  );
  if (!response.ok) throw refusal(await reaching(target, response.json()));
  return response;
}

export const encode = <I extends DescMessage>(schema: I, message: MessageInitShape<I>) =>
  toBinary(schema, create(schema, message));

export async function unary<I extends DescMessage, O extends DescMessage>(
  target: Target,
  method: Method<I, O>,
  request: MessageInitShape<I>,
): Promise<MessageShape<O>> {
  const response = await post(target, method, "application/proto", encode<I>(method.input, request));
  return fromBinary<O>(method.output, new Uint8Array(await reaching(target, response.arrayBuffer())));
}

/** A browser cannot stream a request, so all of its messages are in one body. */
function enveloped<I extends DescMessage>(schema: I, requests: MessageInitShape<I>[]) {
  const parts = requests.flatMap((request) => {
    const [head, message] = [new DataView(new ArrayBuffer(HEAD_BYTES)), encode(schema, request)];
    head.setUint32(1, message.length);
    return [head.buffer, message];
  });
  return new Blob(parts);
}

async function* replies<O extends DescMessage>(target: Target, schema: O, body: ReadableStream<Uint8Array>) {
  const reader = body.getReader();
  let buffer = new Uint8Array();
  try {
    for (;;) {
      const length = buffer.length < HEAD_BYTES ? 0 : new DataView(buffer.buffer, buffer.byteOffset).getUint32(1);
      if (buffer.length < HEAD_BYTES + length) {
        const { value } = await reaching(target, reader.read());
        if (!value) throw unreachable(target);
        const longer = new Uint8Array(buffer.length + value.length);
        longer.set(buffer);
        longer.set(value, buffer.length);
        buffer = longer;
        continue;
      }
      const message = buffer.slice(HEAD_BYTES, HEAD_BYTES + length);
      if (buffer[0] === END_OF_STREAM) {
        const { error } = JSON.parse(new TextDecoder().decode(message));
        if (error) throw refusal(error);
        return;
      }
      buffer = buffer.subarray(HEAD_BYTES + length);
      yield fromBinary(schema, message);
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}

export async function* stream<I extends DescMessage, O extends DescMessage>(
  target: Target,
  method: Method<I, O>,
  requests: MessageInitShape<I>[],
) {
  const response = await post(target, method, STREAM, enveloped<I>(method.input, requests));
  yield* replies<O>(target, method.output, response.body!);
}

/** Sends a stream that has one reply, and reports the part that has been sent, which needs a request of its own. */
export async function upload<I extends DescMessage, O extends DescMessage>(
  target: Target,
  method: Method<I, O>,
  requests: MessageInitShape<I>[],
  onProgress: (part: number) => void,
): Promise<MessageShape<O>> {
  const request = new XMLHttpRequest();
  request.open("POST", `${originOf(target.address)}/${nameOf(method)}`);
  request.responseType = "blob";
  request.timeout = target.timeoutMs ? target.timeoutMs + GRACE_MS : 0;
  for (const [name, value] of Object.entries(headers(target, STREAM))) request.setRequestHeader(name, value);
  request.upload.onprogress = ({ loaded, total }) => onProgress(loaded / total);
  await new Promise((ended) => {
    request.onloadend = ended;
    request.send(enveloped<I>(method.input, requests));
  });
  const body: Blob | null = request.response;
  if (!body) throw unreachable(target);
  if (request.status !== 200) throw refusal(await reaching(target, new Response(body).json()));
  let last;
  for await (const reply of replies<O>(target, method.output, body.stream())) last = reply;
  if (!last) throw unreachable(target);
  return last as MessageShape<O>;
}
