// Makes the table of time zones, for the build and for native tests. The IANA database comes from the data files of the package
// moment-timezone, so the project's lock file pins it. None of that package's code runs.
//
// The package is the project's, not the library's: a new dependency of the library would outdate the lock files of all projects.

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { resolve } from "node:path";

import { calendarOf, type Period, type Recurrence, type ZoneTable } from "../engine/intl/zones.js";

/** A zone is "name|abbreviations|offsets|indexes|durations|population". A link is "name|name" of two zones with equal data. */
interface PackedDatabase {
  zones: string[];
  links: string[];
}

interface Transition {
  atMs: number;
  /** An index in the table's periods. */
  period: number;
}

const BASE_60_DIGITS = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWX";

/** The package writes out yearly rules until 2499. A zone with a transition after this year has such a rule. */
const RECURRING_YEAR_MIN = 2400;

const CALENDAR_COUNT = 14;

/** The abbreviations that American English uses, with their offsets in hours. "CST" is also the abbreviation in China and Cuba. */
const AMERICAN_ABBREVIATIONS = new Map(
  Object.entries({ GMT: 0, AST: -4, ADT: -3, EST: -5, EDT: -4, CST: -6, CDT: -5, MST: -7, MDT: -6, PST: -8, PDT: -7, AKST: -9, AKDT: -8, HST: -10, HDT: -9 }),
);

/** ECMA-402 gives these zones, and their links, the name "UTC". */
const UTC_NAMES = ["Etc/UTC", "Etc/GMT"];

/** The path of one of the package's data files; undefined if the project lacks the package. */
function findData(name: string): string | undefined {
  // A test may run in another folder than the project's.
  for (const importer of [resolve("package.json"), import.meta.url]) {
    try {
      return createRequire(importer).resolve(`moment-timezone/data/${name}/latest.json`);
    } catch {
      continue;
    }
  }
  return undefined;
}

export function hasZoneData(): boolean {
  return findData("packed") !== undefined;
}

function readData<T>(name: string): T {
  return JSON.parse(readFileSync(findData(name)!, "utf8")) as T;
}

/** The seconds of a number of minutes in base 60, whose one digit after the point is therefore seconds. */
function secondsOf(minutes: string): number {
  const isNegative = minutes.startsWith("-");
  const [whole, fraction = "0"] = minutes.slice(Number(isNegative)).split(".");
  let seconds = 0;
  for (const digit of whole + fraction[0]) {
    seconds = seconds * 60 + BASE_60_DIGITS.indexOf(digit);
  }
  return isNegative ? -seconds : seconds;
}

/** The index of a period in `periods`, to which it is added if it is new. */
function indexOfPeriod(periods: Period[], offsetSeconds: number, ianaAbbreviation: string): number {
  const isAmerican = AMERICAN_ABBREVIATIONS.get(ianaAbbreviation) === offsetSeconds / 3600;
  const abbreviation = isAmerican ? ianaAbbreviation : undefined;
  const index = periods.findIndex((period) => period.offsetSeconds === offsetSeconds && period.abbreviation === abbreviation);
  return index >= 0 ? index : periods.push({ offsetSeconds, abbreviation }) - 1;
}

function transitionsOf(packedZone: string, periods: Period[]): Transition[] {
  const [, abbreviations, offsets, indexes, durations] = packedZone.split("|").map((field) => field.split(" "));
  // The package counts offsets westward. A subtraction avoids -0.
  const ownPeriods = offsets.map((offset, at) => indexOfPeriod(periods, 0 - secondsOf(offset), abbreviations[at]));
  // The first duration counts from 1970.
  let atMs = 0;
  return Array.from(indexes[0], (digit, at) => {
    const period = ownPeriods[BASE_60_DIGITS.indexOf(digit)];
    if (at === 0) {
      return { atMs: -Infinity, period };
    }
    atMs += secondsOf(durations[at - 1]) * 1000;
    return { atMs, period };
  });
}

/** The first year from which all years with the same calendar have the same transitions. */
function firstRegularYear(transitions: Transition[], lastYear: number): number {
  const byCalendar = new Map<number, string>();
  let at = transitions.length - 1;
  for (let year = lastYear; ; year--) {
    const startMs = Date.UTC(year);
    let description = "";
    for (; transitions[at].atMs >= startMs; at--) {
      description += `${transitions[at].atMs - startMs} ${transitions[at].period} `;
    }
    description += transitions[at].period;
    const calendar = calendarOf(year);
    if ((byCalendar.get(calendar) ?? description) !== description) {
      return year + 1;
    }
    byCalendar.set(calendar, description);
  }
}

function recurrenceOf(transitions: Transition[]): Recurrence | undefined {
  const lastYear = new Date(transitions.at(-1)!.atMs).getUTCFullYear();
  if (transitions.length === 1 || lastYear < RECURRING_YEAR_MIN) {
    return undefined;
  }
  const sampleYears: number[] = [];
  let year = firstRegularYear(transitions, lastYear);
  for (; Object.keys(sampleYears).length < CALENDAR_COUNT; year++) {
    sampleYears[calendarOf(year)] = year;
  }
  return { fromMs: Date.UTC(year), sampleYears };
}

/** The present name for one of several names with equal data. A former name stays if it could stand for several places. */
function presentName(name: string, equalNames: string[], places: object): string {
  if (UTC_NAMES.some((utcName) => equalNames.includes(utcName))) {
    return "UTC";
  }
  const equalPlaces = equalNames.filter((equalName) => equalName in places);
  return equalPlaces.length === 1 ? equalPlaces[0] : name;
}

function makeTable(): ZoneTable {
  const database = readData<PackedDatabase>("packed");
  const places = readData<{ zones: object }>("meta").zones;
  const links = database.links.map((link) => link.split("|"));
  const table: ZoneTable = { zones: {}, timelines: [], periods: [], instants: "", periodIndexes: "" };
  const allTransitions: Transition[] = [];
  for (const packedZone of database.zones) {
    const transitions = transitionsOf(packedZone, table.periods);
    const recurrence = recurrenceOf(transitions);
    const start = allTransitions.length;
    const end = allTransitions.push(...transitions.filter(({ atMs }) => atMs < (recurrence?.fromMs ?? Infinity)));
    const timeline = table.timelines.push({ start, end, recurrence }) - 1;
    const firstName = packedZone.slice(0, packedZone.indexOf("|"));
    const equalNames = [firstName, ...links.filter((link) => link[0] === firstName).map((link) => link[1])];
    for (const name of equalNames) {
      table.zones[name.toLowerCase()] = { name: presentName(name, equalNames, places), timeline };
    }
  }
  table.instants = Buffer.from(Float64Array.from(allTransitions, ({ atMs }) => atMs).buffer).toString("base64");
  table.periodIndexes = Buffer.from(Uint16Array.from(allTransitions, ({ period }) => period).buffer).toString("base64");
  return table;
}

let table: ZoneTable | undefined;

/** Needs `hasZoneData`. Made once, because `telegraft dev` keeps the build's process until the packages change. */
export function zoneTable(): ZoneTable {
  return (table ??= makeTable());
}
