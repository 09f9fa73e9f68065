// `Intl.DateTimeFormat` and the methods `toLocale…String` of a Date, as far as packages for dates need them.

import { isInCall } from "../../entry.js";
import { unavailable, type Setter } from "../refusals.js";
import { FIELD_WRITERS, localTimeOf } from "./fields.js";
import { readSettings, settingsOfLocale, type Locales, type Purpose, type Settings } from "./options.js";
import { hasDayPeriod, isSupportedLocale, patternOf, type Pattern } from "./patterns.js";
import { zoneNames, zoneOf, type Zone } from "./zones.js";

interface Part {
  type: string;
  value: string;
}

const TIME_MS_MAX = 8.64e15;

const refuseLocale = unavailable("a date in this locale", "use en-US, or digits in en-CA, en-GB or sv-SE, or format in the client");
const refuseOptions = unavailable(
  "a date with these options",
  "use the usual fields of a date and a time, and for a zone short, shortOffset or longOffset, or format in the client",
);
const refuseRange = unavailable("Intl.DateTimeFormat.formatRange", "format the two dates one by one");
const refuseValues = unavailable("Intl.supportedValuesOf for other keys than timeZone", "ask in the client");

// luxon checks a zone by formatting the present time, and would remember after any error that the zone is invalid.
const refusePresentTime = unavailable(
  "the present time in a zone at the top level of a file",
  "that code runs once, during the build, so create the zone inside a method's function",
  true,
);

export class Formatter {
  readonly #settings: Settings;
  readonly #zone: Zone;
  /** Without one, only formatting fails: packages also make a formatter to learn the locale and the zone. */
  readonly #pattern: Pattern | undefined;
  #boundFormat: ((date?: unknown) => string) | undefined;

  constructor(locales: Locales, options: object | undefined, purpose: Purpose) {
    this.#settings = readSettings(locales, options, purpose);
    this.#zone = zoneOf(this.#settings.timeZone);
    this.#pattern = patternOf(this.#settings);
  }

  /** A getter, because the function must work without its object. */
  get format(): (date?: unknown) => string {
    return (this.#boundFormat ??= (date) => {
      let text = "";
      for (const part of this.#partsOf(date)) {
        text += part.value;
      }
      return text;
    });
  }

  formatToParts(date?: unknown): Part[] {
    return this.#partsOf(date);
  }

  formatRange(): never {
    return refuseRange();
  }

  formatRangeToParts(): never {
    return refuseRange();
  }

  resolvedOptions(): object {
    const { locale, calendar, numberingSystem, dateStyle, timeStyle } = this.#settings;
    const fields = this.#pattern?.fields ?? this.#settings.fields;
    const hourCycle = this.#pattern?.hourCycle ?? this.#settings.hourCycle;
    const clock = fields.hour && hourCycle && { hourCycle, hour12: hasDayPeriod(hourCycle) };
    const styles = { ...(dateStyle && { dateStyle }), ...(timeStyle && { timeStyle }) };
    return { locale, calendar, numberingSystem, timeZone: this.#zone.name, ...clock, ...(dateStyle || timeStyle ? styles : fields) };
  }

  #partsOf(date: unknown): Part[] {
    const pattern = this.#pattern ?? (isSupportedLocale(this.#settings.baseLocale) ? refuseOptions() : refuseLocale());
    if (date === undefined && !isInCall() && this.#zone.name !== "UTC") {
      refusePresentTime();
    }
    const timeMs = date === undefined ? Date.now() : Math.trunc(Number(date));
    if (!(Math.abs(timeMs) <= TIME_MS_MAX)) {
      throw new RangeError("Invalid time value");
    }
    const time = localTimeOf(timeMs, this.#zone);
    const { tokens } = pattern;
    const parts: Part[] = [];
    // Packages run this for each date that they compute, and an iterator costs much more fuel than an index.
    for (let at = 0; at < tokens.length; at++) {
      const token = tokens[at];
      const write = FIELD_WRITERS[token];
      parts[at] = write ? { type: token, value: write(time, pattern) } : { type: "literal", value: token };
    }
    return parts;
  }
}

/** No class, because it must also work without `new`. */
function DateTimeFormat(locales?: Locales, options?: object): Formatter {
  return Reflect.construct(Formatter, [locales, options, "format"], new.target ?? Formatter) as Formatter;
}
DateTimeFormat.prototype = Formatter.prototype;
DateTimeFormat.supportedLocalesOf = (locales: Locales = []): string[] =>
  [locales].flat().filter((locale) => isSupportedLocale(settingsOfLocale(locale).baseLocale));

function supportedValuesOf(key: string): string[] {
  return key === "timeZone" ? zoneNames() : refuseValues();
}

function toLocaleStringFor(purpose: Purpose): (this: Date, locales?: Locales, options?: object) => string {
  return function (locales, options) {
    const timeMs = Date.prototype.getTime.call(this);
    return Number.isNaN(timeMs) ? "Invalid Date" : new Formatter(locales, options, purpose).format(timeMs);
  };
}

/** Replaces the refusals for dates. `intl` is the object for the global `Intl`. */
export function setDateFormats(set: Setter, intl: object): void {
  set(intl, "DateTimeFormat", DateTimeFormat);
  set(intl, "supportedValuesOf", supportedValuesOf);
  set(Date.prototype, "toLocaleString", toLocaleStringFor("dateAndTime"));
  set(Date.prototype, "toLocaleDateString", toLocaleStringFor("date"));
  set(Date.prototype, "toLocaleTimeString", toLocaleStringFor("time"));
}
