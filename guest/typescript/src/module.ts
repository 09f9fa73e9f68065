// A module: the dispatch from methods to functions, and its migrations. The functions access the store only through `Store`, so
// they also run natively: `testing.ts` replaces the host.

import type { DescMessage, DescMethod, FileRegistry } from "@bufbuild/protobuf";
import { EmptySchema } from "@bufbuild/protobuf/wkt";

import { BACKFILL_ALARM, Backfill, Backfills } from "./backfills.js";
import type { Context } from "./context.js";
import { declarationOf } from "./declared/methods.js";
import { decode } from "./decode.js";
import { AlarmSchema, LINEARIZABLE_OPTION, SelectionSchema, StreamStepSchema, calleesOf, type Callee } from "./descriptors.js";
import { isLinearizable, isQuery, isStream, methodsOf, registryOf, runsInSteps, withInternal } from "./descriptors.js";
import { encode } from "./encode.js";
import { enter, type Call } from "./entry.js";
import { Failure, NOT_YET, StoreError, UsageError } from "./failure.js";
import { hostRequest, type HttpRequest } from "./http.js";
import { MigrationRecords, checkMigrationNames } from "./migration-records.js";
import { PARTS_HEADER, type HttpPart } from "./parts.js";
import { callbackFor, readResult, type DropResult, type HttpResult, type ResultKind } from "./results.js";
import { END_LOGINS_URL, type Callback, type Store } from "./store.js";
import { STEP_KINDS, StepResponder, checkedStreamFunctions, type AnyStreamFunctions, type StepKind, type StreamStep } from "./streams.js";
import type { CallName, CallRequest, CallResult, HandlerFor, Handlers, ValueFor } from "./types.js";
import type { Alarm, Definition, Description, Fields, Level, MethodName, Migration, MigrationParts, Output, Service } from "./types.js";

/** The method with which the host applies an alarm that fires. Clients cannot call it. */
export const ON_ALARM = "on-alarm";

/** The method with which the host applies the result of a call. Clients cannot call it. */
export const ON_RESULT = "on-result";

/** The method with which the host runs a step of a stream. Clients cannot call it. */
export const ON_STREAM = "on-stream";

/** The call that runs, for `replies.ts`. A migration, an alarm and a handler have no method. */
export const running: { module?: Pick<Module, "registry" | "methods">; context?: Context; method?: Method } = {
  module: undefined,
  context: undefined,
  method: undefined,
};

/** A call that hosts answer themselves. */
const DROP: Callee = { path: "telegraft.v1.Machines/Drop", input: EmptySchema, output: EmptySchema };

/** What the host and tests use of a module, whatever its handlers are. */
export type AnyModule<S extends Service = Service> = Omit<Module<S>, "http" | "httpInParts" | "call" | "dropMachine">;

type AnyHandler = (store: Store, context: Context, request: object) => unknown;

/** A method of a service. A subscription is a query that selects keys; writes emit its messages, each with a key. */
export class Method<S extends Service = Service, Name extends MethodName<S> = MethodName<S>> {
  readonly name: string;
  readonly localName: string;
  readonly service: string;
  /** "Polls/CreatePoll" */
  readonly short: string;
  /** "poll.v1.Polls/CreatePoll" */
  readonly path: string;
  readonly input: DescMessage;
  readonly output: DescMessage;
  /** The descriptor of what the method's function returns. */
  readonly answer: DescMessage;
  /** Whether it is a subscription. */
  readonly isStream: boolean;
  /** Whether it is any other stream. */
  readonly runsInSteps: boolean;
  readonly streamsRequests: boolean;
  readonly streamsReplies: boolean;
  readonly isQuery: boolean;
  /** Its function, unless it runs in steps. */
  handler!: AnyHandler;
  /** Its functions, if it runs in steps. */
  steps: AnyStreamFunctions | undefined;
  /** The name of its function, as `before` sees it. */
  key!: string;
  /** Whether only machines can call it. */
  isInternal = false;

  constructor(method: DescMethod) {
    this.name = method.name;
    this.localName = method.localName;
    this.service = method.parent.name;
    this.short = `${method.parent.name}/${method.name}`;
    this.path = `${method.parent.typeName}/${method.name}`;
    this.input = method.input;
    this.output = method.output;
    this.isStream = isStream(method);
    this.runsInSteps = runsInSteps(method);
    this.streamsRequests = method.proto.clientStreaming;
    this.streamsReplies = method.proto.serverStreaming;
    this.isQuery = isQuery(method);
    this.answer = this.isStream ? SelectionSchema : method.output;
  }

  /** Emits a message of this method's stream for the subscribers that have selected `key`. Leave its `position` unset. */
  emit(store: Store, key: string, fields: Fields<S, Output<S, Name>>): void {
    store.emit(this.topic(key), encode(this.output, fields));
  }

  /**
   * From here on, the subscribers that have selected `key` also get the messages of `other`. Call it exactly when the keys that
   * the method returns for them gain `other`; `key` must always be among these.
   */
  follow(store: Store, key: string, other: string): void {
    store.follow(this.topic(key), this.topic(other));
  }

  /** The opposite of `follow`: call it exactly when the selected keys lose `other`. */
  unfollow(store: Store, key: string, other: string): void {
    store.unfollow(this.topic(key), this.topic(other));
  }

  /**
   * Has the method select again for the subscribers that have selected `key`, before they get any later message. If it now throws,
   * their subscriptions end with that failure.
   */
  recheck(store: Store, key: string): void {
    store.recheck(this.topic(key));
  }

  /** The topic of the messages with this key. */
  topic(key: string): string {
    if (!this.isStream) {
      throw new UsageError(`${this.short} ${this.streamsReplies ? "is not a subscription" : "does not stream its replies"}`);
    }
    return `${this.path}/${key}`;
  }
}

/** A state machine: the functions for a service's methods, and the migrations of its tables. */
export class Module<S extends Service = Service, H = Record<never, never>> {
  readonly name: string;
  readonly version: string;
  readonly service: Uint8Array;
  /** For the build. */
  readonly definition: Definition;
  /** The schema version: the number of migrations. */
  readonly schema: number;
  /** Whether the module can migrate its data back. Read during the build: hosts ask only such a module. */
  readonly isReversible: boolean;
  /** The descriptors of all messages, enums and extensions of the service's files, by their full names. */
  readonly registry: FileRegistry;
  /** Writes a line to the host's log. */
  log: (level: Level, text: string) => void = () => {};
  /** The text of an uncaught exception in the log. */
  explain = (error: unknown): string => (error instanceof Error && error.stack) || String(error);
  /** Is told each of the author's functions before its arguments are read. */
  beforeHandler: (handler: object) => void = () => {};
  /** Runs at the end of each call, and may still make it fail. */
  afterCall: (hasSucceeded: boolean) => void = () => {};
  #migrations: MigrationParts[];
  #methods: Map<string, Method>;
  #onAlarm: Definition["onAlarm"];
  #before: Definition["before"];
  #handlers: Map<string, Handlers[string]>;
  #callees: Map<string, Callee>;

  /** Authors use the `Module` of `.telegraft/index.ts`, which has the description, and checks the definition's types. */
  constructor(description: Description, definition: Definition) {
    if (!definition) {
      throw new Error('`Module` takes an object with its migrations and functions; import it from "./.telegraft/index.js"');
    }
    const { migrations, commands = {}, queries = {}, internal = {}, before, onAlarm, handlers = {}, details = [], ...unknown } = definition;
    for (const name of Object.keys(unknown)) {
      throw new Error(`a module has no ${name}: it has migrations, commands, queries, internal, before, onAlarm, handlers and details`);
    }
    if (!Array.isArray(details) || !details.every((detail) => detail?.$shape?.kind === "message" && detail.$shape.name)) {
      throw new Error('`details` lists messages with names, such as v.message("QueueFull", { … })');
    }
    // A misspelled name must not leave the module unguarded.
    if ("before" in definition && typeof before !== "function") {
      throw new Error(`\`before\` is ${typeof before}: want a function`);
    }
    this.name = description.name;
    this.version = description.version;
    this.service = description.service;
    this.definition = definition;
    this.registry = registryOf(description.service);
    this.#callees = this.#isDraft() ? new Map() : calleesOf(this.registry, description.imported);
    this.#onAlarm = onAlarm;
    this.#before = before;
    this.#handlers = new Map(Object.entries(handlers));
    this.schema = migrations.length;
    this.#migrations = migrations.map(partsOf);
    checkMigrationNames(this.#migrations);
    const names = this.#migrations.flatMap(({ backfills = [] }) => backfills).map(({ name }) => name);
    for (const name of names.filter((it, position) => names.indexOf(it) < position)) {
      throw new Error(`two backfills have the name ${name}`);
    }
    this.isReversible = this.#migrations.some(({ down }) => down);
    this.#methods = new Map(methodsOf(this.registry).map((it) => new Method(it)).map((method) => [method.path, method]));
    const given = [commands, queries, internal].flatMap(Object.keys);
    for (const name of Object.keys(internal).filter((it) => given.indexOf(it) < given.lastIndexOf(it))) {
      throw new Error(`${name} is internal, so remove it from the ${Object.hasOwn(commands, name) ? "commands" : "queries"}`);
    }
    if (!this.#isDraft()) {
      this.#assign({ ...commands, ...internal }, queries, new Set(Object.keys(internal)));
      this.#checkLinearizableReads();
      const paths = [...this.#methods.values()].filter((it) => it.isInternal).map((it) => it.path);
      this.service = paths.length > 0 ? withInternal(this.service, paths) : this.service;
    }
  }

  /** Whether the build has yet to derive the service. */
  #isDraft(): boolean {
    return this.service.length === 0;
  }

  /** Gives each method its function. */
  #assign(commands: object, queries: object, internal: Set<string>): void {
    const unused = new Set([...Object.keys(commands), ...Object.keys(queries)]);
    for (const method of this.#methods.values()) {
      const key = this.#keyOf(method, unused);
      const [kind, own, other] = method.isQuery ? ["queries", queries, commands] : ["commands", commands, queries];
      if (method.isQuery && internal.has(key)) {
        throw new Error(`${key} cannot be internal: it is a read, and a machine can call only writes`);
      }
      if (method.runsInSteps && internal.has(key)) {
        throw new Error(`${key} cannot be internal: it is a stream, and a machine can call only unary writes`);
      }
      if (Object.hasOwn(other, key)) {
        const marked = method.isQuery ? "marks it" : "does not mark it";
        throw new Error(`${key} belongs to the ${kind}: ${method.isStream ? "it is a subscription" : `the .proto ${marked} NO_SIDE_EFFECTS`}`);
      }
      if (!Object.hasOwn(own, key)) {
        throw new Error(`no function for ${method.name}: add ${key} to the ${kind}`);
      }
      const given = (own as Record<string, unknown>)[key];
      if (method.runsInSteps) {
        method.steps = checkedStreamFunctions(key, given, method.streamsRequests);
      } else {
        method.handler = given as AnyHandler;
      }
      method.key = key;
      method.isInternal = internal.has(key);
      unused.delete(key);
    }
    for (const name of unused) {
      const known = [...this.#methods.values()].map((method) => this.#qualifiedName(method)).join(", ");
      throw new Error(`the service has no method for ${name}: its methods are ${known}`);
    }
  }

  /** Hosts go by the descriptors, so `linearizable` alone would leave the read of a written service stale. */
  #checkLinearizableReads(): void {
    for (const descriptor of methodsOf(this.registry)) {
      const { key, handler, steps } = this.#methods.get(`${descriptor.parent.typeName}/${descriptor.name}`)!;
      if (declarationOf(steps ?? handler)?.isLinearizable && !isLinearizable(descriptor, this.registry)) {
        throw new Error(`${key} is declared linearizable: give its method the option ${LINEARIZABLE_OPTION} in the .proto file`);
      }
    }
  }

  /** The name of a method's function: the method's own name, or its qualified name where others have the same or that is given. */
  #keyOf(method: Method, given: Set<string>): string {
    const qualified = this.#qualifiedName(method);
    const alike = this.methods().filter(({ localName }) => localName === method.localName);
    if (alike.length > 1 && (given.has(method.localName) || (qualified !== method.short && given.has(method.short)))) {
      const names = alike.map((it) => this.#qualifiedName(it));
      const services = names.map((name) => name.split("/")[0]).join(" and ");
      throw new Error(`${services} both have ${method.name}: name the functions ${names.map((name) => `"${name}"`).join(" and ")}`);
    }
    return alike.length > 1 || given.has(qualified) ? qualified : method.localName;
  }

  /** A method's name with its service, and also with its package if two packages have both names. */
  #qualifiedName({ short, path }: Method): string {
    return this.methods().some((other) => other.short === short && other.path !== path) ? path : short;
  }

  /** All of the author's functions that the module has been given. */
  functions(): object[] {
    const ofMethods = this.methods().flatMap<object | undefined>(({ handler, steps }) => [handler, ...STEP_KINDS.map((kind) => steps?.[kind])]);
    const ofMigrations = this.#migrations.flatMap(({ up, down, backfills = [] }) => [up, down, ...backfills.map(({ run }) => run)]);
    return [...ofMigrations, this.#onAlarm, this.#before, ...this.#handlers.values(), ...ofMethods].filter((it) => it !== undefined);
  }

  /** The methods of all services. */
  methods(): Method[] {
    return [...this.#methods.values()];
  }

  /** The method of this name ("CreatePoll", or "Polls/CreatePoll"). */
  method<Name extends MethodName<S>>(name: Name): Method<S, Name> {
    if (this.#isDraft()) {
      // The top level may keep a method, and a migration may emit with it.
      return { name, emit() {}, follow() {}, unfollow() {}, recheck() {}, topic: String } as unknown as Method<S, Name>;
    }
    const found = [...this.#methods.values()].filter(({ name: bare, short, path }) => [bare, short, path].includes(name));
    if (found.length !== 1) {
      throw new Error(`the service has ${found.length ? "several methods" : "no method"} ${name}`);
    }
    return found[0] as Method<S, Name>;
  }

  /**
   * Sends an HTTP request if this write succeeds: at least once, each time with the same `Idempotency-Key`. If a `handler` is named,
   * it gets `value` and the result in a later write, exactly once. A value has at most 64 KiB of plain objects, arrays, primitives,
   * Uint8Array and Date.
   */
  http<Name extends HandlerFor<H, HttpResult> = never>(store: Store, request: HttpRequest, handler?: Name, ...value: ValueFor<H, Name>): void {
    store.sendRequest(hostRequest(request), this.#callback(handler, value));
  }

  /**
   * Like `http`, but the handler gets the response while it arrives, each `HttpPart` in a write of its own. Exactly one part, the
   * last, has a `result`. If the handler throws on an earlier one, the call ends with the error ABORTED.
   */
  httpInParts<Name extends HandlerFor<H, HttpPart>>(store: Store, request: HttpRequest, handler: Name, ...value: ValueFor<H, Name>): void {
    this.#handler(handler);
    const sent = hostRequest(request);
    sent.headers.push({ name: PARTS_HEADER, value: "true" });
    store.sendRequest(sent, this.#callback(handler, value, { inParts: true }));
  }

  /**
   * Has the machine with this name apply a write if this one succeeds: exactly once, and after this machine's earlier calls of it.
   * `handler` and `value` are as for `http`.
   */
  call<Called extends CallName<S>, Name extends HandlerFor<H, CallResult<S, Called>> = never>(
    store: Store,
    machine: string,
    method: Called,
    request: Fields<S, CallRequest<S, Called>>,
    handler?: Name,
    ...value: ValueFor<H, Name>
  ): void {
    if (this.#isDraft()) {
      return;
    }
    const { path, input } = this.callee(method);
    store.sendWrite(machine, path, encode(input, request), this.#callback(handler, value, { method: path }));
  }

  /** Drops a machine with its data, after this machine's earlier calls of it. Needs the permission `drop`. `handler` and `value` are as for `http`. */
  dropMachine<Name extends HandlerFor<H, DropResult> = never>(store: Store, machine: string, handler?: Name, ...value: ValueFor<H, Name>): void {
    store.sendWrite(machine, DROP.path, new Uint8Array(), this.#callback(handler, value, { method: DROP.path }));
  }

  /** Ends all logins of the user with this principal in the machine's project, if this write succeeds. The user can sign in again. */
  endLogins(store: Store, user: string): void {
    if (typeof user !== "string") {
      throw new UsageError(`a user is ${typeof user}: want string`);
    }
    store.sendRequest(hostRequest({ method: "POST", url: END_LOGINS_URL, body: user }));
  }

  /** The write of this name that `call` can make. */
  callee(name: string): Callee {
    const callee = name === DROP.path ? DROP : this.#callees.get(name);
    if (!callee) {
      const reads = methodsOf(this.registry).filter(isQuery);
      if (reads.some((read) => `.${read.parent.typeName}.${read.name}`.endsWith(`.${name.replace("/", ".")}`))) {
        throw new UsageError(`${name} is a read, and a module can call only writes: add a write that replies with the same`);
      }
      const known = [...new Set(this.#callees.values())].map(({ path }) => path).join(", ");
      const flaw = `the .proto file and its imports have no write ${name}, or several`;
      throw new UsageError(`${flaw}. A read cannot be called; their writes are: ${known || "none"}`);
    }
    return callee;
  }

  #callback(handler: string | undefined, [value]: unknown[], kind: ResultKind = {}): Callback | undefined {
    if (handler === undefined) {
      return undefined;
    }
    this.#handler(handler);
    return callbackFor(handler, value, kind);
  }

  #handler(name: string): Handlers[string] {
    const handler = this.#handlers.get(name);
    if (!handler) {
      const wanted = typeof name === "string" ? `the module has no handler ${name}` : "a call takes the name of its handler";
      throw new UsageError(`${wanted}: its \`handlers\` are ${[...this.#handlers.keys()].join(", ") || "none"}`);
    }
    return handler;
  }

  /** Migrates the tables from `fromSchema` (undefined: the store is empty) to this module's schema. */
  init(store: Store, context: Context, fromSchema?: number): void {
    this.#migrate(context, () => {
      const appliedCount = fromSchema ?? 0;
      const records = new MigrationRecords(store, this.name, this.#migrations);
      const order = records.runOrder(appliedCount);
      for (const [place, migration] of order.entries()) {
        if (place < appliedCount) {
          // A migration may have got its name after it ran.
          records.add(place + 1, migration);
          continue;
        }
        this.#backfillsOf(order[place - 1], store, context)?.finish();
        records.add(place + 1, migration);
        finished(this.#entered(migration.up)(store), "a migration");
        this.#backfillsOf(migration, store, context)?.start();
      }
    });
  }

  /** The backfills of a migration, if it has any. */
  #backfillsOf(migration: MigrationParts | undefined, store: Store, context: Context): Backfills | undefined {
    const all = migration?.backfills;
    if (!all?.length) {
      return undefined;
    }
    return new Backfills(all, store, context, (run, batch) => finished(this.#entered(run)(store, context, batch), "a backfill"));
  }

  /** Migrates the tables back from this module's schema to an earlier one. */
  downgrade(store: Store, context: Context, toSchema: number): void {
    this.#migrate(context, () => {
      if (toSchema < 1 || toSchema >= this.schema) {
        const problem = `a downgrade goes from schema ${this.schema} to an earlier one, not to schema ${toSchema}`;
        throw new Failure("FAILED_PRECONDITION", problem);
      }
      const records = new MigrationRecords(store, this.name, this.#migrations);
      const order = records.runOrder(this.schema);
      for (let schema = this.schema; schema > toSchema; schema -= 1) {
        const { down } = order[schema - 1];
        if (!down) {
          throw new Failure("FAILED_PRECONDITION", `there is no downgrade from schema ${schema} to schema ${schema - 1}`);
        }
        finished(this.#entered(down)(store), "a downgrade");
        this.#backfillsOf(order[schema - 1], store, context)?.abandon();
      }
      records.removeAfter(toSchema);
    });
  }

  /** Applies one command, bytes in and bytes out; throws only `Failure`. */
  apply(store: Store, context: Context, path: string, request: Uint8Array): Uint8Array {
    return this.#call(false, store, context, path, request);
  }

  /** Answers one query, bytes in and bytes out; throws only `Failure`. */
  read(store: Store, context: Context, path: string, request: Uint8Array): Uint8Array {
    return this.#call(true, store, context, path, request);
  }

  /** Like `#migrate`, but without a closure, which would cost a sixth of the fuel of an empty call. */
  #call(isQuery: boolean, store: Store, context: Context, path: string, bytes: Uint8Array): Uint8Array {
    const before = this.#begin(context, isQuery);
    try {
      const method = this.#methods.get(path);
      const isOrdinary = method?.isQuery === isQuery && !method.runsInSteps;
      const reply = isOrdinary ? this.#run(method, store, context, bytes) : this.#answerHost(isQuery, store, context, path, bytes);
      this.afterCall(true);
      return reply;
    } catch (error) {
      throw this.#failureFor(error);
    } finally {
      this.#end(before);
    }
  }

  /** Answers one of the methods that only the host calls. */
  #answerHost(isQuery: boolean, store: Store, context: Context, path: string, bytes: Uint8Array): Uint8Array {
    if (path === ON_ALARM && !isQuery) {
      const alarm = decode(AlarmSchema, bytes) as Alarm;
      const lastMigration = () => new MigrationRecords(store, this.name, this.#migrations).runOrder(this.schema).at(-1);
      const backfills = alarm.name === BACKFILL_ALARM && this.#backfillsOf(lastMigration(), store, context);
      if (backfills) {
        backfills.onAlarm(alarm.failures);
        return new Uint8Array();
      }
      if (!this.#onAlarm) {
        throw new Failure("UNIMPLEMENTED", `module ${this.name} has no function for alarms: add onAlarm to \`new Module({ … })\``);
      }
      finished(this.#entered(this.#onAlarm)(store, context, alarm), "alarms");
      return new Uint8Array();
    }
    if (path === ON_RESULT && !isQuery) {
      const { handler, value, result } = readResult(bytes, (method) => this.callee(method).output);
      finished(this.#entered(this.#handler(handler))(store, context, value as never, result as never), handler);
      return new Uint8Array();
    }
    if (path === ON_STREAM) {
      return this.#runStep(isQuery, store, context, decode(StreamStepSchema, bytes) as StreamStep);
    }
    const kind = isQuery ? "queries" : "commands";
    throw new Failure("UNIMPLEMENTED", `module ${this.name} has no method "${path.slice(0, 128)}" among its ${kind}`);
  }

  #runStep(isQuery: boolean, store: Store, context: Context, step: StreamStep): Uint8Array {
    const method = this.#methods.get(step.method);
    const kind: StepKind | undefined = STEP_KINDS[step.kind];
    if (!method?.steps || !kind || isQuery !== (kind === "poll" || method.isQuery)) {
      throw new Failure("UNIMPLEMENTED", `module ${this.name} has no stream "${step.method.slice(0, 128)}" with such a step`);
    }
    running.method = method;
    const { steps } = method;
    this.beforeHandler(steps.message);
    const request = kind === "message" ? requestOf(method, step.message) : undefined;
    // Each step is guarded: a client can end its stream without any message, and can lose its rights while the stream polls.
    this.#runBefore(store, context, { method: method.key, request, isQuery, isInternal: false, step: kind });
    const stream = new StepResponder(steps, method.output, step.cursor);
    this.beforeHandler(steps[kind] ?? steps.message);
    const returned: unknown = kind === "message" ? steps.message(store, context, request, stream) : steps[kind]?.(store, context, stream);
    if (finished(returned, method.name) !== undefined) {
      throw new UsageError(`the function \`${kind}\` of ${method.name} has returned a value: send messages with stream.send`);
    }
    return stream.result();
  }

  #runBefore(store: Store, context: Context, call: object): void {
    if (this.#before && finished(this.#entered(this.#before)(store, context, call as never), "`before`") !== undefined) {
      throw new UsageError("`before` has returned a value: return nothing to allow the call, or throw a Failure");
    }
  }

  #run(method: Method, store: Store, context: Context, bytes: Uint8Array): Uint8Array {
    running.method = method;
    if (method.isInternal && context.caller().machine === undefined) {
      throw new Failure("PERMISSION_DENIED", `${method.name} is internal: only a machine can call it`);
    }
    this.beforeHandler(method.handler);
    const request = requestOf(method, bytes);
    try {
      if (this.#before) {
        this.#runBefore(store, context, { method: method.key, request, isQuery: method.isQuery, isInternal: method.isInternal });
        this.beforeHandler(method.handler);
      }
      return replyOf(method, method.handler(store, context, request));
    } catch (error) {
      if (error === NOT_YET) {
        // The host knows that the read waits, and ignores the reply.
        return new Uint8Array();
      }
      throw error;
    }
  }

  #entered<Handler extends object>(handler: Handler): Handler {
    this.beforeHandler(handler);
    return handler;
  }

  /** Runs migrations as a call. Throws only `Failure`. */
  #migrate(context: Context, run: () => void): void {
    const before = this.#begin(context, false);
    try {
      run();
      this.afterCall(true);
    } catch (error) {
      throw this.#failureFor(error);
    } finally {
      this.#end(before);
    }
  }

  /** Makes this the running call, and returns the one before. */
  #begin(context: Context, isRead: boolean): Call | undefined {
    running.module = this;
    running.context = context;
    return enter({ context, isRead });
  }

  #end(before: Call | undefined): void {
    this.afterCall(false);
    enter(before);
    running.module = running.context = running.method = undefined;
  }

  /** The failure of a call that has thrown this error. Logs any error that is no `Failure`. */
  #failureFor(error: unknown): Failure {
    if (error instanceof Failure) {
      return error;
    }
    this.log("error", this.explain(error));
    if (error instanceof StoreError) {
      // Entries are applied sequentially, so a violated constraint or an invalid statement is a bug of the module, never
      // a race; only a size depends on the caller.
      return error.kind === "too-large"
        ? new Failure("RESOURCE_EXHAUSTED", `too large for the store: ${error.message}`)
        : new Failure("INTERNAL", `the store refused: ${error.kind}: ${error.message}`);
    }
    const what = error instanceof UsageError ? `: ${error.message}` : ` with ${(error as Error)?.name ?? typeof error}`;
    // Tests show the cause.
    return Object.assign(new Failure("INTERNAL", `the module failed${what}; \`telegraft logs\` says where`), { cause: error });
  }
}

function requestOf(method: Method, bytes: Uint8Array): object {
  try {
    return decode(method.input, bytes);
  } catch (error) {
    throw new Failure("INVALID_ARGUMENT", `the request is malformed: ${(error as Error).message}`);
  }
}

/** The bytes for what a method's function has returned. */
function replyOf(method: Method, returned: unknown): Uint8Array {
  const reply = finished(returned, method.name);
  try {
    return encode(method.answer, reply ?? {});
  } catch (error) {
    // The function has returned, so no stack shows it.
    throw error instanceof UsageError ? new UsageError(`the reply of ${method.name} is wrong: ${error.message}`) : error;
  }
}

function partsOf(step: Migration | [Migration, Migration?] | Migration[] | MigrationParts): MigrationParts {
  if (Array.isArray(step)) {
    if (typeof step[0] !== "function" || step.length > 2) {
      throw new Error("a migration that is an array has two functions: [up, down]");
    }
    return { up: step[0], down: step[1] };
  }
  if (typeof step === "function") {
    return { up: step };
  }
  const { name, up, down, backfills = [], ...unknown } = step;
  const areBackfills = Array.isArray(backfills) && backfills.every((it) => it instanceof Backfill);
  if (typeof up !== "function" || !areBackfills || Object.keys(unknown).length > 0) {
    throw new Error("a migration is a function, or has the function `up`, and perhaps `name`, `down` and `backfills: [new Backfill({ … })]`");
  }
  return { name, up, down, backfills };
}

/** What the function for `name` has returned, unless that is a promise. */
function finished(reply: unknown, name: string): unknown {
  if (typeof (reply as Promise<unknown> | undefined)?.then === "function") {
    throw new UsageError(`the function for ${name} is async: nothing in a module waits for anything`);
  }
  return reply;
}
