// Compares the module's `Intl.DateTimeFormat` with that of Node.js.

import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";

import { Formatter } from "../src/engine/intl/format.js";
import { ZoneDatabase, useZones, zoneNames, zoneOf } from "../src/engine/intl/zones.js";
import { UsageError } from "../src/failure.js";
import { zoneTable } from "../src/native/zone-table.js";

type Options = Intl.DateTimeFormatOptions;

const database = new ZoneDatabase(zoneTable());
useZones(() => database);

const moment = createRequire(import.meta.url)("moment-timezone");
const COMMON_ZONES = Intl.supportedValuesOf("timeZone").filter((name) => moment.tz.zone(name));
const DIGITS = [undefined, "numeric", "2-digit"];
const CLOCK: Options = { year: "numeric", month: "numeric", day: "numeric", hour: "numeric", minute: "numeric", second: "numeric", hourCycle: "h23" };

const formatter = (options: object, locale = "en-US") => new Formatter(locale, options, "format");
const parts = (list: { type: string; value: string }[]) => list.map(({ type, value }) => `${type}:${value}`).join("|");

/** Versions of Node.js differ in the space before "AM", and in whether they show an offset of 0. */
const plain = (text: string) => text.replaceAll("\u202f", " ").replace(/GMT\+(00:00|0)(?![\d:])/, "GMT");

function combinations(choices: Record<string, unknown[]>): Options[] {
  let all: object[] = [{}];
  for (const [name, values] of Object.entries(choices)) {
    all = all.flatMap((options) => values.map((value) => ({ ...options, [name]: value })));
  }
  return all;
}

/** Compares the supported ones of these options with Node.js, and returns their number. */
function countSupported(locale: string, all: Options[]): number {
  const differences: string[] = [];
  let count = 0;
  for (const options of all) {
    const inZone = { ...options, timeZone: "America/New_York" };
    const ours = formatter(inZone, locale);
    try {
      ours.format(0);
    } catch (error) {
      assert.ok(error instanceof UsageError, String(error));
      continue;
    }
    count += 1;
    const theirs = new Intl.DateTimeFormat(locale, inZone);
    for (const timeMs of [Date.parse("2005-03-06T05:04:05.067Z"), Date.parse("2021-09-22T16:34:56.789Z"), Date.parse("2021-05-01T19:00Z")]) {
      if (parts(ours.formatToParts(timeMs)) !== plain(parts(theirs.formatToParts(timeMs)))) {
        differences.push(`${locale} ${JSON.stringify(options)}: "${ours.format(timeMs)}" instead of "${theirs.format(timeMs)}"`);
        break;
      }
    }
  }
  assert.deepEqual(differences.slice(0, 25), [], `${differences.length} differ`);
  return count;
}

test("each zone has the package's offset on both sides of each transition", () => {
  for (const name of moment.tz.names()) {
    const zone = zoneOf(name);
    const { untils, offsets } = moment.tz.zone(name) as { untils: number[]; offsets: number[] };
    for (let at = 0; at < untils.length - 1; at++) {
      const sum = (timeMs: number, minutesWest: number) => Math.abs(zone.periodAt(timeMs).offsetSeconds + Math.round(minutesWest * 60));
      assert.equal(sum(untils[at] - 1, offsets[at]) + sum(untils[at], offsets[at + 1]), 0, `${name} at ${untils[at]}`);
    }
  }
});

// Node.js has another release of the database. The years from 2000 to 2021 are settled in both.
test("each zone shows the time of Node.js on both sides of each change of its clocks", () => {
  let count = 0;
  for (const timeZone of COMMON_ZONES) {
    const options: Options = { ...CLOCK, timeZone, timeZoneName: "longOffset" };
    const ours = formatter(options);
    const theirs = new Intl.DateTimeFormat("en-US", options);
    const changes = (moment.tz.zone(timeZone).untils as number[]).filter((timeMs) => timeMs > Date.UTC(2000) && timeMs < Date.UTC(2022));
    for (const timeMs of [Date.UTC(2020), ...changes.flatMap((changeMs) => [changeMs - 1, changeMs])]) {
      assert.equal(plain(ours.format(timeMs)), plain(theirs.format(timeMs)), `${timeZone} at ${timeMs}`);
      count += 1;
    }
  }
  assert.ok(count > 10_000, String(count));
});

test("distant years, offsets with seconds and the limits of a Date are as in Node.js", () => {
  const days = [2038, 2100, 2499, 2500, 2801, 9999, 200_000].flatMap((year) => Array.from({ length: 366 }, (_, day) => Date.UTC(year, 0, day, 1)));
  const early = [-8.64e15, Date.parse("0000-06-01T00:00Z"), Date.parse("0001-01-01T00:00Z"), Date.UTC(1582, 9, 10), Date.UTC(1800), -1, -0.5];
  for (const timeZone of ["Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "Asia/Kolkata", "UTC"]) {
    const options: Options = { ...CLOCK, era: "short", timeZone, timeZoneName: "shortOffset" };
    const ours = formatter(options);
    const theirs = new Intl.DateTimeFormat("en-US", options);
    for (const timeMs of [...early, ...days, 8.64e15]) {
      assert.equal(plain(ours.format(timeMs)), plain(theirs.format(timeMs)), `${timeZone} at ${timeMs}`);
    }
  }
});

test("a short name is that of Node.js, or else the database's abbreviation or offset", () => {
  const different = COMMON_ZONES.filter((timeZone) => {
    const options: Options = { timeZone, timeZoneName: "short" };
    const ours = formatter(options);
    const theirs = new Intl.DateTimeFormat("en-US", options);
    return [Date.UTC(2021, 0), Date.UTC(2021, 6)].some((timeMs) => plain(ours.format(timeMs)) !== plain(theirs.format(timeMs)));
  });
  const known = ["Adak", "Chihuahua", "Ciudad_Juarez", "Dawson", "Hermosillo", "Mazatlan", "Whitehorse"].map((city) => `America/${city}`);
  assert.deepEqual(different.filter((timeZone) => !known.includes(timeZone)), []);
  assert.equal(formatter({ timeZone: "America/Hermosillo", timeZoneName: "short" }).format(Date.UTC(2021, 6, 2)), "7/1/2021, MST");
});

test("each supported pattern gives the parts of Node.js", () => {
  const dates = { weekday: [undefined, "narrow", "short", "long"], year: DIGITS, month: [...DIGITS, "narrow", "short", "long"], day: DIGITS };
  const hourCycle = [undefined, "h11", "h12", "h23", "h24"];
  const timeZoneName = [undefined, "short", "long", "shortOffset", "longOffset"];
  const styles = [undefined, "full", "long", "medium", "short"];
  const all = [
    ...combinations({ ...dates, era: [undefined, "narrow", "short", "long"] }),
    ...combinations({ hour: DIGITS, minute: DIGITS, second: DIGITS, fractionalSecondDigits: [undefined, 1, 3], hourCycle, timeZoneName }),
    ...combinations({ ...dates, era: [undefined, "short"], hour: [undefined, "numeric"], minute: [undefined, "2-digit"], hourCycle: [undefined, "h23"], timeZoneName: [undefined, "short"] }),
    ...combinations({ dateStyle: styles, timeStyle: styles, hourCycle }),
  ];
  assert.ok(countSupported("en-US", all) > 2000);
  for (const locale of ["en-CA", "en-GB", "sv-SE", "sv"]) {
    assert.ok(countSupported(locale, all) > 30, locale);
  }
});

test("what has no pattern fails, and names the alternative", () => {
  for (const locale of ["de", "en-AU", "en-US-u-co-phonebk"]) {
    assert.throws(() => formatter({}, locale).format(0), /a date in this locale is not available in a module: use en-US/);
  }
  for (const options of [{ timeZoneName: "long" }, { calendar: "hebrew" }, { numberingSystem: "arab" }, { dayPeriod: "long" }, { minute: "numeric" }]) {
    assert.throws(() => formatter(options).formatToParts(0), /a date with these options is not available in a module/);
  }
  assert.throws(() => formatter({ month: "long" }, "sv-SE").format(0), UsageError);
  assert.throws(() => formatter({}).formatRange(), /format the two dates one by one/);
  assert.throws(() => formatter({ timeZone: "Europe/Berlin" }).format(), /at the top level of a file/);
});

test("bad input gets the errors of Node.js", () => {
  for (const timeZone of ["Europe/Berlim", "", "constructor", "__proto__", "+24:00", "+1", null]) {
    assert.throws(() => formatter({ timeZone }), RangeError, String(timeZone));
  }
  assert.throws(() => formatter({ month: "wide" }), RangeError);
  assert.throws(() => formatter({ dateStyle: "short", hour: "numeric" }), TypeError);
  for (const time of [NaN, 8.64e15 + 1, new Date(NaN), "today"]) {
    assert.throws(() => formatter({}).format(time), RangeError);
  }
});

test("a zone is found in any case, by a former name, and by its offset", () => {
  const names = ["europe/BERLIN", "Europe/Oslo", "Asia/Calcutta", "Europe/Kiev", "US/Eastern", "Etc/UTC", "gmt", "Etc/GMT+5", "+0530", "-00"];
  const expected = ["Europe/Berlin", "Europe/Oslo", "Asia/Kolkata", "Europe/Kyiv", "America/New_York", "UTC", "UTC", "Etc/GMT+5", "+05:30", "+00:00"];
  assert.deepEqual(names.map((name) => zoneOf(name).name), expected);
  assert.equal(formatter({ timeZone: "-00:30", timeZoneName: "longOffset" }).format(0), "12/31/1969, GMT-00:30");
  assert.ok(zoneNames().includes("Europe/Kyiv") && !zoneNames().includes("Europe/Kiev"));
});
