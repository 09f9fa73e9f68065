//! [`EngineRules`]: in what the engines of earlier releases differ from this program's.
//!
//! A host applies entries only under its own engine. A restore also replays the archives of earlier ones, and must
//! then allow and reject what they did. The settings number in an [engine's name](crate::engine_name) selects the rules.
//! The name's other parts do not, because an update of Wasmtime or another processor changes no rule of ours.
//!
//! These are rules, and not bugs: a replay that would need an old bug stops at that entry.

use telegraft_sqlite::{MemoryRule, SqlRules};

/// The rules of one engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EngineRules {
    /// What a write's statements may do.
    pub sql: SqlRules,
    /// Whether its hosts can be in a cluster with this program's, and so send them a machine's state.
    pub can_send_state: bool,
}

/// The rules of the released engines that differ from this program's, by their settings numbers.
///
/// A release that changes only what a limit charges needs no row for the engines from 0.7.0 on, because their archives
/// [record the rejections](crate::outcomes).
const RELEASED: [(u32, EngineRules); 6] = [
    // 21d23c1
    (3, EngineRules { can_send_state: false, ..EngineRules::before_0_6_0(MemoryRule::Unbounded) }),
    // 021b4586
    (13, EngineRules::before_0_6_0(MemoryRule::Unbounded)),
    // 9eb2c300
    (16, EngineRules::before_0_6_0(MemoryRule::Unbounded)),
    // e3f8f8e4
    (18, EngineRules::before_0_6_0(MemoryRule::WithoutPrograms).with_first_text_rules()),
    // 0.5.0
    (19, EngineRules::before_0_6_0(MemoryRule::Estimated)),
    // 0.6.0
    (20, EngineRules::OF_0_6_0),
];

impl EngineRules {
    /// The rules of this program's engine.
    const CURRENT: Self = Self { sql: SqlRules::CURRENT, can_send_state: true };

    const OF_0_6_0: Self = Self {
        sql: SqlRules {
            memory: MemoryRule::Measured,
            has_first_text_rules: false,
            has_file_list: true,
            limits_rows_with_computed_keys: true,
            indexes_only_short_values: true,
            keeps_counters: false,
        },
        can_send_state: true,
    };

    const fn before_0_6_0(memory: MemoryRule) -> Self {
        Self { sql: SqlRules { memory, has_file_list: false, ..Self::OF_0_6_0.sql }, ..Self::OF_0_6_0 }
    }

    const fn with_first_text_rules(self) -> Self {
        Self { sql: SqlRules { has_first_text_rules: true, ..self.sql }, ..self }
    }

    /// The rules of the engine with this name. An engine that is not in the table has this program's rules.
    pub fn of(engine: &str) -> Self {
        let settings = settings_number(engine);
        let row = RELEASED.iter().find(|(number, _)| Some(*number) == settings);
        row.map_or(Self::CURRENT, |(_, rules)| *rules)
    }

    /// The SQL rules without those that only bound a statement's cost. They are for an entry of which the archive
    /// records that no limit has rejected it.
    pub fn sql_without_bounds(self) -> SqlRules {
        SqlRules { memory: MemoryRule::Unbounded, limits_rows_with_computed_keys: false, ..self.sql }
    }
}

/// The settings number in an engine's name. Tests add parts to a name, so the number need not be at its end, and the
/// last one counts.
fn settings_number(engine: &str) -> Option<u32> {
    engine.rsplit(", ").find_map(|part| part.strip_prefix("settings ")?.parse().ok())
}

/// Whether this is the name of the engine of the release 21d23c1. Its hosts cannot be in a cluster with later ones, so
/// they cannot pass on their state.
#[must_use]
pub fn is_first_engine(name: &str) -> bool {
    !EngineRules::of(name).can_send_state
}
