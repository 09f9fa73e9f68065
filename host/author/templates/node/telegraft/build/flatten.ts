// Turns the output of componentize-qjs into a component that hosts accept and can restore.
//
// That output wraps the engine's component, which imports WASI, in another one, and stubs would add further memories. This file
// takes the inner component, and replaces each foreign import, and each item made from one, with a stand-in at the same index. The
// engine then gets core functions that trap; `engine/globals.ts` has replaced all that would call them.
//
// One import is the library's own, and its stand-ins work: `byte-length` returns the length of the UTF-8 that the bindings have made
// of its text, and `write-rows` is in `rows.ts`. The engine has no way to either that costs as little fuel.
//
// The formats are in the WebAssembly specification, and in design/mvp/Binary.md of the component model. Only what the pinned version
// of componentize-qjs writes is understood.

import { ROWS_CODE, ROWS_TYPES } from "./rows.js";

type Bytes = Uint8Array | number[];
type Section = { id: number; content: Uint8Array };

const CORE = { type: 1, import: 2, function: 3, export: 7, code: 10 };
const COMPONENT = { coreModule: 1, coreInstance: 2, component: 4, instance: 5, alias: 6, type: 7, canon: 8, import: 10 };
const SORT = { core: 0, func: 1, type: 3, instance: 5 };
const [CORE_FUNC, CORE_MEMORY, CORE_INSTANCE] = [0, 2, 0x12];
const BOOL = 0x7f;

/** The library's own interface, and the worlds with it, to be appended to `machine.wit`. */
export const ENGINE_WIT = `
interface text {
  byte-length: func(text: string) -> u32;
  write-rows: func(count: u32, tags: list<u32>, texts: string, numbers: list<s64>) -> list<u8>;
}
world engine { include state-machine; import text; }
world reversible-engine { include reversible-state-machine; import text; }
`;

/** The code of functions, without locals: `unreachable`, and `local.get 1`, which is the length of a text. */
const TRAP = [0, 0x00, 0x0b];
const SECOND_PARAMETER = [0, 0x20, 1, 0x0b];

/** A core function that replaces a foreign one. */
interface StandIn {
  type: Uint8Array;
  code: number[];
}

function unexpected(what: string): never {
  throw new Error(`componentize-qjs has written ${what}; \`telegraft module update\` sets the version that the library needs`);
}

class Reader {
  at = 0;
  bytes: Uint8Array;

  constructor(bytes: Uint8Array) {
    this.bytes = bytes;
  }

  byte(): number {
    return this.bytes[this.at++] ?? unexpected("a section that ends early");
  }

  number(): number {
    const byte = this.byte();
    return byte < 128 ? byte : (byte & 127) + 128 * this.number();
  }

  sized(): Uint8Array {
    const length = this.number();
    return this.bytes.subarray(this.at, (this.at += length));
  }

  name(): string {
    return Buffer.from(this.sized()).toString();
  }

  list<T>(item: () => T): T[] {
    return Array.from({ length: this.number() }, item);
  }

  /** The bytes that `skip` reads. */
  raw(skip: () => unknown): Uint8Array {
    const start = this.at;
    skip();
    return this.bytes.subarray(start, this.at);
  }
}

const join = (...parts: Bytes[]): Uint8Array => Buffer.concat(parts.map((part) => (Array.isArray(part) ? Uint8Array.from(part) : part)));
const number = (value: number): number[] => (value < 128 ? [value] : [(value & 127) | 128, ...number(value >>> 7)]);
const sized = (bytes: Bytes) => join(number(bytes.length), bytes);
const name = (text: string) => sized(Buffer.from(text));
const list = (items: Bytes[]) => join(number(items.length), ...items);
const section = (id: number, items: Bytes[]) => join([id], sized(list(items)));

/** The sections of a component or a core module, after its preamble of 8 bytes. */
function sectionsOf(bytes: Uint8Array): Section[] {
  const [reader, sections] = [new Reader(bytes.subarray(8)), [] as Section[]];
  while (reader.at < reader.bytes.length) {
    sections.push({ id: reader.byte(), content: reader.sized() });
  }
  return sections;
}

/** The functions that a core module imports, with their encoded types. */
function importsOf(module: Uint8Array): { from: string; field: string; type: Uint8Array }[] {
  const sections = sectionsOf(module);
  const [types, imports] = [CORE.type, CORE.import].map((id) => new Reader(sections.find((it) => it.id === id)?.content ?? join([0])));
  const signatures = types.list(() => types.raw(() => [types.byte(), types.sized(), types.sized()]));
  const limits = () => [imports.byte() & 1 && imports.number(), imports.number()];
  const others = [undefined, () => [imports.byte(), limits()], limits, () => [imports.byte(), imports.byte()]];
  return imports
    .list(() => {
      const [from, field, kind] = [imports.name(), imports.name(), imports.byte()];
      others[kind]?.();
      return kind === CORE_FUNC ? [{ from, field, type: signatures[imports.number()] }] : [];
    })
    .flat();
}

/** A core module with these functions. Each is exported with its place as the name. */
function moduleWith(functions: StandIn[]): Uint8Array {
  return join(
    Buffer.from("\0asm\x01\0\0\0"),
    section(CORE.type, functions.map(({ type }) => type)),
    section(CORE.function, functions.map((_, at) => number(at))),
    section(CORE.export, functions.map((_, at) => join(name(`${at}`), [CORE_FUNC], number(at)))),
    section(CORE.code, functions.map(({ code }) => sized(code))),
  );
}

/** The core module with `write-rows`, which uses the engine's memory. */
function rowsModule(): Uint8Array {
  const imported = (field: string, what: number[]) => join(name("engine"), name(field), what);
  return join(
    Buffer.from("\0asm\x01\0\0\0"),
    section(CORE.type, ROWS_TYPES),
    section(CORE.import, [imported("realloc", [CORE_FUNC, 0]), imported("memory", [CORE_MEMORY, 0, 0])]),
    section(CORE.function, [[1], [2]]),
    section(CORE.export, [join(name("write-rows"), [CORE_FUNC, 2])]),
    section(CORE.code, ROWS_CODE.map(sized)),
  );
}

/**
 * Rewrites the sections of the engine's component. The stand-ins are its first two core modules and its first core instance, and
 * `write-rows` adds two core instances where it is lowered. The others move up.
 */
class Rewriter {
  /** By the index of the core function. One that nothing imports has no parameters. */
  standIns = new Map<number, StandIn>();
  #modules: Uint8Array[] = [];
  /** For each core instance that is made of exports, the index of each function. */
  #coreInstances: Map<string, number>[] = [];
  #coreFuncs = 0;
  #isForeignInstance: boolean[] = [];
  /** For each function, its name if it is foreign. */
  #foreignFuncs: (string | undefined)[] = [];
  #log = 0;
  /** The old index of the first core instance after those of `write-rows`. */
  #afterRows = Infinity;

  #movedInstance(index: number): number {
    return index + (index < this.#afterRows ? 1 : 3);
  }

  /** The sections that make `write-rows` the next core function. */
  #rows(memory: number, realloc: number): Bytes {
    const first = this.#movedInstance(this.#coreInstances.length);
    this.#afterRows = this.#coreInstances.length;
    const engine = [join(name("memory"), [CORE_MEMORY], number(memory)), join(name("realloc"), [CORE_FUNC], number(realloc))];
    const instances = [join([1], list(engine)), join([0, 1], list([join(name("engine"), [CORE_INSTANCE], number(first))]))];
    const alias = join([SORT.core, CORE_FUNC, 1], number(first + 1), name("write-rows"));
    return join(section(COMPONENT.coreInstance, instances), section(COMPONENT.alias, [alias]));
  }

  /** The sections that replace one. `isForeign` says that it comes before the host's own imports and their types. */
  rewrite({ id, content }: Section, isForeign: boolean): Bytes[] {
    const reader = new Reader(content);
    switch (id) {
      case COMPONENT.coreModule:
        this.#modules.push(content);
        break;
      case COMPONENT.coreInstance:
        return reader.list(() => section(id, [this.#coreInstance(reader)]));
      case COMPONENT.alias:
        return reader.list(() => this.#alias(reader));
      case COMPONENT.canon:
        return reader.list(() => this.#canon(reader));
      case COMPONENT.import:
        return reader.list(() => this.#import(reader));
      case COMPONENT.type:
        if (isForeign) {
          return [section(id, reader.list(() => [BOOL]))];
        }
    }
    return [[id], sized(content)];
  }

  #import(reader: Reader): Bytes {
    const start = reader.at;
    const [, interfaceName, sort] = [reader.byte(), reader.name(), reader.byte(), reader.number()];
    if (sort !== SORT.instance) {
      unexpected("an import that is no interface");
    }
    if (interfaceName.startsWith("telegraft:machine/log@")) {
      this.#log = this.#isForeignInstance.length;
    }
    const isForeign = !interfaceName.startsWith("telegraft:") || interfaceName.startsWith("telegraft:machine/text@");
    this.#isForeignInstance.push(isForeign);
    // The stand-in is an instance without exports.
    return isForeign ? section(COMPONENT.instance, [[1, 0]]) : section(COMPONENT.import, [reader.bytes.subarray(start, reader.at)]);
  }

  #alias(reader: Reader): Bytes {
    const sort = reader.byte();
    const coreSort = sort === SORT.core ? [reader.byte()] : [];
    const [target, instance, exported] = [reader.byte(), reader.number(), reader.name()];
    const alias = (from: number, what: string) => section(COMPONENT.alias, [join([sort], coreSort, [target], number(from), name(what))]);
    if (target !== (sort === SORT.core ? 1 : 0)) {
      unexpected("an alias that is not of an export");
    }
    if (sort === SORT.core) {
      this.#coreFuncs += coreSort[0] === CORE_FUNC ? 1 : 0;
      return alias(this.#movedInstance(instance), exported);
    }
    const isForeign = this.#isForeignInstance[instance];
    if (sort === SORT.func) {
      this.#foreignFuncs.push(isForeign ? exported : undefined);
    }
    if (!isForeign) {
      return alias(instance, exported);
    }
    return sort === SORT.func ? alias(this.#log, "write") : section(COMPONENT.type, [[BOOL]]);
  }

  #canon(reader: Reader): Bytes {
    const [LIFT, LOWER, RESOURCE_DROP] = [0, 1, 3];
    // The options memory, realloc and post-return have an index.
    const [MEMORY, REALLOC] = [3, 4];
    const indexes: number[] = [];
    const options = () => reader.list(() => {
      const option = reader.byte();
      indexes[option] = option >= MEMORY ? reader.number() : 0;
    });
    const [start, kind] = [reader.at, reader.byte()];
    let foreign: string | undefined;
    if (kind === LIFT) {
      reader.raw(() => [reader.byte(), reader.number(), options(), reader.number()]);
      this.#foreignFuncs.push(undefined);
    } else if (kind === LOWER) {
      const [, func] = [reader.byte(), reader.number(), options()] as const;
      foreign = this.#foreignFuncs[func];
    } else if (kind === RESOURCE_DROP) {
      // Only WASI has resources.
      reader.number();
      foreign = "drop";
    } else {
      unexpected(`a canonical function of the kind ${kind}`);
    }
    const index = kind === LIFT ? -1 : this.#coreFuncs++;
    if (!foreign) {
      return section(COMPONENT.canon, [reader.bytes.subarray(start, reader.at)]);
    }
    if (foreign === "write-rows") {
      return this.#rows(indexes[MEMORY], indexes[REALLOC]);
    }
    this.standIns.set(index, { type: join([0x60, 0, 0]), code: foreign === "byte-length" ? SECOND_PARAMETER : TRAP });
    return section(COMPONENT.alias, [join([SORT.core, CORE_FUNC, 1, 0], name(`${this.standIns.size - 1}`))]);
  }

  #coreInstance(reader: Reader): Bytes {
    const [start, isOfExports] = [reader.at, reader.byte() === 1];
    const module = isOfExports ? -1 : reader.number();
    const items = reader.list(() => ({ key: reader.name(), sort: reader.byte(), index: reader.number() }));
    const indexes = new Map(items.map(({ key, index }) => [key, index]));
    this.#coreInstances.push(isOfExports ? indexes : new Map());
    if (isOfExports) {
      return reader.bytes.subarray(start, reader.at);
    }
    for (const { from, field, type } of importsOf(this.#modules[module])) {
      const func = this.#coreInstances[indexes.get(from) ?? -1]?.get(field) ?? -1;
      const standIn = this.standIns.get(func);
      if (standIn) {
        standIn.type = type;
      }
    }
    return join([0], number(module + 2), list(items.map(({ key, sort, index }) => join(name(key), [sort], number(this.#movedInstance(index))))));
  }
}

export function flatten(wrapped: Uint8Array): Uint8Array {
  const inner = sectionsOf(wrapped).find(({ id }) => id === COMPONENT.component)?.content ?? unexpected("no inner component");
  const sections = sectionsOf(inner);
  // The section before the first import of the host's has its type.
  const firstOwn = sections.findIndex(({ id, content }) => id === COMPONENT.import && Buffer.from(content).includes("telegraft:")) - 1;
  const rewriter = new Rewriter();
  const rewritten = sections.flatMap((it, at) => rewriter.rewrite(it, at < firstOwn));
  const standIns = [moduleWith([...rewriter.standIns.values()]), rowsModule()].map((it) => join([COMPONENT.coreModule], sized(it)));
  return join(inner.subarray(0, 8), ...standIns, section(COMPONENT.coreInstance, [[0, 0, 0]]), ...rewritten);
}
