// Makes the libraries of the releases 9eb2c300 and e3f8f8e4 write `.telegraft/inputs`, as later ones do in `build/component.ts`.
// It wraps two of their functions while they are loaded. A second bundle of its own could differ from the one in the component.

import { createHash } from "node:crypto";
import { readFileSync, readdirSync, writeFileSync } from "node:fs";
import { register, type LoadHook } from "node:module";
import { isMainThread } from "node:worker_threads";

type Step<Result> = (main: string) => Promise<Result>;

const hash = (data: Uint8Array | string): string => createHash("sha256").update(data).digest("hex");

// Node.js imports this file again in another thread, for `load`.
// `register` is deprecated, but the loaders of those releases use it, and `load` must get their results.
if (isMainThread) {
  register(import.meta.url);
  // This process is replaced when the library changes.
  const files = ["build", "engine", "wit"].flatMap((folder) => readdirSync(`telegraft/${folder}`).map((name) => `telegraft/${folder}/${name}`));
  const tools = files.filter((file) => /\/\w+\.(ts|wit)$/.test(file)).sort().map((file) => hash(readFileSync(file)));
  let inputs = "";
  const bundle = (own: Step<object>): Step<object> => async (main) => {
    const bundled = await own(main);
    inputs = hash(JSON.stringify([tools, bundled]));
    return bundled;
  };
  const component = (own: Step<Uint8Array>): Step<Uint8Array> => async (main) => {
    inputs = "";
    const built = await own(main);
    writeFileSync(".telegraft/inputs", `${hash(built)} ${inputs}`);
    return built;
  };
  Object.assign(globalThis, { $noting: { bundle, component } });
}

export const load: LoadHook = async (url, context, next) => {
  const loaded = await next(url, context);
  const source = /\/telegraft\/build\/\w+\.ts$/.test(url) && typeof loaded.source === "string" ? loaded.source : "";
  const name = /^async function (bundle|component)\(\w+\)/m.exec(source)?.[1];
  return name ? { ...loaded, source: `${name} = $noting.${name}(${name});${source}` } : loaded;
};
