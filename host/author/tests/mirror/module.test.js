// A native test chooses the caller of writes and reads, subscribes, and fires alarms.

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

test("a test subscribes and fires alarms", () => {
  const machine = new Machine(module);
  const door = machine.subscribe("Hear", { key: "door" });
  machine.apply("Ring", { key: "tower" });
  assert.deepEqual([door.receive(), machine.alarms().map(({ name }) => name)], [[], ["bell"]]);
  machine.advance(1);
  const heard = (subscriber) => subscriber.receive().map(({ key, position }) => `${key} ${position}`);
  assert.deepEqual([heard(door), heard(door), machine.alarms()], [["tower 3.0"], [], []]);
  const resumed = ["2", "3.0"].map((after) => heard(machine.subscribe("Hear", { key: "door", after })));
  assert.deepEqual(resumed, [["tower 3.0"], []]);

  machine.apply("Ring", { key: "broken" });
  machine.advance(3_600);
  const [{ dueUs, failures, failure }] = machine.alarms();
  assert.deepEqual([dueUs, failures, failure.code], [undefined, 10, "ABORTED"]);
  assert.deepEqual(machine.events().map(({ topic }) => topic), ["Odd_Names.V1.Users/Hear/tower", "bell"]);
});
