//! A machine's limits. They decide results, so they are replicated: the first activation sets them, later entries
//! change them, and no host reads them from its configuration afterwards.

use telegraft_proto::internal;

/// Maximum of a machine's `memory_bytes`, which is also the size of a slot in the instance pool.
pub const MEMORY_BYTES_MAX: u64 = 1 << 30;

/// Maximum bytes of one statement's text.
pub const SQL_BYTES_MAX: i32 = 256 << 10;

/// Maximum bytes of a module, whatever the machine's limits say.
pub const MODULE_BYTES_MAX: u64 = 256 << 20;

/// For each so many logical bytes of a machine's data, a migration gets more fuel and SQL steps; see
/// [`Limits::for_migration`]. This value decides the results of entries, so all replicas must have the same one.
pub const MIGRATION_UNIT_BYTES: u64 = 1 << 20;

/// The limits of one call and of the machine's data. A field that is 0 takes its default. A field above its maximum or
/// below its minimum is set to that bound, so that every replica has the same values whatever was requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Wasm fuel of one call, about one unit per instruction. Instantiation is not counted.
    pub fuel: u64,
    /// Linear memory of one instance, in bytes. Growing beyond it ends the call.
    pub memory_bytes: u64,
    /// SQL steps of one call: steps of SQLite's virtual machine, each charged by the longest value that its statement
    /// meets, and one step for each 8 bytes of statement text.
    pub sql_steps: u64,
    /// Rows in the result of one SQL statement.
    pub rows: u64,
    /// Bytes in the result of one SQL statement.
    pub result_bytes: u64,
    /// Bytes of one reply.
    pub reply_bytes: u64,
    /// Bytes of one value in a statement, parameter or row, and of one row.
    pub value_bytes: u64,
    /// Logical bytes of all rows of the guest's tables: 8 per row, 8 per number, 1 per null, and the length of texts
    /// and blobs. An entry that would leave more is rejected, unless it does not make the data larger. Events
    /// are kept in what the rows leave.
    pub database_bytes: u64,
    /// Bytes of one module.
    pub module_bytes: u64,
}

impl Limits {
    /// The limits of a machine whose first activation sets none. They allow about one second of work per call, and less
    /// than half a minute if a call does nothing but the work that takes SQLite longest.
    pub const DEFAULT: Limits = Limits {
        fuel: 1_000_000_000,
        memory_bytes: 64 << 20,
        sql_steps: 3_000_000,
        rows: 100_000,
        result_bytes: 16 << 20,
        reply_bytes: 4 << 20,
        value_bytes: 1 << 20,
        database_bytes: 16 << 30,
        module_bytes: 32 << 20,
    };

    /// The largest limits. The memory maximum is also the size of a slot in the instance pool.
    pub const MAX: Limits = Limits {
        fuel: 100_000_000_000,
        memory_bytes: MEMORY_BYTES_MAX,
        sql_steps: 1_000_000_000,
        rows: 1_000_000,
        result_bytes: 256 << 20,
        reply_bytes: 64 << 20,
        value_bytes: 8 << 20,
        database_bytes: 1 << 50,
        module_bytes: MODULE_BYTES_MAX,
    };

    /// The smallest limits. A default value in a table's definition may be as long as a statement's text. If it is
    /// longer than the largest allowed value, SQLite cannot write it while a statement runs, and reports that it is out
    /// of memory.
    pub const MIN: Limits = Limits {
        fuel: 1,
        memory_bytes: 1,
        sql_steps: 1,
        rows: 1,
        result_bytes: 1,
        reply_bytes: 1,
        value_bytes: SQL_BYTES_MAX as u64,
        database_bytes: 1,
        module_bytes: 1,
    };

    /// Combines the fields of two sets of limits with `pick`.
    fn zip(self, other: Limits, pick: impl Fn(u64, u64) -> u64) -> Limits {
        Limits {
            fuel: pick(self.fuel, other.fuel),
            memory_bytes: pick(self.memory_bytes, other.memory_bytes),
            sql_steps: pick(self.sql_steps, other.sql_steps),
            rows: pick(self.rows, other.rows),
            result_bytes: pick(self.result_bytes, other.result_bytes),
            reply_bytes: pick(self.reply_bytes, other.reply_bytes),
            value_bytes: pick(self.value_bytes, other.value_bytes),
            database_bytes: pick(self.database_bytes, other.database_bytes),
            module_bytes: pick(self.module_bytes, other.module_bytes),
        }
    }

    /// These limits, with the values of `others` for fields that are 0, and clamped to the minima and maxima.
    #[must_use]
    pub fn or(self, others: Limits) -> Limits {
        let all = self.zip(others, |requested, other| if requested == 0 { other } else { requested });
        all.zip(Limits::MAX, u64::min).zip(Limits::MIN, u64::max)
    }

    /// The limits of a migration (`init` or `downgrade`) in a machine with `data_bytes` of data.
    ///
    /// A migration may have to touch all data, so its fuel and SQL steps grow with each [`MIGRATION_UNIT_BYTES`] of it:
    /// by the machine's own limit or by the default, whichever is lower. The growth is bounded, and fuel keeps its
    /// maximum, because nothing but these limits can end a migration that loops forever.
    #[must_use]
    pub fn for_migration(self, data_bytes: u64) -> Limits {
        let units = data_bytes / MIGRATION_UNIT_BYTES;
        let grown = |limit: u64, default: u64| limit.saturating_add(limit.min(default).saturating_mul(units));
        let fuel = grown(self.fuel, Limits::DEFAULT.fuel).min(Limits::MAX.fuel);
        Limits { fuel, sql_steps: grown(self.sql_steps, Limits::DEFAULT.sql_steps), ..self }
    }

    /// These limits, with defaults for fields that are 0, and within the minima and maxima.
    #[must_use]
    pub fn effective(self) -> Limits {
        self.or(Limits::DEFAULT)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits::DEFAULT
    }
}

impl From<&internal::Limits> for Limits {
    /// Copies the fields unchanged: 0 still means unset. See [`Limits::effective`] and [`Limits::or`].
    fn from(limits: &internal::Limits) -> Self {
        Limits {
            fuel: limits.fuel,
            memory_bytes: limits.memory_bytes,
            sql_steps: limits.sql_steps,
            rows: limits.rows,
            result_bytes: limits.result_bytes,
            reply_bytes: limits.reply_bytes,
            value_bytes: limits.value_bytes,
            database_bytes: limits.database_bytes,
            module_bytes: limits.module_bytes,
        }
    }
}

impl From<Limits> for internal::Limits {
    fn from(limits: Limits) -> Self {
        internal::Limits {
            fuel: limits.fuel,
            memory_bytes: limits.memory_bytes,
            sql_steps: limits.sql_steps,
            rows: limits.rows,
            result_bytes: limits.result_bytes,
            reply_bytes: limits.reply_bytes,
            value_bytes: limits.value_bytes,
            database_bytes: limits.database_bytes,
            module_bytes: limits.module_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_takes_what_was_and_too_much_is_cut() {
        assert_eq!(Limits::from(&internal::Limits::default()).effective(), Limits::DEFAULT);
        let asked = internal::Limits { fuel: u64::MAX, memory_bytes: 1, ..Default::default() };
        let got = Limits::from(&asked).effective();
        assert_eq!(got.fuel, Limits::MAX.fuel);
        assert_eq!(got.memory_bytes, 1);
        assert_eq!(got.rows, Limits::DEFAULT.rows);
        let small = Limits::from(&internal::Limits { value_bytes: 1, ..Default::default() }).effective();
        assert_eq!(small.value_bytes, Limits::MIN.value_bytes);
        let later = Limits::from(&internal::Limits { rows: 7, ..Default::default() }).or(got);
        assert_eq!((later.fuel, later.memory_bytes, later.rows), (Limits::MAX.fuel, 1, 7));
    }

    #[test]
    fn a_migration_gets_its_limits_once_more_for_each_mebibyte_but_no_more_than_the_defaults() {
        let of = |limits: Limits, data_bytes| {
            let Limits { fuel, sql_steps, .. } = limits.for_migration(data_bytes);
            (fuel, sql_steps)
        };
        assert_eq!(Limits::DEFAULT.for_migration((1 << 20) - 1), Limits::DEFAULT);
        assert_eq!(of(Limits::DEFAULT, 9 << 20), (10_000_000_000, 30_000_000));
        assert_eq!(of(Limits { fuel: 7, sql_steps: 100_000_000, ..Limits::DEFAULT }, 9 << 20), (70, 127_000_000));
        assert_eq!(of(Limits::MAX, u64::MAX), (Limits::MAX.fuel, u64::MAX));
    }
}
