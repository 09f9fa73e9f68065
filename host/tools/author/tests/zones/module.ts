// A module that uses time zones, and does what works in Node.js and not on a host.

import { DateTime, IANAZone } from "luxon";

import { convertAround } from "./conversions.js";
import { Module } from "./.telegraft/index.js";

const IN_BERLIN = new Intl.DateTimeFormat("sv-SE", { timeZone: "Europe/Berlin", dateStyle: "short", timeStyle: "short" });
const IN_GERMAN = new Intl.DateTimeFormat("de-DE", { timeZone: "Europe/Berlin" });

class Tally {
  static total = 0;
  items: number[] = [];
}

let counter = 0;
const cache = new Map([["first", { hits: 0 }]]);
const { tally, bytes } = { tally: new Tally(), bytes: new Uint8Array(1) };

function attempt(run: () => unknown): unknown {
  try {
    return run();
  } catch {
    return "caught";
  }
}

const cases: Record<string, () => unknown> = {
  validZones: () => ["Europe/Berlin", "Europe/Berlim"].map((zone) => IANAZone.isValidZone(zone)),
  presentTime: () => DateTime.now().setZone("Asia/Tokyo").toFormat("yyyy-MM-dd HH:mm"),
  systemZone: () => [new Date(0).getHours(), new Date(2021, 0).toISOString(), Intl.DateTimeFormat().resolvedOptions().timeZone],
  dateMethods: () => [new Date(0).toLocaleDateString("en-CA"), new Date(0).toLocaleTimeString(), new Date(NaN).toLocaleString()],
  topLevelFormat: () => IN_BERLIN.format(0),
  topLevelLocale: () => IN_GERMAN.format(0),
  longZoneName: () => DateTime.fromMillis(0, { zone: "Europe/Berlin" }).offsetNameLong,
  caught: () => attempt(() => (1).toLocaleString()),
  fetch: () => fetch("/prices"),
  timer: () => setTimeout(() => {}, 1),
  promise: () => Promise.resolve().then(() => {}),
  subtle: () => crypto.subtle.digest("SHA-256", new Uint8Array()),
  collation: () => "a".localeCompare("b", "de"),
  buffer: () => Buffer.from("a"),
  nodeGlobals: () => [typeof Buffer, typeof process],
  variables: () => [++counter, ++cache.get("first")!.hits, cache.set(`${cache.size}`, { hits: 0 }).size, ++bytes[0]],
  classes: () => [++Tally.total, tally.items.push(1)],
  newGlobal: () => [Reflect.has(globalThis, "seen"), Reflect.set(globalThis, "seen", true)],
};

export default new Module({
  migrations: [() => {}],
  commands: { try: (_store, _context, { name }) => ({ text: String(cases[name]()) }) },
  queries: { convert: (_store, _context, { library, zone, change }) => ({ text: convertAround(library, zone, change) }) },
});
