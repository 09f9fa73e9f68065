// Writes the single fields of a date and a time.

import type { Pattern } from "./patterns.js";
import { CYCLE_MS, CYCLE_YEARS, type Period, type Zone } from "./zones.js";

/** An instant in a zone. */
export interface LocalTime {
  timeMs: number;
  period: Period;
  /** Its fields in UTC are the local ones, except for the year. */
  clock: Date;
  /** 0 is 1 BC. */
  year: number;
}

export type FieldWriter = (time: LocalTime, pattern: Pattern) => string;

const MONTHS = ["January", "February", "March", "April", "May", "June", "July", "August", "September", "October", "November", "December"];
const WEEKDAYS = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
const ERAS: Record<string, string[]> = { narrow: ["B", "A"], short: ["BC", "AD"], long: ["Before Christ", "Anno Domini"] };

/** A table, because converting a number to a text costs much more fuel. */
const TWO_DIGITS = Array.from({ length: 100 }, (_, number) => String(number).padStart(2, "0"));

export function localTimeOf(timeMs: number, zone: Zone): LocalTime {
  const period = zone.periodAt(timeMs);
  // With its offset, an instant at the limits of a Date would be beyond them.
  const cycles = Math.trunc(timeMs / CYCLE_MS);
  const clock = new Date(timeMs - cycles * CYCLE_MS + period.offsetSeconds * 1000);
  return { timeMs, period, clock, year: clock.getUTCFullYear() + cycles * CYCLE_YEARS };
}

function digits(number: number, form: string | undefined): string {
  return form === "2-digit" ? TWO_DIGITS[number % 100] : String(number);
}

function word(name: string, form: string | undefined): string {
  return form === "long" ? name : name.slice(0, form === "short" ? 3 : 1);
}

function month({ clock }: LocalTime, { fields }: Pattern): string {
  const isInDigits = fields.month === "numeric" || fields.month === "2-digit";
  return isInDigits ? digits(clock.getUTCMonth() + 1, fields.month) : word(MONTHS[clock.getUTCMonth()], fields.month);
}

function hour({ clock }: LocalTime, { fields, hourCycle }: Pattern): string {
  const length = hourCycle === "h11" || hourCycle === "h12" ? 12 : 24;
  const number = clock.getUTCHours() % length;
  const beginsAtZero = hourCycle === "h11" || hourCycle === "h23";
  return digits(number === 0 && !beginsAtZero ? length : number, fields.hour);
}

function timeZoneName({ timeMs, period }: LocalTime, { fields }: Pattern): string {
  const { abbreviation, offsetSeconds } = period;
  // As in Node.js, the names of regions hold only from 1970 on.
  if (fields.timeZoneName === "short" && abbreviation && (timeMs >= 0 || abbreviation === "UTC")) {
    return abbreviation;
  }
  const isLong = fields.timeZoneName === "longOffset";
  const distance = Math.abs(offsetSeconds);
  const hours = digits(Math.floor(distance / 3600), isLong ? "2-digit" : "numeric");
  const minutes = isLong || distance % 3600 !== 0 ? `:${TWO_DIGITS[Math.floor(distance / 60) % 60]}` : "";
  const seconds = distance % 60 !== 0 ? `:${TWO_DIGITS[distance % 60]}` : "";
  return `GMT${offsetSeconds < 0 ? "-" : "+"}${hours}${minutes}${seconds}`;
}

/** By the types of `formatToParts`. */
export const FIELD_WRITERS: Record<string, FieldWriter | undefined> = {
  weekday: ({ clock }, { fields }) => word(WEEKDAYS[clock.getUTCDay()], fields.weekday),
  era: ({ year }, { fields }) => ERAS[fields.era!][year > 0 ? 1 : 0],
  year: ({ year }, { fields }) => digits(year > 0 ? year : 1 - year, fields.year),
  month,
  day: ({ clock }, { fields }) => digits(clock.getUTCDate(), fields.day),
  hour,
  minute: ({ clock }) => TWO_DIGITS[clock.getUTCMinutes()],
  second: ({ clock }) => TWO_DIGITS[clock.getUTCSeconds()],
  fractionalSecond: ({ clock }, { fields }) => String(clock.getUTCMilliseconds()).padStart(3, "0").slice(0, fields.fractionalSecondDigits),
  dayPeriod: ({ clock }) => (clock.getUTCHours() < 12 ? "AM" : "PM"),
  timeZoneName,
};
