// Calls that wait, and failures with any code and with details. Only a module whose bundle has this file imports `replies` from the
// host: see `build/bundle.ts`.

import { BinaryReader } from "@bufbuild/protobuf/wire";

import type { Context } from "./context.js";
import type { Declared } from "./declared/v.js";
import { encode } from "./encode.js";
import { Failure, NOT_YET, STATUS_CODES, STATUS_MARK, UsageError, type Code, type StatusCode, type StatusDetail } from "./failure.js";
import { running } from "./module.js";
import type { Store } from "./store.js";
import { byteLength } from "./utf8.js";

// The host's limits: see `replies` in `wit/machine.wit`.
const REQUEST_BYTES_MAX = 2048;
const DETAILS_MAX = 16;
const DETAILS_BYTES_MAX = 2048;

/** The number of the field `domain` in `google.rpc.ErrorInfo`. */
const DOMAIN_FIELD = 2;

type DeclaredDetail = Declared<unknown, unknown, "message">;

/** Any of the fields of a message, at any depth. */
type SomeFields<Value> = Value extends bigint | number
  ? Value | bigint | number
  : Value extends Uint8Array | string | boolean | undefined
    ? Value
    : { [Key in keyof Value]?: SomeFields<Value[Key]> | null };

/** Ends a read without an answer. The host runs the read again when its data changes, until it answers. Write `return wait(store)`. */
export function wait(store: Store): never {
  const { method } = running;
  if (!method?.isQuery || method.runsInSteps) {
    throw new UsageError("only a unary read can wait: a write calls answerWith, and a stream polls");
  }
  store.hostReplies().wait();
  throw NOT_YET;
}

/**
 * Commits this write, and gives its client the answer of a read, which may wait. `read` is a function in the module's `queries`,
 * whose reply is the same message as the write's. Write `return answerWith(…)`: the value stands in for the reply, and has no fields.
 */
export function answerWith<Request, Reply>(
  store: Store,
  read: (store: never, context: Context, request: Request) => Reply,
  request: NoInfer<SomeFields<Request>>,
): Reply {
  const { module, context, method: write } = running;
  if (!module || !write || write.isQuery || write.runsInSteps || context?.caller().machine !== undefined) {
    throw new UsageError("only a client's unary write can answer with a read");
  }
  const reads = module.methods().filter((it) => it.handler === (read as unknown) && it.isQuery && !it.isStream);
  if (reads.length === 0) {
    throw new UsageError("answerWith takes the function of a unary read in the module's `queries`");
  }
  const method = reads.find(({ output }) => output === write.output);
  if (!method) {
    const replies = `${write.name} replies with ${write.output.name}, but ${reads[0].name} with ${reads[0].output.name}`;
    throw new UsageError(`${replies}: declare the same message as the reply of both`);
  }
  const bytes = encode(method.input, request ?? {});
  if (bytes.length > REQUEST_BYTES_MAX) {
    throw new UsageError(`the request for ${method.name} has over ${REQUEST_BYTES_MAX} bytes`);
  }
  store.hostReplies().answerWith(method.path, bytes);
  return {} as Reply;
}

/** The full name of a message that `v.message` has declared in the running module. */
function fullNameOf({ $shape }: DeclaredDetail): string {
  const prefix = running.module?.methods()[0].path.replace(/[^.]*$/, "") ?? "";
  return prefix + ($shape.name ?? "without a name");
}

function encodedDetail(typeName: string, fields: unknown): Uint8Array {
  if (!running.module) {
    throw new UsageError("the fields of a detail can be encoded only inside a method's function");
  }
  const type = running.module.registry.getMessage(typeName);
  if (!type) {
    throw new UsageError(`the service has no message ${typeName}: add it to the .proto file, or to \`details\` in \`new Module({ … })\``);
  }
  return encode(type, fields);
}

/** Whether a client would take this detail for the host's own. */
function imitatesHost({ typeUrl, value }: StatusDetail): boolean {
  if (!typeUrl.endsWith("google.rpc.ErrorInfo")) {
    return false;
  }
  const reader = new BinaryReader(value);
  let domain = "";
  while (reader.pos < reader.len) {
    const [number, wireType] = reader.tag();
    if (number === DOMAIN_FIELD) {
      domain = reader.string();
    } else {
      reader.skip(wireType, number);
    }
  }
  return domain === "telegraft";
}

// A subclass cannot widen the type of `code`. With a type parameter, `instanceof Failure` would make `code` an `any`.
const FailureWithAnyCode: new (code: Code, message: string) => Error & { code: StatusCode } = Failure;

/** A `Failure` with any gRPC code, and perhaps with details. */
export class Status extends FailureWithAnyCode {
  readonly details: StatusDetail[] = [];

  constructor(code: StatusCode, message: string) {
    super("INTERNAL", message);
    if (STATUS_CODES.indexOf(code) < 1) {
      throw new RangeError(`${code} is not a code of a failure; use one of ${STATUS_CODES.slice(1).join(", ")}`);
    }
    this.name = "Status";
    this.code = code;
    Object.defineProperty(this, STATUS_MARK, { value: true });
  }

  /**
   * Adds a message to the status, and returns the status. `type` is one of the module's `details`, a message's full name, or a type
   * URL. For a message that the service lacks, `fields` are its encoded bytes.
   */
  withDetail<Type extends DeclaredDetail | string>(type: Type, fields: Type extends Declared<unknown, infer Given> ? Given : object): this {
    const name = typeof type === "string" ? type.toWellFormed() : fullNameOf(type);
    const typeUrl = name.includes("/") ? name : `type.googleapis.com/${name}`;
    const value = fields instanceof Uint8Array ? fields : encodedDetail(name.slice(name.lastIndexOf("/") + 1), fields);
    const details = [...this.details, { typeUrl, value }];
    const bytes = details.reduce((sum, detail) => sum + byteLength(detail.typeUrl) + detail.value.length, 0);
    if (details.length > DETAILS_MAX || bytes > DETAILS_BYTES_MAX) {
      throw new UsageError(`a status has at most ${DETAILS_MAX} details, with ${DETAILS_BYTES_MAX} bytes in all`);
    }
    if (imitatesHost({ typeUrl, value })) {
      throw new UsageError("only a host's own ErrorInfo has the domain telegraft: choose another domain");
    }
    this.details.push({ typeUrl, value });
    return this;
  }
}
