//! A machine's [`Limits`] in its database and its history.

use rusqlite::{Connection, OptionalExtension};
use telegraft_ports::MachineFault;
pub(crate) use telegraft_ports::limits::{Limits, MIGRATION_UNIT_BYTES, MODULE_BYTES_MAX};

use super::{detail::Part, schema::host_sql};

/// How many times its limits a replayed entry gets that its own engine has not rejected. Two engines differ by far
/// less, and a replay that has gone astray must still end.
const HEADROOM_FACTOR: u64 = 4;

/// The limits for a replayed entry that its own engine has not rejected. Those that count bytes of data or rows stay,
/// because all engines count these alike.
pub(crate) fn with_headroom(limits: Limits) -> Limits {
    Limits {
        fuel: limits.fuel.saturating_mul(HEADROOM_FACTOR),
        sql_steps: limits.sql_steps.saturating_mul(HEADROOM_FACTOR),
        memory_bytes: limits.memory_bytes.saturating_mul(HEADROOM_FACTOR).min(Limits::MAX.memory_bytes),
        ..limits
    }
}

/// The names and values of all fields, in their order.
pub(crate) fn named_values(limits: &Limits) -> [(&'static str, Part); 9] {
    let Limits {
        fuel,
        memory_bytes,
        sql_steps,
        rows,
        result_bytes,
        reply_bytes,
        value_bytes,
        database_bytes,
        module_bytes,
    } = *limits;
    [
        ("fuel", Part::Count(fuel)),
        ("memory_bytes", Part::Bytes(memory_bytes)),
        ("sql_steps", Part::Count(sql_steps)),
        ("rows", Part::Count(rows)),
        ("result_bytes", Part::Bytes(result_bytes)),
        ("reply_bytes", Part::Bytes(reply_bytes)),
        ("value_bytes", Part::Bytes(value_bytes)),
        ("database_bytes", Part::Bytes(database_bytes)),
        ("module_bytes", Part::Bytes(module_bytes)),
    ]
}

/// Reads the machine's limits; `None` before they are set.
pub(crate) fn read(conn: &Connection) -> Result<Option<Limits>, MachineFault> {
    host_sql("the limits", || {
        conn.prepare_cached(
            "SELECT fuel, memory_bytes, sql_steps, rows, result_bytes, reply_bytes, value_bytes, database_bytes, \
             module_bytes FROM _telegraft_limits",
        )?
        .query_row([], |row| {
            let u = |i: usize| row.get::<_, i64>(i).map(|v| v as u64);
            Ok(Limits {
                fuel: u(0)?,
                memory_bytes: u(1)?,
                sql_steps: u(2)?,
                rows: u(3)?,
                result_bytes: u(4)?,
                reply_bytes: u(5)?,
                value_bytes: u(6)?,
                database_bytes: u(7)?,
                module_bytes: u(8)?,
            })
        })
        .optional()
    })
}

/// Writes the machine's limits.
pub(crate) fn write(conn: &Connection, limits: &Limits) -> Result<(), MachineFault> {
    let values = [
        limits.fuel,
        limits.memory_bytes,
        limits.sql_steps,
        limits.rows,
        limits.result_bytes,
        limits.reply_bytes,
        limits.value_bytes,
        limits.database_bytes,
        limits.module_bytes,
    ];
    host_sql("the limits", || {
        conn.prepare_cached("INSERT OR REPLACE INTO _telegraft_limits VALUES (1, ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)")?
            .execute(values.map(|value| value as i64))
    })
    .map(drop)
}

#[cfg(test)]
mod tests {
    use telegraft_proto::internal;

    use super::*;

    #[test]
    fn the_names_are_those_of_the_message_s_fields() {
        let message = internal::Limits::from(Limits::MAX);
        assert_eq!(Limits::from(&message), Limits::MAX);
        let shown = format!("{message:?}");
        for (name, value) in named_values(&Limits::MAX) {
            assert!(shown.contains(&format!("{name}: {value}")), "{name}");
        }
    }
}
