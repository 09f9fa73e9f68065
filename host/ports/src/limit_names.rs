//! The limits of machines by their names, as people write them in commands and in a project's file.

use std::str::FromStr;

use telegraft_proto::v1::Limits;

use crate::sizes::{format_count, format_size, parse_size};

/// The unit of a limit's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unit {
    Count,
    Bytes,
}

/// One limit with its name, its unit and its description.
#[derive(Debug)]
pub struct Limit {
    /// As in [`Limits`].
    pub name: &'static str,
    unit: Unit,
    /// What it applies to.
    pub bounds: &'static str,
    /// Reads its value.
    pub of: fn(&Limits) -> u64,
    /// Sets its value.
    pub set: fn(&mut Limits, u64),
}

macro_rules! limits {
    ($($field:ident, $unit:ident, $bounds:literal;)+) => {
        /// All limits.
        pub const LIMITS: &[Limit] = &[$(Limit {
            name: stringify!($field),
            unit: Unit::$unit,
            bounds: $bounds,
            of: |limits| limits.$field,
            set: |limits, value| limits.$field = value,
        }),+];
    };
}

limits! { fuel, Count, "Wasm fuel of one call, about one unit per instruction";
    memory_bytes, Bytes, "linear memory of one instance";
    sql_steps, Count, "steps of SQLite's virtual machine in one call";
    rows, Count, "rows of one query result";
    result_bytes, Bytes, "one query result";
    reply_bytes, Bytes, "one reply";
    value_bytes, Bytes, "one value in a statement, a parameter or a row";
    database_bytes, Bytes, "all rows of all the module's tables";
    module_bytes, Bytes, "one module";
}

impl Limit {
    /// Formats a value in its unit.
    pub fn format_value(&self, value: u64) -> String {
        match self.unit {
            Unit::Bytes => size(value),
            Unit::Count => format_count(value),
        }
    }
}

/// Formats a size in the largest unit that divides it.
pub fn size(bytes: u64) -> String {
    if bytes < 1 << 10 { format_count(bytes) } else { format_size(bytes) }
}

/// A value of a limit, parsed from `NAME=VALUE`.
#[derive(Clone, Debug)]
pub struct Setting {
    /// The limit with that name.
    pub limit: &'static Limit,
    /// Greater than 0.
    pub value: u64,
}

impl Setting {
    /// Sets its limit among `limits`.
    pub fn apply_to(&self, limits: &mut Limits) {
        (self.limit.set)(limits, self.value);
    }
}

impl FromStr for Setting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text
            .split_once('=')
            .ok_or_else(|| "write NAME=VALUE, for example fuel=500000000 or value_bytes=2MiB".to_owned())?;
        let name = name.trim();
        let value = value.trim();
        if let Some(flag @ ("bytes" | "age")) = name.strip_prefix("events_") {
            return Err(format!(
                "{name} belongs to the window of events: use `telegraft machine events --{flag} {value}`"
            ));
        }
        let limit = LIMITS.iter().find(|limit| limit.name == name).ok_or_else(|| {
            let names: Vec<&str> = LIMITS.iter().map(|limit| limit.name).collect();
            format!("there is no limit {name:?}; the limits are {}", names.join(", "))
        })?;
        let value = match limit.unit {
            Unit::Bytes => parse_size(value)?,
            Unit::Count => {
                value.replace('_', "").parse().map_err(|_| format!("{value:?} is not a whole number greater than 0"))?
            }
        };
        if value == 0 {
            return Err(format!("{name} must be greater than 0"));
        }
        Ok(Self { limit, value })
    }
}
