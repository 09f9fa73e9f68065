// The WIT world of a module's component.

/**
 * The host's interfaces that only some modules import, because earlier hosts lack them. Each name is also that of the library's file
 * that uses the interface, and of the file in `engine/` that imports it.
 */
export const OPTIONAL_INTERFACES = ["files", "replies", "continuity", "tokens"];

/** What a component exports and imports beyond the world `state-machine`. */
export interface World {
  isReversible: boolean;
  /** Some of `OPTIONAL_INTERFACES`. */
  imports: string[];
}

/** The library's own interface (see `flatten.ts`) and the world `engine`, to be appended to `machine.wit`. */
export function engineWit({ isReversible, imports }: World): string {
  const items = [`include ${isReversible ? "reversible-" : ""}state-machine;`, ...["encoder", ...imports].map((name) => `import ${name};`)];
  return `\ninterface encoder { encode: func() -> list<u8>; }\nworld engine { ${items.join(" ")} }\n`;
}
