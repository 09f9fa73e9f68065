// What `loader.js` has recorded while Node.js imported a module's sources. That happens before or after the tests' library is imported.

/** A variable at the top level of a file. A constant has no `set`. */
export interface Variable {
  name: string;
  get(): unknown;
  set?(value: unknown): void;
}

export interface Records {
  /** By the URL of each of the author's files, except tests. */
  variables: Map<string, Variable[]>;
  /** The arguments with which each `Intl.DateTimeFormat` of Node.js was made. */
  formatArguments: WeakMap<object, unknown[]>;
}

/** Empty if the tests run without the loader. */
export const records: Records = Reflect.get(globalThis, Symbol.for("telegraft.records")) ?? { variables: new Map(), formatArguments: new WeakMap() };
