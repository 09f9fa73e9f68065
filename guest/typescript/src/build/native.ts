// Runs the top level of a module's sources in Node.js, so that the build can look at its migrations and functions.

import { resolve } from "node:path";
import { pathToFileURL } from "node:url";

import { build, type Plugin } from "esbuild";

import * as library from "../index.js";
import { withoutNode } from "./bundle.js";
import { Mistake } from "./mistake.js";
import { noteRead } from "./sources.js";

export interface Loaded {
  module: library.Module;
  definition: library.Definition;
  /** The author's sources, relative to the module. */
  files: string[];
}

/** The sources do not run in Node.js. If they fail in the engine too, that has the better explanation. */
export class NotLoaded extends Mistake {}

/** What the sources see instead of these globals of Node.js: as in the engine, they print nothing, and start nothing that lasts. */
const GLOBALS = {
  console: new Proxy({}, { get: () => () => {} }),
  process: undefined,
  ...Object.fromEntries(["fetch", "setTimeout", "setInterval", "setImmediate"].map((name) => [name, () => unavailable(name)])),
};

function unavailable(name: string): never {
  throw new Error(`${name} is not available in a module`);
}

/** The library's files that sources have imported. Only converted projects import more than the index. */
const imported: Record<string, object> = {};

/** Gives the sources the library that the build has loaded, so that both have the same classes. */
const sharedLibrary: Plugin = {
  name: "library",
  setup(bundler) {
    bundler.onResolve({ filter: /^@telegraft\/module(\/inner\/\w+)?$/ }, ({ path }) => ({ path: path.split("/")[3] ?? "index", namespace: "library" }));
    bundler.onLoad({ filter: /^/, namespace: "library" }, async ({ path }) => {
      imported[path] = await import(`../${path}.js`);
      return { contents: `export const { ${Object.keys(imported[path])} } = $telegraft.imported.${path};` };
    });
  },
};

/** Before the service is derived, `messages.ts` lacks the enums, which the sources may import. */
const anyEnums: Plugin = {
  name: "enums",
  setup(bundler) {
    const contents = "module.exports = Object.create(new Proxy({}, { get: () => new Proxy({}, { get: () => 0 }) }));";
    bundler.onLoad({ filter: /\/\.telegraft\/messages\.ts$/ }, () => ({ contents, loader: "js" }));
  },
};

async function load(main: string, plugins: Plugin[]): Promise<Loaded> {
  const { outputFiles, metafile } = await build({
    stdin: { contents: `import main from ${JSON.stringify(resolve(main))}; $telegraft.main = main;`, resolveDir: resolve() },
    absWorkingDir: resolve(),
    bundle: true,
    format: "esm",
    target: "es2022",
    define: { global: "globalThis", "import.meta": "{}" },
    banner: { js: `(($telegraft, ${Object.keys(GLOBALS)}) => async () => { "use strict";` },
    footer: { js: "})" },
    sourcemap: "inline",
    sourcesContent: false,
    outfile: ".telegraft/native.js",
    metafile: true,
    write: false,
    logLevel: "silent",
    plugins: [sharedLibrary, withoutNode, ...plugins],
  });
  const files = noteRead(Object.keys(metafile.inputs));
  const shared = { imported, main: undefined as unknown, missing: (text: string) => new Error(text) };
  // Node.js would keep an imported file of each build for as long as `telegraft dev` runs.
  // oxlint-disable-next-line no-eval
  await (0, eval)(`${outputFiles[0].text}//# sourceURL=${pathToFileURL(outputFiles[0].path)}`)(shared, ...Object.values(GLOBALS))();
  if (!(shared.main instanceof library.Module)) {
    throw new Error("the main file must end with `export default new Module({ … })`");
  }
  return { module: shared.main, definition: shared.main.definition, files };
}

/** Stacks have the author's files and lines. `isDraft` says that the service has yet to be derived. */
export async function loadNatively(main: string, isDraft = false, plugins: Plugin[] = []): Promise<Loaded> {
  try {
    return await load(main, isDraft ? [anyEnums, ...plugins] : plugins);
  } catch (error) {
    const shown = String((error as Error)?.stack ?? error).split("\n").slice(0, 3).join("\n");
    throw new NotLoaded(`the build also runs the top level of each file in Node.js ${process.versions.node}, where it fails: ${shown}`, { cause: error });
  }
}
