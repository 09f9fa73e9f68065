//! Numbers as people write them: with a decimal point or comma, and with their digits in groups.

/// Number of significant digits that a real always keeps.
const KEPT_DIGITS_MAX: usize = 15;
/// Number of significant digits that tell all reals apart.
const REAL_DIGITS_MAX: usize = 17;
/// Number of significant digits in the longest exact form of a real.
const EXACT_DIGITS_MAX: usize = 767;

/// The sign between the whole part of a number and its fraction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decimal {
    /// 1,234.5
    Point,
    /// 1.234,5
    Comma,
}

impl Decimal {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Point => "point",
            Self::Comma => "comma",
        }
    }
}

/// Signs between groups of digits, besides the point or the comma.
const GROUP_SEPARATORS: [char; 6] = [' ', '\u{a0}', '\u{202f}', '\u{2009}', '\'', '’'];

/// The lowest exponent with which spreadsheets show a whole number in its rounded form.
const ROUNDED_EXPONENT_MIN: usize = 11;

pub(crate) fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Rewrites a number as programs write it: without groups, and with a point. For example, `1.234,5` with a decimal
/// comma becomes `1234.5`. Returns `None` if the text is not a number with this decimal sign.
pub(crate) fn normalize(text: &str, decimal: Decimal) -> Option<String> {
    let (decimal_sign, other_sign) = if decimal == Decimal::Point { ('.', ',') } else { (',', '.') };
    let (mut plain, rest) = match text.strip_prefix(['-', '−']) {
        Some(rest) => ("-".to_owned(), rest),
        None => (String::new(), text.strip_prefix('+').unwrap_or(text)),
    };
    let (digits, exponent) = rest.split_at(rest.find(['e', 'E']).unwrap_or(rest.len()));
    if exponent.get(1..).is_some_and(|power| !is_digits(power.strip_prefix(['+', '-']).unwrap_or(power))) {
        return None;
    }
    let (whole, fraction) = digits.split_once(decimal_sign).map_or((digits, None), |(whole, part)| (whole, Some(part)));
    match whole.chars().find(|letter| !letter.is_ascii_digit()) {
        None if whole.is_empty() => plain.push(fraction.map(|_| '0')?),
        None => plain.push_str(whole),
        Some(separator)
            if (separator == other_sign || GROUP_SEPARATORS.contains(&separator)) && exponent.is_empty() =>
        {
            plain.push_str(&without_groups(whole, separator)?);
        }
        Some(_) => return None,
    }
    if let Some(fraction) = fraction {
        plain.push('.');
        plain.push_str(Some(fraction).filter(|fraction| is_digits(fraction))?);
    }
    Some(plain + exponent)
}

/// Joins groups of three digits. In India, all but the last have two.
fn without_groups(whole: &str, separator: char) -> Option<String> {
    let groups: Vec<&str> = whole.split(separator).collect();
    let [first, middle @ .., last] = &groups[..] else { return None };
    let all_have = |digits| first.len() <= digits && middle.iter().all(|group| group.len() == digits);
    let is_grouped = last.len() == 3 && !first.starts_with('0') && (all_have(3) || separator == ',' && all_have(2));
    (is_grouped && groups.iter().all(|group| is_digits(group))).then(|| groups.concat())
}

/// Whether this is how a spreadsheet shows a long number, without its last digits: 1.23E+15.
pub(crate) fn is_rounded(text: &str) -> bool {
    let Some((digits, exponent)) = text.strip_prefix('-').unwrap_or(text).split_once("E+") else { return false };
    let (whole, fraction) = digits.split_once(['.', ',']).unwrap_or((digits, "0"));
    let has_lost = |exponent: usize| exponent >= ROUNDED_EXPONENT_MIN && exponent > fraction.len();
    whole.len() == 1 && is_digits(whole) && is_digits(fraction) && exponent.parse().is_ok_and(has_lost)
}

/// How a text reads again after SQLite has stored it as a number; `None` if SQLite does not take it for one.
pub(crate) fn as_stored_by_sqlite(text: &str) -> Option<String> {
    let text = text.trim_ascii();
    if !text.bytes().all(|byte| byte.is_ascii_digit() || b"+-.eE".contains(&byte)) {
        return None;
    }
    let real = |real: f64| if real.abs() < 1e15 { real.to_string() } else { format!("{real:e}") };
    text.parse::<i64>().map(|integer| integer.to_string()).or_else(|_| text.parse().map(real)).ok()
}

/// Whether a real keeps the digits of the text from which it was parsed: the text is its shortest form, or its form
/// with that many digits, as NumPy writes it. With `is_approximate`, any text of up to [`REAL_DIGITS_MAX`] digits
/// counts, because programs differ in the last digit that they write for a real.
pub(crate) fn keeps_digits(real: f64, text: &str, is_approximate: bool) -> bool {
    let digits = significant_digits(text);
    if digits.is_empty() {
        return true;
    }
    if real == 0.0 || !real.is_finite() || digits.len() > EXACT_DIGITS_MAX {
        return false;
    }
    let precision = digits.len() - 1;
    let trusted_digits_max = if is_approximate { REAL_DIGITS_MAX } else { KEPT_DIGITS_MAX };
    digits.len() <= trusted_digits_max
        || digits == significant_digits(&format!("{real:e}"))
        || digits == significant_digits(&format!("{real:.precision$e}"))
}

/// The digits before a number's exponent, without the zeros at both ends.
fn significant_digits(text: &str) -> String {
    let digits: String =
        text.chars().take_while(|letter| !matches!(letter, 'e' | 'E')).filter(char::is_ascii_digit).collect();
    digits.trim_matches('0').to_owned()
}
