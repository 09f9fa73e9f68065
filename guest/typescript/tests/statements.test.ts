// The check of a module's SQL, from its sources to the findings and to what TypeScript makes of the types.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { fileURLToPath } from "node:url";

import { create, toBinary } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";

import { loadNatively } from "../src/build/native.js";
import { checkStatements } from "../src/build/sql/index.js";
import { writeConfig } from "../src/build/typecheck.js";

const HEAD = 'import { Backfill, Module } from "@telegraft/module"; const about = { name: "m", version: "1", service: new Uint8Array(), imported: [] };';
const CREATE = 'store.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, due INTEGER NOT NULL, note TEXT) STRICT")';
const PATHS = { "@telegraft/module": [fileURLToPath(new URL("../src/store.ts", import.meta.url))] };
const CONFIG = { files: ["uses.ts"], compilerOptions: { strict: true, noEmit: true, module: "preserve", lib: ["es2024"], paths: PATHS } };

const SCAN = /^warning: module.ts:(\d+): the statement may read every row of (.*?):/;

/** Like `allFindings`, without the warnings of full scans. */
async function findings(context: TestContext, files: Record<string, string>, sql: "checked" | "warn" = "checked"): Promise<string[]> {
  return (await allFindings(context, files, { sql })).filter((line) => !line.includes("may read every row"));
}

/** Checks the files in a new working directory. Returns the first line of each finding, and then the failure. */
async function allFindings(context: TestContext, files: Record<string, string>, settings: { sql: "checked" | "warn" }): Promise<string[]> {
  const folder = mkdtempSync(join(tmpdir(), "statements-"));
  context.after(() => rmSync(folder, { recursive: true }));
  process.chdir(folder);
  mkdirSync(".telegraft");
  writeFileSync("tsconfig.json", JSON.stringify(CONFIG));
  writeConfig("module.ts");
  Object.entries(files).forEach(([name, text]) => writeFileSync(name, name === "module.ts" ? HEAD + text : text));
  const lines: string[] = [];
  context.mock.method(console, "error", (text: string) => lines.push(text.split("\n")[0]));
  await checkStatements({ main: "module.ts", ...settings, load: () => loadNatively("module.ts") }).catch((error: Error) => lines.push(error.message));
  return lines;
}

const RENAMED = {
  "other.ts": `export const COLUMNS = ["id", "due"].join(", "), SQL = { all: "SELECT due FROM t" };
    export const shared = (store) => store.query("SELECT max(due) FROM t");`,
  "module.ts": `import { COLUMNS, SQL, shared } from "./other.js";
    const one = (db, sql) => db.first(sql);
    function onAlarm(store, context, { name }) {
      store.query<Row>(\`SELECT \${COLUMNS} FROM t\`);
      store.query<Row>("SELECT " + COLUMNS + " FROM t");
      store.rows(name ? SQL.all : "SELECT 1");
      one(store, "SELECT due + 1 FROM t");
      for (const column of ["id", "due"]) store.query(\`SELECT \${column} FROM t\`);
      { const COLUMNS = "deadline"; store.query(\`SELECT \${COLUMNS} FROM t\`); }
      let grown = "SELECT id FROM"; grown += " t"; store.query(grown); store.query(\`SELECT due FROM \${name}\`);
      context.query("not SQL"); shared(store); fill.isDone(store);
      store.execute("CREATE TABLE IF NOT EXISTS own (x)"); store.query("SELECT x FROM own");
    }
    const fill = new Backfill({ name: "fill", table: "t", key: "id", run: (store) => store.query("SELECT due FROM t") });
    function up(store) {
      for (const { id } of store.query("SELECT id FROM t")) store.execute("UPDATE t SET due = 1 WHERE id = ?", id);
      store.execute("ALTER TABLE t RENAME due TO deadline");
    }
    const down = (store) => { store.execute("ALTER TABLE t RENAME deadline TO due"); store.first("SELECT due FROM t"); };
    export default new Module(about, { migrations: [{ up(store) { ${CREATE}; shared(store); }, backfills: [fill] }, [up, down]], onAlarm });`,
};

test("a renamed column is reported at each later use, and at no earlier one", async (context) => {
  const places = [...[4, 5, 6, 7, 8].map((line) => `module.ts:${line}`), "other.ts:2"];
  const expected = (level: string): string[] => places.map((place) => `${level}: ${place}: no such column: due`);
  assert.deepEqual(await findings(context, RENAMED), [...expected("error"), "the SQL has 6 errors"]);
  assert.deepEqual(await findings(context, RENAMED, "warn"), expected("warning"));
});

test("the uses of a missing column in rows are reported with those in statements", async (context) => {
  const source = `import type { Store } from "./.telegraft/statements.js";
    function onAlarm(store: Store) {
      const wrong: { old: bigint }[] = store.query("SELECT t.old FROM t");
      return store.first("DELETE FROM t RETURNING *")?.old;
    }
    export default new Module(about, { migrations: [(store) => ${CREATE}], onAlarm });`;
  const [statement, row, ...rest] = await findings(context, { "module.ts": source });
  assert.match(row, /^module.ts\(4,.*Property 'old' does not exist/);
  assert.deepEqual([statement, ...rest], ["error: module.ts:3: no such column: t.old", "the SQL has 2 errors"]);
});

test("a query whose joined text loses its types gets advice, also with CRLF and a byte order mark", async (context) => {
  const uses = `\uFEFFconst SUM = "id, " + "due", PLAIN = "id + due";
    export function onAlarm(store) {
      store.query(\`SELECT \${SUM} FROM t\`);
      store.first("SELECT " + PLAIN + " FROM t");
      store.rows(["SELECT id", "FROM t"].join(" "));
      /* é😀 */ store.query("SELECT id " // all
        + "FROM t");
      store.query(\`SELECT \${PLAIN}, 'a' + 1 FROM t\`); // +
      store.query<Ticket>("SELECT id " + "FROM t"); store.execute("DELETE " + "FROM t");
    }`;
  const main = `import { onAlarm } from "./uses.js"; export default new Module(about, { migrations: [(store) => ${CREATE}], onAlarm });`;
  const files = { "module.ts": main, "uses.ts": uses.replaceAll("\n", "\r\n") };
  const places = (await findings(context, files)).map((line) => line.split(": a text made with +")[0]);
  assert.deepEqual(places, [3, 4, 5, 6].map((line) => `warning: uses.ts:${line}`));
  assert.deepEqual(await findings(context, files, "warn"), []);
});

test("a statement that is joined from literals is prepared", async (context) => {
  const source = `const SUM = "SELECT nope " + 'FROM t';
    function onAlarm(store) {
      store.execute("UPDATE t " +
        "SET nope = ? " + \`WHERE id = \` + 1, 2);
      store.query<Row>(SUM + " LIMIT 1");
      store.first("SELECT nope " + ("FROM " + "t"));
      store.execute("DELETE FROM t " + "WHERE id = ?", 1);
    }
    export default new Module(about, { migrations: [(store) => ${CREATE}], onAlarm });`;
  const errors = (await findings(context, { "module.ts": source })).filter((line) => !line.includes("a text made with +"));
  assert.deepEqual(errors, [...[3, 5, 6].map((line) => `error: module.ts:${line}: no such column: nope`), "the SQL has 3 errors"]);
});

test("the check beside a copied library needs none of its outputs, and ends although the sources do not", async (context) => {
  const source = `import { Kind } from "./telegraft/messages.js";
    export default new Module(about, { migrations: [(store) => store.execute("DELETE FROM t" + Kind.OPEN)] });`;
  await findings(context, { "module.ts": source, "endless.ts": "for (;;); export default 0;" });
  const file = { name: "m.proto", syntax: "proto3", enumType: [{ name: "Kind", value: [{ name: "OPEN", number: 0 }] }] };
  const service = toBinary(FileDescriptorSetSchema, create(FileDescriptorSetSchema, { file: [file] }));
  writeFileSync(".telegraft/description.js", `export const service = new Uint8Array([${service}]), imported = [];`);
  mkdirSync("telegraft");
  writeFileSync("telegraft/messages.ts", 'export * from "../.telegraft/messages.js";');
  const [loader, checker] = ["loader.js", "build/sql/copied.ts"].map((name) => fileURLToPath(new URL(`../src/${name}`, import.meta.url)));
  const input = '["module.ts", "", 0]\n["endless.ts", "", 100]';
  const { stderr, signal } = spawnSync(process.execPath, ["--import", loader, checker], { input, encoding: "utf8" });
  assert.match(stderr, /warning: module.ts:2: .*no such table: t0/);
  assert.equal(signal, "SIGKILL");
});

test("a change of what other code adds to a migration's collection is checked", async (context) => {
  const withColumn = (name: string): Record<string, string> => ({
    "module.ts": `const tables = new Set(), t = tables.add("CREATE TABLE t (${name})"), onAlarm = (store) => store.query("SELECT a FROM t");
      export default new Module(about, { migrations: [(store) => tables.forEach((sql) => store.execute(sql))], onAlarm });`,
  });
  assert.deepEqual(await findings(context, withColumn("a")), []);
  assert.deepEqual(await findings(context, withColumn("b")), ["error: module.ts:1: no such column: a", "the SQL has 1 error"]);
});

test("the mistakes of migrations are reported together, without their consequences", async (context) => {
  const source = `function first(store) { ${CREATE};
      store.execute("CREATE TABLE broken (a, a)");
      store.execute("INSERT INTO broken VALUES (1)"); store.execute("CREATE TEXT INDEX i ON broken (a)"); store.query("SELECT * FROM text_search(i, 'x')");
      for (const row of store.query("SELECT id FROM t")) store.execute("DELETE FROM later");
      store.execute("CREATE TABLE later (a)");
      store.execute("DELETE FROM t WHERE id = ?");
      try { store.execute("DROP TABLE perhaps"); } catch {}
    }
    const computed = (store) => store.execute(String("DELETE FROM absent"));
    const needy = (store) => { if (!store.setting("zone")) throw new Error("no zone"); };
    const backfills = [new Backfill({ name: "fill", table: "t", key: "id", set: "nope = 1" })];
    export default new Module(about, { migrations: [first, computed, { up: needy, backfills }] });`;
  assert.deepEqual(await findings(context, { "module.ts": source }), [
    "error: module.ts:2: duplicate column name: a",
    "error: module.ts:4: no such table: later",
    "error: module.ts:6: the statement has 1 parameter, but gets 0",
    "error: module.ts:9: migration 2 fails on an empty machine without settings: no such table: absent",
    "warning: module.ts:10: migration 3 fails on an empty machine without settings: no zone",
    "error: module.ts:11: the backfill fill: no such column: nope",
    "the SQL has 5 errors",
  ]);
});

test("a change of a computed migration is checked, though no statement has changed", async (context) => {
  const withColumn = (name: string): Record<string, string> => ({
    "module.ts": `const column = () => "${name}", onAlarm = (store) => store.query("SELECT a FROM t");
      export default new Module(about, { migrations: [(store) => store.execute("CREATE TABLE t (" + column() + ")")], onAlarm });`,
  });
  assert.deepEqual(await findings(context, withColumn("a")), []);
  await checkStatements({ main: "module.ts", sql: "checked", load: () => assert.fail("nothing has changed") });
  assert.deepEqual(await findings(context, withColumn("b")), ["error: module.ts:1: no such column: a", "the SQL has 1 error"]);
});

test("TypeScript knows rows and parameters without a cast", async (context) => {
  const uses = `import type { Store as Loose } from "@telegraft/module";
    import type { Store } from "./.telegraft/statements.js";
    const COLUMNS = "id, note";
    export function onAlarm(store: Store, text: string) {
      const rows: { id: bigint; note: string | null }[] = store.query(\`SELECT \${COLUMNS} FROM t WHERE due > ?\`, 1);
      const id: bigint = store.first("INSERT INTO t (due) VALUES (?) RETURNING id", 1n).id;
      const given: string = store.query<{ x: string }>(text, 1, 2)[0].x;
      const loose: Loose = store, again: Store = loose;
      // @ts-expect-error: a mistake
      store.first("SELECT * FROM t").id;
      // @ts-expect-error: a mistake
      const wished: { deadline: bigint }[] = store.query("DELETE FROM t RETURNING *");
      // @ts-expect-error: a mistake
      store.rows("SELECT note FROM t").rows[0][0].length;
      // @ts-expect-error: a mistake
      store.execute("UPDATE t SET due = ?", null);
    }`;
  const main = `import { onAlarm } from "./uses.js"; export default new Module(about, { migrations: [0].map(() => (store) => ${CREATE}), onAlarm });`;
  assert.deepEqual(await findings(context, { "module.ts": main, "uses.ts": uses }), []);
  const tsc = join(createRequire(import.meta.url).resolve("typescript/package.json"), "../bin/tsc");
  const { status, stdout } = spawnSync(process.execPath, [tsc], { encoding: "utf8" });
  assert.deepEqual([stdout, status], ["", 0]);
});

const BOOKINGS = [
  "CREATE TABLE rooms (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, floor INTEGER) STRICT",
  "CREATE TABLE bookings (id INTEGER PRIMARY KEY, room_id INTEGER NOT NULL REFERENCES rooms, at INTEGER NOT NULL, note TEXT) STRICT",
  "CREATE INDEX by_time ON bookings (at)",
  "CREATE INDEX noted ON bookings (id) WHERE note IS NOT NULL",
  "CREATE VIEW listing AS SELECT b.id, b.note FROM bookings b",
  "CREATE TEXT INDEX words ON bookings (note)",
  "UPDATE bookings SET note = trim(note)",
];

/** A module with the tables of `BOOKINGS`, whose calls of the store begin in line 2. */
function withBookings(calls: string[]): Record<string, string> {
  const migration = BOOKINGS.map((sql) => `store.execute("${sql}");`).join(" ");
  const module = `export default new Module(about, { migrations: [(store) => { ${migration} }], onAlarm });`;
  return { "module.ts": `function onAlarm(store) {\n${calls.join(";\n")} }\n${module}` };
}

test("a column that a row would lose is an error", async (context) => {
  const join = "FROM bookings b JOIN rooms r ON r.id = room_id WHERE b.id = 1";
  const files = withBookings([
    `store.query("SELECT * ${join}")`,
    `one(store, "SELECT b.id, r.id ${join}")`,
    'store.query("DELETE FROM bookings WHERE id = 1 RETURNING at AS id, id")',
    'store.query("SELECT 1 AS __proto__")',
    `store.rows("SELECT * ${join}"); store.query("SELECT b.*, r.id AS room ${join}")`,
    'store.query("SELECT * FROM bookings JOIN rooms USING (id) WHERE id = 1"); function one(db, sql) { return db.first(sql); }',
  ]);
  const expected = [...[2, 3, 4].map((line) => `error: module.ts:${line}: several columns have the name id`), `error: module.ts:5: a row cannot keep a column with the name __proto__`];
  const beginnings = async (settings: Parameters<typeof allFindings>[2]) => (await allFindings(context, files, settings)).map((line) => line.split(/, and a row|: rename/)[0]);
  for (const sql of ["checked", "warn"] as const) {
    assert.deepEqual(await beginnings({ sql }), [...expected, "rows would lose or invent values"]);
  }
});

test("a stated type must fit the columns, also after an edit of the type alone", async (context) => {
  const problems = async (type: string): Promise<string[]> => {
    const files = withBookings([`/* é😀 */ store.first<${type}>("SELECT id, note FROM bookings WHERE id = 1")`]);
    const lines = await allFindings(context, files, { sql: "checked" });
    return lines.map((line) => line.replace("error: module.ts:2: the stated type has ", "").split(": correct")[0]);
  };
  assert.deepEqual(await problems("{ id: bigint; note: 'a' | 'b' | null; more?: string }"), []);
  assert.deepEqual(await problems("{ id: number; note: string; title: string }"), [
    "id as number, but the column is bigint",
    "note as string, but the column is string | null",
    "title, but the statement has no such column",
    "rows would lose or invent values",
  ]);
});

test("each statement of a call that may read a whole table gets a warning, in each build", async (context) => {
  const scanned: Record<string, string | undefined> = {
    "SELECT * FROM bookings": "bookings",
    "SELECT id FROM bookings AS b WHERE b.room_id = 1": "bookings",
    "SELECT id FROM bookings WHERE note LIKE 'a%' LIMIT 10": "bookings",
    "SELECT id FROM bookings ORDER BY note LIMIT 10": "bookings",
    "SELECT count(*) FROM bookings LIMIT 1": "bookings",
    "SELECT max(floor) FROM rooms": "rooms",
    "SELECT max(room_id) FROM bookings": "bookings",
    "SELECT id FROM listing WHERE id % 2 = 0 LIMIT 1": "bookings",
    "SELECT r.name FROM rooms r LEFT JOIN bookings b ON b.room_id = r.id WHERE r.id = 1": "bookings",
    "SELECT r.name FROM rooms r WHERE r.id = 1 AND EXISTS (SELECT 1 FROM bookings WHERE room_id = r.id)": "bookings",
    "SELECT 1 IN (SELECT floor FROM rooms) LIMIT 1": "rooms",
    "UPDATE rooms SET floor = 1 WHERE floor = 2": "rooms",
    "DELETE FROM rooms WHERE id = 1": "bookings",
    "SELECT * FROM bookings /* full scan */": undefined,
    "SELECT * FROM bookings WHERE at < 5": undefined,
    "SELECT * FROM bookings ORDER BY at DESC LIMIT 10": undefined,
    "SELECT b.id FROM bookings b JOIN rooms r ON r.id = room_id ORDER BY b.id LIMIT 10": undefined,
    "SELECT id FROM listing LIMIT 10": undefined,
    "SELECT id FROM bookings WHERE note IS NOT NULL": undefined,
    "SELECT coalesce(max(id), 0) + 1 FROM bookings": undefined,
    "SELECT min(at) FROM bookings": undefined,
    "SELECT EXISTS (SELECT 1 FROM rooms)": undefined,
    "SELECT * FROM rooms WHERE id IN (SELECT value FROM json_each('[1]'))": undefined,
    "WITH RECURSIVE rooms(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM rooms WHERE n < 5) SELECT n FROM rooms": undefined,
    "SELECT * FROM text_search(words, 'piano')": undefined,
    "SELECT id FROM _telegraft_files": undefined,
    "INSERT INTO rooms (name) VALUES ('a') ON CONFLICT (name) DO UPDATE SET floor = 1 RETURNING id": undefined,
  };
  const statements = Object.keys(scanned);
  const silentCalls = ['store.first("SELECT * FROM rooms")', 'store.first("SELECT count(*) FROM rooms /* full scan */")'];
  const files = withBookings([...statements.map((sql) => `store.query("${sql}")`), ...silentCalls]);
  // The second build reuses what the first has found.
  for (let build = 0; build < 2; build++) {
    const lines = await allFindings(context, files, { sql: "checked" });
    const warned = lines.map((line) => SCAN.exec(line) ?? assert.fail(line)).map(([, line, table]) => [statements[Number(line) - 2], table]);
    assert.deepEqual(warned, Object.entries(scanned).filter(([, table]) => table));
  }
});
