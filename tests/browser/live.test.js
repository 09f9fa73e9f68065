// The TypeScript library's socket and live reads, in Chromium with three hosts. The last test kills one.
// `make test-web` names the binary, the modules' folder and the browser in the environment.

/* global Kv, connect, load, mount, own, root, texts */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import * as net from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import { build } from "esbuild";
import { chromium } from "playwright-core";

import { TELEGRAFT_BIN, startDev, stopAll } from "./hosts.js";

const { MODULES, CHROMIUM, BASE_PORT = "7640" } = process.env;
const LIVE = "/telegraft.v1.Events/Live";
const run = promisify(execFile);
const data = mkdtempSync(join(tmpdir(), "telegraft-live-"));
const kvModule = join(MODULES, "kv.wasm");
let pages, browser, hosts, pids;

const telegraft = (...words) => run(TELEGRAFT_BIN, [...words, "--host", hosts.join(), "--timeout", "60s"]);

/** The library's sources get the packages of this folder. */
async function bundle(name) {
  const absWorkingDir = fileURLToPath(new URL(".", import.meta.url));
  const packages = ["@bufbuild/protobuf", "@connectrpc/connect", "@connectrpc/connect-web", "react"];
  const alias = Object.fromEntries(packages.map((name) => [name, name]));
  const options = { absWorkingDir, alias, external: ["node:*"], bundle: true, format: "esm", write: false };
  const built = await build({ entryPoints: [name], ...options });
  return built.outputFiles[0].text;
}

/** Runs a script in Node.js, which must end by itself. */
async function inNode(name, words, timeout) {
  const script = join(data, name.replace(/js$/, "mjs"));
  writeFileSync(script, await bundle(name));
  const env = { ...process.env, NODE_TEST_CONTEXT: undefined };
  const ran = run(process.execPath, [script, ...words], { env, timeout });
  return (await ran.catch((error) => assert.fail(`${error.message}\n${error.stdout}`))).stdout;
}

before(
  async () => {
    const html = '<meta charset="utf-8"><body><script type="module" src="/page.js"></script>';
    const script = await bundle("live-page.js");
    pages = createServer(({ url }, response) => {
      response.setHeader("content-type", url === "/page.js" ? "text/javascript" : "text/html");
      response.end(url === "/page.js" ? script : html);
    });
    await once(pages.listen(0, "127.0.0.1"), "listening");
    const env = { ...process.env, TELEGRAFT_WEB_ALLOWED_ORIGINS: `http://127.0.0.1:${pages.address().port}` };
    const options = ["--base-port", BASE_PORT, "--data", join(data, "dev"), "--module", kvModule];
    const started = (await startDev(options, { env })).hosts;
    [hosts, pids] = [started.map(({ client }) => client), started.map(({ pid }) => pid)];
    const args = ["--disable-background-networking", "--no-proxy-server"];
    browser = await chromium.launch({ executablePath: CHROMIUM, args });
  },
  { timeout: 180_000 },
);

after(async () => {
  await browser?.close();
  pages?.close();
  await stopAll();
  rmSync(data, { recursive: true });
});

/** Opens a page with the client `own`, and records its sockets, what they send, and its plain calls. */
async function open(t, addresses, options) {
  const page = await browser.newPage();
  const [errors, sockets, sent, posts] = [[], [], [], []];
  t.after(() => page.close().then(() => assert.deepEqual(errors, [])));
  page.setDefaultTimeout(60_000);
  page.on("pageerror", (error) => errors.push(error));
  await page.goto(`http://127.0.0.1:${pages.address().port}/`);
  await page.evaluate((url) => load(url), `http://${hosts[2]}`);
  page.on("request", (request) => request.method() === "POST" && posts.push(new URL(request.url()).pathname));
  page.on("websocket", (socket) => {
    sockets.push(socket);
    socket.on("framesent", ({ payload }) => sent.push(payload));
  });
  await page.evaluate((given) => void (window.own = connect(...given)), [addresses, options]);
  const follow = (key) => page.evaluate((key) => void (window.texts = own.follow(key)), key);
  const shows = (text) => page.waitForFunction((text) => texts.at(-1) === text, text);
  return { page, sockets, sent, posts, follow, shows };
}

const put = (key, text, ...more) => telegraft("call", "Put", JSON.stringify({ key, value: btoa(text) }), ...more);

/** A proxy for the first host. After `mute`, its open connections still pass requests, but no answers. */
async function proxy(t, { refusesUpgrades = false } = {}) {
  const pairs = new Set();
  const server = net.createServer((near) => {
    const far = net.connect(Number(BASE_PORT), "127.0.0.1");
    pairs.add([near, far]);
    for (const end of [near, far]) end.on("error", () => {}).on("close", () => (near.destroy(), far.destroy()));
    far.pipe(near);
    near.on("data", (bytes) => {
      if (!refusesUpgrades || !/^upgrade: websocket/im.test(bytes)) far.write(bytes);
      else near.end("HTTP/1.1 400 Bad Request\r\n\r\n");
    });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const cut = () => pairs.forEach(([near]) => near.destroy());
  t.after(() => (cut(), server.close()));
  const mute = () => pairs.forEach(([near, far]) => far.unpipe(near).resume());
  return { address: `127.0.0.1:${server.address().port}`, mute, cut };
}

test("the clients of a page share one socket, which carries large bodies and subscriptions", async (t) => {
  const { page, sockets, sent, posts } = await open(t, [hosts[0]]);
  const [same, refusal, position] = await page.evaluate(async (host) => {
    const other = connect([host]);
    const subscriptions = await Promise.all(Array.from({ length: 10 }, () => other.client.watch()));
    const value = Uint8Array.from({ length: 65_536 }, (_, at) => at % 251);
    await Promise.all([..."abcdefgh"].map((name) => own.kv.put({ key: `large/${name}`, value })));
    other.client.close();
    const { items } = await own.kv.scan({ prefix: "large/" });
    // This is more than the module takes, and it says how much has arrived.
    const refusal = await own.kv.put({ key: "large", value: new Uint8Array(900_000) }).catch(String);
    return [items.filter((item) => item.value.join() === value.join()).length, refusal, subscriptions[9].position];
  }, hosts[0]);
  assert.deepEqual([same, sockets.length, posts], [8, 1, []]);
  assert.match(refusal, /value has 900000 bytes/);
  assert.match(position, /^\d+@/);
  assert.ok(sent.every((message) => message.length <= 128 << 10));
  await Promise.all([sockets[0].waitForEvent("close"), page.evaluate(() => own.client.close())]);
});

test("reads share one stream, advance together, outlive a rejection, and include an awaited write", async (t) => {
  const { page, sent } = await open(t, hosts);
  await page.evaluate(() => {
    const one = own.client.live(Kv.method.get, { key: "pair" });
    const all = own.client.live(Kv.method.scan, { prefix: "pair" });
    window.mixed = 0;
    const compare = () => (window.mixed += one.get().value?.version !== all.get().value?.items[0]?.version);
    for (const read of [one, all]) read.subscribe(compare);
    window.texts = own.follow("pair");
    return own.client.synced();
  });
  assert.equal(sent.filter((message) => message.includes(LIVE)).length, 1);
  const awaited = await page.evaluate(async () => {
    const awaited = [];
    for (const text of "abcde") {
      await own.put("pair", text);
      await own.client.synced();
      awaited.push(texts.at(-1));
    }
    // No result shows that the stream has passed this write.
    await own.put("unrelated", "");
    await own.client.synced({ timeoutMs: 15_000 });
    await own.kv.delete({ key: "pair" });
    await own.client.synced();
    return awaited;
  });
  assert.deepEqual(awaited, [..."abcde"]);
  const expected = ["loading", "rejected REJECTED", ..."abcde", "rejected REJECTED"];
  assert.deepEqual(await page.evaluate(() => [texts, window.mixed]), [expected, 0]);
  await assert.rejects(
    page.evaluate(() => own.client.live(Kv.method.put, {})),
    /Put is not a read/,
  );
});

test("the React hook follows its request", async (t) => {
  const { page } = await open(t, hosts);
  const shows = (text) => page.getByText(text, { exact: true }).waitFor();
  await put("drink", "tea");
  await page.evaluate(() => void (window.root = mount(own.client)));
  await shows("loading");
  await page.getByRole("textbox").fill("drink");
  await shows("tea");
  await put("drink", "coffee");
  await shows("coffee");
  await page.getByRole("textbox").fill("food");
  await shows("rejected REJECTED");
  await put("food", "bread");
  await shows("bread");
  await page.evaluate(() => root.unmount());
  await page.waitForFunction(() => own.client.live(Kv.method.get, { key: "food" }).get().status === "loading");
});

test("plain requests are used if a proxy refuses the upgrade, or the socket is turned off", async (t) => {
  const { address } = await proxy(t, { refusesUpgrades: true });
  for (const [options, attempts] of [
    [{}, 2],
    [{ socket: false }, 0],
  ]) {
    const { page, sockets, posts, follow, shows } = await open(t, [address], options);
    await follow("plain");
    await page.evaluate((text) => own.put("plain", text), `after ${attempts}`);
    await shows(`after ${attempts}`);
    assert.deepEqual([sockets.length, posts.includes(LIVE)], [attempts, true]);
  }
});

test("a write whose socket breaks or goes silent is applied once, on a new socket", async (t) => {
  const { address, mute, cut } = await proxy(t);
  const { page, sockets, posts, follow, shows } = await open(t, [address]);
  const direct = await open(t, hosts);
  await Promise.all([follow("once"), direct.follow("once")]);
  for (const [version, text] of [
    [1, "broken"],
    [3, "silent"],
  ]) {
    assert.equal(await page.evaluate(() => own.put("once", "before")), version);
    mute();
    const written = page.evaluate((text) => own.put("once", text), text);
    await direct.shows(text);
    if (text === "broken") cut();
    assert.equal(await written, version + 1);
    await shows(text);
  }
  assert.deepEqual([sockets.length, posts], [3, []]);
});

test("a live read leaves a host that has gone silent", async (t) => {
  const { address, mute } = await proxy(t);
  const { page, follow, shows } = await open(t, [address, hosts[1]]);
  await follow("quiet");
  await shows("rejected REJECTED");
  mute();
  await put("quiet", "heard");
  await shows("heard");
  assert.deepEqual(await page.evaluate(() => texts), ["loading", "rejected REJECTED", "heard"]);
});

test("a live read continues with a new token", async (t) => {
  const create = async (name) => (await telegraft("token", "create", name, "--role", "read@main")).stdout.trim();
  const tokens = [await create("first"), await create("second")];
  const { page, follow, shows } = await open(t, hosts);
  await page.evaluate(
    ([hosts, tokens]) => void (window.own = connect(hosts, { token: () => (window.token = tokens.shift()) })),
    [hosts, tokens],
  );
  await follow("token");
  await shows("rejected REJECTED");
  await telegraft("token", "revoke", "first");
  await page.waitForFunction((token) => window.token === token, tokens[1]);
  await put("token", "renewed");
  await shows("renewed");
  assert.deepEqual(await page.evaluate(() => texts), ["loading", "rejected REJECTED", "renewed"]);
});

test("a live read fails while its machine is gone, and starts over with the next one of that name", async (t) => {
  const create = () => telegraft("machine", "create", "lab", "--module", kvModule);
  await create();
  const { page, follow, shows } = await open(t, hosts, { machine: "lab" });
  await page.evaluate(async () => {
    for (let round = 0; round < 20; round++) await own.put("lab", "old");
  });
  await follow("lab");
  await shows("old");
  await telegraft("machine", "drop", "lab", "--yes");
  await shows("failed BAD_CALL");
  await create();
  await put("lab", "new", "--machine", "lab");
  await shows("new");
});

test("Node.js ends after `close`, also if a host is down", async () => {
  const down = net.createServer((socket) => socket.destroy());
  await once(down.listen(0, "127.0.0.1").unref(), "listening");
  const addresses = [`127.0.0.1:${down.address().port}`, hosts[0]];
  assert.equal(await inNode("live-node.js", addresses, 30_000), "ready\nfailed\n");
});

test("bad links, a change of the user, and the hooks", async () => {
  const create = async (name) => (await telegraft("token", "create", name, "--role", "write@main")).stdout.trim();
  assert.match(await inNode("live-links.js", [hosts[0], await create("ada"), await create("grace")], 300_000), /fail 0/);
});

test("a live read never goes back while its host, the leader, is killed", async (t) => {
  await telegraft("cluster", "transfer-leader", "--to", "1");
  const { page, posts, follow, shows } = await open(t, hosts);
  await follow("count");
  await page.exposeFunction("kill", () => process.kill(pids[0], "SIGKILL"));
  const versions = await page.evaluate(async () => {
    window.indexes = [];
    own.client.live(Kv.method.get, { key: "count" }).subscribe(({ index }) => window.indexes.push(Number(index ?? 0)));
    const versions = [];
    for (let count = 1; count <= 40; count++) {
      if (count === 20) void window.kill();
      versions.push(await own.put("count", `${count}`));
    }
    return versions;
  });
  await shows("40");
  assert.deepEqual([versions, posts], [Array.from({ length: 40 }, (_, at) => at + 1), []]);
  const [shown, indexes] = await page.evaluate(() => [texts, window.indexes]);
  const counts = shown.filter((text) => !["loading", "rejected REJECTED"].includes(text)).map(Number);
  for (const list of [counts, indexes])
    assert.ok(
      list.every((one, at) => one > (list[at - 1] ?? -1)),
      `${list}`,
    );
});
