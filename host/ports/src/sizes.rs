//! Sizes (`4096`, `1MiB`) and counts (`2,000`), as people write and read them.

/// Units of a size, largest first. Only powers of two: `1MB` would be ambiguous.
const SIZE_UNITS: [(&str, u32); 4] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];

/// Parses a number of bytes (`4096`) or a multiple of `KiB`, `MiB`, `GiB`, `TiB`. Digits may be grouped with `_`.
///
/// # Errors
///
/// Returns a message for the person who wrote the value.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let not_a_size = || format!("{text:?} is not a size: write bytes (4096), or use KiB, MiB, GiB or TiB (16MiB)");
    let trimmed = text.trim();
    let (digits, shift) = SIZE_UNITS
        .iter()
        .find_map(|(unit, shift)| Some((trimmed.strip_suffix(unit)?.trim_end(), *shift)))
        .or_else(|| Some((trimmed.strip_suffix('B')?.trim_end(), 0)))
        .unwrap_or((trimmed, 0));
    let digits = digits.replace('_', "");
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(not_a_size());
    }
    digits
        .parse::<u64>()
        .ok()
        .and_then(|count| count.checked_mul(1 << shift))
        .ok_or_else(|| format!("{text:?} is too large: at most {} bytes", u64::MAX))
}

/// Formats a size in the largest unit that divides it, otherwise as a number of bytes.
pub fn format_size(bytes: u64) -> String {
    SIZE_UNITS
        .iter()
        .find(|(_, shift)| bytes != 0 && bytes.trailing_zeros() >= *shift)
        .map_or_else(|| bytes.to_string(), |(unit, shift)| format!("{}{unit}", bytes >> shift))
}

/// Formats a count with its digits in groups of three.
pub fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
