// Finds the offset of a time zone at an instant, in the table that `native/zone-table.ts` makes from the IANA database.

import { unavailable } from "../refusals.js";

/** What a zone's clocks show between two transitions. */
export interface Period {
  /** Positive east of Greenwich. */
  offsetSeconds: number;
  /** Only one that American English uses, such as "EST". */
  abbreviation?: string;
}

/** The transitions of a zone, as a range in the table's lists. The first is at -Infinity. */
export interface Timeline {
  start: number;
  end: number;
  /** Set if the zone changes its clocks every year. */
  recurrence?: Recurrence;
}

/** The table ends early for a yearly rule, because years with the same calendar have the same transitions. */
export interface Recurrence {
  /** The first instant that the transitions do not cover. */
  fromMs: number;
  /** A covered year for each result of `calendarOf`. */
  sampleYears: number[];
}

export interface ZoneTable {
  /** By the name in lower case. `name` is the zone's present name, in its own case. */
  zones: Record<string, { name: string; timeline: number }>;
  timelines: Timeline[];
  periods: Period[];
  /** In base64, a Float64Array with the instant of each transition in milliseconds. */
  instants: string;
  /** In base64, a Uint16Array with the index of the period that each transition begins. */
  periodIndexes: string;
}

export interface Zone {
  name: string;
  periodAt(timeMs: number): Period;
}

/** The weekdays of the Gregorian calendar repeat after 400 years. */
export const CYCLE_YEARS = 400;
export const CYCLE_MS = 146_097 * 86_400_000;

const UTC = fixedZone("UTC", { offsetSeconds: 0, abbreviation: "UTC" });

// Packages take any error to mean that there is no such zone, and go on with an invalid date. So this one is fatal.
export const refuseZones = unavailable(
  "a named time zone",
  "the build adds the zones only if the project has the package moment-timezone, and the sources name the option timeZone",
  true,
);

/** The number, from 0 to 13, that a year shares with all years that have the same weekday on each date. */
export function calendarOf(year: number): number {
  const isLeapYear = year % 4 === 0 && (year % 100 !== 0 || year % 400 === 0);
  return new Date(Date.UTC(year)).getUTCDay() + (isLeapYear ? 7 : 0);
}

/** The year of the last lookup. Most lookups of a call are in one year, and making Dates is a large part of their fuel. */
let lastYear = { startMs: 0, endMs: 0, calendar: 0 };

/** The same date and time in a sample year. */
function inSampleYear(timeMs: number, { sampleYears }: Recurrence): number {
  // The first cycle after 1970 has all calendars, and is far from the limits of a Date.
  const inCycleMs = timeMs % CYCLE_MS;
  if (inCycleMs < lastYear.startMs || inCycleMs >= lastYear.endMs) {
    const year = new Date(inCycleMs).getUTCFullYear();
    lastYear = { startMs: Date.UTC(year), endMs: Date.UTC(year + 1), calendar: calendarOf(year) };
  }
  return inCycleMs - lastYear.startMs + Date.UTC(sampleYears[lastYear.calendar]);
}

function fixedZone(name: string, period: Period): Zone {
  return { name, periodAt: () => period };
}

export class ZoneDatabase {
  readonly #zones: ZoneTable["zones"];
  readonly #timelines: Timeline[];
  readonly #periods: Period[];
  readonly #instants: Float64Array;
  readonly #periodIndexes: Uint16Array;
  /** The present names of all zones of a region, sorted. */
  readonly names: string[];

  constructor(table: ZoneTable) {
    const bytes = Uint8Array as unknown as { fromBase64(text: string): Uint8Array };
    this.#zones = table.zones;
    this.#timelines = table.timelines;
    this.#periods = table.periods;
    this.#instants = new Float64Array(bytes.fromBase64(table.instants).buffer);
    this.#periodIndexes = new Uint16Array(bytes.fromBase64(table.periodIndexes).buffer);
    const names = new Set(Object.values(table.zones).map(({ name }) => name));
    this.names = [...names].filter((name) => name.includes("/") && !name.startsWith("Etc/")).sort();
  }

  find(lowerCaseName: string): Zone | undefined {
    if (!Object.hasOwn(this.#zones, lowerCaseName)) {
      return undefined;
    }
    const { name, timeline } = this.#zones[lowerCaseName];
    return name === UTC.name ? UTC : { name, periodAt: (timeMs) => this.#periodAt(this.#timelines[timeline], timeMs) };
  }

  #periodAt({ start, end, recurrence }: Timeline, timeMs: number): Period {
    const coveredMs = recurrence && timeMs >= recurrence.fromMs ? inSampleYear(timeMs, recurrence) : timeMs;
    const instants = this.#instants;
    let low = start;
    let high = end;
    while (high - low > 1) {
      const middle = (low + high) >> 1;
      if (instants[middle] <= coveredMs) {
        low = middle;
      } else {
        high = middle;
      }
    }
    return this.#periods[this.#periodIndexes[low]];
  }
}

let database: () => ZoneDatabase = refuseZones;

/** Sets the source of the named zones. Without one, there are only UTC and fixed offsets. */
export function useZones(source: () => ZoneDatabase): void {
  database = source;
}

export function zoneNames(): string[] {
  return [...database().names];
}

/** A zone such as "+05:30". */
function offsetZone(name: string): Zone | undefined {
  const match = /^([+-])([01]\d|2[0-3])(?::?([0-5]\d))?$/.exec(name);
  if (!match) {
    return undefined;
  }
  const hours = match[2];
  const minutes = match[3] ?? "00";
  const seconds = Number(hours) * 3600 + Number(minutes) * 60;
  const sign = seconds === 0 ? "+" : match[1];
  return fixedZone(`${sign}${hours}:${minutes}`, { offsetSeconds: sign === "-" ? -seconds : seconds });
}

/** The zone with a name in any case, or with a fixed offset. Throws a RangeError if there is none. */
export function zoneOf(name: string): Zone {
  const lowerCaseName = name.toLowerCase();
  if (lowerCaseName === "utc") {
    return UTC;
  }
  const zone = name.startsWith("+") || name.startsWith("-") ? offsetZone(name) : database().find(lowerCaseName);
  if (!zone) {
    throw new RangeError(`Invalid time zone specified: ${name}`);
  }
  return zone;
}
