// Without TLS, a token goes only to this computer. A client connects at its first call, so nothing is sent here.

import assert from "node:assert/strict";
import { Client } from "@telegraft/client";

const REMOTE = ["127.0.0.1:1", "db.invalid:1"];
const REFUSAL = /db\.invalid:1 without TLS/;

assert.throws(() => new Client(REMOTE, { token: "secret" }), REFUSAL);
assert.throws(() => new Client(REMOTE, { token: () => "secret" }), REFUSAL);
assert.throws(() => new Client(REMOTE).changeUser("secret"), REFUSAL);

new Client(REMOTE, { token: "secret", allowPlaintextToken: true }).changeUser("other");
new Client(REMOTE, { token: "secret", tls: true }).close();
new Client(["127.0.0.2:1", "[::1]:1", "localhost:1", "shop.localhost:1"], { token: "secret" }).close();
