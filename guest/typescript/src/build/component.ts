// Makes the component: the engine, with a snapshot of its memory after the top level of the bundle has run.

import { createHash } from "node:crypto";
import { existsSync, readFileSync, readdirSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";

import { CAUGHT } from "../engine/mailbox.js";
import { packageOf, translate, type Places } from "../engine/places.js";
import { bundle } from "./bundle.js";
import { flatten } from "./flatten.js";
import { instrument } from "./instrument.js";
import { VERSION, checkVersion } from "./internals.js";
import { link } from "./link.js";
import { load, loaderFor, scriptOf } from "./load.js";
import { Mistake } from "./mistake.js";
import { LIBRARY } from "./sources.js";
import { engineWit, type World } from "./world.js";

/** Exists if the last module could migrate its data back. It is only the first guess: the module itself decides. */
const REVERSIBLE = ".telegraft/reversible";

const WIT = ".telegraft/engine.wit";

const OTHER_WORLD = "telegraft:other-world";

/** What the places in a bundle begin with, if it is loaded as a script, and if componentize-qjs runs it. */
const BUNDLE = { script: "<input>:", module: "componentize-qjs:user.js:" };

/** Has componentize-qjs run a source in the world of `WIT`, and take a snapshot. That takes seconds, since it compiles the engine each time. */
async function componentized(jsSource: string): Promise<Uint8Array> {
  const { componentize } = await import("componentize-qjs");
  // `engine/watch.ts` decides when cycles are collected.
  return (await componentize({ witPath: WIT, world: "engine", jsSource, sync: true, disableGc: true })).component;
}

/** The engine without a module, which can load one. It is made once for a project. */
async function emptyEngine(world: World): Promise<Uint8Array> {
  const source = loaderFor(world);
  const file = `.telegraft/engine-${createHash("sha256").update(`${VERSION}${source}${readFileSync(WIT)}`).digest("hex").slice(0, 16)}.wasm`;
  if (!existsSync(file)) {
    writeFileSync(`${file}.${process.pid}`, await componentized(source));
    renameSync(`${file}.${process.pid}`, file);
  }
  return readFileSync(file);
}

/** Runs the top level of the bundle in the engine. Returns the component, or undefined if the module has the other world. */
async function snapshot(code: string, places: Places, world: World): Promise<Uint8Array | undefined> {
  const table = Buffer.from(places.table.buffer).toString("base64");
  const renamed = `renamed: new Map(${JSON.stringify([...places.renamed])})`;
  const shared = `files: ${JSON.stringify(places.files)}, ${renamed}, table: new Uint32Array(Uint8Array.fromBase64("${table}").buffer)`;
  const source = (bundle: string) => `const $telegraft = { isReversible: ${world.isReversible}, bundle: "${bundle}", ${shared} };${code}`;
  const loaded = load(await emptyEngine(world), scriptOf(source(BUNDLE.script)));
  if (typeof loaded !== "string" || loaded.includes(OTHER_WORLD)) {
    return typeof loaded === "string" ? undefined : loaded;
  }
  // The slow way explains a failure, and has what a script lacks, such as `await` at the top level.
  try {
    return link(flatten(await componentized(source(BUNDLE.module))));
  } catch (error) {
    const { message } = error as Error;
    if (message.includes(OTHER_WORLD)) {
      return undefined;
    }
    throw new Mistake(explained(message, { ...places, bundle: BUNDLE.module }));
  }
}

/** The engine's message about a failed top level, with the author's files. */
function explained(message: string, places: Places): string {
  if (message.includes("wasm backtrace")) {
    return `the engine failed at the top level of a file, probably in a deep recursion: ${message.trim().split("\n").at(-1)}`;
  }
  const text = translate(places, message.replace(/^.*JavaScript module( evaluation)?: /, ""));
  const frames = text.split("\n").filter((line) => line.startsWith("    at "));
  const name = packageOf(frames.at(-1) ?? "");
  const advice = `\nThe package ${name} does this when it is imported. Use another package, or load it in each call that needs it, with require("${name}").`;
  return `the module fails while it is loaded: ${text}${name ? advice : ""}`;
}

/** Prints the text that `engine/caught.ts` has left in the snapshot. */
function warnOfCaught(built: Uint8Array): void {
  const bytes = Buffer.from(built.buffer, built.byteOffset, built.length);
  const start = bytes.indexOf(`\x01${CAUGHT}`);
  if (start >= 0) {
    console.error(bytes.toString("utf8", start + 1 + CAUGHT.length, bytes.indexOf("\x02", start)));
  }
}

/**
 * Notes the component's digest with a hash of all that decides it. No two builds of the engine have the same bytes, so only that hash
 * tells a deployment from another folder that the module is unchanged.
 */
function noteInputs(built: Uint8Array, code: string, places: Places): void {
  const hash = (data: Uint8Array | string) => createHash("sha256").update(data).digest("hex");
  const files = ["build", "build/wasm", "engine"].flatMap((folder) => readdirSync(join(LIBRARY, folder)).map((name) => join(LIBRARY, folder, name)));
  const tools = [WIT, ...files.filter((file) => /\/\w+\.ts$/.test(file)).sort()].map((file) => hash(readFileSync(file)));
  const inputs = [tools, hash(code), places.files, [...places.renamed], hash(Buffer.from(places.table.buffer))];
  writeFileSync(".telegraft/inputs", `${hash(built)} ${hash(JSON.stringify(inputs))}`);
}

export async function component(main: string): Promise<Uint8Array> {
  checkVersion();
  const bundled = await bundle(main);
  const { code, places } = instrument(bundled.code, bundled.map);
  const contract = readFileSync(join(LIBRARY, "../wit/machine.wit"), "utf8");
  const guess = existsSync(REVERSIBLE);
  for (const isReversible of [guess, !guess]) {
    const world = { isReversible, imports: bundled.imports };
    writeFileSync(WIT, contract + engineWit(world));
    const built = await snapshot(code, places, world);
    if (built) {
      if (isReversible) {
        writeFileSync(REVERSIBLE, "");
      } else {
        rmSync(REVERSIBLE, { force: true });
      }
      warnOfCaught(built);
      noteInputs(built, code, places);
      return built;
    }
  }
  throw new Mistake("the module's migrations differ from one run to the next");
}
