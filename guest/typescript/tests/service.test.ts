// Derived services: their numbers through edits and merges, and the replies that TypeScript infers.

import assert from "node:assert/strict";
import { mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test, type TestContext } from "node:test";

import { create, toBinary } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema, MethodOptionsSchema, file_google_protobuf_descriptor } from "@bufbuild/protobuf/wkt";

import type { Loaded } from "../src/build/native.js";
import { adopt } from "../src/build/service/adopt.js";
import { Functions } from "../src/build/service/compiler.js";
import { deriveService } from "../src/build/service/index.js";
import { LOCK, Lock } from "../src/build/service/lock.js";
import { protoOf, type Method } from "../src/build/service/proto.js";
import { openProject } from "../src/build/typecheck.js";
import { command, declarationOf, linearizable, query } from "../src/declared/methods.js";
import { messageOf, v, type Declared, type DeclaredMessage } from "../src/declared/v.js";

const START = "service desk.v1.Desk\n";
const text = v.string();

function method(key: string, input: DeclaredMessage): Exclude<Method, { input: "route" }> {
  return { key, isQuery: false, isStream: false, input: messageOf(input) };
}

/** One build, with the file on one line. A second build must give the same. */
function build(before: string, ...methods: Method[]): { lock: string; proto: string; warnings: string[] } {
  const lock = new Lock(before);
  const made = protoOf(methods, lock);
  const again = new Lock(String(lock));
  assert.deepEqual([protoOf(methods, again).text, String(again)], [made.text, String(lock)]);
  return { lock: String(lock), proto: made.text.replace(/\s+/g, " "), warnings: made.warnings };
}

function has(proto: string, part: string): void {
  assert.ok(proto.includes(part), `${part} is not in ${proto}`);
}

test("each scalar type of protobuf is declared by its own name", () => {
  const integers = ["int", "uint", "sint", "fixed", "sfixed"].flatMap((kind) => [`${kind}32`, `${kind}64`]);
  for (const type of ["string", "bytes", "bool", "float", "double", ...integers]) {
    const declare = v[type as keyof typeof v] as () => Declared;
    has(build(START, method("put", { item: declare() })).proto, `{ ${type} item = 1; }`);
  }
});

test("streams, linearizable reads and details get into the file", () => {
  const steps = { message() {} };
  const functions = {
    upload: command(v.requests({}), {}, steps),
    talk: command(v.requests({}), v.replies({}), steps),
    follow: query({}, v.replies({}), steps),
    get: linearizable(query({}, {}, () => {})),
  };
  const methods = Object.entries(functions).map(([key, run]) => ({ key, ...declarationOf(run)! }));
  const { proto } = build(START, ...methods);
  has(proto, "rpc Upload(stream UploadRequest) returns (UploadReply); rpc Talk(stream TalkRequest) returns (stream TalkReply);");
  has(proto, "rpc Follow(FollowRequest) returns (stream FollowReply) { option idempotency_level = NO_SIDE_EFFECTS; }");
  has(proto, "returns (GetReply) { option idempotency_level = NO_SIDE_EFFECTS; option (telegraft_linearizable) = true; }");
  const numberIn = (text: string) => /bool telegraft_linearizable = (\d{5});/.exec(text)![1];
  assert.notEqual(numberIn(proto), numberIn(build("service mail.v1.Mail\n", ...methods).proto));
  has(protoOf(methods, new Lock(START), [messageOf(v.message("Full", { text }))]).text, "message Full {\n  string text = 1;\n}");

  const ambiguous = declarationOf(query({ after: text }, v.replies({ position: text }), steps))!;
  assert.throws(() => build(START, { key: "follow", ...ambiguous }), /would take it for a subscription/);
  assert.throws(() => linearizable(functions.upload), /only a read/);
});

test("through random edits, a field keeps its number, and no other gets it", () => {
  let [seed, lock] = [1, START];
  const draw = (count: number) => (seed = (seed * 48271) % 2147483647) % count;
  const types: Declared[] = [text, text, text, v.bigint(), v.array(text)];
  const fields = () => Object.fromEntries(Array.from({ length: draw(4) }, () => ["abcde"[draw(5)], types[draw(5)]]));
  const known = new Map<string, string>();
  for (let round = 0; round < 200; round++) {
    // Both begin with one message, and then part.
    const shared = round < 20 ? v.object(fields()) : undefined;
    const built = build(lock, ...["put", "post"].map((key) => method(key, { item: shared ?? v.object(fields()) })));
    lock = built.lock;
    for (const [, place, name] of built.proto.matchAll(/message (\w+)Request \{ (\w+) item/g)) {
      for (const [, field, number] of new RegExp(`message ${name} \\{(.*?)\\}`).exec(built.proto)![1].matchAll(/ ([a-z][\w ]*) = (\d+);/g)) {
        assert.deepEqual([known.get(place + field) ?? number, known.get(place + number) ?? field], [number, field]);
        known.set(place + field, number).set(place + number, field);
      }
    }
  }
  assert.equal(known.size, 2 * 2 * 15);
});

test("a removed number is reserved, also under a new name, and another type gets a warning", () => {
  const { lock } = build(START, method("put", { a: text, b: text, c: text }));
  const { proto, warnings } = build(lock, method("put", v.message("Note", { d: text, b: text, a: v.boolean() })));
  has(proto, "message Note { reserved 1, 3; string b = 2; string d = 4; bool a = 5; }");
  assert.match(warnings.join(), /^Note.a was string and is now bool/);
});

test("a message that gets an earlier name again keeps its numbers", () => {
  let lock = START;
  for (const input of [v.message("A", { a: text }), v.message("B", { a: text, gone: text, b: text })]) {
    lock = build(lock, method("put", input)).lock;
  }
  const { proto, warnings } = build(lock, method("put", v.message("A", { c: text, b: text, a: text })));
  has(proto, "message A { reserved 2; string a = 1; string b = 3; string c = 4; }");
  assert.deepEqual(warnings, []);
});

test("two messages that become one get a warning if their numbers differ", () => {
  const { lock } = build(START, method("put", { a: text, b: text }), method("post", { b: text, a: text }));
  const { warnings } = build(lock, ...["put", "post"].map((key) => method(key, v.message("Note", { a: text, b: text }))));
  assert.match(warnings.join(), /^Note replaces PostRequest, but cannot keep b = 1, a = 2/);
});

test("an edit in one place of a shared message leaves the numbers of the other", () => {
  const [inner, named] = [v.object({ a: text, b: text }), v.message("Note", { b: text, a: text })];
  const withItem = (key: string, fields: Record<string, Declared>) => method(key, { item: v.object(fields) });
  const { lock } = build(START, withItem("put", { inner }), withItem("post", { inner }), method("add", named));
  const { proto } = build(lock, withItem("put", { inner: named }), withItem("post", { inner, more: text }));
  has(proto, "message Inner { string a = 1; string b = 2; }");
});

test("an inferred number gets no integer type from an object that only looks alike", () => {
  const price: Declared = { $shape: { kind: "scalar", type: "double", inferred: "number" } };
  const reply = messageOf({ item: v.object({ price }) });
  has(build(START, { ...method("halve", { item: v.object({ price: v.uint32() }) }), reply }).proto, "double price = 1;");
});

test("a reserved range that both sides of a merge have counts once", () => {
  const lock = `${START}method Put A B\nreserved A = 1 to 2\n`;
  has(build(lock + lock, method("put", { a: text })).proto, "{ reserved 1 to 2; string a = 3; }");
});

test("new numbers skip reserved ones, and those of protobuf", () => {
  const lock = `${START}method Put A B\nfield A.a = 18998 string\nreserved A = 18999 to 18999`;
  has(build(lock, method("put", { b: text })).proto, "string b = 20000;");
  assert.throws(() => new Lock("field A.a = 19000 string"), /service.lock:1: no field can have/);
});

test("a merge that gives two fields one number stops the build", () => {
  const [ours, theirs] = ["b", "c"].map((key) => build(START, method("put", { a: text, [key]: text })).lock);
  assert.throws(() => new Lock(`<<<<<<< ours\n${ours}=======\n${theirs}`), /:1: a merge is unfinished/);
  assert.throws(() => new Lock(ours + theirs), /PutRequest has both b = 2 and c = 2/);
  has(build(ours + theirs.replace(/.*\.c =.*/, ""), method("put", { c: text, b: text })).proto, "string b = 2; string c = 3;");
});

test("a lock is read as editors save it", () => {
  const { lock } = build(START, method("put", { a: text, b: v.array(text) }));
  const saved = `\ufeff${lock.trim().split("\n").reverse().join(" # why \r\n").replaceAll(" = ", "=\t")}`;
  assert.equal(String(new Lock(saved)), lock);
  assert.throws(() => new Lock(`${START}field A.a = 1 strin`), /service.lock:2: this line cannot be read/);
});

test("an enum's number is not given to another value", () => {
  const { lock, proto } = build(START, method("put", { state: v.enum("SeatState", { FREE: 1 }) }));
  has(proto, "enum SeatState { SEAT_STATE_UNSPECIFIED = 0; SEAT_STATE_FREE = 1; }");
  assert.throws(() => build(lock, method("put", { state: v.enum("SeatState", { SOLD: 1 }) })), /belongs to SEAT_STATE_FREE/);
});

test("names that protobuf would confuse are avoided or refused", () => {
  has(build(START, method("put", { desks: v.array(v.object({})) })).proto, "repeated PutRequestDesk desks");
  has(build(START, method("note", v.message("Note", {}))).proto, "rpc Note(.desk.v1.Note)");
  assert.throws(() => build(START, method("put", { dueMs: text, due_ms: text })), /both dueMs and due_ms/);
  assert.throws(() => build(START, method("put", { "count(*)": text })), /in SQL with AS/);
  assert.throws(() => build(START, method("put", { a: v.message("A", {}), b: v.message("A", { text }) })), /two different types/);
});

test("a written service is not adopted if it would lose an option", () => {
  const adopted = (options: Record<string, object>, name = "telegraft_check", linearizableKeys: string[] = []) => {
    const imported = file_google_protobuf_descriptor.proto;
    const file = {
      name: "desk.proto",
      syntax: "proto3",
      dependency: [imported.name],
      options: options.file,
      extension: [{ name, number: 52740, type: 9, extendee: ".google.protobuf.MethodOptions" }],
      messageType: [{ name: "Note", field: [{ name: "id", jsonName: "id", number: 1, type: 3, options: options.field }] }],
      service: [{ name: "Desk", method: [{ name: "Put", inputType: ".Note", outputType: ".Note", options: options.method }] }],
    };
    return String(adopt(toBinary(FileDescriptorSetSchema, create(FileDescriptorSetSchema, { file: [imported, file] })), linearizableKeys));
  };
  const checked = Object.assign(create(MethodOptionsSchema), { $unknown: [{ no: 52740, wireType: 2, data: Buffer.from("\x03Get") }] });
  has(adopted({ method: { idempotencyLevel: 1 } }), "method Put Note Note");
  assert.throws(() => adopted({ method: checked }), /the option telegraft_check of the rpc Desk.Put: keep the written file/);
  assert.throws(() => adopted({ method: checked }, "telegraft_linearizable"), /declare its function with linearizable/);
  has(adopted({ method: checked }, "telegraft_linearizable", ["put"]), "method Put Note Note");
  assert.throws(() => adopted({ method: { idempotencyLevel: 2 } }), /idempotency_level of the rpc/);
  assert.throws(() => adopted({ field: { packed: false } }), /packed of the field Note.id/);
  assert.throws(() => adopted({ file: { goPackage: "desk" } }), /go_package of the file desk.proto/);
});

/** Runs the rest of a test in a module's empty folder. Returns the name of its source. */
function enterModule(context: TestContext): string {
  const folder = mkdtempSync(join(tmpdir(), "service-"));
  const [before, main] = [process.cwd(), "module.ts"];
  context.after(() => {
    process.chdir(before);
    rmSync(folder, { recursive: true });
  });
  process.chdir(folder);
  mkdirSync(".telegraft");
  writeFileSync(".telegraft/tsconfig.json", JSON.stringify({ files: [`../${main}`], compilerOptions: { strict: true, lib: ["es5"], types: [] } }));
  return main;
}

test("a lock keeps its line ends, a checkout during the build counts, and a loss gets a warning", async (context) => {
  const [main, said] = [enterModule(context), context.mock.method(console, "error", () => {}).mock];
  writeFileSync(main, "export {};");
  const derive = async (meanwhile = () => {}) => {
    const load = async () => {
      meanwhile();
      return { definition: { migrations: [], commands: { put: command({ a: text }, {}, () => {}) } }, files: [main] } as unknown as Loaded;
    };
    await deriveService({ name: "desk", main, load });
    return readFileSync(LOCK, "utf8");
  };
  const other = `\ufeff${(await derive()).replace(".a =", ".b =").replaceAll("\n", "\r\n")}`;
  has(await derive(() => writeFileSync(LOCK, other)), "b = 1 string\r\nfield PutRequest.a = 2 string\r\n");
  assert.equal(said.callCount(), 0);
  await derive(() => rmSync(LOCK));
  assert.match(String(said.calls[0].arguments[0]), /service.lock is missing/);
  await derive(() => writeFileSync(LOCK, "\n"));
  assert.match(String(said.calls[1].arguments[0]), /service.lock is empty/);
});

test("a reply follows its function's type, after each edit", (context) => {
  const main = enterModule(context);
  const inferred = (type: string, lock = START) => {
    const head = "class Module { constructor(_: object) {} } interface Tree { trees: Tree[] }";
    writeFileSync(main, `${head}\ndeclare const get: () => ${type};\nexport default new Module({ queries: { get } });`);
    return build(lock, { ...method("get", {}), reply: new Functions(openProject(), [main]).reply("get") }).proto;
  };
  for (const [type, part] of [
    ["void", "GetReply {}"],
    ["{ id: bigint; due_ms: number | null } | undefined", "int64 id = 1; optional double due_ms = 2; // telegraft:key due_ms }"],
    ['{ ok: true } | { ok: false; why: "a" | "b" }', "bool ok = 1; optional string why = 2;"],
    ["{ files: Record<string, Uint8Array>; ids?: readonly (string & { brand: 1 })[] }", "map<string, bytes> files = 1; repeated string ids = 2;"],
    ["{ tree: Tree }", "message Tree { repeated Tree trees = 1; }"],
    ["{ entries: { a: string }[]; entry?: { a: string } }", "repeated Entry entries = 1; Entry entry = 2;"],
  ]) {
    has(inferred(type), part);
  }
  const lock = `${START}method Get A B\nfield B.id = 7 uint32\nfield B.mean = 8 int64`;
  has(inferred("{ id: bigint; mean: number }", lock), "reserved 8; uint32 id = 7; double mean = 9;");
  for (const [type, mistake] of [
    ["string[]", /module.ts:2: get returns the type string\[\]: return an object/],
    ["{ rows: { at: Date }[] }", /rows.\*.at with the type Date/],
    ["{ a: string | bigint }", /protobuf has no such type/],
    ["{ a: (string | null)[] }", /an item cannot be null/],
    ["{ a: never[] }", /say with `as`/],
  ] as const) {
    assert.throws(() => inferred(type), mistake);
  }
});

test("all replies that cannot be derived are reported at once, each with its cause", async (context) => {
  const main = enterModule(context);
  const source = `class Module { constructor(_: object) {} } type Value = null | bigint | number | string | Uint8Array;
    declare const times: () => { from: Date; to: Date };
    declare const rooms: () => { rooms: Record<string, Value>[] };
    declare const other: () => { a: Misspelled };
    export default new Module({ queries: { times, rooms, other } });`;
  writeFileSync(main, source);
  const queries = Object.fromEntries(["times", "rooms", "other"].map((key) => [key, query({}, () => {})]));
  const load = async () => ({ definition: { migrations: [], queries }, files: [main] }) as unknown as Loaded;
  const lines = await deriveService({ name: "desk", main, load }).then(() => [], (error: Error) => error.message.split("\n"));
  const expected = [
    /^module.ts:2: times returns from with the type Date/,
    /^error: module.ts:2: times returns to with the type Date/,
    /^error: module.ts:3: rooms returns .* their SQL is not constant.*json_each/,
    /^error: module.ts:4: other returns a /,
    /Cannot find name 'Misspelled'/,
  ];
  assert.equal(lines.length, expected.length, lines.join("\n"));
  expected.forEach((pattern, at) => assert.match(lines[at], pattern));
  assert.throws(() => build(START, method("put", { "count(*)": text }), method("post", { "max(a)": text })), /count.*\nerror: .*max/);
});
