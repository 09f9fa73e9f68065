// Finishes a flattened component: gives it the snapshot of the engine's memory, and adds the library's own core module (`wasm/index.ts`).
//
// That module and its instance come after all others, so no index changes.

import { CORE, Reader, exportsOf, join, list, name, number, readerOf, section, sectionsOf, sized, unexpected, withSections } from "./binary.js";
import type { Bytes, Section } from "./binary.js";
import { COMPONENT, CORE_INSTANCE, SORT } from "./flatten.js";
import { Mailbox, isEngine, withQuickJsExports } from "./internals.js";
import { hasMemory, memoryOf, withMemory } from "./memory.js";
import { EXPORTS } from "./wasm/exports.js";
import { ENGINE } from "./wasm/imports.js";
import { TABLE_FUNCTIONS, libraryModule } from "./wasm/index.js";

interface CoreInstance {
  /** Undefined if the instance is made of exports. */
  module: Uint8Array | undefined;
  /** Each encoded, with its name. */
  arguments: Uint8Array[];
}

function coreInstancesOf(sections: Section[], modules: Uint8Array[]): CoreInstance[] {
  return sections
    .filter(({ id }) => id === COMPONENT.coreInstance)
    .flatMap(({ content }) => {
      const reader = new Reader(content);
      return reader.list(() => ({
        module: reader.byte() === 1 ? undefined : modules[reader.number()],
        arguments: reader.list(() => reader.raw(() => [reader.name(), reader.byte(), reader.number()])),
      }));
    });
}

/** Whether a core module is the one with the bindings of componentize-qjs. */
function isBindings(module: Uint8Array): boolean {
  const exports = exportsOf(module);
  return Object.keys(EXPORTS).every((field) => exports.has(field));
}

/** The instance of the library's module. It gets all that the bindings get, and the engine. */
function libraryInstance(instances: CoreInstance[], moduleIndex: number): Bytes {
  const bindings = instances.find(({ module }) => module && isBindings(module)) ?? unexpected("no bindings");
  const engineIndex = instances.findIndex(({ module }) => module && isEngine(module));
  const engineArgument = join(name(ENGINE), [CORE_INSTANCE], number(engineIndex));
  return join([0], number(moduleIndex), list([...bindings.arguments, engineArgument]));
}

/** The content of a section of aliases, in which those of `EXPORTS` are taken from this core instance. */
function withLibraryExports(aliases: Uint8Array, instanceIndex: number): Bytes {
  const reader = new Reader(aliases);
  const redirected = reader.list(() => {
    const sortAndTarget = reader.raw(() => [reader.byte() === SORT.core && reader.byte(), reader.byte()]);
    const instance = reader.number();
    const field = reader.name();
    return join(sortAndTarget, number(Object.hasOwn(EXPORTS, field) ? instanceIndex : instance), name(field));
  });
  return list(redirected);
}

/** The element type and the size of a core module's only table. */
function tableOf(module: Uint8Array): { type: number; size: number } {
  const reader = readerOf(module, CORE.table);
  const count = reader.number();
  const type = reader.byte();
  const hasMaximum = reader.byte() !== 0;
  return count === 1 && !hasMaximum ? { type, size: reader.number() } : unexpected("a table that cannot be enlarged");
}

/** Without `snapshot`, the component's own memory is the snapshot. */
export function link(component: Uint8Array, snapshot?: Uint8Array): Uint8Array {
  const sections = sectionsOf(component);
  const modules = sections.filter(({ id }) => id === COMPONENT.coreModule).map(({ content }) => content);
  const instances = coreInstancesOf(sections, modules);
  const mainModule = modules.find(hasMemory) ?? unexpected("no memory");
  const memory = snapshot ?? memoryOf(mainModule);
  const table = tableOf(mainModule);
  const mailbox = new Mailbox(memory);
  mailbox.connectShortcuts(table.size);

  const largerTable = list([[table.type, 0, ...number(table.size + TABLE_FUNCTIONS.length)]]);
  const linkedContent = ({ id, content }: Section): Bytes => {
    if (id === COMPONENT.alias) {
      return withLibraryExports(content, instances.length);
    }
    if (content === mainModule) {
      return withSections(withMemory(content, memory), { [CORE.table]: largerTable });
    }
    return id === COMPONENT.coreModule && isEngine(content) ? withQuickJsExports(content) : content;
  };
  const library = libraryModule({ mailboxAddress: mailbox.address, contextAddress: mailbox.contextAddress(), firstTableIndex: table.size });
  const added = [join([COMPONENT.coreModule], sized(library)), section(COMPONENT.coreInstance, [libraryInstance(instances, modules.length)])];
  const afterInstances = sections.findLastIndex(({ id }) => id === COMPONENT.coreInstance) + 1;
  const linked = sections.map((it) => join([it.id], sized(linkedContent(it))));
  return join(component.subarray(0, 8), ...linked.toSpliced(afterInstances, 0, ...added));
}
