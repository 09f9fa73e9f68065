// The dispatch of a module: its guards, and what it says about missing parts.

import assert from "node:assert/strict";
import { test } from "node:test";

import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";

import { Caller, Context, Module, type Definition, type Store } from "../src/index.js";
import { Machine, Network } from "../src/testing.js";

const METHODS = [{ name: "Open" }, { name: "Init" }, { name: "List", options: { idempotencyLevel: 1 } }, { name: "Watch", serverStreaming: true }];
const ADA = new Caller({ principal: "ada", roles: ["member", "admin"] });

function machineWith(parts: Partial<Definition>, name = "Desk") {
  const method = METHODS.map((it) => ({ ...it, inputType: ".Note", outputType: ".Note" }));
  const field = ["after", "position"].map((name, at) => ({ name, number: at + 1, type: 9 }));
  const file = [{ name, syntax: "proto3", messageType: [{ name: "Note", field }], service: [{ name, method }] }];
  const service = toBinary(FileDescriptorSetSchema, create(FileDescriptorSetSchema, { file }));
  const open = (store: Store) => store.setAlarm("due", 0n);
  const functions = { commands: { open }, internal: { init() {} }, queries: { list() {}, watch() {} } };
  return new Machine(new Module({ name, version: "1", service, imported: [] }, { migrations: [() => {}], ...functions, ...parts }));
}

test("modules that share the library keep their own services", () => {
  const machines = ["One", "Two"].map((name) => machineWith({}, name));
  assert.deepEqual(machines.map(({ module }) => module.method("Open").path), ["One/Open", "Two/Open"]);
});

test("`before` guards writes, reads, subscriptions and internal writes, but no alarm", () => {
  const seen: string[] = [];
  const machine = machineWith({
    before(_store, context, { method, isQuery, isInternal }) {
      seen.push(`${method}${isQuery ? "?" : ""}${isInternal ? "!" : ""}`);
      context.requireRole("member");
    },
    onAlarm: () => seen.push("alarm"),
  });
  for (const call of [() => machine.apply("Open"), () => machine.read("List"), () => machine.subscribe("Watch")]) {
    assert.throws(call, { code: "UNAUTHENTICATED" });
  }
  assert.throws(() => machine.callAs(new Caller({ machine: "other" })).apply("Init"), { code: "PERMISSION_DENIED" });
  machine.callAs(ADA).apply("Open");
  machine.advance(1);
  assert.deepEqual(seen, ["open", "list?", "watch?", "init!", "open", "alarm"]);
});

test("a guard that is async, returns false, or is undefined lets nobody in", () => {
  assert.throws(() => machineWith({ before: (async () => {}) as never }).apply("Open"), /`before` is async/);
  assert.throws(() => machineWith({ before: (() => false) as never }).apply("Open"), /`before` has returned a value/);
  assert.throws(() => machineWith({ before: undefined }), /want a function/);
});

test("only a machine can call an internal method", () => {
  const machine = machineWith({});
  for (const caller of [undefined, ADA, new Caller({ principal: "machine:other", kind: "token" })]) {
    assert.throws(() => machine.callAs(caller).apply("Init"), { code: "PERMISSION_DENIED" });
  }
  machine.callAs(new Caller({ machine: "other" })).apply("Init");
  assert.throws(() => machineWith({ commands: { open() {}, init() {} } }), /init is internal, so remove it from the commands/);
  assert.throws(() => machineWith({ internal: { init() {}, list() {} }, queries: { watch() {} } }), /list cannot be internal/);
});

test("the descriptors tell hosts which methods are internal", () => {
  const added = (parts: Partial<Definition>) => fromBinary(FileDescriptorSetSchema, machineWith(parts).module.service).$unknown;
  assert.deepEqual(added({}), [{ no: 52741, wireType: 2, data: new TextEncoder().encode("\x09Desk/Init") }]);
  assert.equal(added({ commands: { open() {}, init() {} }, internal: {} }), undefined);
});

test("an alarm without a function names onAlarm", () => {
  const machine = machineWith({});
  machine.apply("Open");
  machine.advance(1);
  assert.match(machine.alarms()[0].failure!.message, /add onAlarm to `new Module/);
});

test("a module drops a machine once, and gets each result", () => {
  const [network, codes] = [new Network(), [] as unknown[]];
  const machine = machineWith({
    commands: { open: (store) => machine.module.dropMachine(store, "org/a", "dropped") },
    handlers: { dropped: (_store, _context, _value, { error }) => codes.push(error?.code) },
  });
  network.add("directory", machine);
  network.add("org/a", machineWith({}));
  machine.apply("Open");
  machine.apply("Open");
  network.settle();
  assert.deepEqual(codes, [undefined, "NOT_FOUND"]);
});

test("several sequences of a context give the ids of one", () => {
  const [one, other] = [1, 2].map(() => new Context(1n, 1n, [2n, 3n]));
  const [single, early] = [one.ids(), other.ids()];
  const drawn = [early, other.ids(), early].map((ids) => ids.next().value);
  assert.deepEqual(drawn, drawn.map(() => single.next().value));
  assert.equal(new Set(drawn).size, 3);
});

test("the ids of an entry are those of the library for Rust, ascend, and do not follow from each other", () => {
  const ids = new Context(1n, 1_700_000_000_123_456n, [1n, 2n]).ids();
  const drawn = Array.from({ length: 300 }, () => ids.next().value);
  assert.deepEqual(drawn.slice(0, 2), ["018bcfe5-687b-774b-8035-92ee72c827d2", "018bcfe5-687b-774b-83d2-4cf55543ea5e"]);
  assert.deepEqual(drawn.toSorted(), drawn);
  const lowBits = drawn.map((id) => parseInt(id.slice(-8), 16));
  assert.equal(new Set(lowBits.slice(1).map((bits, at) => bits - lowBits[at])).size, 299);
});

test("bytes have the engine's methods", () => {
  const bytes = Uint8Array.fromHex("fbff");
  assert.deepEqual([bytes.toBase64(), bytes.toBase64({ alphabet: "base64url", omitPadding: true })], ["+/8=", "-_8"]);
  assert.equal(Uint8Array.fromBase64("+/8=").toHex(), "fbff");
  assert.throws(() => Uint8Array.fromHex("fbf"), SyntaxError);
});
