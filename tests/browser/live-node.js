// Uses a live read and a compressed reply over a socket in Node.js, and must end by itself. live.test.js bundles and runs it.

import assert from "node:assert/strict";

import { createClient } from "@connectrpc/connect";

import { Client } from "../../clients/typescript/src/index.ts";
import { describe } from "./calls.js";

const hosts = process.argv.slice(2);
const Kv = (await describe(`http://${hosts.at(-1)}`)).getService("kv.v1.Kv");
const plain = globalThis.fetch;
globalThis.fetch = (url, init) => (init.method === "POST" ? process.exit(2) : plain(url, init));

let received = 0;
globalThis.WebSocket = class extends WebSocket {
  /** @param {string} url */
  constructor(url) {
    super(url);
    this.addEventListener("message", ({ data }) => (received += data.byteLength));
  }
};

const client = new Client(hosts, { socket: true });
const read = client.live(Kv.method.get, { key: "node" });
read.subscribe(({ status }) => status === "failed" && console.log(status));
await client.watch();
await createClient(Kv, client).put({ key: "node" });
await client.synced();
console.log(read.get().status);

const [kv, text] = [createClient(Kv, client), "red ".repeat(15_000)];
await kv.put({ key: "compressed", value: new TextEncoder().encode(text) });
received = 0;
assert.equal(new TextDecoder().decode((await kv.get({ key: "compressed" })).value), text);
assert.ok(received > 0 && received < text.length / 10, `the reply took ${received} bytes`);
client.close();
