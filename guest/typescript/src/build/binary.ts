// Reads and writes the binary formats of Wasm: see its specification, and design/mvp/Binary.md of the component model.

export type Bytes = Uint8Array | number[];
export type Section = { id: number; content: Uint8Array };

/** The ids of a core module's sections. */
export const CORE = { type: 1, import: 2, function: 3, table: 4, memory: 5, global: 6, export: 7, element: 9, code: 10, data: 11 };
export const [CORE_FUNC, CORE_TABLE, CORE_MEMORY] = [0, 1, 2];
export const CORE_PREAMBLE = Buffer.from("\0asm\x01\0\0\0");

export function unexpected(what: string): never {
  throw new Error(`componentize-qjs has written ${what}; \`telegraft module update\` sets the version that the library needs`);
}

export class Reader {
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

export const join = (...parts: Bytes[]): Uint8Array => Buffer.concat(parts.map((part) => (Array.isArray(part) ? Uint8Array.from(part) : part)));
export const number = (value: number): number[] => (value < 128 ? [value] : [(value & 127) | 128, ...number(value >>> 7)]);
export const sized = (bytes: Bytes) => join(number(bytes.length), bytes);
export const name = (text: string) => sized(Buffer.from(text));
export const list = (items: Bytes[]) => join(number(items.length), ...items);
export const section = (id: number, items: Bytes[]) => join([id], sized(list(items)));

/** The sections of a component or a core module, after its preamble of 8 bytes. */
export function sectionsOf(bytes: Uint8Array): Section[] {
  const [reader, sections] = [new Reader(bytes.subarray(8)), [] as Section[]];
  while (reader.at < reader.bytes.length) {
    sections.push({ id: reader.byte(), content: reader.sized() });
  }
  return sections;
}

/** A reader of the list in a core module's section. The list is empty if the module lacks the section. */
export function readerOf(module: Uint8Array, id: number): Reader {
  return new Reader(sectionsOf(module).find((it) => it.id === id)?.content ?? list([]));
}

/** A core module in which some sections have another content. `contents` has those by their ids. */
export function withSections(module: Uint8Array, contents: Record<number, Bytes>): Uint8Array {
  return join(CORE_PREAMBLE, ...sectionsOf(module).map(({ id, content }) => join([id], sized(contents[id] ?? content))));
}

/** The index of each export of a core module, by its name. */
export function exportsOf(module: Uint8Array): Map<string, number> {
  const reader = readerOf(module, CORE.export);
  const exports = reader.list(() => ({ field: reader.name(), kind: reader.byte(), index: reader.number() }));
  return new Map(exports.map(({ field, index }) => [field, index]));
}

/** The functions that a core module imports, with their encoded types. */
export function importsOf(module: Uint8Array): { from: string; field: string; type: Uint8Array }[] {
  const types = readerOf(module, CORE.type);
  const imports = readerOf(module, CORE.import);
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
