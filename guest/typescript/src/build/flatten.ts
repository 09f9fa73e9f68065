// Turns the output of componentize-qjs into a component that hosts accept and can restore.
//
// That output wraps the engine's component, which imports WASI, in another one, and stubs would add further memories. This file
// takes the inner component, and replaces each foreign import, and each item made from one, with a stand-in at the same index. The
// engine then gets core functions that trap; `engine/globals.ts` has replaced all that would call them.
//
// Only what the pinned version of componentize-qjs writes is understood.

import { CORE, CORE_FUNC, CORE_PREAMBLE, Reader, importsOf, join, list, name, number } from "./binary.js";
import { section, sectionsOf, sized, unexpected, type Bytes, type Section } from "./binary.js";

export const COMPONENT = { coreModule: 1, coreInstance: 2, component: 4, instance: 5, alias: 6, type: 7, canon: 8, import: 10 };
export const SORT = { core: 0, func: 1, type: 3, instance: 5 };
export const CORE_INSTANCE = 0x12;
const BOOL = 0x7f;

/** The code of a function without locals that is only `unreachable`. */
const TRAP = [0, 0x00, 0x0b];

/** A core function that replaces a foreign one. */
interface StandIn {
  type: Uint8Array;
}

/** A core module with these functions. Each is exported with its place as the name. */
function moduleWith(functions: StandIn[]): Uint8Array {
  return join(
    CORE_PREAMBLE,
    section(CORE.type, functions.map(({ type }) => type)),
    section(CORE.function, functions.map((_, at) => number(at))),
    section(CORE.export, functions.map((_, at) => join(name(`${at}`), [CORE_FUNC], number(at)))),
    section(CORE.code, functions.map(() => sized(TRAP))),
  );
}

/** Rewrites the sections of the engine's component. The stand-ins are its first core module and instance, so the others move up. */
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
    const isForeign = !interfaceName.startsWith("telegraft:");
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
      return alias(instance + 1, exported);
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
    const MEMORY = 3;
    const options = () => reader.list(() => reader.byte() >= MEMORY && reader.number());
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
    this.standIns.set(index, { type: join([0x60, 0, 0]) });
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
    return join([0], number(module + 1), list(items.map(({ key, sort, index }) => join(name(key), [sort], number(index + 1)))));
  }
}

export function flatten(wrapped: Uint8Array): Uint8Array {
  const inner = sectionsOf(wrapped).find(({ id }) => id === COMPONENT.component)?.content ?? unexpected("no inner component");
  const sections = sectionsOf(inner);
  // The section before the first import of the host's has its type.
  const firstOwn = sections.findIndex(({ id, content }) => id === COMPONENT.import && Buffer.from(content).includes("telegraft:")) - 1;
  const rewriter = new Rewriter();
  const rewritten = sections.flatMap((it, at) => rewriter.rewrite(it, at < firstOwn));
  const standIns = moduleWith([...rewriter.standIns.values()]);
  return join(inner.subarray(0, 8), [COMPONENT.coreModule], sized(standIns), section(COMPONENT.coreInstance, [[0, 0, 0]]), ...rewritten);
}
