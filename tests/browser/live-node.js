// Uses a live read over a socket in Node.js, and must end by itself. live.test.js bundles and runs it.

import { createClient } from "@connectrpc/connect";

import { Client } from "../../clients/typescript/src/index.ts";
import { describe } from "./calls.js";

const hosts = process.argv.slice(2);
const Kv = (await describe(`http://${hosts.at(-1)}`)).getService("kv.v1.Kv");
const plain = globalThis.fetch;
globalThis.fetch = (url, init) => (init.method === "POST" ? process.exit(2) : plain(url, init));

const client = new Client(hosts, { socket: true });
const read = client.live(Kv.method.get, { key: "node" });
read.subscribe(({ status }) => status === "failed" && console.log(status));
await client.watch();
await createClient(Kv, client).put({ key: "node" });
await client.synced();
console.log(read.get().status);
client.close();
