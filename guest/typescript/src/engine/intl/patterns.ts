// Chooses the order of a text's fields, and the literals between them. Only the patterns here are supported, and a test compares
// each with Node.js. For any other, a guess could give a text that looks right and is not.

import type { Fields, Settings } from "./options.js";

export interface Pattern {
  /** The types of `formatToParts`, and literals. */
  tokens: string[];
  /** The requested fields, in the form that the locale gives them. */
  fields: Fields;
  hourCycle: string;
}

/** A locale of which only the forms in digits are supported. Programs use these for their order: "2027-03-28 14:30". */
interface NumericLocale {
  date: string[];
  beforeTime: string;
  hourCycle: string;
}

const ISO_DATE = ["year", "-", "month", "-", "day"];

const NUMERIC_LOCALES = new Map<string, NumericLocale>([
  ["en-ca", { date: ISO_DATE, beforeTime: ", ", hourCycle: "h12" }],
  ["en-gb", { date: ["day", "/", "month", "/", "year"], beforeTime: ", ", hourCycle: "h23" }],
  ["sv", { date: ISO_DATE, beforeTime: " ", hourCycle: "h23" }],
  ["sv-se", { date: ISO_DATE, beforeTime: " ", hourCycle: "h23" }],
]);

const DATE_STYLES: Record<string, Fields> = {
  full: { weekday: "long", year: "numeric", month: "long", day: "numeric" },
  long: { year: "numeric", month: "long", day: "numeric" },
  medium: { year: "numeric", month: "short", day: "numeric" },
  short: { year: "2-digit", month: "numeric", day: "numeric" },
};

const TIME_STYLES: Record<string, Fields> = {
  full: { hour: "numeric", minute: "2-digit", second: "2-digit", timeZoneName: "long" },
  long: { hour: "numeric", minute: "2-digit", second: "2-digit", timeZoneName: "short" },
  medium: { hour: "numeric", minute: "2-digit", second: "2-digit" },
  short: { hour: "numeric", minute: "2-digit" },
};

/** The other forms need the names of all zones in words. */
const ZONE_NAME_FORMS = [undefined, "short", "shortOffset", "longOffset"];

function isAmerican(baseLocale: string): boolean {
  return baseLocale === "en-us" || baseLocale === "en";
}

export function isSupportedLocale(baseLocale: string): boolean {
  return isAmerican(baseLocale) || NUMERIC_LOCALES.has(baseLocale);
}

export function hasDayPeriod(hourCycle: string): boolean {
  return hourCycle === "h12" || hourCycle === "h11";
}

function isInDigits(form: string | undefined): boolean {
  return form === "numeric" || form === "2-digit";
}

function joined(first: string[], literal: string, second: string[]): string[] {
  return first.length > 0 && second.length > 0 ? first.concat(literal, second) : first.concat(second);
}

/** The tokens of a time of day, which are none without an hour. Also widens the fields that always have two digits. */
function timeTokens(fields: Fields, hourCycle: string): string[] | undefined {
  const hasGap = (fields.minute && !fields.hour) || (fields.second && !fields.minute) || (fields.fractionalSecondDigits && !fields.second);
  if (hasGap || fields.dayPeriod) {
    return undefined;
  }
  if (!fields.hour) {
    return [];
  }
  const tokens = ["hour"];
  if (fields.minute) {
    fields.minute = "2-digit";
    tokens.push(":", "minute");
  }
  if (fields.second) {
    fields.second = "2-digit";
    tokens.push(":", "second");
  }
  if (fields.fractionalSecondDigits) {
    tokens.push(".", "fractionalSecond");
  }
  if (hasDayPeriod(hourCycle)) {
    tokens.push(" ", "dayPeriod");
  } else {
    fields.hour = "2-digit";
  }
  return tokens;
}

function americanDateTokens({ weekday, era, year, month, day }: Fields): string[] | undefined {
  if ((era && !year) || (year && day && !month) || (weekday && (year || month || day) && !(month && day))) {
    return undefined;
  }
  const monthTokens = month ? ["month"] : [];
  const dayTokens = day ? ["day"] : [];
  const yearTokens = joined(year ? ["year"] : [], " ", era ? ["era"] : []);
  const dateTokens = isInDigits(month)
    ? joined(joined(monthTokens, "/", dayTokens), "/", yearTokens)
    : joined(joined(monthTokens, " ", dayTokens), day ? ", " : " ", yearTokens);
  return joined(weekday ? ["weekday"] : [], ", ", dateTokens);
}

function americanTokens(fields: Fields, hourCycle: string): string[] | undefined {
  const date = americanDateTokens(fields);
  const time = timeTokens(fields, hourCycle);
  if (!date || !time || !ZONE_NAME_FORMS.includes(fields.timeZoneName)) {
    return undefined;
  }
  const isOnlyWeekday = fields.weekday && date.length === 1;
  // An hour without minutes has irregular patterns in these cases.
  if (fields.hour && !fields.minute && (isOnlyWeekday || (fields.timeZoneName && !hasDayPeriod(hourCycle)))) {
    return undefined;
  }
  const timeAndZone = joined(time, " ", fields.timeZoneName ? ["timeZoneName"] : []);
  if (isOnlyWeekday && !fields.timeZoneName) {
    return joined(date, " ", time);
  }
  return joined(date, fields.month === "long" ? " at " : ", ", timeAndZone);
}

function numericTokens(fields: Fields, hourCycle: string, locale: NumericLocale): string[] | undefined {
  const hasDate = fields.year ?? fields.month ?? fields.day;
  const isWholeDate = fields.year === "numeric" && isInDigits(fields.month) && fields.day === fields.month;
  const isDigitalClock = fields.minute && !hasDayPeriod(hourCycle) && !fields.fractionalSecondDigits;
  if (fields.weekday || fields.era || fields.timeZoneName || (hasDate && !isWholeDate) || (fields.hour && !isDigitalClock)) {
    return undefined;
  }
  if (hasDate) {
    fields.month = fields.day = "2-digit";
  }
  const time = timeTokens(fields, hourCycle);
  return time && joined(hasDate ? locale.date : [], locale.beforeTime, time);
}

/** The pattern for these settings, or undefined if they are not supported. */
export function patternOf(settings: Settings): Pattern | undefined {
  const { baseLocale, calendar, dateStyle, timeStyle } = settings;
  const fields: Fields = { ...settings.fields, ...(dateStyle && DATE_STYLES[dateStyle]), ...(timeStyle && TIME_STYLES[timeStyle]) };
  // Polyfills of Temporal ask for ISO 8601 with an era, and read only the parts. That calendar has the Gregorian dates.
  const isGregorian = calendar === "gregory" || (calendar === "iso8601" && fields.era);
  if (!isGregorian || settings.numberingSystem !== "latn" || !isSupportedLocale(baseLocale)) {
    return undefined;
  }
  const numericLocale = NUMERIC_LOCALES.get(baseLocale);
  // With this mix, only some of these locales give the hour two digits.
  if (numericLocale && settings.fields.hour === "numeric" && settings.fields.minute === "2-digit") {
    return undefined;
  }
  if (numericLocale && dateStyle === "short") {
    fields.year = "numeric";
  }
  const hourCycle = settings.hourCycle ?? numericLocale?.hourCycle ?? "h12";
  const tokens = numericLocale ? numericTokens(fields, hourCycle, numericLocale) : americanTokens(fields, hourCycle);
  return tokens && { tokens, fields, hourCycle };
}
