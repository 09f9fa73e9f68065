// Undoes or reports what a call has written to a module's memory in Node.js. On a host, each call starts from the build's snapshot.
//
// This covers the variables at the top level of the author's files, and the data that they lead to. JavaScript offers no way to reach
// closures or private fields. So objects that may have such state stay as they are: a partial reset could break them.

import { Buffer } from "node:buffer";
import process from "node:process";
import { types } from "node:util";

import { warnOfDifference } from "./differences.js";
import { records, type Variable } from "./records.js";

/** Maximum number of the values that are saved for one variable. Each call saves them, so a large table would make all tests slow. */
const VALUES_MAX = 10_000;

/** The objects that lead to more values than that. */
const largeObjects = new WeakSet<object>();

/** The variables that have had their warning for such an object. */
const largeNames = new Set<string>();

function warnOfLargeVariable(name: string): void {
  if (!largeNames.has(name)) {
    largeNames.add(name);
    const size = `more than ${VALUES_MAX.toLocaleString("en-US")} values`;
    process.stderr.write(`warning: ${name} has ${size}, so tests neither undo nor report changes to them. A host forgets them after each call\n`);
  }
}

/** A part of the memory, as it was before a call. */
interface Snapshot {
  hasChanged(): boolean;
  restore(): void;
}

function areSame(saved: unknown[], present: unknown[]): boolean {
  return saved.length === present.length && saved.every((item, at) => Object.is(item, present[at]));
}

/** The snapshot of an object whose whole state `read` lists. Adds these values to `pending`. */
function snapshotOf(read: () => unknown[], pending: unknown[], restore: () => void): Snapshot {
  const values = read();
  values.forEach((value) => pending.push(value));
  return { hasChanged: () => !areSame(values, read()), restore };
}

function saveProperties(object: object, pending: unknown[]): Snapshot {
  const saved = new Map(Reflect.ownKeys(object).map((key) => [key, Reflect.getOwnPropertyDescriptor(object, key)!]));
  const read = (): unknown[] => Reflect.ownKeys(object).flatMap((key) => [key, Reflect.getOwnPropertyDescriptor(object, key)!.value]);
  return snapshotOf(read, pending, () => {
    for (const key of Reflect.ownKeys(object)) {
      if (!saved.has(key)) {
        Reflect.deleteProperty(object, key);
      }
    }
    saved.forEach((descriptor, key) => Reflect.defineProperty(object, key, descriptor));
  });
}

function saveArray(array: unknown[], pending: unknown[]): Snapshot {
  const saved = Array.from(array);
  saved.forEach((item) => pending.push(item));
  return {
    hasChanged: () => !areSame(saved, array),
    restore() {
      // Unlike an assignment, these do not throw for a frozen array.
      Reflect.set(array, "length", saved.length);
      saved.forEach((item, at) => Object.is(array[at], item) || Reflect.set(array, at, item));
    },
  };
}

// A test may be iterating over a Map or a Set, and would visit each entry again that is added again.
function saveMap(map: Map<unknown, unknown>, pending: unknown[]): Snapshot {
  const saved = new Map(map);
  const read = (): unknown[] => [...map.keys(), ...map.values()];
  return snapshotOf(read, pending, () => {
    map.forEach((_value, key) => saved.has(key) || map.delete(key));
    if (!areSame([...saved.keys()], [...map.keys()])) {
      map.clear();
    }
    saved.forEach((value, key) => map.set(key, value));
  });
}

function saveSet(set: Set<unknown>, pending: unknown[]): Snapshot {
  const saved = new Set(set);
  const read = (): unknown[] => [...set];
  return snapshotOf(read, pending, () => {
    set.forEach((item) => saved.has(item) || set.delete(item));
    if (!areSame([...saved], [...set])) {
      set.clear();
    }
    saved.forEach((item) => set.add(item));
  });
}

function saveBytes(view: ArrayBufferView): Snapshot {
  const bytes = new Uint8Array(view.buffer, view.byteOffset, view.byteLength);
  const saved = bytes.slice();
  return { hasChanged: () => Buffer.compare(saved, bytes) !== 0, restore: () => bytes.set(saved) };
}

function saveDate(date: Date): Snapshot {
  const savedMs = date.getTime();
  return { hasChanged: () => !Object.is(savedMs, date.getTime()), restore: () => date.setTime(savedMs) };
}

/** Whether a value is a class of the author's whose state is all in properties. One that extends a package's class is not. */
function isOpenClass(value: unknown, declared: Set<unknown>): boolean {
  if (typeof value !== "function" || !declared.has(value)) {
    return false;
  }
  const source = Function.prototype.toString.call(value);
  const parent: unknown = Object.getPrototypeOf(value);
  return /^class\b/.test(source) && !/\.#\w/.test(source) && (parent === Function.prototype || isOpenClass(parent, declared));
}

/** Saves one object if that is safe, and adds the values in it to `pending`. */
function saveObject(object: object, openClasses: Set<unknown>, pending: unknown[]): Snapshot | undefined {
  if (types.isProxy(object) || types.isModuleNamespaceObject(object)) {
    return undefined;
  }
  if (ArrayBuffer.isView(object)) {
    return saveBytes(object);
  }
  const prototype = Object.getPrototypeOf(object) as object | null;
  switch (prototype) {
    case Array.prototype:
      return saveArray(object as unknown[], pending);
    case Map.prototype:
      return saveMap(object as Map<unknown, unknown>, pending);
    case Set.prototype:
      return saveSet(object as Set<unknown>, pending);
    case Date.prototype:
      return saveDate(object as Date);
    case null:
    case Object.prototype:
    case RegExp.prototype:
      return saveProperties(object, pending);
    default:
      return openClasses.has(object) || openClasses.has(prototype.constructor) ? saveProperties(object, pending) : undefined;
  }
}

function saveGlobalNames(): Snapshot {
  const names = new Set(Object.keys(globalThis));
  const newNames = (): string[] => Object.keys(globalThis).filter((name) => !names.has(name));
  return { hasChanged: () => newNames().length > 0, restore: () => newNames().forEach((name) => Reflect.deleteProperty(globalThis, name)) };
}

function allVariables(): Variable[] {
  return [...records.variables.values()].flat();
}

/** The snapshots of the data that a variable's value leads to, apart from the objects that are `saved` already. Adds its own to these. */
function saveData(name: string, root: unknown, openClasses: Set<unknown>, saved: Set<unknown>): Snapshot[] {
  const snapshots: Snapshot[] = [];
  const visited = new Set<unknown>();
  // The loop also goes through the values that it adds.
  const values = [root];
  for (const value of values) {
    const isObject = (typeof value === "object" && value !== null) || openClasses.has(value);
    if (!isObject || saved.has(value) || visited.has(value) || largeObjects.has(value as object)) {
      continue;
    }
    visited.add(value);
    const snapshot = saveObject(value as object, openClasses, values);
    if (values.length > VALUES_MAX) {
      largeObjects.add(root as object);
      warnOfLargeVariable(name);
      return [];
    }
    if (snapshot) {
      snapshots.push(snapshot);
    }
  }
  visited.forEach((object) => saved.add(object));
  return snapshots;
}

/** The snapshots of these variables and their data, each with the name of the first variable that leads to its part. */
function saveMemory(variables: Variable[]): Map<Snapshot, string> {
  const snapshots = new Map([[saveGlobalNames(), "globalThis"]]);
  const declared = new Set(allVariables().map((variable) => variable.get()));
  const openClasses = new Set([...declared].filter((value) => isOpenClass(value, declared)));
  const savedObjects = new Set<unknown>([globalThis]);
  for (const variable of variables) {
    const saved = variable.get();
    snapshots.set({ hasChanged: () => !Object.is(saved, variable.get()), restore: () => variable.set?.(saved) }, variable.name);
    saveData(variable.name, saved, openClasses, savedObjects).forEach((snapshot) => snapshots.set(snapshot, variable.name));
  }
  return snapshots;
}

/** Saves the module's memory, and returns a function that restores it. */
export function saveVariables(): () => void {
  const snapshots = saveMemory(allVariables());
  return () => snapshots.forEach((_name, snapshot) => snapshot.restore());
}

/** These are no longer watched, because their data may grow with each call. */
const changedNames = new Set<string>();

/** Returns a function that warns of the variables that have changed since now. */
export function watchVariables(): () => void {
  const snapshots = saveMemory(allVariables().filter(({ name }) => !changedNames.has(name)));
  return () => {
    for (const [snapshot, name] of snapshots) {
      if (snapshot.hasChanged()) {
        changedNames.add(name);
        warnOfDifference(`a call has changed ${name}, and a host would forget that after the call`);
      }
    }
  };
}
