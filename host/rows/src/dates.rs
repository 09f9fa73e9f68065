//! Dates as spreadsheets write them, and their form in ISO 8601, which SQLite's functions read.

use std::borrow::Cow;

use crate::numbers::is_digits;

/// How to read a date such as 01/02/2024.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DateOrder {
    /// As February 1.
    DayFirst,
    /// As January 2.
    MonthFirst,
    /// Not at all: dates are a spreadsheet's numbers of days, such as 45323.
    Serial,
    /// As a text, which stays as it is.
    Keep,
}

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

/// Years of two digits below this one are in the 21st century, and the others in the 20th, as in Excel.
const FIRST_OLD_YEAR: u32 = 30;

/// What a text means as a date, in ISO 8601. At least one order gives a date.
#[derive(Debug)]
pub(crate) struct DateReadings {
    pub day_first: Option<String>,
    pub month_first: Option<String>,
    /// Whether the year has only two digits.
    pub lacks_century: bool,
}

/// Whether a text is a date in ISO 8601, with or without a time, that SQLite's functions read.
pub(crate) fn is_iso(text: &str) -> bool {
    normalize_iso(text).is_some_and(|readable| readable == text)
}

/// Converts a date in ISO 8601 to a form that SQLite's functions read: they know an offset only as `Z` or like
/// `+01:00`. Returns `None` if the text is not such a date.
pub(crate) fn normalize_iso(text: &str) -> Option<Cow<'_, str>> {
    let (date, time) = text.split_at_checked(10)?;
    let mut parts = date.split('-');
    let mut next = |digits| parts.next().filter(|part| part.len() == digits).and_then(parse_digits);
    if !date_exists(next(4)?, next(2)?, next(2)?) {
        return None;
    }
    if time.is_empty() {
        return Some(text.into());
    }
    let time = time.strip_prefix(['T', ' '])?;
    let (clock, zone) =
        time.split_at(time.find(|letter| !matches!(letter, '0'..='9' | ':' | '.')).unwrap_or(time.len()));
    let is_below = |part: &str, end| part.len() == 2 && parse_digits(part).is_some_and(|number| number < end);
    let is_clock = match clock.split([':', '.']).collect::<Vec<_>>()[..] {
        [hour, minute] => is_below(hour, 24) && is_below(minute, 60) && !clock.contains('.'),
        [hour, minute, second, ref fraction @ ..] => {
            let has_separators =
                clock.bytes().filter(|byte| !byte.is_ascii_digit()).eq(b"::.".iter().copied().take(2 + fraction.len()));
            has_separators
                && is_below(hour, 24)
                && is_below(minute, 60)
                && is_below(second, 60)
                && fraction.iter().all(|part| is_digits(part))
        }
        _ => false,
    };
    if !is_clock {
        return None;
    }
    let without_zone = &text[..text.len() - zone.len()];
    let (sign, offset) = match zone.trim() {
        "" | "Z" => return Some(text.into()),
        "UTC" | "GMT" => return Some(format!("{without_zone}Z").into()),
        zone => zone.split_at_checked(1).filter(|(sign, _)| matches!(*sign, "+" | "-"))?,
    };
    let (hours, rest) = offset.split_at_checked(2)?;
    let minutes = if rest.is_empty() { "00" } else { rest.strip_prefix(':').unwrap_or(rest) };
    if !is_below(hours, 15) || !is_below(minutes, 60) {
        return None;
    }
    Some(if rest.starts_with(':') { text.into() } else { format!("{without_zone}{sign}{hours}:{minutes}").into() })
}

fn parse_digits(text: &str) -> Option<u32> {
    if is_digits(text) { text.parse().ok() } else { None }
}

fn date_exists(year: u32, month: u32, day: u32) -> bool {
    (1..=12).contains(&month) && (1..=days_in_month(year, month)).contains(&day)
}

fn days_in_month(year: u32, month: u32) -> u32 {
    let is_leap = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    match month {
        2 => 28 + u32::from(is_leap),
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

/// The date that a spreadsheet means by a number of four or five digits: the days since 1899-12-30, and a fraction for
/// the time.
pub(crate) fn from_serial(text: &str) -> Option<String> {
    const DAY_SECONDS: u32 = 86_400;
    let (days, fraction) = text.split_once(['.', ',']).unwrap_or((text, "0"));
    let days = parse_digits(days).filter(|days| (1_000..100_000).contains(days) && is_digits(fraction))?;
    let seconds = (format!("0.{fraction}").parse::<f64>().ok()? * f64::from(DAY_SECONDS)).round() as u32;
    let mut year = 1899;
    let mut month = 12;
    let mut day = 30 + days + seconds / DAY_SECONDS;
    while day > days_in_month(year, month) {
        day -= days_in_month(year, month);
        year += month / 12;
        month = month % 12 + 1;
    }
    let time = format!(" {:02}:{:02}:{:02}", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60);
    Some(format!("{year}-{month:02}-{day:02}{}", if seconds > 0 { &time } else { "" }))
}

/// The number of a month with this English name, or its first letters.
fn month_named(name: &str) -> Option<u32> {
    let name = name.to_ascii_lowercase();
    (1..).zip(MONTHS).find(|(_, month)| name.len() >= 3 && month.starts_with(&name)).map(|(number, _)| number)
}

/// Reads a date in a local form: 1/2/2024, 01.02.24, 2024/02/01, 1-Feb-2024 or Feb 1, 2024, each also with a time.
pub(crate) fn parse_local(text: &str) -> Option<DateReadings> {
    let (date, time) = match text.find(':') {
        Some(colon) => {
            let (date, time) = text.split_at(text.get(..colon)?.rfind(' ')?);
            (date, time_of_day(time.trim())?)
        }
        None => (text, String::new()),
    };
    let mut parts = date.split(['/', '.', '-', ' ', ',']).filter(|part| !part.is_empty());
    let (Some(first), Some(second), Some(third), None) = (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return None;
    };
    let short = |part: &str| if part.len() <= 2 { parse_digits(part) } else { None };
    // Each reading is a pair of month and day. There is a second reading only if the order of the two is ambiguous.
    let (year, day_first, month_first) = match (month_named(first), month_named(second)) {
        (Some(month), _) => (third, (month, short(second)?), None),
        (_, Some(month)) => (third, (month, short(first)?), None),
        // Three numbers with spaces are a telephone number, and 1.2.10 is a version.
        _ if !date.contains(['/', '.', '-']) || date.contains('.') && date.len() < 8 => return None,
        _ if first.len() == 4 => (first, (short(second)?, short(third)?), None),
        _ => (third, (short(second)?, short(first)?), Some((short(first)?, short(second)?))),
    };
    let lacks_century = year.len() == 2;
    if !lacks_century && year.len() != 4 {
        return None;
    }
    let year = match parse_digits(year)? {
        year if !lacks_century => year,
        year if year < FIRST_OLD_YEAR => 2000 + year,
        year => 1900 + year,
    };
    let iso = |(month, day)| date_exists(year, month, day).then(|| format!("{year:04}-{month:02}-{day:02}{time}"));
    let month_first = iso(month_first.unwrap_or(day_first));
    let day_first = iso(day_first);
    (day_first.is_some() || month_first.is_some()).then_some(DateReadings { day_first, month_first, lacks_century })
}

/// Converts 3:04 PM or 15:04:05.6 to what follows a date in ISO 8601.
fn time_of_day(text: &str) -> Option<String> {
    let (clock, half) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let (clock, fraction) = clock.trim_end().split_once(['.', ',']).unwrap_or((clock.trim_end(), ""));
    let mut parts = clock.split(':');
    let hour = parse_digits(parts.next()?)?;
    let minute = parse_digits(parts.next()?)?;
    let second = parts.next().map_or(Some(0), parse_digits)?;
    let hour = match &*half.to_ascii_lowercase() {
        "" => hour,
        "am" if (1..=12).contains(&hour) => hour % 12,
        "pm" if (1..=12).contains(&hour) => hour % 12 + 12,
        _ => return None,
    };
    let point = if fraction.is_empty() { "" } else { is_digits(fraction).then_some(".")? };
    let is_time = hour < 24 && minute < 60 && second < 60 && parts.next().is_none();
    is_time.then(|| format!(" {hour:02}:{minute:02}:{second:02}{point}{fraction}"))
}
