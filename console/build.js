// Bundles the console into dist/, which is committed, so that building a host needs no Node.js. `make console` runs it.

import { createHash } from "node:crypto";
import { copyFileSync, existsSync, readFileSync, writeFileSync } from "node:fs";

import { build } from "esbuild";

const COPIED = ["index.html", "icon.svg"];
const PERMISSIVE = ["MIT", "Apache-2.0", "(Apache-2.0 AND BSD-3-Clause)"];
const read = (path) => readFileSync(path, "utf8");

const { metafile } = await build({
  entryPoints: [
    { in: "src/main.tsx", out: "console" },
    { in: "src/style.css", out: "console" },
  ],
  outdir: "dist",
  bundle: true,
  minify: true,
  format: "esm",
  target: "es2023",
  lineLimit: 1000,
  legalComments: "none",
  banner: { js: "// Made by `make console`. The licenses of the libraries in it are in /ui/licenses.txt." },
  metafile: true,
});
for (const name of COPIED) copyFileSync(`src/${name}`, `dist/${name}`);

const inputs = Object.keys(metafile.inputs);
const libraries = new Set(inputs.flatMap((path) => path.match(/^node_modules\/(@[^/]+\/)?[^/]+/)?.[0] ?? []));
const notices = [...libraries].sort().map((folder) => {
  const { name, version, license } = JSON.parse(read(`${folder}/package.json`));
  if (!PERMISSIVE.includes(license)) throw new Error(`${name} has the license ${license}, which was not reviewed`);
  // A package without a file for its license has it in licenses/, under the first word of its name.
  const file = [`${folder}/LICENSE`, `licenses/${name.split("/").pop().split("-")[0]}.txt`].find(existsSync);
  return `${name} ${version}: ${license}\n\n${read(file).trim()}\n`;
});
writeFileSync(
  "dist/licenses.txt",
  ["The console contains these libraries.\n", ...notices].join(`\n${"-".repeat(80)}\n\n`),
);

// A test of the host compares these digests, and so finds a bundle that is out of date.
// `npm run generate` has copied the client library, so that it uses the packages of this folder.
const own = inputs
  .filter((path) => /^(src|generated\/client)\//.test(path))
  .map((path) => path.replace("generated/client", "../clients/typescript/src"));
const sources = [...own, ...COPIED.map((name) => `src/${name}`), "build.js", "package-lock.json"].sort();
const digest = (path) => createHash("sha256").update(readFileSync(path)).digest("hex");
writeFileSync("dist/sources.sha256", sources.map((path) => `${digest(path)}  ${path}\n`).join(""));
