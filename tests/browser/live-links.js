// What a page's client does on bad links, when its user changes, and under React. It runs in Node.js, where a test can hold
// back each message. live.test.js bundles it, and passes a host and two tokens that may write.

import assert from "node:assert/strict";
import { once } from "node:events";
import * as http from "node:http";
import * as net from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Code, createClient } from "@connectrpc/connect";
import { createConnectTransport } from "@connectrpc/connect-web";
import { createElement, StrictMode, useLayoutEffect } from "react";
import { createRoot } from "react-dom/client";

import { fetchTransport } from "../../clients/typescript/src/fetch.ts";
import { Client, connectPage } from "../../clients/typescript/src/index.ts";
import { useLive, usePages } from "../../clients/typescript/src/react.ts";
import { describe } from "./calls.js";

const [host, first, second] = process.argv.slice(2);
const Kv = (await describe(`http://${host}`)).getService("kv.v1.Kv");
const direct = createClient(Kv, new Client([host]));
/** An attempt with this limit at a silent address fails its test. */
const attemptTimeoutMs = 3_600_000;

// The components draw nothing, so this is enough of a page.
const events = new EventTarget();
for (const name of ["addEventListener", "removeEventListener", "dispatchEvent"]) globalThis[name] = events[name].bind(events);
globalThis.window = { HTMLIFrameElement: class {}, addEventListener() {}, removeEventListener() {} };

/** Gives up before a live read would leave a silent host by itself. */
async function until(condition) {
  for (const end = performance.now() + 30_000; !condition(); await sleep(5)) assert.ok(performance.now() < end, `${condition}`);
}

function connect(t, hosts, options) {
  const client = new Client(hosts, { socket: true, ...options });
  t.after(() => client.close());
  return client;
}

async function listen(t, server) {
  const sockets = [];
  await once(server.on("connection", (one) => sockets.push(one.on("error", () => {}))).listen(0, "127.0.0.1"), "listening");
  const cut = () => sockets.forEach((socket) => socket.destroy());
  t.after(() => (cut(), server.close()));
  return { address: `127.0.0.1:${server.address().port}`, sockets, cut };
}

/** A link to the host. After `mute`, its present connections pass nothing. It drops the next `refusals` new ones. */
async function link(t, bytesPerMs = Infinity) {
  const carry = async (from, to, near, direction) => {
    for await (const bytes of from) {
      await sleep(bytes.length / bytesPerMs);
      state[direction] += bytes.length;
      if (!near.isMute) to.write(bytes);
    }
  };
  const server = net.createServer((near) => {
    if (state.refusals-- > 0) return near.destroy();
    const far = net.connect(Number(host.split(":")[1]), "127.0.0.1");
    const end = () => (near.destroy(), far.destroy());
    for (const carrying of [carry(near, far, near, "up"), carry(far, near, near, "down")]) carrying.then(end, end);
  });
  const state = { ...(await listen(t, server)), up: 0, down: 0, refusals: 0 };
  return Object.assign(state, { mute: () => state.sockets.forEach((socket) => (socket.isMute = true)) });
}

/** Renders a hook, and records what it has returned for each rendering that is shown. */
function mount(t, useIt, props) {
  const shown = [];
  function View(props) {
    const state = useIt(props);
    useLayoutEffect(() => void shown.push(state));
  }
  const root = createRoot({ nodeType: 1, tagName: "DIV", ownerDocument: { addEventListener() {} }, addEventListener() {} });
  const render = (props) => root.render(createElement(StrictMode, null, createElement(View, props)));
  t.after(() => root.unmount());
  render(props);
  return { shown, render };
}

/** A list without repetitions in a row. */
const changes = (list) => list.filter((one, at) => one !== list[at - 1]);
const keysOf = (reply) => reply?.items.map(({ key }) => key.at(-1)).join("");

test("a page stays at its own address, also through a restart of its proxy", async (t) => {
  const [own, silent] = [await link(t), await listen(t, net.createServer())];
  let config = "<!doctype html>";
  const files = await listen(t, http.createServer((_, response) => response.end(config)));
  const plain = fetch;
  t.mock.method(globalThis, "fetch", (url, init) => plain(new URL(url, `http://${files.address}`), init));
  globalThis.location = new URL(`http://${own.address}`);
  await assert.rejects(connectPage(), /such as Vite's, must pass/);

  config = JSON.stringify({ hosts: [silent.address] });
  const { client } = await connectPage({ socket: true, attemptTimeoutMs });
  t.after(() => client.close());
  const read = client.live(Kv.method.get, { key: "stay" });
  read.subscribe(() => {});
  await createClient(Kv, client).put({ key: "stay" });
  assert.equal(silent.sockets.length, 0);
  own.refusals = 4;
  own.cut();
  await createClient(Kv, client).put({ key: "stay" });
  await until(() => read.get().value?.version === 2n);
  assert.equal(client.host, own.address);
});

test("a large request is sent once on a slow link, while other calls wait behind it", async (t) => {
  const slow = await link(t, 500);
  const kv = createClient(Kv, connect(t, [slow.address], { attemptTimeoutMs: 200 }));
  const large = assert.rejects(kv.put({ key: "slow", value: new Uint8Array(600_000) }), /value has 600000 bytes/);
  await until(() => slow.up > 50_000);
  await Promise.all([large, kv.put({ key: "slow" })]);
  assert.ok(slow.up < 630_000, `${slow.up}`);
});

test("a large reply is not asked for again while it arrives", async (t) => {
  for (const name of "abcdefgh")
    await direct.put({ key: `reply/${name}`, value: crypto.getRandomValues(new Uint8Array(60_000)) });
  const check = async (socket) => {
    const slow = await link(t, 150);
    assert.equal(keysOf(await createClient(Kv, connect(t, [slow.address], { socket })).scan({ prefix: "reply/" })), "abcdefgh");
    assert.ok(slow.down < 600_000, `${slow.down} with socket: ${socket}`);
  };
  await Promise.all([true, false].map(check));
});

for (const socket of [true, false])
  test(`a page that comes online replaces a dead connection, with socket: ${socket}`, async (t) => {
    const [dying, key] = [await link(t), `wake ${socket}`];
    const read = connect(t, [dying.address], { socket }).live(Kv.method.get, { key });
    read.subscribe(() => {});
    await until(() => read.get().status === "rejected");
    dying.mute();
    await direct.put({ key });
    dispatchEvent(new Event("online"));
    await until(() => read.get().status === "ready");
  });

test("a change of the user ends the calls, results, subscriptions and socket of the one before", async (t) => {
  const way = await link(t);
  const client = connect(t, [way.address], { token: () => first, attemptTimeoutMs });
  const machine = client.machine("main");
  await direct.put({ key: "user/a" });
  const read = machine.live(Kv.method.scan, { prefix: "user/" });
  const { shown } = mount(t, () => useLive(machine, Kv.method.scan, { prefix: "user/" }, { keepPrevious: true }));
  const pages = mount(t, () => usePages(machine, Kv.method.scan, { prefix: "user/" }, () => undefined)).shown;
  const subscription = await machine.watch();
  await createClient(Kv, machine).put({ key: "user/b" });
  await machine.synced();
  way.mute();
  const showing = machine.withOptimistic(Kv.method.scan, ({ items }) => items.push({ key: "user/c" }));
  const pending = [createClient(Kv, showing).put({ key: "user/c" }), subscription[Symbol.asyncIterator]().next()];
  await until(() => keysOf(shown.at(-1)?.value) === "abc");

  client.changeUser(`tgt_${"A".repeat(43)}`);
  shown.length = pages.length = 0;
  assert.deepEqual(read.get(), { status: "loading" });
  await Promise.all(pending.map((one) => assert.rejects(one, { code: Code.Canceled })));
  await assert.rejects(createClient(Kv, machine).put({ key: "user/d" }), { code: Code.Unauthenticated });
  await until(() => shown.at(-1)?.status === "failed");
  assert.ok([...shown, ...pages].every(({ value }) => value === undefined));

  // A write that still waits for its token runs as neither user.
  let give;
  client.changeUser(() => new Promise((resolve) => (give = resolve)));
  const waiting = createClient(Kv, machine).put({ key: "user/e" });
  await until(() => give);
  client.changeUser(second);
  give(first);
  await assert.rejects(waiting, { code: Code.Canceled, applied: "no" });
  await createClient(Kv, machine).put({ key: "user/f" });
  await until(() => keysOf(shown.at(-1).value) === "abf");
});

test("a component may ask for its machine, and keep a result while its request changes", async (t) => {
  const client = connect(t, [host]);
  for (const key of ["keep/a", "keep/b"]) await createClient(Kv, client.machine("main")).put({ key });
  const useIt = ({ prefix }) =>
    useLive(client.machine("main").withConsistency("local"), Kv.method.scan, prefix && { prefix }, { keepPrevious: true });
  const { shown, render } = mount(t, useIt, { prefix: "keep/" });
  const texts = () => changes(shown.map(({ status, value, isStale }) => (isStale ? "stale " : "") + (keysOf(value) ?? status)));
  await until(() => texts().at(-1) === "ab");
  render({ prefix: "keep/b" });
  await until(() => texts().at(-1) === "b");
  render({});
  await until(() => texts().at(-1) === "loading");
  assert.deepEqual(texts().slice(-4), ["ab", "stale ab", "b", "loading"]);
});

test("a request that changes in each rendering is reported, and works once it stays", async (t) => {
  const [client, { mock }] = [connect(t, [host]), t.mock.method(console, "error", () => {})];
  const { shown, render } = mount(t, ({ prefix }) => useLive(client, Kv.method.scan, { prefix: prefix ?? `${Math.random()}` }));
  await until(() => mock.callCount() > 0);
  assert.match(mock.calls[0].arguments[0], /Scan shows no result, because its request/);
  render({ prefix: "none" });
  await until(() => shown.at(-1).status === "ready");
});

test("a list grows by pages, and has no gap when rows move between them", async (t) => {
  const client = connect(t, [host]);
  const kv = createClient(Kv, client);
  for (const name of "bcdef") await kv.put({ key: `list/${name}` });
  const next = ({ nextPageToken: pageToken }) => pageToken && { pageToken };
  const { shown } = mount(t, () => usePages(client, Kv.method.scan, { prefix: "list/", limit: 2 }, next));
  const texts = () => changes(shown.map(({ value }) => value?.map(keysOf).join(" ") ?? ""));
  const more = () => shown.at(-1).loadMore();
  const steps = [
    [() => {}, "bc"],
    [() => (more(), more()), "bc de"],
    [() => kv.put({ key: "list/a" }), "ab cd"],
    [() => kv.delete({ key: "list/b" }), "ac de"],
    [more, "ac de f"],
  ];
  for (const [step, text] of steps) {
    await step();
    await until(() => texts().at(-1) === text);
    assert.equal(shown.at(-1).hasMore, !text.endsWith("f"));
  }
  assert.deepEqual(texts(), ["", ...steps.map(([, text]) => text)]);
});

test("a list grows and advances although its head changes before each page arrives", async (t) => {
  let [head, isBusy] = [99_999, true];
  const prepend = () => direct.put({ key: `busy/${--head}` });
  for (let row = 0; row < 6; row++) await prepend();
  const writing = async (url, init) => {
    if (isBusy) await prepend();
    return fetch(url, init);
  };
  const transport = (baseUrl) => fetchTransport(baseUrl, writing);
  const client = connect(t, [host], { socket: false, transport, attemptTimeoutMs });
  const next = ({ nextPageToken: pageToken }) => pageToken && { pageToken };
  const { shown } = mount(t, () => usePages(client, Kv.method.scan, { prefix: "busy/", limit: 2 }, next));
  const rows = (list) => list?.value?.flatMap(({ items }) => items.map(({ key }) => Number(key.slice(5)))) ?? [];
  for (const count of [2, 4]) {
    await until(() => rows(shown.at(-1)).length === count);
    shown.at(-1).loadMore();
  }
  await until(() => rows(shown.at(-1)).length === 6);
  const passed = head;
  await until(() => rows(shown.at(-1))[0] < passed);
  isBusy = false;
  await until(() => rows(shown.at(-1))[0] === head && !shown.at(-1).isStale);
  for (const list of shown.map(rows)) assert.ok(list.every((row, at) => row === list[0] + at), `${list}`);
});

test("a write shows at once, counts once if its result comes before its reply, and is undone if it fails", async (t) => {
  let held;
  const holding = (next) => async (request) => {
    const response = await next(request);
    if (request.method.name === "ClientRequest") await held;
    return response;
  };
  const transport = (baseUrl) => createConnectTransport({ baseUrl, useBinaryFormat: true, interceptors: [holding] });
  const [client, other] = [connect(t, [host], { socket: false, transport, attemptTimeoutMs }), connect(t, [host])];
  const [versions, key] = [[], "optimistic"];
  await createClient(Kv, client).put({ key });
  const [read, witness] = [client, other].map((one) => one.live(Kv.method.get, { key }));
  read.subscribe(({ value }) => value && versions.push(Number(value.version)));
  witness.subscribe(() => {});
  await client.synced();
  const kv = createClient(Kv, client.withOptimistic(Kv.method.get, (reply, request) => request.key === key && reply.version++));

  held = until(() => witness.get().value?.version === 3n);
  const writes = [kv.put({ key }), kv.put({ key })];
  assert.deepEqual(versions, [1, 2, 3]);
  await Promise.all(writes);
  await client.synced();
  assert.deepEqual(changes(versions), [1, 2, 3]);
  await assert.rejects(kv.put({ key: "" }), { reason: "REJECTED" });
  // This one succeeds, but not as expected.
  await kv.put({ key: "elsewhere" });
  await until(() => versions.at(-1) === 3);
  assert.deepEqual(changes(versions), [1, 2, 3, 4, 3, 4, 3]);
});
