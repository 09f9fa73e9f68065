// A module that makes mistakes, and uses the language's clocks, random sources and globals, and some packages. Each case has one line.

import dayjs from "dayjs";
import Decimal from "decimal.js";
import { DateTime } from "luxon";
import { v4, v7 } from "uuid";
import { z } from "zod";

import { buy, handlers, hear, tell } from "./calls.js";
import config from "./config.json";
import { differences } from "./forms.js";
import { POSITION_CHECKS } from "./positions.js";
import "./released.js";
import { SHORTCUT_CHECKS } from "./shortcuts.js";
import { Module, files, type Context, type Fields, type Store } from "./.telegraft/index.js";
import { State, type Case, type Seat } from "./.telegraft/messages.js";

const Order = z.object({ seats: z.number().min(1), link: z.url() });

const ODD_SEATS = [{}, { id: "é😀", state: null }, { id: "x".repeat(200), cents: -1n }, { state: "", cents: 1n << 60n }, { cents: 70_000n }];

/** The library has this name too, so the bundler changes it. */
function wrong(depth: number): number {
  return depth < 0 ? 0 : wrong(depth + 1) + 1;
}

function count(depth: number): number {
  return depth === 0 ? 0 : count(depth - 1) + 1;
}

/** The steps of the first loop must not delay the report of the second. */
function spinLater() {
  for (let at = 0; at < 50_000; at++);
  for (const long = "x".repeat(1 << 20); ; ) long.includes("y");
}

function attempt(run: () => unknown) {
  try {
    return run();
  } catch {
    return "caught";
  }
}

attempt(() => Math.random());

const text = (...values: unknown[]) => ({ text: values.join(" ") });

const cases: Record<string, (store: Store, context: Context) => unknown> = {
  exception: () => JSON.parse("null").seat,
  endless: () => { for (let at = 0; ; at++) JSON.stringify(Array(at % 9)); },
  memory: () => { for (const all = []; ; ) all.push(new Uint8Array(1 << 19)); },
  allocation: () => void new Uint8Array(100 << 20),
  inPackage: () => void Decimal.clone({ precision: 100_000 }).sqrt(2),
  later: spinLater,
  attach: (store) => text(files.attach(store, "a").contentType, files.describe(store, "a")?.size, files.delete(store, "b")),
  link: (store) => text(files.link(store, "a", { download: true }), files.link(store, "b") === undefined),
  event: (store) => void store.emit("a\nb"),
  luxon: () => text(DateTime.now().setZone("Europe/Berlin").offsetNameLong),
  caught: () => text(attempt(() => (1).toLocaleString())),
  large: () => text("x".repeat(5 << 20)),
  alarms: (store) => [..."abc"].forEach((name) => store.setAlarm(name, 1n << 60n, new Uint8Array(60_000))),
  recursion: () => wrong(0) + 1,
  sql: (store) => void store.query(String("SELECT seet FROM seats")),
  steps: (store) => void store.query("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"),
  fetch: () => void fetch("/prices"),
  timer: () => void setTimeout(() => {}, 1),
  promise: () => void Promise.resolve().then(() => {}),
  thread: () => void Reflect.construct(Reflect.get(globalThis, "Worker"), []),
  zone: () => void new Intl.DateTimeFormat("de", { timeZone: "Europe/Berlin" }).format(),
  locale: () => void (1234.5).toLocaleString("de"),
  buffer: () => void Buffer.from("a"),
  field: () => ({ seet: "A1" }),
  inList: () => ({ seats: [{ id: "A1", cost: 1 }] }),
  inLongList: () => ({ seats: [...Array(900).fill({ id: "A1" }), { cost: 1 }, ...Array(20).fill({})] }),
  inMap: () => ({ byId: { a: { cost: 1 } } }),
  inOneof: () => ({ choice: { case: "seet", value: {} } }),
  type: () => ({ text: 1 }),
  fraction: () => ({ seats: [{ cents: 1.5 }] }),
  seats: () => ({ seats: [...Array(600).fill({ id: "A1", cents: 300 }), ...ODD_SEATS, ...ODD_SEATS], byId: {} }),
  withNul: () => ({ seats: Array(70).fill({ id: "a\0b", state: "c" }) }),
  time: () => text(Date.now(), new Date().toISOString(), Math.floor(performance.now()), new Date(0) instanceof Date),
  random: () => text(Math.random(), crypto.randomUUID(), crypto.getRandomValues(new Uint32Array(2)), v4(), v7()),
  print: () => console.log("order", { id: 1n, seats: ["A1"], at: new Date(0), by: new Map([["a", null]]) }),
  depth: () => text(count(600)),
  texts: () => text(new TextDecoder().decode(Uint8Array.of(...new TextEncoder().encode("é😀"), 0xe2, 0x82, 0x41)), atob(btoa("a"))),
  clone: () => text(structuredClone({ a: new Map([[1, new Set([new Date(5)])]]) }).a.get(1)?.values().next().value?.getTime()),
  packages: () => text(dayjs().add(1, "day").format("YYYY-MM-DD"), new Decimal("0.1").plus("0.2"), config.currency),
  json: (store) => text(JSON.stringify(store.first("SELECT 7 AS small, 9007199254740993 AS large"))),
  ids: (_store, context) => text(context.ids().next().value === context.ids().next().value),
  notes: (store) => text(store.rows("SELECT text FROM notes").rows.join(";")),
  url: () => text(new URL("https://bücher.example/a b?q=é '\"😀\ud800\x7f%41~#é"), new URL("x:?'<")),
  valid: () => text(...["https://a.example/?b=1", "no link"].map((link) => Order.safeParse({ seats: 1, link }).success)),
};

function run(store: Store, context: Context, { name }: Case): { text?: string } {
  if (name in POSITION_CHECKS) {
    return text(...POSITION_CHECKS[name]());
  }
  if (name in SHORTCUT_CHECKS) {
    return text(...SHORTCUT_CHECKS[name](store, context).slice(0, 5), "checked");
  }
  return (name in cases ? cases[name](store, context) : text(differences(Number(name)))) as { text?: string };
}

function guard(context: Context, call: string) {
  if (call.endsWith(" guarded")) {
    context.requireRole(call);
  }
}

function schema1(store: Store) {
  store.execute("CREATE TABLE seats (id TEXT PRIMARY KEY, state TEXT NOT NULL, cents INTEGER NOT NULL) STRICT");
  store.execute("CREATE TABLE notes (text TEXT) STRICT");
  const numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000)";
  store.execute(`${numbers} INSERT INTO seats SELECT printf('%036d', i), 'Łukasz Müller-Lüdenscheidt, Zürich ' || i, 4500 + i FROM n`);
}

const lists: Record<string, (store: Store) => Fields<Seat>[]> = {
  texts: (store) => store.query<{ a: string; b: string; c: string }>("SELECT state a, state b, state c FROM seats").map(({ a, b, c }) => ({ id: a, state: b, holder: c })),
  numbers: (store) => store.query<{ price: number; sold: bigint }>("SELECT cents / 8.0 price, 1 sold, 1 kind FROM seats").map((row) => ({ ...row, sold: row.sold === 1n })),
  optional: (store) => store.query("SELECT CAST(id AS BLOB) code, iif(cents % 2, state, '') holder, NULL cents FROM seats"),
};

function emitChange(store: Store) {
  module.method("Watch").emit(store, "all", { state: State.SOLD });
}

const module = new Module({
  migrations: [schema1, [emitChange, () => {}]],
  commands: { try: run, buy, tell },
  internal: { hear },
  before: (_store, context, { method, request }) => guard(context, `${method} ${request.name}`),
  handlers,
  queries: {
    look: run,
    listSeats: (store) => ({ seats: store.query<{ id: string; state: string; cents: bigint }>("SELECT id, state, cents FROM seats") }),
    listOthers: (store, _context, { name }) => ({ seats: lists[name](store) }),
    watch: (_store, _context, { name }) => ({ keys: [name] }),
  },
});

export default module;
