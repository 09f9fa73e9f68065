// Bundles the main file, its imports and the library into one file.

import { isBuiltin } from "node:module";
import { relative, resolve } from "node:path";

import { build, type BuildFailure, type Plugin } from "esbuild";

import { packageOf } from "../engine/places.js";
import { Mistake } from "./mistake.js";
import { LIBRARY, noteRead } from "./sources.js";
import { OPTIONAL_INTERFACES } from "./world.js";

/** The parts of a source map (ECMA-426) that the build uses. */
export interface SourceMap {
  sources: string[];
  names: string[];
  mappings: string;
}

interface Bundle {
  code: string;
  map: SourceMap;
  /** Those of `OPTIONAL_INTERFACES` that the module uses. */
  imports: string[];
}

/** What to use instead of the modules of Node.js. */
const INSTEAD: [RegExp, string][] = [
  [/^fs/, "keep data in tables, or import a JSON file"],
  [/^(http|net|tls|dgram|dns)/, "make the request with module.http, whose handler gets the response"],
  [/^(worker_threads|child_process|cluster)/, "a call has one thread, so call the function directly"],
  [/^timers/, "set an alarm with store.setAlarm"],
  [/^crypto/, "use the global crypto for random values, and a package such as @noble/hashes for the rest"],
  [/^buffer/, 'use Uint8Array, or install the package buffer and import "buffer"'],
  [/^url/, "use the globals URL and URLSearchParams"],
];

/** Explains the imports of Node.js's own modules, unless a package stands in for them. */
export const withoutNode: Plugin = {
  name: "telegraft",
  setup(bundler) {
    bundler.onResolve({ filter: /^(node:)?[a-z_0-9/]+$|\.node$/ }, async ({ path, importer, kind, resolveDir, pluginData }) => {
      const isNative = path.endsWith(".node");
      if (pluginData || !(isNative || isBuiltin(path))) {
        return undefined;
      }
      if (!isNative && (await bundler.resolve(path, { importer, kind, resolveDir, pluginData: true })).errors.length === 0) {
        return undefined;
      }
      const name = path.replace(/^node:/, "");
      const user = packageOf(importer);
      const instead = INSTEAD.find(([names]) => names.test(name))?.[1] ?? "use a package that also runs in browsers";
      const what = isNative ? "native code" : `node:${name}`;
      const text = user
        ? `the package ${user} needs ${what}, which is not available in a module: use a package that also runs in browsers`
        : `${what} is not available in a module: ${instead}`;
      // Packages often require a module only if they run in Node.js.
      return user && kind === "require-call" ? { path: text, namespace: "missing" } : { errors: [{ text }] };
    });
    bundler.onLoad({ filter: /^/, namespace: "missing" }, ({ path }) => ({ contents: `throw $telegraft.missing(${JSON.stringify(path)});` }));
  },
};

/** Keeps the encodings of old web pages out of `URL`. */
const urlsInUtf8: Plugin = {
  name: "urls",
  setup(bundler) {
    bundler.onResolve({ filter: /^@exodus\/bytes\/(encoding|whatwg)\.js$/ }, ({ importer }) =>
      packageOf(importer) === "whatwg-url" ? { path: `${LIBRARY}engine/url-encoding.ts` } : undefined,
    );
  },
};

interface RawBundle extends Bundle {
  /** The bundled files. For one with a source map of its own, `map` has the files that it was made from instead. */
  files: string[];
  warnings: string[];
}

async function bundleWith(main: string, globals: string[]): Promise<RawBundle> {
  const preamble = globals.map((name) => `import "./engine/${name}.js";`).join("");
  const define: Record<string, string> = { global: "globalThis" };
  if (globals.includes("zones")) {
    const { zoneTable } = await import("../native/zone-table.js");
    define.$telegraftZoneTable = JSON.stringify(JSON.stringify(zoneTable()));
  }
  const { outputFiles, metafile, warnings } = await build({
    stdin: { contents: `${preamble}export * from "./engine/component.js";`, resolveDir: LIBRARY, sourcefile: "entry.js" },
    // A shared file may find another copy of the library, whose `Failure` would be another class.
    alias: { "telegraft-module": resolve(main), "@telegraft/module": `${LIBRARY}index.ts`, "@telegraft/module/inner": resolve(LIBRARY) },
    external: ["telegraft:*"],
    bundle: true,
    format: "esm",
    target: "es2022",
    define,
    // `instrument` counts lines by "\n" and columns by characters, and adds to the first line, which must have no code.
    charset: "ascii",
    legalComments: "none",
    banner: { js: "/* The module. */" },
    sourcemap: "external",
    sourcesContent: false,
    outfile: "bundle.js",
    metafile: true,
    write: false,
    logLevel: "error",
    plugins: [withoutNode, urlsInUtf8],
  }).catch((error: Partial<BuildFailure>) => {
    noteRead(error.errors?.flatMap(({ location }) => location?.file ?? []) ?? []);
    throw error.errors ? new Mistake("the sources cannot be bundled") : error;
  });
  noteRead(Object.keys(metafile.inputs));
  const [map, code] = [".map", ".js"].map((ending) => outputFiles.find(({ path }) => path.endsWith(ending))!.text);
  const texts = warnings.map(({ text, location }) => `warning: ${location ? `${location.file}:${location.line}: ` : ""}${text}`);
  const parts = Object.values(metafile.outputs).flatMap(({ inputs }) => Object.entries(inputs));
  const files = parts.filter(([, { bytesInOutput }]) => bytesInOutput > 0).map(([file]) => file);
  const usedFiles = files.map((file) => resolve(file));
  const imports = OPTIONAL_INTERFACES.filter((name) => usedFiles.includes(`${LIBRARY}${name}.ts`));
  return { code, map: JSON.parse(map), imports, files, warnings: texts };
}

/** The name of a file in stacks. Those of the library begin with "telegraft/", wherever it is installed. */
function named(file: string): string {
  if (file.startsWith("missing:")) {
    return "telegraft/missing";
  }
  return resolve(file).startsWith(LIBRARY) ? `telegraft/${relative(LIBRARY, file)}` : relative(".", file);
}

/** The code of the author's files and packages. A comment names each file. */
function withoutLibrary({ code, files }: RawBundle): string {
  const known = new Set(files);
  const heads = [...code.matchAll(/^\/\/ (.+)$/gm)].filter((head) => known.has(head[1]));
  const parts = heads.map((head, at) => (resolve(head[1]).startsWith(LIBRARY) ? "" : code.slice(head.index, heads[at + 1]?.index)));
  return parts.join("");
}

async function requireZoneData(): Promise<void> {
  const { hasZoneData } = await import("../native/zone-table.js");
  if (!hasZoneData()) {
    throw new Mistake("the module uses time zones, but the project lacks their rules: npm install --save-dev moment-timezone");
  }
}

/** The files of the engine for the large globals that a bundle names. */
async function optionalGlobals(bundled: RawBundle): Promise<string[]> {
  const globals = /\bURL(SearchParams)?\b(?![ "`][a-z])/.test(bundled.code) ? ["url"] : [];
  const code = withoutLibrary(bundled);
  if (/\b(DateTimeFormat|supportedValuesOf)\b|\.toLocale(Date|Time)?String\b/.test(code)) {
    globals.push("dates");
    if (/\btimeZone\b/.test(code)) {
      await requireZoneData();
      globals.push("zones");
    }
  }
  return globals;
}

/** The bundle, with a map whose files are relative to the module. */
export async function bundle(main: string): Promise<Bundle> {
  let bundled = await bundleWith(main, ["globals"]);
  const { imports } = bundled;
  const additions = [...(await optionalGlobals(bundled)), ...imports];
  if (additions.length > 0) {
    bundled = await bundleWith(main, ["globals", ...additions]);
  }
  bundled.warnings.forEach((warning) => console.error(warning));
  // A comment names each file, and `instrument` splits the bundle there.
  // The map lacks a package's file that has a map of its own. That would count as part of the file before it, perhaps the author's.
  // The mappings refer to `sources` by index, so that list only grows. It has a file twice if a package is bundled in two forms.
  const sources = [...bundled.map.sources, ...bundled.files.filter((file) => packageOf(file))];
  const names = new Map(sources.map((file) => [file, named(file)]));
  const code = bundled.code.replace(/^\/\/ (.+)$/gm, (_, file: string) => `// ${names.get(file) ?? file}`);
  return { code, map: { ...bundled.map, sources: sources.map(named) }, imports };
}
