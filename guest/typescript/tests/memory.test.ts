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

/** Runs a function as a call of the module with this name. */
function call(name: string, run: () => void): void {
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
      call("strict", () => [roles.add("c"), ranks.set("a", 5).set("c", 3)]);
    }
    assert.deepEqual(seen, ["a", "b"]);
  }
  call("strict", () => [roles.delete("a"), ranks.delete("a")]);
  assert.deepEqual([...roles, ...ranks], ["a", "b", ["a", 1], ["b", 2]]);
});
