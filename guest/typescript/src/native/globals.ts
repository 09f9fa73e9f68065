// Gives a call in Node.js the globals that it has in the engine: the same refusals, the same dates and time zones, and UTC.

import process from "node:process";

import { Formatter, setDateFormats } from "../engine/intl/format.js";
import type { Locales } from "../engine/intl/options.js";
import { ZoneDatabase, refuseZones, useZones } from "../engine/intl/zones.js";
import { INSTEAD, caughtWarning, setRefusals } from "../engine/refusals.js";
import { isInCall } from "../entry.js";
import { forget, unreported } from "../failure.js";
import { records } from "./records.js";
import { hasZoneData, zoneTable } from "./zone-table.js";

type Undo = () => void;
type Method = (...values: unknown[]) => unknown;

interface Replacement {
  owner: object;
  name: string;
  value: unknown;
}

/** What a call sees in place of the properties of Node.js's global objects. */
const replacements: Replacement[] = [];

function addReplacement(owner: object, name: string, value: unknown): void {
  replacements.push({ owner, name, value });
}

const moduleIntl = {};
addReplacement(globalThis, "Intl", moduleIntl);
setRefusals(addReplacement, moduleIntl, crypto.subtle);
setDateFormats(addReplacement, moduleIntl);

/** The globals of Node.js that the author's code has looked for in the running call. */
const missedGlobals = new Set<string>();

let database: ZoneDatabase | undefined;
useZones(() => (database ??= hasZoneData() ? new ZoneDatabase(zoneTable()) : refuseZones()));

function override(owner: object, name: string, descriptor: PropertyDescriptor): Undo {
  const before = Object.getOwnPropertyDescriptor(owner, name);
  Object.defineProperty(owner, name, { ...descriptor, configurable: true });
  return () => (before ? Object.defineProperty(owner, name, before) : Reflect.deleteProperty(owner, name));
}

/** The URL of the file that has called a function which is running. */
function callerOf(callee: () => unknown): string {
  const undoes = [
    override(Error, "stackTraceLimit", { value: 1 }),
    override(Error, "prepareStackTrace", { value: (_error: Error, sites: NodeJS.CallSite[]) => sites[0]?.getFileName() }),
  ];
  const holder: { stack?: string } = {};
  Error.captureStackTrace(holder, callee);
  const file = holder.stack ?? "";
  undoes.forEach((undo) => undo());
  return file;
}

function describeMissing(name: string): string {
  return `${name} is not available in a module: ${INSTEAD.get(name)}`;
}

/** Hides a global only from the author's files. The library needs it, and Node.js imports the variants of packages that do. */
function hide(name: string): Undo {
  const value: unknown = Reflect.get(globalThis, name);
  function get(): unknown {
    if (!records.variables.has(callerOf(get))) {
      return value;
    }
    missedGlobals.add(name);
    return undefined;
  }
  return override(globalThis, name, { get });
}

function useUtc(): Undo {
  const before = process.env.TZ;
  process.env.TZ = "UTC";
  return () => (before === undefined ? delete process.env.TZ : (process.env.TZ = before));
}

const twins = new WeakMap<object, Formatter>();

/** The module's formatter for one of Node.js, if a call runs. */
function twinOf(nodeFormatter: object): Formatter | undefined {
  const given = records.formatArguments.get(nodeFormatter);
  if (!given || !isInCall()) {
    return undefined;
  }
  if (!twins.has(nodeFormatter)) {
    twins.set(nodeFormatter, new Formatter(given[0] as Locales, given[1] as object | undefined, "format"));
  }
  return twins.get(nodeFormatter);
}

/** Makes the formatters of Node.js act as the module's during calls. The top level of a file may have kept one, or their class. */
function redirectNodeFormatters(): void {
  const { prototype } = Intl.DateTimeFormat;
  for (const name of ["formatToParts", "formatRange", "formatRangeToParts", "resolvedOptions"] as const) {
    const nodeMethod = prototype[name] as Method;
    function value(this: object, ...values: unknown[]): unknown {
      const twin = twinOf(this);
      return twin ? (twin[name] as Method)(...values) : nodeMethod.apply(this, values);
    }
    Object.defineProperty(prototype, name, { value });
  }
  const nodeFormatOf = Object.getOwnPropertyDescriptor(prototype, "format")!.get as () => Method;
  Object.defineProperty(prototype, "format", {
    get(this: object): Method {
      return (date) => (twinOf(this)?.format ?? nodeFormatOf.call(this))(date);
    },
  });
}

redirectNodeFormatters();

/** Runs a call, and prints the warnings that a host would write to its log. */
export function withModuleGlobals<T>(run: () => T): T {
  const warnings: string[] = [];
  missedGlobals.clear();
  const undoes = [
    useUtc(),
    ...replacements.map(({ owner, name, value }) => override(owner, name, { value, writable: true })),
    ...[...INSTEAD.keys()].map(hide),
  ];
  try {
    return run();
  } catch (failure) {
    const { cause } = failure as Error;
    forget(cause);
    if (cause instanceof TypeError) {
      warnings.push(...[...missedGlobals].map(describeMissing));
    }
    throw failure;
  } finally {
    undoes.reverse().forEach((undo) => undo());
    warnings.push(...unreported.splice(0).map(({ error }) => caughtWarning(error)));
    warnings.forEach((warning) => console.warn(`warning: ${warning}`));
  }
}
