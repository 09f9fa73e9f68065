// The WIT world of a module's component.

/**
 * The host's interfaces that only some modules import, because earlier hosts lack them. Each name is also that of the library's file
 * that uses the interface, and of the file in `engine/` that imports it.
 */
export const OPTIONAL_INTERFACES = ["files", "replies", "continuity", "tokens", "cancellation"];

/** What a component exports and imports beyond the world `state-machine`. */
export interface World {
  isReversible: boolean;
  /** Some of `OPTIONAL_INTERFACES`. */
  imports: string[];
}

/** The world `engine`, to be appended to `machine.wit`. */
export function engineWit({ isReversible, imports }: World): string {
  const items = [`include ${isReversible ? "reversible-" : ""}state-machine;`, ...imports.map((name) => `import ${name};`)];
  return `\nworld engine { ${items.join(" ")} }\n`;
}
