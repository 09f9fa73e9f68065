// A closed client lets Node.js end, also after a garbage collection; and a client follows no redirect. Needs --expose-gc.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "@telegraft/client";

const [host] = process.argv.slice(2);

const server = createServer((request, response) => {
  response.writeHead(307, { location: `http://${host}${request.url}`, connection: "close" }).end();
});
await once(server.listen(0, "127.0.0.1"), "listening");
const redirected = new Client([`127.0.0.1:${server.address().port}`], { timeoutMs: 500 });
await assert.rejects(redirected.watch());
server.close().closeAllConnections();

const client = new Client([host]);
await client.watch();
for (let round = 0; round < 5; round++) {
  globalThis.gc();
  await sleep(10);
}
client.close();
setTimeout(() => assert.fail(`still running, with ${process.getActiveResourcesInfo()}`), 20_000).unref();
