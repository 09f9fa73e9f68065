// Reads the arguments of `Intl.DateTimeFormat`, as ECMA-402 describes in CreateDateTimeFormat.

/** The options that say which fields a text has, and in which form. */
export interface Fields {
  weekday?: string;
  era?: string;
  year?: string;
  month?: string;
  day?: string;
  dayPeriod?: string;
  hour?: string;
  minute?: string;
  second?: string;
  fractionalSecondDigits?: number;
  timeZoneName?: string;
}

export interface Settings {
  /** The locale as the caller wrote it. */
  locale: string;
  /** The locale in lower case, without the extensions that became other settings. */
  baseLocale: string;
  calendar: string;
  numberingSystem: string;
  timeZone: string;
  /** Undefined for the locale's own. */
  hourCycle?: string;
  dateStyle?: string;
  timeStyle?: string;
  /** Empty if there is a style. */
  fields: Fields;
}

/** What a function shows by default: `Intl.DateTimeFormat`, or the methods `toLocale…String` of a Date. */
export type Purpose = "format" | "dateAndTime" | "date" | "time";

export type Locales = string | readonly string[] | undefined;

const DIGITS = ["numeric", "2-digit"];
const WORDS = ["narrow", "short", "long"];
const STYLES = ["full", "long", "medium", "short"];
const HOUR_CYCLES = ["h11", "h12", "h23", "h24"];

const FIELD_VALUES = Object.entries({
  weekday: WORDS,
  era: WORDS,
  year: DIGITS,
  month: [...DIGITS, ...WORDS],
  day: DIGITS,
  dayPeriod: WORDS,
  hour: DIGITS,
  minute: DIGITS,
  second: DIGITS,
  timeZoneName: ["short", "long", "shortOffset", "longOffset", "shortGeneric", "longGeneric"],
}).map(([name, values]) => ({ name, values }));

function outOfRange(name: string, value: unknown): RangeError {
  return new RangeError(`Value ${String(value)} out of range for Intl.DateTimeFormat options property ${name}`);
}

function oneOf(values: string[], name: string, value: unknown): string | undefined {
  if (value === undefined) {
    return undefined;
  }
  const text = String(value);
  if (!values.includes(text)) {
    throw outOfRange(name, value);
  }
  return text;
}

function readFields(options: Record<string, unknown>): Fields {
  const fields: Record<string, string | number | undefined> = {};
  for (const { name, values } of FIELD_VALUES) {
    const value = options[name];
    if (value !== undefined) {
      fields[name] = oneOf(values, name, value);
    }
  }
  if (options.fractionalSecondDigits !== undefined) {
    const digits = Number(options.fractionalSecondDigits);
    if (!(digits >= 1 && digits <= 3)) {
      throw outOfRange("fractionalSecondDigits", digits);
    }
    fields.fractionalSecondDigits = Math.floor(digits);
  }
  return fields;
}

function addDefaultFields(fields: Fields, purpose: Purpose): void {
  const hasDate = purpose !== "time" && (fields.weekday ?? fields.year ?? fields.month ?? fields.day);
  const hasTime = purpose !== "date" && (fields.dayPeriod ?? fields.hour ?? fields.minute ?? fields.second ?? fields.fractionalSecondDigits);
  if (hasDate || hasTime) {
    return;
  }
  if (purpose !== "time") {
    fields.year = fields.month = fields.day = "numeric";
  }
  if (purpose === "time" || purpose === "dateAndTime") {
    fields.hour = fields.minute = fields.second = "numeric";
  }
}

/** The settings that a locale such as "en-u-hc-h23" stands for. Unknown extensions stay in `baseLocale`, which then has no patterns. */
export function settingsOfLocale(locale: string): Settings {
  const baseLocale = locale.toLowerCase();
  const settings: Settings = { locale, baseLocale, calendar: "gregory", numberingSystem: "latn", timeZone: "UTC", fields: {} };
  const match = baseLocale.includes("-u-") && /^(.+)-u(?:-ca-(\w{3,}))?(?:-hc-(h11|h12|h23|h24))?(?:-nu-(\w{3,}))?$/.exec(baseLocale);
  if (match) {
    settings.baseLocale = match[1];
    settings.calendar = match[2] ?? settings.calendar;
    settings.hourCycle = match[3];
    settings.numberingSystem = match[4] ?? settings.numberingSystem;
  }
  return settings;
}

export function readSettings(locales: Locales, givenOptions: object = {}, purpose: Purpose): Settings {
  const options = givenOptions as Record<string, unknown>;
  const settings = settingsOfLocale(String((Array.isArray(locales) ? locales[0] : locales) ?? "en-US"));
  settings.calendar = String(options.calendar ?? settings.calendar);
  settings.numberingSystem = String(options.numberingSystem ?? settings.numberingSystem);
  settings.hourCycle = oneOf(HOUR_CYCLES, "hourCycle", options.hourCycle) ?? settings.hourCycle;
  if (options.hour12 !== undefined) {
    settings.hourCycle = options.hour12 ? "h12" : "h23";
  }
  if (options.timeZone !== undefined) {
    settings.timeZone = String(options.timeZone);
  }
  settings.fields = readFields(options);
  settings.dateStyle = oneOf(STYLES, "dateStyle", options.dateStyle);
  settings.timeStyle = oneOf(STYLES, "timeStyle", options.timeStyle);
  if (!settings.dateStyle && !settings.timeStyle) {
    addDefaultFields(settings.fields, purpose);
  } else if (Object.keys(settings.fields).length > 0) {
    throw new TypeError("dateStyle and timeStyle cannot be combined with options for single fields");
  } else if ((purpose === "date" && settings.timeStyle) || (purpose === "time" && settings.dateStyle)) {
    throw new TypeError(`Invalid option: ${purpose === "date" ? "timeStyle" : "dateStyle"}`);
  }
  return settings;
}
