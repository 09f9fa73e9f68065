// The values that replies would lose or invent, from a function's type and its method's message.

import assert from "node:assert/strict";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { create, toBinary } from "@bufbuild/protobuf";
import { FieldDescriptorProto_Label as Label, FieldDescriptorProto_Type as Type, FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";

import { checkReplies } from "../src/build/service/losses.js";
import { openProject } from "../src/build/typecheck.js";

const TICKET = {
  name: "Ticket",
  oneofDecl: [{ name: "_due" }],
  field: [
    { name: "id", number: 1, type: Type.INT64 },
    { name: "title", number: 2, type: Type.STRING },
    { name: "due", number: 3, type: Type.INT64, proto3Optional: true, oneofIndex: 0 },
    { name: "scores", number: 4, type: Type.DOUBLE, label: Label.REPEATED },
    { name: "parts", number: 5, type: Type.MESSAGE, typeName: ".Ticket", label: Label.REPEATED },
    { name: "parent", number: 6, type: Type.MESSAGE, typeName: ".Ticket" },
  ],
};
const FILE = { name: "desk.proto", syntax: "proto3", messageType: [TICKET], service: [{ name: "Desk", method: [{ name: "Get", inputType: ".Ticket", outputType: ".Ticket" }] }] };
const SERVICE = toBinary(FileDescriptorSetSchema, create(FileDescriptorSetSchema, { file: [FILE] }));

const ROWS = "export interface Rows { whole: { id: bigint; title: string; due: bigint | null }; short: { id: bigint } }";
const HEAD = `import type { Rows } from "./.telegraft/statements"; class Module { constructor(_: object) {} }`;

const CASES: [returned: string, problem?: string][] = [
  ["void"],
  ['Rows["whole"]'],
  ['{ parent: Rows["whole"] | undefined; parts: Rows["whole"][]; scores: number[] }'],
  ["{ id: bigint }"],
  ["{ id?: bigint | null; title?: string | null }"],
  ["{ title: null | bigint | number | string | Uint8Array }"],
  ['Rows["whole"] | undefined', "can return nothing, and clients would then get 0 for id"],
  ["{ parts: { title: string | null }[] }", "can return null for parts.*.title, which clients would get as an empty value"],
  ['{ parent: Rows["short"] }', "returns a row without parent.title, so clients would get an empty value for it"],
  ["{ scores: (bigint | number)[] }", "can return a bigint for scores.*, whose floating-point field rounds large integers"],
];

test("a reply that would lose or invent a value is an error", (context) => {
  const folder = mkdtempSync(join(tmpdir(), "losses-"));
  context.after(() => rmSync(folder, { recursive: true }));
  process.chdir(folder);
  mkdirSync(".telegraft");
  writeFileSync(".telegraft/tsconfig.json", JSON.stringify({ files: ["../module.ts"], compilerOptions: { strict: true, lib: ["es5"], types: [] } }));
  writeFileSync(".telegraft/statements.ts", ROWS);
  const lines: string[] = [];
  context.mock.method(console, "error", (text: string) => lines.push(text.slice(0, text.lastIndexOf(": "))));
  for (const [returned, problem] of CASES) {
    writeFileSync("module.ts", `${HEAD}\ndeclare const get: () => ${returned};\nexport default new Module({ queries: { get } });`);
    const check = () => checkReplies(openProject(), SERVICE);
    if (problem) {
      assert.throws(check, /replies would lose or invent values/);
    } else {
      check();
    }
    assert.deepEqual(lines.splice(0), problem ? [`error: module.ts:2: get ${problem}`] : [], returned);
  }
});
