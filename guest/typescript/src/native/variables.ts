// Undoes what a call has written to a module's memory in Node.js. On a host, each call starts from the build's snapshot.
//
// This covers the variables at the top level of the author's files, and the data that they lead to. JavaScript offers no way to reach
// closures or private fields. So objects that may have such state stay as they are: a partial reset could break them.

import process from "node:process";
import { types } from "node:util";

import { records } from "./records.js";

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
    process.stderr.write(`warning: ${name} has ${size}, so tests do not undo changes to them. A host forgets them after each call\n`);
  }
}

/** Restores a part of the memory to what it was before a call. */
type Restore = () => void;

function areSame(saved: unknown[], present: unknown[]): boolean {
  return saved.length === present.length && saved.every((item, at) => Object.is(item, present[at]));
}

function saveProperties(object: object, pending: unknown[]): Restore {
  const saved = new Map(Reflect.ownKeys(object).map((key) => [key, Reflect.getOwnPropertyDescriptor(object, key)!]));
  saved.forEach((descriptor, key) => pending.push(key, descriptor.value));
  return () => {
    for (const key of Reflect.ownKeys(object)) {
      if (!saved.has(key)) {
        Reflect.deleteProperty(object, key);
      }
    }
    saved.forEach((descriptor, key) => Reflect.defineProperty(object, key, descriptor));
  };
}

function saveArray(array: unknown[], pending: unknown[]): Restore {
  const saved = Array.from(array);
  saved.forEach((item) => pending.push(item));
  return () => {
    // Unlike an assignment, these do not throw for a frozen array.
    Reflect.set(array, "length", saved.length);
    saved.forEach((item, at) => Object.is(array[at], item) || Reflect.set(array, at, item));
  };
}

// A test may be iterating over a Map or a Set, and would visit each entry again that is added again.
function saveMap(map: Map<unknown, unknown>, pending: unknown[]): Restore {
  const saved = new Map(map);
  saved.forEach((value, key) => pending.push(key, value));
  return () => {
    map.forEach((_value, key) => saved.has(key) || map.delete(key));
    if (!areSame([...saved.keys()], [...map.keys()])) {
      map.clear();
    }
    saved.forEach((value, key) => map.set(key, value));
  };
}

function saveSet(set: Set<unknown>, pending: unknown[]): Restore {
  const saved = new Set(set);
  saved.forEach((item) => pending.push(item));
  return () => {
    set.forEach((item) => saved.has(item) || set.delete(item));
    if (!areSame([...saved], [...set])) {
      set.clear();
    }
    saved.forEach((item) => set.add(item));
  };
}

function saveBytes(view: ArrayBufferView): Restore {
  const bytes = new Uint8Array(view.buffer, view.byteOffset, view.byteLength);
  const saved = bytes.slice();
  return () => bytes.set(saved);
}

function saveDate(date: Date): Restore {
  const savedMs = date.getTime();
  return () => date.setTime(savedMs);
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
function saveObject(object: object, openClasses: Set<unknown>, pending: unknown[]): Restore | undefined {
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

function saveGlobalNames(): Restore {
  const names = new Set(Object.keys(globalThis));
  return () => Object.keys(globalThis).forEach((name) => names.has(name) || Reflect.deleteProperty(globalThis, name));
}

/** Saves the data that a variable's value leads to, apart from the objects that are `saved` already. Adds its own to these. */
function saveData(name: string, root: unknown, openClasses: Set<unknown>, saved: Set<unknown>): Restore[] {
  const restores: Restore[] = [];
  const visited = new Set<unknown>();
  // The loop also goes through the values that it adds.
  const values = [root];
  for (const value of values) {
    const isObject = (typeof value === "object" && value !== null) || openClasses.has(value);
    if (!isObject || saved.has(value) || visited.has(value) || largeObjects.has(value as object)) {
      continue;
    }
    visited.add(value);
    const restore = saveObject(value as object, openClasses, values);
    if (values.length > VALUES_MAX) {
      largeObjects.add(root as object);
      warnOfLargeVariable(name);
      return [];
    }
    if (restore) {
      restores.push(restore);
    }
  }
  visited.forEach((object) => saved.add(object));
  return restores;
}

/** Saves the module's memory. */
export function saveVariables(): Restore {
  const variables = [...records.variables.values()].flat();
  const restores = [saveGlobalNames()];
  const declared = new Set(variables.map((variable) => variable.get()));
  const openClasses = new Set([...declared].filter((value) => isOpenClass(value, declared)));
  const savedObjects = new Set<unknown>([globalThis]);
  for (const variable of variables) {
    const saved = variable.get();
    restores.push(() => variable.set?.(saved), ...saveData(variable.name, saved, openClasses, savedObjects));
  }
  return () => restores.forEach((restore) => restore());
}
