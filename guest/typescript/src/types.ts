// The types of a module's functions. They follow from a `Service`, to which the generated `.telegraft/index.ts` binds them.

import type { Backfill } from "./backfills.js";
import type { Context } from "./context.js";
import type { Shape } from "./declared/shapes.js";
import type { ReplyOrError } from "./results.js";
import type { Store } from "./store.js";
import type { StepKind, StreamFunctions } from "./streams.js";

export type Level = "debug" | "info" | "warn" | "error";

export interface AnyMessage {
  $typeName: string;
}

/** The tables of types that the build generates for a module. */
export interface Service {
  /** By each of their names. */
  methods: Record<string, { input: AnyMessage; output: AnyMessage; isStream: boolean; runsInSteps?: boolean }>;
  /** The methods' paths by the names of their functions. */
  commands: Record<string, string>;
  queries: Record<string, string>;
  callees: Record<string, { input: AnyMessage; output: AnyMessage }>;
  /** What each message is made from, by its full name. */
  fields: Record<string, object>;
  /** The store with the types of the module's statements. */
  store: Store;
  /** Whether the service follows from the functions, which are then not checked against it. */
  isDerived: boolean;
}

/** What the build says about a module. */
export interface Description {
  name: string;
  version: string;
  /** A serialized FileDescriptorSet. Empty while the build loads the module to derive its service. */
  service: Uint8Array;
  /** As for `calleesOf`. */
  imported: string[][];
}

/** A method's name: "CreatePoll", "Polls/CreatePoll" or "poll.v1.Polls/CreatePoll". */
export type MethodName<S extends Service> = keyof S["methods"] & string;

/** The request of a method. */
export type Request<S extends Service, Name extends MethodName<S>> = S["methods"][Name]["input"];

/** The reply of a method, or a message of its stream. */
export type Output<S extends Service, Name extends MethodName<S>> = S["methods"][Name]["output"];

/** What a message is made from: any of its fields, and every integer as a number or a BigInt. Null leaves a field unset. */
export type Fields<S extends Service, Message extends AnyMessage> = S["fields"][Message["$typeName"]];

/** What a subscriber gets: the messages with these keys, and with keys that begin with these prefixes. */
export interface Selection {
  keys?: readonly string[];
  prefixes?: readonly string[];
}

type ByKind<S extends Service, Name extends MethodName<S>, Stream, Other> = S["methods"][Name]["isStream"] extends true ? Stream : Other;

/** What the function of a method returns. */
export type Answer<S extends Service, Name extends MethodName<S>> = ByKind<S, Name, Selection, Fields<S, Output<S, Name>>>;

/** An `Answer` as the host gets it, with all fields. */
export type Reply<S extends Service, Name extends MethodName<S>> = ByKind<S, Name, Required<Selection>, Output<S, Name>>;

/** The function of a method. It returns the reply's fields (nothing: all unset), or throws `Failure`. */
export type Handler<S extends Service, Name extends MethodName<S>> = (
  store: S["store"],
  context: Context,
  request: Request<S, Name>,
) => Answer<S, Name> | void;

/** The functions of a method that streams, unless it is a subscription. */
export type StreamHandler<S extends Service, Name extends MethodName<S>, Cursor = undefined> = StreamFunctions<
  S["store"],
  Request<S, Name>,
  Fields<S, Output<S, Name>>,
  Cursor
>;

type IfInSteps<S extends Service, Name extends MethodName<S>, Steps, Other> = S["methods"][Name] extends { runsInSteps: true } ? Steps : Other;

type FunctionFor<S extends Service, Name extends MethodName<S>> = IfInSteps<S, Name, StreamHandler<S, Name, unknown>, Handler<S, Name>>;

type FunctionsFor<S extends Service, Paths> = true extends S["isDerived"]
  ? Record<string, ((store: S["store"], context: Context, request: never) => unknown) | StreamFunctions<S["store"], never, unknown, unknown>>
  : { [Key in keyof Paths]: FunctionFor<S, Paths[Key] & MethodName<S>> };

export type Commands<S extends Service> = FunctionsFor<S, S["commands"]>;
export type Queries<S extends Service> = FunctionsFor<S, S["queries"]>;

type RequestAndStep<S extends Service, Name extends MethodName<S>> = IfInSteps<
  S,
  Name,
  { request: Request<S, Name>; step: "message" } | { request: undefined; step: Exclude<StepKind, "message"> },
  { request: Request<S, Name>; step?: undefined }
>;

type IncomingFor<S extends Service, Paths> = {
  [Key in keyof Paths]: { method: Key; isQuery: boolean; isInternal: boolean } & RequestAndStep<S, Paths[Key] & MethodName<S>>;
}[keyof Paths];

/** A call as `before` sees it. `method` is the name of its function, such as "createPoll". Only a stream has a `step`. */
export type Incoming<S extends Service> = IncomingFor<S, S["commands"]> | IncomingFor<S, S["queries"]>;

/** The name of a write that can be called on a machine: one of the module's own services, or of a file that its .proto imports. */
export type CallName<S extends Service> = keyof S["callees"] & string;

export type CallRequest<S extends Service, Name extends CallName<S>> = S["callees"][Name]["input"];
export type CallReply<S extends Service, Name extends CallName<S>> = S["callees"][Name]["output"];

/** How a call of this method has ended: with the machine's reply, or with an error. */
export type CallResult<S extends Service, Name extends CallName<S>> = ReplyOrError<CallReply<S, Name>>;

/** The functions for the results of calls. Each declares the type of its value, and `HttpResult` or a `CallResult`. */
export type Handlers<S extends Service = Service> = Record<string, (store: S["store"], context: Context, value: never, result: never) => unknown>;

/** The names of the handlers that take this result. */
export type HandlerFor<H, Result> = string &
  { [Name in keyof H]: H[Name] extends (store: never, context: Context, value: never, result: Result) => unknown ? Name : never }[keyof H];

/** The value that a handler takes, as the last argument of a call. */
export type ValueFor<H, Name extends keyof H> = [Name] extends [never]
  ? []
  : H[Name] extends (store: never, context: Context, value: infer Value, result: never) => unknown
    ? undefined extends Value
      ? [value?: Value]
      : [value: Value]
    : never;

export type Migration<S extends Service = Service> = (store: S["store"]) => unknown;

/** A migration with its name, the function that undoes it, and the backfills that it starts. */
export interface MigrationParts<S extends Service = Service> {
  /** Machines record it, so that branches that each add a migration can be merged in any order. All later migrations need one too. */
  name?: string;
  up: Migration<S>;
  down?: Migration<S>;
  backfills?: readonly Backfill[];
}

/** An alarm that fires. */
export interface Alarm {
  name: string;
  payload: Uint8Array;
  atUs: bigint;
  /** How often it has failed before. */
  failures: number;
}

/**
 * The keys in `Given`, down to five levels, that `Wanted` does not have. TypeScript itself finds such keys only in a literal whose
 * type is declared.
 */
export type Surplus<Given, Wanted, Above extends unknown[] = []> = 0 extends 1 & Given
  ? never
  : Above["length"] extends 5
    ? never
    : Given extends Uint8Array | { $typeName: string }
      ? never
      : Given extends readonly (infer Item)[]
        ? Surplus<Item, Extract<Wanted, readonly unknown[]>[number], [...Above, 0]>
        : Given extends object
          ? { [Key in keyof Given]-?: SurplusAt<Key, Given[Key], At<Wanted, Key>, Above> }[keyof Given]
          : never;

type At<Type, Key> = Type extends object ? (Key extends keyof Type ? Type[Key] : never) : never;

type SurplusAt<Key, Given, Wanted, Above extends unknown[]> = [Wanted] extends [never] ? Key : Surplus<Given, Wanted, [...Above, 0]>;

type Returned<Function> = Function extends (...all: never[]) => infer Value ? Value : never;

export type Without<Keys> = [Keys] extends [never] ? unknown : { "the reply has no such field": Keys };

/** Rejects a function that is for no method, or returns a field that its reply does not have. */
type Exact<Given, Wanted> = {
  [Key in keyof Given]: Key extends keyof Wanted
    ? Without<Surplus<Returned<Given[Key]>, Returned<Wanted[Key]>>>
    : { "the service has no such method here": Key };
};

/** Demands the part `Key` with a function for each of these names, if there are any. */
type Needed<Key extends string, Names extends PropertyKey> = [Names] extends [never] ? unknown : Record<Key, Record<Names, unknown>>;

/** What a written service demands of the commands, the queries, and the internal commands, whose names are `Internal`. */
export type Matching<S extends Service, C, Q, I, Internal> = true extends S["isDerived"]
  ? unknown
  : Needed<"commands", Exclude<keyof S["commands"], Internal>> &
      Needed<"queries", keyof S["queries"]> & { commands?: Exact<C, Commands<S>>; queries?: Exact<Q, Queries<S>>; internal?: Exact<I, Commands<S>> };

/**
 * The parts of a module. `commands` and `queries` are functions with the names of their methods (`createPoll` is CreatePoll).
 * Queries are the subscriptions, and the methods that the .proto marks with `option idempotency_level =
 * NO_SIDE_EFFECTS`; the store rejects their writes. Where two services have a method of one name, the functions have both names:
 * `"Users/Create": createUser`.
 */
export interface Definition<S extends Service = Service, C = Commands<S>, Q = Queries<S>, H = Handlers<S>, I = Commands<S>> {
  /**
   * The first creates the tables of schema version 1 in an empty store, the second migrates from 1 to 2, and so on. An element can
   * also be an array of two: the migration, and a function that undoes it for a rollback to the version before. Or it
   * is an object, which can also have a `name` and `backfills`.
   */
  migrations: (Migration<S> | [up: Migration<S>, down?: Migration<S>] | Migration<S>[] | MigrationParts<S>)[];
  commands?: C & Partial<Commands<S>>;
  queries?: Q & Partial<Queries<S>>;
  /** Commands that only machines can call, with `module.call`. Anybody else gets PERMISSION_DENIED. */
  internal?: I & Partial<Commands<S>>;
  /**
   * Runs before the function of every method, also of internal ones and of subscriptions, and before each step of a stream. It throws
   * `Failure` to refuse the call, and must return nothing, so that no `false` is taken for a refusal. Migrations, alarms and handlers
   * run without it.
   */
  before?: (store: S["store"], context: Context, call: Incoming<S>) => void | undefined;
  /** Runs as a write when an alarm fires. If it throws, the alarm fires again later. */
  onAlarm?: (store: S["store"], context: Context, alarm: Alarm) => unknown;
  /**
   * Each runs as a write when a call ends that has named it. If it throws, it runs again later. Pending calls keep the name, so a
   * new version must keep the handlers and values that they may have.
   */
  handlers?: H;
  /** The messages from `v.message` that a `Status` may have as details. The build adds them to a derived service. */
  details?: readonly { readonly $shape: Shape }[];
}
