// Runs the top level of a bundle in an empty engine, within Node.js, and makes a component with the memory that this leaves. That
// takes a fraction of the time that componentize-qjs needs, and the same engine and bundle give the same bytes.
//
// The empty engine's `describe` asks for the bundle as a setting, evaluates it, and takes over its exports.

import { createHash } from "node:crypto";

import { CORE_FUNC, Reader, sectionsOf } from "./binary.js";
import { COMPONENT, SORT, flatten } from "./flatten.js";
import { link } from "./link.js";
import type { World } from "./world.js";

// The types of Node.js lack this.
type Exports = Record<string, unknown>;
declare const WebAssembly: {
  Module: new (bytes: Uint8Array) => object;
  Instance: new (module: object, imports: Record<string, Exports>) => { exports: Exports };
};
type Func = (...values: number[]) => number;
type Memory = { buffer: ArrayBuffer };

const INTERFACES = ["alarms", "calls", "events", "log", "settings", "store"];
const DESCRIBE = "telegraft:machine/machine@0.2.0#describe";

/** The source of the empty engine. */
export function loaderFor({ isReversible, imports }: World): string {
  const interfaces = [...INTERFACES, ...imports];
  return `${interfaces.map((name) => `import * as ${name} from "telegraft:machine/${name}@0.2.0";`).join("\n")}
export const machine = {
  describe() {
    try {
      const loaded = (0, eval)(settings.get(""))({ ${interfaces.join(", ")} });
      Object.assign(machine, loaded.machine);
      ${isReversible ? "Object.assign(downgrade, loaded.downgrade);" : ""}
    } catch (error) {
      log.write("error", String(error?.message).toWellFormed());
    }
    return { name: "", version: "", schema: 0, service: new Uint8Array() };
  },
  init() {},
  apply() {},
  query() {},
};
export const downgrade = { downgrade() {} };`;
}

/** A bundle as a function from its imports to its exports. Each of the author's lines stays where it is. */
export function scriptOf(bundle: string): string {
  const imports = /^import (\{[^}]*\}) from "telegraft:machine\/(\w+)@0\.2\.0";$/gm;
  const code = bundle.replace(imports, (_, names: string, name: string) => `const ${names.replaceAll(" as ", ": ")} = $imports.${name};`);
  return `(function ($imports) { "use strict"; ${code.replace(/^export (\{[^}]*\};\s*)(?![^])/m, (_, names: string) => `return ${names.replace(/(\S+) as (\w+)/g, "$2: $1")}`)}\n})`;
}

/** By their digests. Node.js optimizes a module while it runs, so the next build is faster. */
const compiled = new Map<string, object>();

function compile(module: Uint8Array): object {
  const key = createHash("sha1").update(module).digest("hex");
  if (!compiled.has(key)) {
    compiled.set(key, new WebAssembly.Module(module));
  }
  return compiled.get(key)!;
}

/** Instantiates the core modules of a flattened component, and returns the exports of all. `lower` gives the function for an import. */
function instantiate(component: Uint8Array, lower: (name: string, memory: Memory, realloc: Func) => unknown): Exports {
  const [modules, instances, names] = [[] as Uint8Array[], [] as Exports[], [] as string[]];
  // The core functions, tables, memories and globals.
  const items: unknown[][] = [[], [], [], []];
  const readers: Record<number, (reader: Reader) => unknown> = {
    [COMPONENT.coreInstance](reader) {
      const module = reader.byte() === 1 ? undefined : modules[reader.number()];
      const given = Object.fromEntries(reader.list(() => [reader.name(), (items[reader.byte()] ?? instances)[reader.number()]]));
      instances.push(module ? new WebAssembly.Instance(compile(module), given as Record<string, Exports>).exports : given);
    },
    [COMPONENT.alias](reader) {
      const sort = reader.byte();
      const [coreSort, , instance, name] = [sort === SORT.core ? reader.byte() : -1, reader.byte(), reader.number(), reader.name()];
      items[coreSort]?.push(instances[instance][name]);
      names.push(...(sort === SORT.func ? [name] : []));
    },
    [COMPONENT.canon](reader) {
      const [MEMORY, REALLOC, indexes] = [3, 4, [] as number[]];
      const [isLift, , func] = [reader.byte() === 0, reader.byte(), reader.number()];
      reader.list(() => {
        const option = reader.byte();
        indexes[option] = option >= MEMORY ? reader.number() : 0;
      });
      if (isLift) {
        reader.number();
        names.push("");
      } else {
        items[CORE_FUNC].push(lower(names[func], items[2][indexes[MEMORY]] as Memory, items[CORE_FUNC][indexes[REALLOC]] as Func));
      }
    },
  };
  for (const { id, content } of sectionsOf(component)) {
    if (id === COMPONENT.coreModule) {
      modules.push(content);
    } else if (id in readers) {
      const reader = new Reader(content);
      reader.list(() => readers[id](reader));
    }
  }
  return Object.assign({}, ...instances);
}

/** The component of an empty `engine` that has loaded a script, or why it has not. */
export function load(engine: Uint8Array, script: string): Uint8Array | string {
  const source = Buffer.from(script);
  const lower = (name: string, memory: Memory, realloc: Func) => (_first: number, second: number, third: number) => {
    if (name !== "get") {
      // The loader's own line, or an import at the top level.
      throw new Error(name === "write" ? Buffer.from(memory.buffer, second, third).toString() : name);
    }
    // The result is an option with a string, at the third parameter.
    const place = realloc(0, 0, 1, source.length);
    new Uint8Array(memory.buffer).set(source, place);
    new Int32Array(memory.buffer, third, 3).set([1, place, source.length]);
  };
  try {
    const component = flatten(engine);
    const exports = instantiate(component, lower);
    (exports[`cabi_post_${DESCRIBE}`] as Func)((exports[DESCRIBE] as Func)());
    return link(component, new Uint8Array((exports.memory as Memory).buffer));
  } catch (error) {
    return String(error);
  }
}
