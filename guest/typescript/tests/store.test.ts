// The store of native tests, and the life of its child process.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdtempSync, readdirSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";

import { files } from "../src/files.js";
import { MemoryStore } from "../src/native/store.js";
import { newSecretToken } from "../src/tokens.js";

const STAMP = { timeUs: 86_400_000_000n, entropy: [1n << 63n, 2n] };
const ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)";

function storeWith(...values: string[]): MemoryStore {
  const store = new MemoryStore();
  store.execute("CREATE TABLE t (v)");
  values.forEach((value) => store.execute("INSERT INTO t VALUES (?)", value));
  return store;
}

const column = (store: MemoryStore, sql = "SELECT v FROM t") => store.rows(sql).rows.flat();

/** Runs a script with `MemoryStore` in another Node.js. */
function runApart(script: string, env: Record<string, string>) {
  const head = `const { MemoryStore } = await import(${JSON.stringify(new URL("../src/native/store.ts", import.meta.url))});`;
  const words = [...process.execArgv, "--input-type=module", "--eval", head + script];
  return spawnSync(process.execPath, words, { env: { ...process.env, ...env }, encoding: "utf8" });
}

test("values come back unchanged, also those that are larger than a pipe", () => {
  const [store, values] = [storeWith(), [null, -(1n << 63n), (1n << 53n) + 1n, 0.1, Infinity, "", "ä\0😀", new Uint8Array(900_000).fill(7)]];
  values.forEach((value) => assert.deepEqual(store.rows("SELECT ?", value).rows, [[value]]));
  [1n << 63n, undefined, {}].forEach((value) => assert.throws(() => store.rows("SELECT ?", value as never), { kind: "invalid" }));
});

test("a row that would lose a column is refused", () => {
  const store = storeWith("a");
  const join = "SELECT * FROM t JOIN (SELECT 'b' AS v)";
  assert.throws(() => store.query(join), /several columns have the name v/);
  assert.throws(() => store.first("SELECT 1 AS __proto__"), /cannot keep a column/);
  assert.deepEqual(store.rows(join).rows, [["a", "b"]]);
});

test("only a write makes secret tokens, and each is another one", () => {
  const store = storeWith();
  const tokens = store.write(STAMP, () => [newSecretToken(store), newSecretToken(store)]);
  assert.match(tokens[0], /^[0-9a-f]{32}$/);
  assert.notEqual(tokens[0], tokens[1]);
  assert.throws(() => store.read(STAMP, () => newSecretToken(store)), /a read cannot/);
});

test("a file is attached once, and only by a write that succeeds", () => {
  const store = storeWith();
  const id = store.upload("a.txt", "text/plain", Buffer.from("abc"), "ada");
  const link = () => store.read(STAMP, () => files.link(store, id, { download: true }));
  assert.throws(() => store.write(STAMP, () => [files.attach(store, id), files.attach(store, id)]), { code: "NOT_FOUND" });
  assert.equal(link(), undefined);
  const { sha256, ...file } = store.write(STAMP, () => files.attach(store, id));
  assert.deepEqual([file, sha256.slice(0, 8)], [{ id, name: "a.txt", contentType: "text/plain", size: 3n, uploader: "ada" }, "ba7816bf"]);
  assert.equal(link(), `/files/${id}?download`);
  assert.throws(() => store.write(STAMP, () => files.link(store, id)), /only reads/);
  assert.deepEqual(store.write(STAMP, () => [files.delete(store, id), files.delete(store, id), files.describe(store, id)]), [true, false, undefined]);
});

test("SQL has the time and the randomness of its entry", () => {
  const store = storeWith();
  const draw = () => column(store, "SELECT date(), random()");
  assert.deepEqual(store.write(STAMP, draw), ["1970-01-02", store.read(STAMP, draw)[1]]);
  assert.notDeepEqual(draw(), draw());
});

test("a limit ends a call that catches its error, and undoes it", () => {
  const store = storeWith("kept");
  store.limits.sql_steps = 10_000;
  const write = () => {
    store.execute("DELETE FROM t");
    store.setAlarm("due", 0n);
    assert.throws(() => store.execute(`${ENDLESS} INSERT INTO t SELECT i FROM n`), { kind: "denied" });
  };
  assert.throws(() => store.write(STAMP, write), { code: "RESOURCE_EXHAUSTED" });
  assert.throws(() => store.read(STAMP, () => store.execute("DELETE FROM t")), { kind: "denied" });
  assert.throws(() => store.read(STAMP, () => store.emit("topic")), { code: "ABORTED" });
  assert.deepEqual([column(store), store.alarms.size], [["kept"], 0]);
});

test("a write that a host restarts for a long value does everything once", () => {
  const store = storeWith("a", "b".repeat(100_000));
  store.write(STAMP, () => ["INSERT INTO t VALUES ('cc')", "UPDATE t SET v = v || 'x'"].map((sql) => store.execute(sql)));
  assert.deepEqual(column(store, "SELECT length(v) FROM t"), [2n, 100_001n, 3n]);
});

test("a statement is prepared by the rules for modules, which a test's own statements do not have", () => {
  const store = storeWith("kept");
  assert.deepEqual(store.prepare("DELETE FROM t WHERE ?2 IS NULL RETURNING v AS old"), { columns: ["old"], parameters: 2 });
  assert.throws(() => store.prepare("SELECT name FROM sqlite_schema"), { kind: "denied" });
  assert.deepEqual(store.database.exec("SELECT name FROM sqlite_schema"), [{ columns: ["name"], values: [["t"]] }]);
  assert.equal(store.inspect("EXPLAIN QUERY PLAN SELECT ? FROM t").rows[0][3], "SCAN t");
});

test("a read sees the open transaction of its test, and changes nothing", () => {
  const store = storeWith("kept");
  store.execute("BEGIN");
  store.write(STAMP, () => store.execute("UPDATE t SET v = 'changed'"));
  assert.throws(() => store.read(STAMP, () => store.execute("DELETE FROM t")), { kind: "denied" });
  assert.throws(() => store.read(STAMP, () => store.emit("topic")), { code: "ABORTED" });
  assert.deepEqual(store.read(STAMP, () => column(store)), ["changed"]);
  store.execute("ROLLBACK");
  assert.deepEqual(column(store), ["kept"]);
});

test("the fields of earlier releases work", () => {
  const store = storeWith();
  const script = `CREATE TABLE u (v);; -- a comment; with a semicolon
    CREATE TRIGGER copy AFTER INSERT ON t BEGIN INSERT INTO u SELECT CASE WHEN 1 THEN new.v END; END;
    INSERT INTO t VALUES ('a'';b'), (2); DROP TRIGGER copy; SELECT v FROM u; -- the end`;
  assert.deepEqual(store.database.exec(script), [{ columns: ["v"], values: [["a';b"], [2]] }]);
  const statement = store.database.prepare("SELECT v FROM u WHERE v = ?");
  statement.bind([2]);
  assert.deepEqual([statement.getColumnNames(), statement.step(), statement.get(null, { useBigInt: true })], [["v"], true, [2n]]);
  assert.deepEqual([statement.getAsObject(), statement.step(), statement.free()], [{ v: 2 }, false, true]);
  store.write(STAMP, () => store.emit("ä", new Uint8Array(3)));
  assert.deepEqual(store.entry, { timeUs: STAMP.timeUs, count: 1, bytes: 5 });
});

test("many stores keep their own rows", () => {
  const stores = Array.from({ length: 60 }, (_, number) => storeWith(`${number}`));
  stores.forEach((store, number) => assert.deepEqual(store.read(STAMP, () => column(store)), [`${number}`]));
  stores[0].close();
  assert.throws(() => column(stores[0]), /closed/);
});

test("a program that is missing or another one is an error, and no endless wait", () => {
  const attempt = "try { new MemoryStore() } catch (error) { console.log(error.message) }";
  const { stdout, status } = runApart(`for (process.env.TELEGRAFT_BIN of ["/no/such/program", "false", "echo"]) ${attempt}`, {});
  assert.deepEqual([status, stdout.match(/set TELEGRAFT_BIN/g)?.length], [0, 3]);
});

test("the child process removes its files when its parent is killed", async () => {
  const folder = mkdtempSync(join(tmpdir(), "store-test-"));
  const { signal } = runApart(`new MemoryStore().execute("CREATE TABLE t (v)"); process.kill(process.pid, "SIGKILL");`, { TMPDIR: folder });
  assert.equal(signal, "SIGKILL");
  while (readdirSync(folder).some((name) => name.startsWith("telegraft-"))) {
    await setTimeout(10);
  }
  rmSync(folder, { recursive: true });
});
