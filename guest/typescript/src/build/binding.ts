// Generates the files that bind the library to one module: to its service, and to the types of its statements.

import { registryOf } from "../descriptors.js";
import type { Description } from "../types.js";
import { declarations } from "./declarations.js";
import { HEAD } from "./generated.js";

const index = (isDerived: boolean): string => `${HEAD}
import * as library from "@telegraft/module";

import { description } from "./descriptors.js";
import type * as tables from "./service.js";
import type * as statements from "./statements.js";

export * from "@telegraft/module";

export interface Service {
  methods: tables.Methods;
  commands: tables.CommandMethods;
  queries: tables.QueryMethods;
  callees: tables.Callees;
  fields: tables.FieldsOf;
  store: Store;
  isDerived: ${isDerived};
}

export const Store = library.Store;
export type Store = statements.Store;
export const Backfill = library.Backfill<Store>;
export type Backfill = library.Backfill<Store>;
export const command = library.command as library.Declare<Store>;
export const query = library.query as library.Declare<Store>;

export type BackfillStep = library.BackfillStep<Store>;
export type Fields<Message extends { $typeName: keyof tables.FieldsOf }> = library.Fields<Service, Message>;
export type Method<Name extends MethodName = MethodName> = library.Method<Service, Name>;
export type StreamHandler<Name extends MethodName, Cursor = undefined> = library.StreamHandler<Service, Name, Cursor>;
${aliases(["CallName", "Commands", "Handlers", "Incoming", "MethodName", "Migration", "Queries"])}
${aliases(["Answer", "Handler", "Output", "Reply", "Request"], "MethodName")}
${aliases(["CallReply", "CallRequest", "CallResult"], "CallName")}

type None = Record<never, never>;

// TypeScript infers the names K before the functions' types, which it leaves out of its first check.
type Parts<C, Q, H, I, K extends string> = library.Definition<Service, C, Q, H, I & Record<K, unknown>> & NoInfer<library.Matching<Service, C, Q, I, K>>;

/** A state machine: the functions for a service's methods, and the migrations of its tables. */
export class Module<C = unknown, Q = unknown, H extends Handlers = None, I = unknown, K extends string = never> extends library.Module<Service, H> {
  constructor(definition: Parts<C, Q, H, I, K>) {
    super(description, definition as never);
  }
}
`;

const TESTING = `${HEAD}
import * as library from "@telegraft/module/testing";

import { program } from "./description.js";
import type { CallName, MethodName, Service } from "./index.js";

export * from "@telegraft/module/testing";

library.useProgram(program);

export const Machine = library.Machine<Service>;
export type Machine = library.Machine<Service>;
export const Subscriber = library.Subscriber;
export type Subscriber<Name extends MethodName> = library.Subscriber<Service, Name>;
export type PendingWrite<Name extends CallName = CallName> = library.PendingWrite<Service, Name>;
`;

/** A copied library reads the first four, and finds this file after a checkout of an earlier commit. */
const DESCRIBED = `${HEAD}
export const name: string;
export const version: string;
export const service: Uint8Array;
export const imported: string[][];
export const program: string | undefined;
`;

/** These types of the library for the module's service. With `names`, each takes one of that type. */
function aliases(types: string[], names?: string): string {
  const [parameter, argument] = names ? [`<Name extends ${names}>`, ", Name"] : ["", ""];
  return types.map((type) => `export type ${type}${parameter} = library.${type}<Service${argument}>;`).join("\n");
}

/** The part of `description.js` that belongs into the component. The rest differs from one computer to the next. */
function descriptors({ name, version, service, imported }: Description): string {
  const rest = JSON.stringify({ name, version, imported });
  return `${HEAD}\nexport const description = { ...${rest}, service: new Uint8Array([${service}]) };\n`;
}

/** The generated files by their names, except for `statements.ts`. */
export function binding(description: Description, isDerived: boolean): Record<string, string> {
  return {
    ...declarations(registryOf(description.service), description.imported),
    "descriptors.ts": descriptors(description),
    "description.d.ts": DESCRIBED,
    "index.ts": index(isDerived),
    "testing.ts": TESTING,
  };
}
