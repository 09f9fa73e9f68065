// The parts of telegraft.v1, grpc.health.v1 and google.rpc that the library uses.

import { create, createFileRegistry, type DescMessage, fromBinary, toBinary } from "@bufbuild/protobuf";
import {
  FieldDescriptorProto_Label as Label,
  FieldDescriptorProto_Type as Type,
  FileDescriptorSetSchema,
} from "@bufbuild/protobuf/wkt";

/** The fields of each message, numbered from 1 unless `=` gives a number. `[]` marks a repeated field. */
const MESSAGES = {
  WriteCall:
    "machine:string method:string payload:bytes client_id:string request_id:uint64 expires_index:uint64 origin:string=100",
  ReadCall: "machine:string method:string payload:bytes consistency:int32 min_index:uint64 origin:string=100",
  CallReply: "payload:bytes index:uint64 origin:string=100",
  LocateMachine: "machine:string",
  MachineLocation: "index:uint64 leader:string origin:string=100 principal:string=101",
  StreamCall: "id:uint64 timeout_ms:uint32 write:WriteCall read:ReadCall",
  StreamReply: "id:uint64 reply:CallReply failure:CallFailure",
  CallFailure: "code:int32 message:string details:bytes",
  WatchEvents: "machine:string topics:string[] after:string prefixes:string[] method:string request:bytes",
  Event: "position:string topic:string payload:bytes time_us:uint64 origin:string",
  LiveReads: "machine:string reads:LiveRead[] min_index:uint64 origin:string",
  LiveRead: "method:string payload:bytes digest:bytes",
  LiveResults: "index:uint64 results:LiveResult[] origin:string",
  LiveResult: "read:uint32 digest:bytes payload:bytes failure:CallFailure",
  SocketRequest: "id:uint64 path:string headers:Pair[] body:bytes end:bool cancel:bool",
  SocketResponse: "id:uint64 status:uint32 headers:Pair[] body:bytes end:bool",
  Status: "code:int32 message:string details:Any[]",
  Any: "type_url:string value:bytes",
  ErrorInfo: "reason:string domain:string metadata:Pair[]",
  Pair: "key:string value:string",
  RetryInfo: "retry_delay:Duration",
  Duration: "seconds:int64 nanos:int32",
};

interface Addressed {
  machine: string;
  method: string;
  payload: Uint8Array;
  origin: string;
}

export type Call =
  | { write: Addressed & { clientId: string; requestId: bigint; expiresIndex: bigint }; read?: never }
  | { read: Addressed & { consistency: number; minIndex: bigint }; write?: never };

export interface WatchEvents {
  machine: string;
  after: string;
  topics?: string[];
  prefixes?: string[];
  method?: string;
  request?: Uint8Array;
}

/** An event of `Client.watch`. */
export interface Event {
  position: string;
  topic: string;
  payload: Uint8Array;
  /** The time of its entry, in microseconds since the Unix epoch. */
  timeUs: bigint;
  /** Only in the first message of a stream, which the library does not yield. */
  origin?: string;
}

export interface LiveReads {
  machine: string;
  reads: { method: string; payload: Uint8Array; digest?: Uint8Array }[];
  minIndex: bigint;
  origin: string;
}

export interface LiveResults {
  index: bigint;
  results: LiveResult[];
  origin: string;
}

export interface LiveResult {
  read: number;
  digest: Uint8Array;
  payload: Uint8Array;
  failure?: CallFailure;
}

export interface CallFailure {
  code: number;
  message: string;
  details: Uint8Array;
}

interface Pair {
  key: string;
  value: string;
}

export interface Messages {
  CallReply: { payload: Uint8Array; index: bigint; origin: string };
  MachineLocation: { index: bigint; leader: string; origin: string; principal: string };
  StreamReply: { id: bigint; reply?: CallReply; failure?: CallFailure };
  SocketRequest: { id: bigint; path?: string; headers?: Pair[]; body?: Uint8Array; end?: boolean; cancel?: boolean };
  SocketResponse: { id: bigint; status: number; headers: Pair[]; body: Uint8Array; end: boolean };
  Status: { details: { typeUrl: string; value: Uint8Array }[] };
  ErrorInfo: { reason: string; domain: string; metadata: Pair[] };
  RetryInfo: { retryDelay?: { seconds: bigint; nanos: number } };
}

export type CallReply = Messages["CallReply"];

function field(described: string, position: number) {
  const [text, number = position + 1] = described.split("=");
  const [name, kind] = text.replace("[]", "").split(":");
  return {
    name,
    jsonName: name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase()),
    number: Number(number),
    label: text.endsWith("[]") ? Label.REPEATED : Label.OPTIONAL,
    ...(kind in MESSAGES
      ? { type: Type.MESSAGE, typeName: `.telegraft.v1.${kind}` }
      : { type: Type[kind.toUpperCase() as keyof typeof Type] }),
  };
}

function method(name: string, input: string, output: string, streams = false) {
  const [inputType, outputType] = [`.telegraft.v1.${input}`, `.telegraft.v1.${output}`];
  return { name, inputType, outputType, clientStreaming: streams, serverStreaming: streams };
}

const file = {
  name: "wire.proto",
  package: "telegraft.v1",
  syntax: "proto3",
  messageType: Object.entries(MESSAGES).map(([name, fields]) => ({ name, field: fields.split(" ").map(field) })),
  service: [
    {
      name: "Telegraft",
      method: [
        method("Locate", "LocateMachine", "MachineLocation"),
        method("ClientRequest", "WriteCall", "CallReply"),
        method("ClientQuery", "ReadCall", "CallReply"),
        method("ClientStream", "StreamCall", "StreamReply", true),
      ],
    },
    {
      name: "Events",
      method: [
        { ...method("Watch", "WatchEvents", "Event"), serverStreaming: true },
        { ...method("Live", "LiveReads", "LiveResults"), serverStreaming: true },
      ],
    },
  ],
};

const health = {
  name: "health.proto",
  package: "grpc.health.v1",
  syntax: "proto3",
  messageType: [{ name: "Empty" }],
  service: [
    { name: "Health", method: [{ name: "Check", inputType: ".grpc.health.v1.Empty", outputType: ".grpc.health.v1.Empty" }] },
  ],
};

const registry = createFileRegistry(create(FileDescriptorSetSchema, { file: [file, health] }));

export const methods = registry.getService("telegraft.v1.Telegraft")!.method;
export const healthCheck = registry.getService("grpc.health.v1.Health")!.method.check;
export const eventMethods = registry.getService("telegraft.v1.Events")!.method;

export function encode<Name extends keyof Messages>(name: Name, message: Messages[Name]): Uint8Array<ArrayBuffer> {
  const schema = registry.getMessage(`telegraft.v1.${name}`) as DescMessage;
  return toBinary(schema, create(schema, message));
}

export function decode<Name extends keyof Messages>(name: Name, bytes: Uint8Array): Messages[Name] {
  return fromBinary(registry.getMessage(`telegraft.v1.${name}`) as DescMessage, bytes) as unknown as Messages[Name];
}
