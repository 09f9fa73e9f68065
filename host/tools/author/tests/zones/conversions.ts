// What each package for dates computes around a change of a zone's clocks. This runs in a module, and in plain Node.js.

import { TZDate, tzName, tzOffset } from "@date-fns/tz";
import dayjs from "dayjs";
import timezone from "dayjs/plugin/timezone.js";
import utc from "dayjs/plugin/utc.js";
import { DateTime } from "luxon";
import * as rrule from "rrule";
import { Temporal } from "temporal-polyfill";

dayjs.extend(utc);
dayjs.extend(timezone);

// Node.js imports the variant of rrule that has only a default export.
const { RRule } = (Reflect.get(rrule, "default") ?? rrule) as typeof rrule;

/** Converts an instant to a zone, and a local time such as "2021-03-28T02:30" to an instant. */
type Conversion = (zone: string, timeMs: number, localTime: string) => unknown[];

const CONVERSIONS: Record<string, Conversion> = {
  luxon(zone, timeMs, localTime) {
    const time = DateTime.fromMillis(timeMs, { zone, locale: "en-US" });
    const local = DateTime.fromISO(localTime, { zone });
    return [time.toISO(), time.plus({ days: 1 }).toISO(), time.startOf("day").toISO(), local.toISO(), time.toFormat("ccc HH:mm ZZZZ"), time.toLocaleString(DateTime.DATETIME_MED)];
  },
  dayjs(zone, timeMs, localTime) {
    const time = dayjs(timeMs).tz(zone);
    return [time.format(), time.startOf("day").format(), dayjs.tz(localTime, zone).toISOString()];
  },
  dateFns(zone, timeMs, localTime) {
    const fields = new Date(`${localTime}Z`);
    const local = new TZDate(fields.getUTCFullYear(), fields.getUTCMonth(), fields.getUTCDate(), fields.getUTCHours(), fields.getUTCMinutes(), zone);
    return [new TZDate(timeMs, zone).toISOString(), local.toISOString(), tzOffset(zone, new Date(timeMs)), tzName(zone, new Date(timeMs), "short")];
  },
  rrule(zone, _timeMs, localTime) {
    const rule = new RRule({ freq: RRule.DAILY, count: 2, dtstart: new Date(`${localTime}Z`), tzid: zone });
    return rule.all().map((date) => date.toISOString());
  },
  temporal(zone, timeMs, localTime) {
    const time = Temporal.Instant.fromEpochMilliseconds(timeMs).toZonedDateTimeISO(zone);
    const local = Temporal.PlainDateTime.from(localTime).toZonedDateTime(zone);
    return [time.toString(), time.add({ days: 1 }).toString(), local.toString(), time.toLocaleString("en-US")];
  },
};

/** Includes the local times that a change skips or repeats, midnight and noon. */
export function convertAround(library: string, zone: string, change: string): string {
  const changeMs = Date.parse(change);
  const localChangeMs = changeMs + tzOffset(zone, new Date(changeMs - 1)) * 60_000;
  const lines = [-720, -120, -15, -0.001, 0, 15, 60, 600].map((minutes) => {
    const localTime = new Date(localChangeMs + minutes * 60_000).toISOString().slice(0, 16);
    return CONVERSIONS[library](zone, changeMs + minutes * 60_000, localTime).join(" ");
  });
  // Some versions of Node.js put a narrow space before "AM".
  return lines.join("\n").replaceAll("\u202f", " ");
}
