//! [`SqlRules`]: where the accounting of earlier engines differs from today's.

/// The rules by which a guest's statements are accepted and charged. Only the replay of an archive uses others than
/// [`SqlRules::CURRENT`], because it must accept and reject what the archive's engine did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent rules")]
pub struct SqlRules {
    /// How the memory of a write's statement is bounded.
    pub memory: MemoryRule,
    /// Whether text indexes have the results and the costs of [`telegraft_guest_text::Rules::First`].
    pub has_first_text_rules: bool,
    /// Whether statements may use the list of files. Otherwise it is refused like any other table of the host.
    pub has_file_list: bool,
    /// Whether keys are judged by their row alone. A statement with a long value then cannot write to a table with an
    /// index on an expression, and a partial index limits the rows that it leaves out too. A number in a key counts
    /// 8 bytes.
    pub limits_rows_with_computed_keys: bool,
    /// Whether CREATE INDEX is refused if it meets a value or a definition that is longer than a key.
    pub indexes_only_short_values: bool,
    /// Whether a table gets the AUTOINCREMENT counter of the table that had its name earlier in the call.
    pub keeps_counters: bool,
}

/// How the [memory](crate::budget) of a write's statement is bounded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryRule {
    /// Only by what the host has.
    Unbounded,
    /// Only long blocks and temporary tables count.
    WithoutPrograms,
    /// Programs count too, by their [estimate](crate::footprint).
    Estimated,
    /// Programs count by the lower of that estimate and their [measurement](crate::frames).
    Measured,
}

impl SqlRules {
    /// The rules of this program's engine.
    pub const CURRENT: SqlRules = SqlRules {
        memory: MemoryRule::Measured,
        has_first_text_rules: false,
        has_file_list: true,
        limits_rows_with_computed_keys: false,
        indexes_only_short_values: false,
        keeps_counters: true,
    };
}
