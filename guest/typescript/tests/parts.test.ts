// Responses in parts in native tests, and the server-sent events in them.

import assert from "node:assert/strict";
import { test } from "node:test";

import { create, toBinary } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";

import { Failure, Module, cancelCall, type Context, type Definition, type Store } from "../src/index.js";
import { HttpPart } from "../src/parts.js";
import { Machine, Network, type PendingRequest } from "../src/testing.js";

const service = toBinary(
  FileDescriptorSetSchema,
  create(FileDescriptorSetSchema, {
    file: [
      {
        name: "desk.proto",
        package: "desk",
        syntax: "proto3",
        messageType: [{ name: "Nothing" }],
        service: [{ name: "Desk", method: [{ name: "Ask", inputType: ".desk.Nothing", outputType: ".desk.Nothing" }] }],
      },
    ],
  }),
);

function answered(store: Store, _context: Context, _value: null, part: HttpPart): void {
  const text = part.events().map(({ data }) => data).join("");
  if (text === "fail") {
    throw new Failure("INTERNAL", "asked to fail");
  }
  if (text === "[DONE]") {
    cancelCall(store, "answer");
  }
  const end = part.result?.response?.status ?? part.result?.error?.code ?? "open";
  store.execute("UPDATE answer SET text = iif(?, '', text) || ?, end = ?", part.isFirst, text, String(end));
}

/** A machine that has asked for a response in parts. */
function asked(): { machine: Machine; request: PendingRequest; answer: () => string } {
  const definition = {
    migrations: [(store: Store) => void store.execute("CREATE TABLE answer AS SELECT '' AS text, '' AS end")],
    commands: { ask: (store: Store) => module.httpInParts(store, { url: "https://llm.example", name: "answer" }, "answered", null) },
    handlers: { answered },
  };
  const module: Module<never, { answered: typeof answered }> = new Module(
    { name: "desk", version: "1", service, imported: [] },
    definition as unknown as Definition,
  );
  const machine = new Machine(module as unknown as Module);
  machine.apply("Ask");
  const answer = () => machine.store.rows("SELECT * FROM answer").rows[0].join(" ");
  return { machine, request: machine.requests()[0], answer };
}

test("events are read with any line end, and without comments or an unfinished one", () => {
  const body = "\uFEFFevent: delta\ndata: é\ndata:  b\n\n: ping\n\nevent: empty\n\nid: 7\ndata:[DONE]\n\ndata: cut\n";
  for (const lineEnd of ["\n", "\r\n", "\r"]) {
    assert.deepEqual(new HttpPart(true, Buffer.from(body.replaceAll("\n", lineEnd))).events(), [
      { name: "delta", data: "é\n b" },
      { name: "message", data: "[DONE]" },
    ]);
  }
});

test("a handler gets the parts of one attempt, and then the rest with the result", () => {
  const { machine, request, answer } = asked();
  machine.respondInPart(request, "data: x\n\n");
  assert.equal(answer(), "x open");
  machine.interrupt(request);
  assert.equal(answer(), " open");
  machine.respondInPart(request, "data: a\n\n");
  machine.respondInPart(request, "data: b\n\n");
  machine.respond(request, { body: "data: c\n\n" });
  assert.equal(answer(), "abc 200");
  assert.throws(() => machine.respondInPart(request, "data: d\n\n"), /does not wait for parts/);
});

test("a handler that fails on a part ends its call, and keeps the earlier parts", () => {
  const { machine, request, answer } = asked();
  machine.respondInPart(request, "data: a\n\n");
  assert.throws(() => machine.respondInPart(request, "data: fail\n\n"), /asked to fail/);
  assert.equal(answer(), "a ABORTED");
  assert.deepEqual(machine.requests(), []);
});

test("a handler that cancels its call keeps its part, and gets the result when time passes", () => {
  const { machine, request, answer } = asked();
  machine.respondInPart(request, "data: [DONE]\n\n");
  assert.throws(() => machine.respondInPart(request, "data: late\n\n"), /does not wait for parts/);
  machine.apply("Ask");
  machine.advance(0);
  assert.equal(answer(), "[DONE] CANCELLED");
  assert.deepEqual(machine.requests().map(({ id }) => id), [request.id + 1n]);
});

test("a whole response is one last part, which has a body only if it is a success", () => {
  for (const { status, expected } of [
    { status: 200, expected: "a 200" },
    { status: 400, expected: " 400" },
  ]) {
    const { machine, answer } = asked();
    const network = new Network({ server: () => ({ status, body: "data: a\n\n" }) });
    network.add("desk", machine);
    network.settle();
    assert.equal(answer(), expected);
  }
});
