//! Digests of values. The comparison works on them, so that its memory and its files do not depend on the values' lengths.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use rusqlite::types::ValueRef;

/// A hash of a value without its type, which a column's affinity may change: 30, 30.0 and '30' have the same.
pub(super) type Digest = i64;

pub(super) const NULL: Digest = 0;
pub(super) const EMPTY: Digest = 1;
const ZERO: Digest = 2;
const ONE: Digest = 3;
const FALSE_TEXT: Digest = 4;
const TRUE_TEXT: Digest = 5;

/// Length of the longest text that is tried as a number, in bytes.
const NUMBER_BYTES_MAX: usize = 24;

/// How many distinct values were seen.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Variety {
    #[default]
    None,
    One(Digest),
    Several,
}

impl Variety {
    pub(super) fn include(&mut self, value: Digest) {
        let is_only_value = *self == Self::None || *self == Self::One(value);
        *self = if is_only_value { Self::One(value) } else { Self::Several };
    }
}

pub(super) fn hash(value: impl Hash) -> i64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish().cast_signed()
}

pub(super) fn of_value(value: ValueRef<'_>) -> Digest {
    match value {
        ValueRef::Null => NULL,
        ValueRef::Integer(integer) => of_integer(integer),
        ValueRef::Real(real) => of_real(real),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => of_bytes(bytes),
    }
}

fn of_integer(integer: i64) -> Digest {
    match integer {
        0 => ZERO,
        1 => ONE,
        _ => hash((0_u8, integer)),
    }
}

fn of_real(real: f64) -> Digest {
    let is_integer = real.fract() == 0.0 && real.abs() < i64::MAX as f64;
    if is_integer { of_integer(real as i64) } else { hash((1_u8, real.to_bits())) }
}

fn of_bytes(bytes: &[u8]) -> Digest {
    match bytes {
        b"" => EMPTY,
        b"false" => FALSE_TEXT,
        b"true" => TRUE_TEXT,
        _ => of_plain_number(bytes).unwrap_or_else(|| hash((2_u8, bytes))),
    }
}

/// The digest of a text that a number would give back, as '7' is and '007' is not.
fn of_plain_number(bytes: &[u8]) -> Option<Digest> {
    if bytes.len() > NUMBER_BYTES_MAX {
        return None;
    }
    let text = str::from_utf8(bytes).ok()?;
    match text.parse::<i64>() {
        Ok(integer) => (integer.to_string() == text).then(|| of_integer(integer)),
        Err(_) => text.parse::<f64>().ok().filter(|real| real.to_string() == text).map(of_real),
    }
}

/// The digests that a column with this default may have stored. `None` if the SQL is no literal.
pub(super) fn of_default(sql: &str) -> Option<Vec<Digest>> {
    let quoted = sql.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')).map(|text| text.replace("''", "'"));
    let number = quoted.as_deref().unwrap_or(sql).parse().ok().map(of_real);
    let keywords = [("null", NULL), ("false", ZERO), ("true", ONE)];
    let keyword = keywords.into_iter().find(|(word, _)| sql.eq_ignore_ascii_case(word)).map(|(_, digest)| digest);
    let text = quoted.map(|text| of_bytes(text.as_bytes()));
    let digests: Vec<_> = [text, number, keyword].into_iter().flatten().collect();
    (!digests.is_empty()).then_some(digests)
}

/// The digest of some columns of a row together.
pub(super) fn of_columns(row: &[Digest], columns: &[usize]) -> Digest {
    columns.iter().fold(NULL, |digest, column| hash((digest, row[*column])))
}

/// Whether the value is NULL or empty. Such a value cannot be lost.
pub(super) fn is_blank(digest: Digest) -> bool {
    digest == NULL || digest == EMPTY
}

/// Whether the value is 0, 1, 'false' or 'true'. Two columns often agree in those by chance.
pub(super) fn is_flag(digest: Digest) -> bool {
    (ZERO..=TRUE_TEXT).contains(&digest)
}

/// The digest of 0 or 1 for that of 'false' or 'true', and otherwise the same.
pub(super) fn meaning(digest: Digest) -> Digest {
    match digest {
        FALSE_TEXT => ZERO,
        TRUE_TEXT => ONE,
        _ => digest,
    }
}
