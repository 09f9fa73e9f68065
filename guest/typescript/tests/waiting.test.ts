// Calls that wait, statuses, continuity and streams in native tests, and what a module imports for them.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { create, toBinary } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";

import { bundle } from "../src/build/bundle.js";
import { Caller, Failure, Module, Status, answerWith, continuity, linearizable, query, v, wait } from "../src/index.js";
import type { Context, Definition, Responder, Store, StreamFunctions } from "../src/index.js";
import { Machine } from "../src/testing.js";

type Count = { count: number };
type Steps<Cursor = undefined> = StreamFunctions<Store, Count, Count, Cursor>;

const READ = { options: { idempotencyLevel: 1 } };
const METHODS = [
  { name: "Add" },
  { name: "Join" },
  { name: "Reached", ...READ },
  { name: "Name", ...READ, outputType: ".desk.Name" },
  { name: "Follow", ...READ, serverStreaming: true },
  { name: "Sum", clientStreaming: true },
  { name: "Talk", clientStreaming: true, serverStreaming: true },
];

function total(store: Store): number {
  return Number(store.first("SELECT total FROM totals")!.total);
}

function add(store: Store, _context: Context, { count }: Count): Count {
  store.execute("UPDATE totals SET total = total + ?", count);
  return { count: total(store) };
}

function reached(store: Store, _context: Context, { count }: Count): Count {
  if (total(store) < 0) {
    throw new Failure("OUT_OF_RANGE", "the total is negative");
  }
  return total(store) >= count ? { count: total(store) } : wait(store);
}

function joinUp(store: Store, context: Context, request: Count): Count {
  add(store, context, { count: 1 });
  return answerWith(store, reached, request);
}

/** Sends each number up to the total, one in a poll, and finishes with 5. */
const follow: Steps<{ last: number }> = {
  cursor: { last: 0 },
  message(_store, _context, { count }, stream) {
    stream.cursor.last += count;
    stream.poll();
  },
  poll(store, _context, stream) {
    if (stream.cursor.last < total(store)) {
      stream.send({ count: ++stream.cursor.last });
    }
    if (stream.cursor.last === 5) {
      stream.finish();
    }
  },
};

const sum: Steps<bigint> = {
  cursor: 0n,
  message(store, context, request, stream) {
    add(store, context, request);
    if (request.count === 13) {
      throw new Status("DATA_LOSS", "unlucky");
    }
    stream.cursor += BigInt(request.count);
  },
  end: (_store, _context, stream) => stream.send({ count: Number(stream.cursor) }),
};

/** Echoes each message. 1 starts to report the total, and 0 stops that. */
const talk: Steps = {
  message(_store, _context, { count }, stream) {
    stream.send({ count: -count || 0 });
    if (count === 1) {
      stream.poll();
    } else if (count === 0) {
      stream.stopPolling();
    }
  },
  poll: (store, _context, stream) => stream.send({ count: total(store) }),
};

function createTotals(store: Store): void {
  store.execute("CREATE TABLE totals (total INTEGER NOT NULL)");
  store.execute("INSERT INTO totals VALUES (0)");
}

/** A machine with the functions above, except for those that are given. */
function machineWith(commands: object = {}, queries: object = {}, parts: Partial<Definition> = {}) {
  const method = METHODS.map((it) => ({ inputType: ".desk.Count", outputType: ".desk.Count", ...it }));
  const messageType = [{ name: "Count", field: [{ name: "count", number: 1, type: 5 }] }, { name: "Name" }];
  const file = [{ name: "desk", package: "desk", syntax: "proto3", messageType, service: [{ name: "Desk", method }] }];
  const service = toBinary(FileDescriptorSetSchema, create(FileDescriptorSetSchema, { file }));
  const functions = { commands: { add, join: joinUp, sum, talk, ...commands }, queries: { reached, name() {}, follow, ...queries } };
  const definition = { migrations: [createTotals], ...functions, ...parts } as Definition;
  return new Machine(new Module({ name: "desk", version: "1", service, imported: [] }, definition));
}

function countOf(message: unknown): number | undefined {
  return (message as Count | undefined)?.count;
}

function counts(messages: unknown[]): unknown[] {
  return messages.map(countOf);
}

test("a waiting read keeps its first answer", () => {
  const machine = machineWith();
  const call = machine.start("Reached", { count: 2 });
  machine.apply("Add", { count: 1 });
  assert.deepEqual([call.isWaiting(), call.reply()], [true, undefined]);
  machine.apply("Add", { count: 1 });
  machine.apply("Add", { count: -2 });
  assert.deepEqual([call.isWaiting(), countOf(call.reply())], [false, 2]);
  assert.throws(() => machine.read("Reached", { count: 2 }), { code: "FAILED_PRECONDITION", message: /machine.start/ });
});

test("a write is committed while its read waits, and also if that fails", () => {
  const machine = machineWith();
  const first = machine.start("Join", { count: 2 });
  const third = machine.start("Join", { count: 3 });
  assert.deepEqual(counts([first.reply(), third.reply()]), [2, undefined]);
  machine.apply("Add", { count: -10 });
  assert.throws(() => third.reply(), { code: "OUT_OF_RANGE" });
  assert.throws(() => machine.apply("Join"), { code: "OUT_OF_RANGE" });
  assert.equal(total(machine.store), -7);
});

test("a read sees the present time, but does not run again for it", () => {
  const machine = machineWith({}, { reached: (store: Store, { timeUs }: Context) => (timeUs >= dueUs ? { count: 1 } : wait(store)) });
  const dueUs = machine.timeUs + 5_000_000n;
  const call = machine.start("Reached");
  machine.advance(5);
  assert.deepEqual(counts([call.reply(), machine.read("Reached")]), [undefined, 1]);
});

test("only a unary read waits, and only a client's write answers with a read of its own reply", () => {
  assert.throws(() => machineWith({ add: wait }).apply("Add"), /only a unary read can wait/);
  assert.throws(() => machineWith({}, { follow: { message: wait } }).open("Follow"), /only a unary read can wait/);
  assert.throws(() => machineWith({}, { name: (store: Store) => answerWith(store, reached, {}) }).read("Name"), /only a client's unary write/);
  assert.throws(() => machineWith().callAs(new Caller({ machine: "other" })).apply("Join"), /only a client's unary write/);
  assert.throws(() => machineWith({ join: (store: Store) => answerWith(store, add, {}) }).apply("Join"), /a unary read in the module's/);
  const name = () => {};
  const mismatched = machineWith({ join: (store: Store) => answerWith(store, name, {}) }, { name });
  assert.throws(() => mismatched.apply("Join"), /Join replies with Count, but Name with Name/);
});

test("a status has any code but OK, and limited details", () => {
  const Declared = v.message("Count", { count: v.int32() });
  const full = () => new Status("UNAVAILABLE", "full").withDetail("desk.Count", { count: 1 }).withDetail(Declared, { count: 2 });
  const machine = machineWith({
    add() {
      throw full().withDetail("example.com/a.B", Uint8Array.of(7));
    },
    join: () => full().withDetail("a.B", new Uint8Array(2048)),
  });
  assert.throws(() => machine.apply("Add"), (failure: Status) => {
    const known = [1, 2].map((count) => ({ $typeName: "desk.Count", count }));
    assert.deepEqual([failure.code, failure.details[0].typeUrl], ["UNAVAILABLE", "type.googleapis.com/desk.Count"]);
    assert.deepEqual(machine.detailsOf(failure), [...known, { typeUrl: "example.com/a.B", value: Uint8Array.of(7) }]);
    return true;
  });
  assert.throws(() => machine.apply("Join"), { code: "INTERNAL", message: /at most 16 details, with 2048 bytes/ });
  assert.throws(() => machineWith({ add: () => full().withDetail("a.B", {}) }).apply("Add"), /the service has no message a.B/);
  const withErrorInfo = (fields: string) => new Status("UNKNOWN", "").withDetail("google.rpc.ErrorInfo", Buffer.from(fields));
  assert.equal(withErrorInfo("\x0a\x09telegraft\x12\x04shop").details.length, 1);
  assert.throws(() => withErrorInfo("\x0a\x01X\x12\x09telegraft"), /choose another domain/);
  assert.throws(() => new Status("OK" as never, ""), RangeError);
  assert.throws(() => new Failure("UNAVAILABLE" as never, ""), /or throw a Status/);
});

test("an outage ends open calls and delays alarms, and only a restore raises the generation", () => {
  const seen: bigint[][] = [];
  const note = (store: Store, { timeUs }: Context) => void seen.push([timeUs - continuity.servingSinceUs(store), continuity.generation(store)]);
  const machine = machineWith({ add: (store: Store) => store.setAlarm("due", 0n) }, { name: note }, { onAlarm: note });
  machine.apply("Add");
  const call = machine.start("Reached", { count: 1 });
  const stream = machine.open("Follow");
  machine.outage(60);
  assert.throws(() => call.reply(), { code: "UNAVAILABLE" });
  assert.throws(() => stream.receive(), { code: "UNAVAILABLE" });
  machine.advance(2);
  machine.read("Name");
  machine.restore();
  machine.read("Name");
  machine.restore();
  machine.read("Name");
  const timeMs = machine.timeUs / 1000n;
  assert.deepEqual(seen, [[1000n, 0n], [2_000_000n, 0n], [0n, timeMs], [0n, timeMs + 1n]]);
});

test("a server stream polls with its own cursor until it finishes, and takes no entries", () => {
  const machine = machineWith();
  machine.apply("Add", { count: 3 });
  const { index } = machine;
  const later = machine.open("Follow", { count: 2 });
  const all = machine.open("Follow");
  assert.deepEqual([later.receive(), all.receive(2), all.receive(), all.receive()].map(counts), [[3], [1, 2], [3], []]);
  assert.deepEqual([machine.index, all.isFinished()], [index, false]);
  machine.apply("Add", { count: 10 });
  assert.deepEqual([counts(all.receive()), all.isFinished()], [[4, 5], true]);
});

test("a client stream commits each step, and answers once", () => {
  const machine = machineWith();
  const stream = machine.open("Sum");
  [1, 2].forEach((count) => stream.send({ count }));
  assert.deepEqual([stream.receive(), total(machine.store)], [[], 3]);
  stream.end();
  assert.deepEqual([counts(stream.receive()), stream.isFinished()], [[3], true]);

  const failing = machine.open("Sum", { count: 4 });
  assert.throws(() => failing.send({ count: 13 }), { code: "DATA_LOSS" });
  assert.throws(() => failing.receive(), { code: "DATA_LOSS" });
  assert.equal(total(machine.store), 7);
  assert.throws(() => machineWith({ sum: { message() {} } }).open("Sum").end(), { code: "INTERNAL", message: /exactly one message, not 0/ });
});

test("polling stays on through later messages until it is stopped, and a repeated poll does not count", () => {
  const machine = machineWith();
  const stream = machine.open("Talk");
  stream.send({ count: 1 });
  stream.receive();
  machine.apply("Add", { count: 0 });
  stream.send({ count: 2 });
  assert.deepEqual(counts(stream.receive()), [-2]);
  machine.apply("Add", { count: 7 });
  assert.deepEqual(counts(stream.receive()), [7]);
  stream.send({ count: 0 });
  machine.apply("Add", { count: 1 });
  stream.end();
  assert.deepEqual([counts(stream.receive()), stream.isFinished()], [[0], true]);
});

test("`before` guards each step of a stream", () => {
  const seen: unknown[] = [];
  const before = (store: Store, _context: Context, call: { step?: string; request: unknown; isQuery: boolean }): void => {
    seen.push([call.step, countOf(call.request), call.isQuery]);
    if (total(store) > 0) {
      throw new Failure("PERMISSION_DENIED", "closed");
    }
  };
  const machine = machineWith({}, {}, { before });
  const stream = machine.open("Talk", { count: 1 });
  assert.deepEqual(seen, [["message", 1, false], ["poll", undefined, true]]);
  machine.apply("Add", { count: 1 });
  assert.deepEqual(counts(stream.receive()), [-1, 0]);
  assert.throws(() => stream.receive(), { code: "PERMISSION_DENIED" });
  assert.throws(() => machine.open("Sum").end(), { code: "PERMISSION_DENIED" });
});

test("each mistake with a stream names its remedy", () => {
  const opening = (act: (stream: Responder<Count, unknown>) => unknown) => () =>
    machineWith({}, { follow: { message: (...all: unknown[]) => act(all[3] as never) } }).open("Follow");
  assert.throws(opening((stream) => stream.poll()), /add the function `poll`/);
  assert.throws(opening(() => ({ count: 1 })), /send messages with stream.send/);
  assert.throws(opening((stream) => void (stream.cursor = "x".repeat(1 << 16))), /keep larger data in a table/);
  assert.throws(() => machineWith({}, { follow() {} }), /follow is a stream: .* A subscription needs the fields/);
  assert.throws(() => machineWith({ sum: { ...sum, ended() {} } }), /sum is a stream/);
  assert.throws(() => machineWith().apply("Sum"), /call it with machine.open/);
  assert.throws(() => machineWith().module.callee("Sum"), /no write Sum/);
});

test("a read that is declared linearizable needs the option in a written service", () => {
  assert.throws(() => machineWith({}, { name: linearizable(query({}, () => {})) }), /give its method the option telegraft_linearizable/);
});

test("a module imports only the optional interfaces that it uses", async (context) => {
  const folder = mkdtempSync(join(tmpdir(), "telegraft-imports-"));
  context.after(() => rmSync(folder, { recursive: true }));
  const cases = {
    "Failure, Module, command, linearizable, v": [],
    wait: ["replies"],
    Status: ["replies"],
    "continuity, files": ["files", "continuity"],
    newSecretToken: ["tokens"],
    cancelCall: ["cancellation"],
  };
  for (const [names, imports] of Object.entries(cases)) {
    writeFileSync(join(folder, "module.ts"), `import { ${names} } from "@telegraft/module"; export default [${names}];`);
    const bundled = await bundle(join(folder, "module.ts"));
    assert.deepEqual(bundled.imports, imports);
    assert.deepEqual([...bundled.code.matchAll(/"telegraft:machine\/(files|replies|continuity|tokens|cancellation)@/g)].map(([, name]) => name), imports);
  }
});
