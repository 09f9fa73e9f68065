// Two projects and a shared package in a workspace of pnpm.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { appendFileSync, mkdirSync, mkdtempSync, readFileSync, readdirSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { after, test } from "node:test";

const TELEGRAFT_BIN = resolve(process.env.TELEGRAFT_BIN ?? assert.fail("set TELEGRAFT_BIN"));
const folder = mkdtempSync(join(tmpdir(), "telegraft-workspace-"));
const env = { ...process.env, PATH: `${import.meta.dirname}/node_modules/.bin:${process.env.PATH}`, NODE_ENV: "production", CI: "true" };
/** @type {(place: string, program: string, ...words: string[]) => string} */
const run = (place, program, ...words) => execFileSync(program, words, { cwd: join(folder, place), env, encoding: "utf8" });

after(() => rmSync(folder, { recursive: true }));

test("a fresh clone of a workspace of pnpm builds with one command, and gives the same files", () => {
  mkdirSync(join(folder, "first/packages/rules"), { recursive: true });
  const files = {
    ".gitignore": "node_modules\n",
    "package.json": '{ "private": true }',
    "pnpm-workspace.yaml": "packages: [apps/*, packages/*]\n",
    "packages/rules/package.json": '{ "name": "rules", "type": "module", "main": "index.ts" }',
    "packages/rules/index.ts": "export const optionsMax = 5;\n",
  };
  for (const [name, text] of Object.entries(files)) writeFileSync(join(folder, "first", name), text);
  for (const name of ["polls", "other"]) run("first", TELEGRAFT_BIN, "new", name, `apps/${name}`);
  run("first/apps/polls", "npm", "pkg", "set", "dependencies.rules=workspace:*");
  appendFileSync(join(folder, "first/apps/polls/module.ts"), 'export { optionsMax } from "rules";\n');
  /** @param {string} root */
  const build = (root) => {
    const project = join(root, "apps/polls");
    run(project, TELEGRAFT_BIN, "deploy", "--build-only");
    // The names of Vite's files have the hashes of their contents.
    const page = readdirSync(join(folder, project, "page/dist"), { recursive: true, encoding: "utf8" }).sort();
    return { page, module: readFileSync(join(folder, project, ".telegraft/inputs"), "utf8").split(" ")[1] };
  };
  const first = build("first");
  assert.ok(first.module && first.page.includes("index.html"));

  run("first", "git", "init", "--quiet");
  run("first", "git", "add", ".");
  run("first", "git", "-c", "user.name=Ada", "-c", "user.email=ada@example.com", "commit", "--quiet", "--message=first");
  run(".", "git", "clone", "--quiet", "first", "clone");
  assert.deepEqual(build("clone"), first);
  run("clone", "pnpm", "install", "--frozen-lockfile", "--prod=false", "--config.strict-dep-builds=false");
  assert.equal(run("clone", "git", "status", "--short"), "");
  assert.equal(run("clone", "git", "ls-files", "*-lock.*"), "pnpm-lock.yaml\n");
});
