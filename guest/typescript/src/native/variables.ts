// Undoes what a call has written to a module's memory in Node.js. On a host, each call starts from the build's snapshot.
//
// This covers the variables at the top level of the author's files, and the data that they lead to. JavaScript offers no way to reach
// closures or private fields. So objects that may have such state stay as they are: a partial reset could break them.

import { types } from "node:util";

import { records } from "./records.js";

type Undo = () => void;

function saveProperties(object: object, pending: unknown[]): Undo {
  const saved = new Map(Reflect.ownKeys(object).map((key) => [key, Reflect.getOwnPropertyDescriptor(object, key)!]));
  saved.forEach(({ value }) => pending.push(value));
  return () => {
    for (const key of Reflect.ownKeys(object)) {
      if (!saved.has(key)) {
        Reflect.deleteProperty(object, key);
      }
    }
    saved.forEach((descriptor, key) => Reflect.defineProperty(object, key, descriptor));
  };
}

function saveArray(array: unknown[], pending: unknown[]): Undo {
  const saved = Array.from(array);
  saved.forEach((item) => pending.push(item));
  return () => {
    // Unlike an assignment, these do not throw for a frozen array.
    Reflect.set(array, "length", saved.length);
    saved.forEach((item, at) => Object.is(array[at], item) || Reflect.set(array, at, item));
  };
}

function areSame(saved: unknown[], present: unknown[]): boolean {
  return saved.length === present.length && saved.every((item, at) => Object.is(item, present[at]));
}

// A test may be iterating over a Map or a Set, and would visit each entry again that is added again.
function saveMap(map: Map<unknown, unknown>, pending: unknown[]): Undo {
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

function saveSet(set: Set<unknown>, pending: unknown[]): Undo {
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

function saveBytes(view: ArrayBufferView): Undo {
  const bytes = new Uint8Array(view.buffer, view.byteOffset, view.byteLength);
  const saved = bytes.slice();
  return () => bytes.set(saved);
}

function saveDate(date: Date): Undo {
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
function saveObject(object: object, openClasses: Set<unknown>, pending: unknown[]): Undo | undefined {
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

function saveGlobalNames(): Undo {
  const names = new Set(Object.keys(globalThis));
  return () => Object.keys(globalThis).forEach((name) => names.has(name) || Reflect.deleteProperty(globalThis, name));
}

/** Saves the module's memory, and returns a function that restores it. */
export function saveVariables(): Undo {
  const undoes = [saveGlobalNames()];
  const pending: unknown[] = [];
  for (const variable of [...records.variables.values()].flat()) {
    const value = variable.get();
    pending.push(value);
    undoes.push(() => variable.set?.(value));
  }
  const declared = new Set(pending);
  const openClasses = new Set(pending.filter((value) => isOpenClass(value, declared)));
  const visited = new Set<unknown>([globalThis]);
  while (pending.length > 0) {
    const value = pending.pop();
    const isObject = (typeof value === "object" && value !== null) || openClasses.has(value);
    if (isObject && !visited.has(value)) {
      visited.add(value);
      const undo = saveObject(value as object, openClasses, pending);
      if (undo) {
        undoes.push(undo);
      }
    }
  }
  return () => undoes.forEach((undo) => undo());
}
