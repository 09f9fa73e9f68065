// What a native test does about the memory and the globals that a module does not have on a host.

import assert from "node:assert/strict";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { test, type TestContext } from "node:test";
import { pathToFileURL } from "node:url";

import { create, toBinary } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";

import { Module } from "../src/index.js";
import { Machine } from "../src/testing.js";

/** Imports a file of a new project. */
async function imported(context: TestContext, path: string, source: string) {
  const folder = mkdtempSync(join(tmpdir(), "memory-"));
  context.after(() => rmSync(folder, { recursive: true }));
  // The folders above a project do not make its files tests.
  const project = join(folder, "tests/project");
  const file = join(project, path);
  mkdirSync(dirname(file), { recursive: true });
  writeFileSync(join(project, "telegraft.toml"), "");
  writeFileSync(file, source);
  return import(pathToFileURL(file).href);
}

/** Runs a function as a call of a module. */
function call(run: () => void): void {
  const name = "memory";
  const file = [{ name, syntax: "proto3", service: [{ name: "Memory" }] }];
  const service = toBinary(FileDescriptorSetSchema, create(FileDescriptorSetSchema, { file }));
  new Machine(new Module({ name, version: "1", service, imported: [] }, { migrations: [() => void run()] }));
}

test("a test can loop over a Set or a Map of the module", async (context) => {
  const { roles, ranks } = await imported(context, "module.ts", 'export const roles = new Set(["a", "b"]), ranks = new Map([["a", 1], ["b", 2]]);');
  for (const collection of [roles, ranks]) {
    const seen: string[] = [];
    for (const key of collection.keys()) {
      assert.ok(seen.push(key) <= 2, "the loop does not end");
      call(() => [roles.add("c"), ranks.set("a", 5).set("c", 3)]);
    }
    assert.deepEqual(seen, ["a", "b"]);
  }
  call(() => [roles.delete("a"), ranks.delete("a")]);
  assert.deepEqual([...roles, ...ranks], ["a", "b", ["a", 1], ["b", 2]]);
});

test("a call lacks the globals of Node.js, and its variables are reset also if it fails", async (context) => {
  const source = "export let count = 0; export function log() { count += 1; setTimeout(() => {}, 1); }";
  const helper = await imported(context, "helpers.ts", source);
  assert.throws(() => call(helper.log), /setTimeout is not available/);
  assert.throws(() => call(() => (1).toLocaleString()), /toLocaleString is not available/);
  assert.equal(helper.count, 0);
});

test("the files of tests keep their memory and see Buffer", async (context) => {
  const source = "export const kinds = []; export const note = () => kinds.push(typeof Buffer);";
  for (const path of ["a.test.ts", "a.spec.ts", "test/helpers.ts", "tests/shared/helpers.ts", "latest/module.ts"]) {
    const { kinds, note } = await imported(context, path, source);
    call(note);
    assert.deepEqual(kinds, path === "latest/module.ts" ? [] : ["function"], path);
  }
});

test("large data is read once, and the data beside it is still reset", async (context) => {
  const source = `
    export const cities = Array.from({ length: 20_000 }, (_, zip) => ({ zip }));
    export const state = { cities, count: 0 };`;
  const { cities, state } = await imported(context, "module.ts", source);
  call(() => (state.count += 1));
  const ownKeys = context.mock.method(Reflect, "ownKeys");
  call(() => (state.count += 1));
  assert.ok(ownKeys.mock.callCount() < 100, `${ownKeys.mock.callCount()} objects were read`);
  assert.deepEqual([state.count, cities.length], [0, 20_000]);
});

test("a variable that is too large to reset gets one warning", async (context) => {
  await imported(context, "module.ts", "export const streets = Array.from({ length: 20_000 }, (_, number) => number);");
  const write = context.mock.method(process.stderr, "write", () => true);
  call(() => 0);
  call(() => 0);
  const warnings = write.mock.calls.filter((one) => /streets.* has more than 10,000 values/.test(String(one.arguments[0])));
  assert.equal(warnings.length, 1);
});

test("a JSON file is reset as a whole, unless it is large", async (context) => {
  const places = Object.fromEntries(Array.from({ length: 20_000 }, (_, zip) => [`zip${zip}`, { zip }]));
  await imported(context, "places.json", JSON.stringify(places));
  const { default: settings } = await imported(context, "settings.json", '{ "limits": { "rooms": 1 }, "name": "a" }');
  call(() => (settings.limits.rooms += 1));
  const ownKeys = context.mock.method(Reflect, "ownKeys");
  call(() => (settings.limits.rooms += 1));
  assert.ok(ownKeys.mock.callCount() < 100, `${ownKeys.mock.callCount()} objects were read`);
  assert.equal(settings.limits.rooms, 1);
});
