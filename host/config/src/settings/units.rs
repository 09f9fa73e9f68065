//! Durations (`150ms`, `1m 30s`) and sizes (`4096`, `1MiB`): parses and prints them, and serializes them for printed
//! settings.

use std::time::Duration;

use serde::Serializer;
pub use telegraft_ports::sizes::{format_size, parse_size};

/// Parses a duration such as `150ms`, `5s` or `1m 30s`.
///
/// # Errors
///
/// Returns a message for the person who wrote the value.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    // humantime panics at some durations near 2^64 seconds, which cannot be written with so few digits.
    let numbers = || text.split(|letter: char| !letter.is_ascii_digit()).map(str::len);
    let is_short = numbers().all(|digits| digits <= 11) && numbers().sum::<usize>() <= 30;
    let parsed = if is_short { humantime::parse_duration(text.trim()).ok() } else { None };
    parsed.ok_or_else(|| format!("{text:?} is not a duration: write, for example, 150ms, 5s or 1m"))
}

/// Formats a duration exactly, as [`parse_duration`] accepts it: `1m 30s`, `2 days 3h`.
pub fn format_duration(duration: Duration) -> String {
    duration_parts(duration).join(" ")
}

/// Formats a measured time with its two largest units: `9 years 11 months`.
pub fn format_roughly(duration: Duration) -> String {
    let mut parts = duration_parts(duration);
    parts.truncate(2);
    parts.join(" ")
}

/// The parts of a duration, the largest first. A space separates a number from a unit that is a word.
fn duration_parts(duration: Duration) -> Vec<String> {
    let text = humantime::format_duration(duration).to_string();
    let legible = |part: &str| {
        let unit = part.trim_start_matches(|letter: char| letter.is_ascii_digit());
        let number = &part[..part.len() - unit.len()];
        if unit.chars().count() > 2 { format!("{number} {unit}") } else { part.to_owned() }
    };
    text.split(' ').map(legible).collect()
}

pub(super) fn serialize_duration<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&format_duration(*duration))
}

/// Serializes a value, or `auto` for none.
pub(super) fn serialize_or_auto<S: Serializer>(
    value: &(impl Copy + Into<Option<bool>>),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match (*value).into() {
        Some(value) => serializer.serialize_bool(value),
        None => serializer.serialize_str("auto"),
    }
}

/// Serializes a duration that may be left to the host.
pub(super) fn serialize_duration_or_auto<S: Serializer>(
    duration: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match duration {
        Some(duration) => serialize_duration(duration, serializer),
        None => serializer.serialize_str("auto"),
    }
}

/// Serializes a size as a person would write it: with a unit, or as a number if no unit divides it.
pub(super) fn serialize_size<S: Serializer>(bytes: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    let text = format_size(*bytes);
    if text.ends_with('B') { serializer.serialize_str(&text) } else { serializer.serialize_u64(*bytes) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_duration_that_would_overflow_is_refused() {
        for text in ["18446744073709551615s1000ms", "584542046090y 7months 15days 17h 5m 3s 1000ms"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_are_parsed_with_and_without_units() {
        for (text, bytes) in
            [("0", 0), ("4096", 4096), ("1KiB", 1024), ("16 MiB", 16 << 20), ("1_000", 1000), ("7B", 7)]
        {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn an_invalid_size_is_refused_with_an_example() {
        for text in ["", "MiB", "1MB", "-1", "1.5MiB", "one", "+4", "1 2"] {
            let message = parse_size(text).unwrap_err();
            assert!(message.contains("is not a size") && message.contains("16MiB"), "{text}: {message}");
        }
        assert!(parse_size("18446744073709551616").unwrap_err().contains("too large"));
        assert!(parse_size("99999999TiB").unwrap_err().contains("too large"));
    }

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(parse_duration("150ms"), Ok(Duration::from_millis(150)));
        assert_eq!(parse_duration("1m 30s"), Ok(Duration::from_secs(90)));
        for text in ["", "150", "fast", "-5s", "5 parsecs"] {
            assert!(parse_duration(text).unwrap_err().contains("is not a duration"), "{text}");
        }
    }

    #[test]
    fn long_durations_read_well() {
        let minute = 60;
        let day = 24 * 60 * minute;
        for (seconds, whole, rough) in [
            (90, "1m 30s", "1m 30s"),
            (day, "1 day", "1 day"),
            (2 * day + 3 * 60 * minute + 4 * minute, "2 days 3h 4m", "2 days 3h"),
            (3650 * day, "9 years 11 months 27 days 21h 50m 24s", "9 years 11 months"),
        ] {
            let duration = Duration::from_secs(seconds);
            assert_eq!((&*format_duration(duration), &*format_roughly(duration)), (whole, rough));
        }
    }

    proptest! {
        #[test]
        fn a_printed_size_parses_to_the_same_value(bytes: u64, shift in 0u32..41) {
            let bytes = bytes >> shift << shift;
            prop_assert_eq!(parse_size(&format_size(bytes)), Ok(bytes));
        }

        #[test]
        fn a_printed_duration_parses_to_the_same_value(nanos in 0u64..u64::MAX / 2) {
            let duration = Duration::from_nanos(nanos);
            prop_assert_eq!(parse_duration(&format_duration(duration)), Ok(duration));
        }

        #[test]
        fn the_parsers_never_panic(text in ".{0,40}") {
            let _ = (parse_size(&text), parse_duration(&text));
        }
    }
}
