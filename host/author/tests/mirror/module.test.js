// A native test chooses the caller of writes and reads.

import assert from "node:assert/strict";
import { test } from "node:test";

import module from "./module.js";
import { Caller } from "./telegraft/index.js";
import { Machine } from "./telegraft/testing.js";

test("a test chooses the caller", () => {
  const machine = new Machine(module);
  assert.throws(() => machine.apply("Enter", { role: "admin" }), { code: "UNAUTHENTICATED" });
  machine.callAs(new Caller({ principal: "ada", roles: ["admin"], claims: { team: "a" } }));
  for (const { principal, kind, claims } of [machine.apply("Enter", { role: "admin" }), machine.read("Look")]) {
    assert.deepEqual([principal, kind, claims], ["ada", "token", ["team=a"]]);
  }
});
