// Checks the SQL of a project with a copied library, while the copy builds it. It runs on that project's packages, and stays
// running like `serve.ts`. A line of its input is JSON: the main file, the program, and the time limit in milliseconds.

import { existsSync, readFileSync, realpathSync } from "node:fs";
import { parse, resolve } from "node:path";
import { createInterface } from "node:readline";
import { Worker } from "node:worker_threads";

import type { Plugin } from "esbuild";

import { registryOf } from "../../descriptors.js";
import { useProgram } from "../../native/process.js";
import type { Description } from "../../types.js";
import { declarations } from "../declarations.js";
import { loadNatively, type Loaded } from "../native.js";
import { LIBRARY } from "../sources.js";
import { checkStatements } from "./index.js";

const BOUND = `import { Module as Unbound } from "@telegraft/module";
  import * as description from "./.telegraft/description.js";
  export class Module extends Unbound { constructor(definition) { super(description, definition); } }`;

/** Gives the sources this library, since a copy hides its migrations and has other classes of errors. */
const insteadOfCopy: Plugin = {
  name: "copy",
  setup(bundler) {
    const copy = realpathSync("telegraft");
    bundler.onLoad({ filter: /\.[jt]s$/, namespace: "file" }, ({ path }) => {
      const { dir, name } = parse(path);
      const contents = `export * from "@telegraft/module/inner/${name}"; ${["index", "module"].includes(name) ? BOUND : ""}`;
      return dir === copy && existsSync(`${LIBRARY}${name}.ts`) ? { contents, resolveDir: resolve() } : undefined;
    });
  },
};

/** Gives the sources their enums, whose file the copy may be writing. */
const ownMessages: Plugin = {
  name: "messages",
  setup(bundler) {
    bundler.onResolve({ filter: /\.telegraft\/messages(\.[jt]s)?$/ }, ({ path, resolveDir }) =>
      resolve(resolveDir, path, "..") === resolve(".telegraft") ? { path: "messages", namespace: "messages" } : undefined,
    );
    bundler.onLoad({ filter: /^/, namespace: "messages" }, async () => {
      const described: Description = await import(`data:text/javascript;base64,${readFileSync(".telegraft/description.js", "base64")}`);
      return { contents: declarations(registryOf(described.service), described.imported)["messages.ts"], loader: "ts" };
    });
  },
};

/** No fuel ends a migration here, and only another thread can interrupt it. A message has the time that is left, or 0 for no limit. */
const WATCHDOG = `let timer;
  require("node:worker_threads").parentPort.on("message", (ms) => {
    clearTimeout(timer);
    timer = ms && setTimeout(() => process.kill(process.pid, "SIGKILL"), ms);
  });`;
const watchdog = new Worker(WATCHDOG, { eval: true, execArgv: [] });

// The top level of a source may leave a rejected promise, or start something that lasts.
process.on("unhandledRejection", () => {});

for await (const line of createInterface(process.stdin)) {
  const [main, program, limitMs] = JSON.parse(line) as [string, string, number];
  watchdog.postMessage(limitMs, []);
  useProgram(program);
  const load = (): Promise<Loaded> => loadNatively(main, false, [insteadOfCopy, ownMessages]);
  try {
    await checkStatements({ main, sql: "warn", hasCopiedLibrary: true, load });
    console.error("\x01succeeded");
  } catch (error) {
    console.error(`error: ${(error as Error).message}\n\x01failed`);
  }
  watchdog.postMessage(0, []);
}

process.exit();
