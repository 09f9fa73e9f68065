// Runs a module in Node.js, without Wasm and without a cluster: its real dispatch, and its statements on a host's own store.

import { fromBinary } from "@bufbuild/protobuf";

import { mix, withHyphens } from "./context.js";
import { CallResultSchema } from "./descriptors.js";
import { withEntrySources } from "./entry.js";
import { isStatus } from "./failure.js";
import { AlarmSchema, Caller, Context, Failure, ON_ALARM, ON_RESULT, Status, encode, type CallError, type Method } from "./index.js";
import { ON_STREAM, type AnyModule } from "./module.js";
import { OpenStream, WaitingCall, type Observer } from "./native/calls.js";
import { withModuleGlobals } from "./native/globals.js";
import { MemoryStore, type Emitted, type PendingAlarm } from "./native/store.js";
import { saveVariables } from "./native/variables.js";
import type { Port } from "./network.js";
import { ServerRequest, failed, responded, type Outgoing, type Pending, type Retried, type ServerResponse } from "./pending.js";
import { contentOfCallback, type Outcome } from "./results.js";
import { RECHECK } from "./store.js";
import type { CallName, CallReply, CallRequest, Fields, MethodName, Output, Reply, Request, Service } from "./types.js";

export { useProgram } from "./native/process.js";
export { Network, type Server } from "./network.js";
export { MemoryStore };
export type { OpenStream, PendingAlarm, ServerRequest, ServerResponse, WaitingCall };

// As on a host: the pause after the first failure of an alarm or a handler, which doubles with each further one, and the number of
// failures after which it is parked.
const FIRST_PAUSE_US = 1_000_000n;
const ATTEMPTS_MAX = 10;

type Positioned = Emitted & { position: string };

/** What the function of a subscription has returned. */
type Selected = Record<"keys" | "prefixes", string[]>;

/** An HTTP call that has not ended. */
export type PendingRequest = Pending & ServerRequest;

/** A call of a machine that has not ended. `method` is the full name. */
export type PendingWrite<S extends Service = Service, Name extends CallName<S> = CallName<S>> = Pending & {
  machine: string;
  method: string;
  request: CallRequest<S, Name>;
};

/** A subscription to a streaming method; see `Machine.subscribe`. */
export class Subscriber<S extends Service, Name extends MethodName<S>> {
  #method;
  #readSelection;
  #topics = new Set<string>();
  #prefixes: string[] = [];
  #emitted;
  #after;
  #rejection: Failure | undefined;

  constructor(method: Method<S, Name>, readSelection: () => Selected, emitted: Positioned[], after: string) {
    this.#method = method;
    this.#readSelection = readSelection;
    this.#emitted = emitted;
    this.#after = after;
    this.#select();
  }

  /**
   * The messages that the subscriber has not had yet, each with its `position`. If a `recheck` has ended the subscription, and no
   * message from before that is left, throws the `Failure`.
   */
  receive(): Output<S, Name>[] {
    const messages: Output<S, Name>[] = [];
    for (const { position, topic, payload, other, isFollowed } of this.#ahead()) {
      this.#after = position;
      if (this.#rejection || !this.#selects(topic)) {
        continue;
      }
      if (other === RECHECK && !isFollowed) {
        this.#recheck();
      } else if (other) {
        this.#topics[isFollowed ? "add" : "delete"](other);
      } else {
        messages.push({ ...fromBinary(this.#method.output, payload!), position } as unknown as Output<S, Name>);
      }
    }
    if (this.#rejection && messages.length === 0) {
      throw this.#rejection;
    }
    return messages;
  }

  #select(): void {
    const { keys, prefixes } = this.#readSelection();
    this.#topics = new Set(keys.map((key) => this.#method.topic(key)));
    this.#prefixes = prefixes.map((prefix) => this.#method.topic(prefix));
    // The selection is the newest one, so undo its changes since the position.
    for (const { topic, other, isFollowed } of this.#ahead().reverse()) {
      if (other && other !== RECHECK && this.#selects(topic)) {
        this.#topics[isFollowed ? "delete" : "add"](other);
      }
    }
  }

  #recheck(): void {
    try {
      this.#select();
    } catch (failure) {
      this.#rejection = failure as Failure;
    }
  }

  #ahead(): Positioned[] {
    const numbers = (position: string) => position.split(".").map(Number);
    const [index, number = Infinity] = numbers(this.#after);
    const isAhead = ([entry, within]: number[]) => entry > index || (entry === index && within > number);
    return this.#emitted.filter(({ position }) => isAhead(numbers(position)));
  }

  #selects(topic: string): boolean {
    return this.#topics.has(topic) || this.#prefixes.some((prefix) => topic.startsWith(prefix));
  }
}

/** Applies entries to a module, one after the other. Time and entropy depend only on the entry's index, and on the name in a `Network`. */
export class Machine<S extends Service = Service> {
  module: AnyModule<S>;
  store: MemoryStore;
  index = 0n;
  timeUs = 1_700_000_000_000_000n;
  caller: Caller | undefined;
  #emitted: Positioned[] = [];
  /** Follows from the machine's name. */
  #salt = 0n;
  /** The calls that wait, and the open streams. */
  readonly #observers = new Set<Observer>();

  /** For `Network`. */
  readonly port: Port = {
    name: (name) => (this.#salt = Buffer.from(name).reduce((salt, byte) => mix(salt ^ BigInt(byte)), 1n)),
    timeUs: () => this.timeUs,
    calls: () => [...this.store.calls.values()],
    key: (id) => withHyphens([mix(this.#salt ^ mix(id)), id].map((half) => half.toString(16).padStart(16, "0")).join("")),
    dueUs: () => this.#next()?.dueUs,
    advanceTo: (timeUs) => this.#advanceTo(timeUs),
    receive: (machine, roles, path, request) => {
      try {
        return { reply: this.#write(() => this.module.apply(this.store, this.#context(new Caller({ machine, roles })), path, request)) };
      } catch (failure) {
        return failed((failure as Failure).code, (failure as Failure).message, false);
      }
    },
    finish: (id, outcome) => void this.#finish(id, outcome),
  };

  /** A machine at the module's schema, perhaps with `{ settings }`. Pass the `store` of another module's machine to test an upgrade. */
  constructor(module: AnyModule<S>, from: MemoryStore | { settings?: Record<string, string> } = {}) {
    this.module = module;
    this.store = "database" in from ? from : new MemoryStore();
    if (!("database" in from)) {
      this.store.settings = new Map(Object.entries(from.settings ?? {}));
      this.store.servingSinceUs = this.timeUs;
      this.upgrade(undefined);
    }
  }

  /** Changes a setting; undefined removes it. */
  set(name: string, value: string | undefined): void {
    if (value === undefined) {
      this.store.settings.delete(name);
    } else {
      this.store.settings.set(name, value);
    }
    this.#notifyObservers();
  }

  /** Adds a file that a write can attach, and returns its id. Its link will be `/files/` and that id. The uploader is by default the caller. */
  upload(file: { name?: string; contentType?: string; content?: string | Uint8Array; uploader?: string } = {}): string {
    const { name = "file", contentType = "application/octet-stream", content = "", uploader = this.caller?.principal ?? "" } = file;
    return this.store.upload(name, contentType, Buffer.from(content), uploader);
  }

  /** Activates the module on a store of this schema (undefined: an empty one). */
  upgrade(fromSchema?: number): void {
    this.index += 1n;
    this.#enter("migration", () => this.module.init(this.store, this.#context(), fromSchema));
  }

  /** Rolls back to a version of the module with this schema. */
  downgrade(toSchema: number): void {
    this.index += 1n;
    this.#enter("migration", () => this.module.downgrade(this.store, this.#context(), toSchema));
  }

  /** Sets the `Caller` of the following writes and reads, and returns the machine. At first it is anonymous. */
  callAs(caller: Caller | undefined): this {
    this.caller = caller;
    return this;
  }

  /** Applies one command, named as in the .proto ("CreatePoll"), and returns the reply. Throws `Failure`, also if the call waits. */
  apply<Name extends MethodName<S>>(method: Name, fields?: Fields<S, Request<S, Name>>): Reply<S, Name> {
    return answered(method, this.#commit(method, fields)());
  }

  /** Starts a write or a read that may wait. The read runs again after each write, until it answers. Throws the `Failure` of a write. */
  start<Name extends MethodName<S>>(method: Name, fields?: Fields<S, Request<S, Name>>): WaitingCall<Reply<S, Name>> {
    const { caller } = this;
    const { isQuery, input } = this.#unary(method);
    const request = encode(input, fields ?? {});
    return new WaitingCall(isQuery ? () => this.#tryRead(method, request, caller) : this.#commit(method, fields), this.#observers);
  }

  /** Applies a write. Returns a function that gives its answer, or undefined while the read with which it answers waits. */
  #commit<Name extends MethodName<S>>(method: Name, fields: unknown): () => Reply<S, Name> | undefined {
    const { caller } = this;
    const request = encode(this.#unary(method).input, fields ?? {});
    const { reply, read } = this.#write(() => ({ reply: this.#call("apply", method, request, caller), read: this.store.answeringRead }));
    return read ? () => this.#tryRead(read.path as Name, read.request, caller) : () => reply;
  }

  #unary<Name extends MethodName<S>>(name: Name): Method<S, Name> {
    const method = this.module.method(name);
    if (method.runsInSteps) {
      throw new Error(`${name} is a stream: call it with machine.open`);
    }
    return method;
  }

  /** Opens a stream that is not a subscription. If the method does not stream its requests, this sends its one request. */
  open<Name extends MethodName<S>>(name: Name, fields?: Fields<S, Request<S, Name>>): OpenStream<Fields<S, Request<S, Name>>, Output<S, Name>> {
    const { caller } = this;
    const method = this.module.method(name);
    if (!method.runsInSteps) {
      throw new Error(`${name} is ${method.isStream ? "a subscription: call it with machine.subscribe" : "not a stream"}`);
    }
    const run = (step: Uint8Array, isRead: boolean): Uint8Array =>
      isRead
        ? this.store.read(this.#readContext(), () => asModule(() => this.#exchange("read", ON_STREAM, step, caller)))
        : this.#write(() => this.#exchange("apply", ON_STREAM, step, caller));
    const stream = new OpenStream<unknown, Output<S, Name>>(method as unknown as Method, run, this.#observers);
    if (fields !== undefined || !method.streamsRequests) {
      stream.send(fields);
    }
    return stream;
  }

  /** The details of a `Status`, as messages with their `$typeName`. One whose type the service lacks stays `{ typeUrl, value }`. */
  detailsOf(failure: unknown): Record<string, unknown>[] {
    return (isStatus(failure) ? failure.details : []).map((detail) => {
      const type = this.module.registry.getMessage(detail.typeUrl.split("/").at(-1)!);
      return { ...(type ? fromBinary(type, detail.value) : detail) };
    });
  }

  /**
   * Lets time pass without service, and then resumes it: see `continuity.servingSinceUs`. Waiting calls and streams end with
   * UNAVAILABLE. The alarms that have become due fire late, in the next `advance`.
   */
  outage(seconds: number): void {
    this.index += 1n;
    this.timeUs += BigInt(Math.round(seconds * 1_000_000));
    this.store.servingSinceUs = this.timeUs;
    const failure = new Status("UNAVAILABLE", "the machine has stopped serving");
    [...this.#observers].forEach((observer) => observer.onBreak(failure));
  }

  /** Like an `outage` that ends with the restore of a backup of the present data: `continuity.generation` grows. */
  restore(seconds = 0): void {
    this.outage(seconds);
    const timeMs = this.timeUs / 1000n;
    this.store.generation = timeMs > this.store.generation ? timeMs : this.store.generation + 1n;
  }

  /** Runs the next entry, at this time if that is later. */
  #write<T>(run: () => T, dueUs = 0n): T {
    this.index += 1n;
    this.timeUs = dueUs > this.timeUs ? dueUs : this.timeUs + 1_000n;
    return this.#enter("write", run);
  }

  /** Answers one query; otherwise as `apply`. */
  read<Name extends MethodName<S>>(method: Name, fields?: Fields<S, Request<S, Name>>): Reply<S, Name> {
    return this.#read(method, fields, this.caller);
  }

  #read<Name extends MethodName<S>>(method: Name, fields: unknown, caller: Caller | undefined): Reply<S, Name> {
    return answered(method, this.#tryRead(method, encode(this.#unary(method).input, fields ?? {}), caller));
  }

  /** Undefined if the read waits. */
  #tryRead<Name extends MethodName<S>>(method: Name, request: Uint8Array, caller: Caller | undefined): Reply<S, Name> | undefined {
    const reply = this.store.read(this.#readContext(), () => asModule(() => this.#call("read", method, request, caller)));
    return this.store.waits ? undefined : reply;
  }

  /**
   * Calls a subscription, and returns a `Subscriber`. It begins after the position in the field `after`; without one, after
   * the newest entry. Throws `Failure`.
   */
  subscribe<Name extends MethodName<S>>(method: Name, fields?: Fields<S, Request<S, Name>>): Subscriber<S, Name> {
    const { caller } = this;
    const readSelection = () => this.#read(method, fields, caller) as unknown as Selected;
    const after = (fields as { after?: string } | undefined)?.after || `${this.index}`;
    return new Subscriber(this.module.method(method), readSelection, this.#emitted, after);
  }

  /** The events of the writes that have succeeded, in their order. */
  events(): { position: string; topic: string; payload: Uint8Array }[] {
    return this.#emitted.flatMap(({ position, topic, payload }) => (payload ? [{ position, topic, payload }] : []));
  }

  /** The alarms that have not fired, the earliest first, the parked ones last. */
  alarms(): PendingAlarm[] {
    const due = ({ dueUs }: PendingAlarm) => dueUs ?? 1n << 64n;
    const byName = (a: PendingAlarm, b: PendingAlarm) => Buffer.compare(Buffer.from(a.name), Buffer.from(b.name));
    return [...this.store.alarms.values()].sort((a, b) => Number(due(a) - due(b)) || byName(a, b));
  }

  /**
   * Lets time pass, and fires the alarms that become due, each in an entry at its time. Alarms fire only here. One that fails is
   * tried again after growing pauses and then parked, as on a host; `alarms` shows its failure. So are the handlers of results.
   */
  advance(seconds: number): void {
    this.#advanceTo(this.timeUs + BigInt(Math.round(seconds * 1_000_000)));
  }

  /** The HTTP calls that have not ended, in their order. */
  requests(): PendingRequest[] {
    return this.port.calls().flatMap((call) => (call.http ? [Object.assign(new ServerRequest(call.http, this.port.key(call.id)), pending(call))] : []));
  }

  /** The calls of machines that have not ended, in their order: all, or those of one method. */
  writes<Name extends CallName<S> = CallName<S>>(method?: Name): PendingWrite<S, Name>[] {
    const wanted = method && this.module.callee(method).path;
    return this.port.calls().flatMap(({ write, ...call }) => {
      if (!write || (wanted && write.path !== wanted)) {
        return [];
      }
      const request = fromBinary(this.module.callee(write.path).input, write.request) as unknown as CallRequest<S, Name>;
      return [{ ...pending(call), machine: write.machine, method: write.path, request }];
    });
  }

  /** Ends an HTTP call with a response, whatever its status. If the handler throws, so does this, and `advance` tries it again. */
  respond({ id }: PendingRequest, response: ServerResponse = {}): void {
    this.#answer(id, responded(response));
  }

  /**
   * Gives the next part of a response to the handler of `httpInParts`: whole events or lines. `respond` then gives it the rest. If
   * the handler throws, so does this, after the call has ended with ABORTED.
   */
  respondInPart({ id }: PendingRequest, body: string | Uint8Array): void {
    this.#applyPart(id, new Uint8Array(Buffer.from(body)), this.store.calls.get(id)?.offset ?? 0);
  }

  /** Breaks off the attempt whose parts the handler has had, as a change of the leader does. The call stays pending. */
  interrupt({ id }: PendingRequest): void {
    this.#applyPart(id, new Uint8Array(), 0);
  }

  #applyPart(id: bigint, part: Uint8Array, offset: number): void {
    const call = this.store.calls.get(id);
    if (!call?.callback || call.outcome || !contentOfCallback(call.callback).inParts) {
      throw new Error(`call ${id} does not wait for parts: it has its result, or was not made with httpInParts`);
    }
    const command = encode(CallResultSchema, { id, ...call.callback, part, offset: BigInt(offset) });
    try {
      this.#write(() => this.module.apply(this.store, this.#context(), ON_RESULT, command));
    } catch (failure) {
      this.#finish(id, failed("ABORTED", "the handler has failed on a part of the response", true));
      throw failure;
    }
    call.offset = offset + part.length;
  }

  /** Ends a call of a machine with a reply; otherwise as `respond`. */
  reply<Name extends CallName<S>>({ id, method }: PendingWrite<S, Name>, fields?: Fields<S, CallReply<S, Name>>): void {
    this.#answer(id, { reply: encode(this.module.callee(method).output, fields ?? {}) });
  }

  /** Ends any call with an error; otherwise as `respond`. */
  fail({ id }: Pending, { code = "UNAVAILABLE", message = "", mayHaveArrived = false }: Partial<CallError> = {}): void {
    this.#answer(id, failed(code, message, mayHaveArrived));
  }

  #answer(id: bigint, outcome: Outcome): void {
    const call = this.store.calls.get(id);
    if (!call || call.outcome) {
      throw new Error(`call ${id} already has its result`);
    }
    const failure = this.#finish(id, outcome);
    if (failure) {
      throw failure;
    }
  }

  /** Applies the result of a call, and returns the failure of its handler. */
  #finish(id: bigint, outcome: Outcome, dueUs?: bigint): Failure | undefined {
    const call = this.store.calls.get(id)!;
    const command = encode(CallResultSchema, { id, ...call.callback, failures: call.failures, offset: BigInt(call.offset ?? 0), ...outcome });
    try {
      this.#write(() => call.callback && this.module.apply(this.store, this.#context(), ON_RESULT, command), dueUs);
      this.store.calls.delete(id);
      return undefined;
    } catch (failure) {
      return Object.assign(call, { outcome }, this.#retried(call, failure)).failure;
    }
  }

  /** The alarm or the result that is due first. */
  #next(): ((PendingAlarm | Outgoing) & { dueUs: bigint }) | undefined {
    const due = [...this.alarms(), ...this.port.calls()].filter((it): it is typeof it & { dueUs: bigint } => it.dueUs !== undefined);
    return due.length > 0 ? due.reduce((first, it) => (it.dueUs < first.dueUs ? it : first)) : undefined;
  }

  #advanceTo(untilUs: bigint): void {
    for (let next = this.#next(); next && next.dueUs <= untilUs; next = this.#next()) {
      if ("id" in next) {
        this.#finish(next.id, next.outcome!, next.dueUs);
      } else {
        this.#fire(next, next.dueUs);
      }
    }
    this.timeUs = untilUs > this.timeUs ? untilUs : this.timeUs;
  }

  #fire(alarm: PendingAlarm, dueUs: bigint): void {
    this.store.alarms.delete(alarm.name);
    const { name, payload, atUs } = alarm;
    const command = encode(AlarmSchema, { name, payload, atUs, failures: alarm.failures });
    try {
      this.#write(() => this.module.apply(this.store, this.#context(), ON_ALARM, command), dueUs);
    } catch (failure) {
      this.store.alarms.set(alarm.name, { ...alarm, ...this.#retried(alarm, failure) });
    }
  }

  #retried({ failures }: Retried, failure: unknown): Retried {
    const dueUs = failures + 1 < ATTEMPTS_MAX ? this.timeUs + (FIRST_PAUSE_US << BigInt(failures)) : undefined;
    return { dueUs, failures: failures + 1, failure: failure as Failure };
  }

  #context(caller?: Caller): Context {
    const entropy: [bigint, bigint] = [BigInt.asUintN(64, this.index * 0x9e3779b97f4a7c15n), this.index ^ this.#salt];
    return new Context(this.index, this.timeUs, entropy, caller);
  }

  /** As on a host, a read does not have the entropy of the newest write. */
  #readContext(caller?: Caller): Context {
    const [high, low] = this.#context().entropy;
    return new Context(this.index, this.timeUs, [BigInt.asUintN(64, ~high), low], caller);
  }

  #call<Name extends MethodName<S>>(answer: "apply" | "read", name: Name, request: Uint8Array, caller: Caller | undefined): Reply<S, Name> {
    const { path, answer: output } = this.module.method(name);
    return fromBinary(output, this.#exchange(answer, path, request, caller)) as Reply<S, Name>;
  }

  #exchange(answer: "apply" | "read", path: string, request: Uint8Array, caller: Caller | undefined): Uint8Array {
    const context = answer === "read" ? this.#readContext(caller) : this.#context(caller);
    const reply = this.module[answer](this.store, context, path, request);
    if (reply.length > this.store.limits.reply_bytes) {
      throw new Failure("RESOURCE_EXHAUSTED", `the reply has ${reply.length} bytes, over the limit reply_bytes of ${this.store.limits.reply_bytes}`);
    }
    return reply;
  }

  /** Runs an entry, and keeps its events and calls if it succeeds. */
  #enter<T>(kind: "write" | "migration", run: () => T): T {
    const reply = this.store.write(this.#context(), () => asModule(run), kind);
    this.#emitted.push(...this.store.emitted.map((emitted, number) => ({ position: `${this.index}.${number}`, ...emitted })));
    this.store.keepCalls(this.timeUs);
    this.#notifyObservers();
    return reply;
  }

  #notifyObservers(): void {
    [...this.#observers].forEach((observer) => observer.onWrite());
  }
}

/** The reply of a call that must not wait. */
function answered<Reply>(method: string, reply: Reply | undefined): Reply {
  if (reply === undefined) {
    throw new Failure("FAILED_PRECONDITION", `${method} has no answer yet: to let a call wait, begin it with machine.start`);
  }
  return reply;
}

/** Runs a call with a host's globals, and undoes what it has written to memory. */
function asModule<T>(run: () => T): T {
  const restoreVariables = saveVariables();
  try {
    return withModuleGlobals(() => withEntrySources(run));
  } finally {
    restoreVariables();
  }
}

function pending({ id, callback, dueUs, failures, failure }: Omit<Outgoing, "http" | "write">): Pending {
  return { id, handler: callback?.handler, value: callback && contentOfCallback(callback).value, dueUs, failures, failure };
}
