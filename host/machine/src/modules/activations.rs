//! The stack of activations: the modules that a rollback can return to, and which of the states before them are kept.

use rusqlite::{Connection, OptionalExtension, Row, params};
use telegraft_ports::{Digest, MachineFault};
use telegraft_raft::Index;

use crate::{
    core::Core,
    state::{
        record::ModuleRecord,
        schema::{digest_at, host_sql},
    },
};

/// Maximum number of activations on the stack.
const ACTIVATIONS_KEPT: usize = 32;

/// Maximum number of activations whose kept states remain on disk.
const STATES_KEPT: usize = 2;

/// An activation on the stack.
pub(crate) struct Activation {
    /// The index of the activation's entry.
    pub at: Index,
    pub digest: Digest,
    /// Whether instances of the module may be reused.
    pub reuse: bool,
    /// Whether the state before the activation is kept for a rollback.
    pub kept: bool,
    /// The logical size of the machine's data before the activation, in bytes.
    pub data_bytes: u64,
    /// The number of writes that the machine had applied before the activation.
    pub commands: u64,
}

impl Core {
    /// The activations on the stack, the newest first.
    pub(crate) fn activations(&self) -> Result<Vec<Activation>, MachineFault> {
        activations(self.conn()?)
    }

    /// Removes the kept states that are no longer needed. The database is made durable first: after a power loss it
    /// could otherwise be in an older state that needs one of them.
    pub(crate) fn remove_old_states(&mut self) -> Result<(), MachineFault> {
        let wanted = kept_state_indexes(self.conn()?)?;
        if self.keeper().has_others(&wanted)? {
            self.database_mut()?.make_durable()?;
            self.keeper().remove_others(&wanted)?;
        }
        Ok(())
    }
}

/// The activations on the stack, the newest first: that of the active module, then one for each possible rollback.
pub(super) fn activations(conn: &Connection) -> Result<Vec<Activation>, MachineFault> {
    host_sql("the activations", || {
        let mut statement = conn.prepare_cached(
            "SELECT at, digest, reuse, kept, data_bytes, commands FROM _telegraft_activations ORDER BY at DESC",
        )?;
        let rows = statement.query_map([], activation_from_row)?;
        rows.collect()
    })
}

/// Indexes of the activations whose states are kept.
pub(crate) fn kept_state_indexes(conn: &Connection) -> Result<Vec<Index>, MachineFault> {
    Ok(activations(conn)?.into_iter().filter(|activation| activation.kept).map(|activation| activation.at).collect())
}

/// Removes the `count` oldest activations from the stack. The activation that is then the oldest loses its kept state,
/// even if `count` is 0, because there is no earlier module to return to with that state.
pub(super) fn give_up_oldest(conn: &Connection, count: usize) -> Result<(), MachineFault> {
    host_sql("the activations", || {
        conn.prepare_cached(
            "DELETE FROM _telegraft_activations WHERE at IN \
             (SELECT at FROM _telegraft_activations ORDER BY at LIMIT ?1)",
        )?
        .execute([count as i64])?;
        conn.prepare_cached(
            "UPDATE _telegraft_activations SET kept = 0 WHERE at = (SELECT min(at) FROM _telegraft_activations)",
        )?
        .execute([])
    })
    .map(drop)
}

/// Prepares the stack for a return to the module `target`, and returns whether the stack has an activation of it.
///
/// If it has, all activations after the newest such one are removed. If not, all activations are removed from the first
/// one that has `target`'s name and a higher schema version: a rollback to those would have to migrate upward, which no
/// rollback does.
pub(super) fn undo_later_than(conn: &Connection, target: &ModuleRecord) -> Result<bool, MachineFault> {
    let of_target = activations(conn)?.into_iter().find(|activation| activation.digest == target.digest);
    host_sql("the activations", || {
        conn.prepare_cached(
            "DELETE FROM _telegraft_activations WHERE at >= \
             coalesce(?1 + 1, (SELECT min(at) FROM _telegraft_activations WHERE name = ?2 AND schema > ?3))",
        )?
        .execute(params![of_target.as_ref().map(|of_target| of_target.at as i64), target.name, target.schema])
    })?;
    Ok(of_target.is_some())
}

/// The module that was active before the current one; `None` if there is none to roll back to.
pub(crate) fn module_before(conn: &Connection) -> Result<Option<Digest>, MachineFault> {
    host_sql("the activations", || {
        conn.prepare_cached("SELECT digest FROM _telegraft_activations ORDER BY at DESC LIMIT 1 OFFSET 1")?
            .query_row([], |row| digest_at(row, 0))
            .optional()
    })
}

/// The module of the newest activation on the stack that has this name and schema version.
pub(crate) fn newest_module(conn: &Connection, name: &str, schema: u32) -> Result<Option<Digest>, MachineFault> {
    host_sql("the activations", || {
        conn.prepare_cached(
            "SELECT digest FROM _telegraft_activations WHERE name = ?1 AND schema = ?2 ORDER BY at DESC LIMIT 1",
        )?
        .query_row(params![name, schema], |row| digest_at(row, 0))
        .optional()
    })
}

/// Reads an activation from a row whose columns are in the order of the fields below.
fn activation_from_row(row: &Row<'_>) -> rusqlite::Result<Activation> {
    Ok(Activation {
        at: row.get::<_, i64>(0)? as u64,
        digest: digest_at(row, 1)?,
        reuse: row.get(2)?,
        kept: row.get(3)?,
        data_bytes: row.get::<_, i64>(4)? as u64,
        commands: row.get::<_, i64>(5)? as u64,
    })
}

/// Sets whether the newest activation allows reuse of instances.
pub(super) fn set_newest_reuse(conn: &Connection, reuse: bool) -> Result<(), MachineFault> {
    host_sql("an activation", || {
        conn.prepare_cached(
            "UPDATE _telegraft_activations SET reuse = ?1 WHERE at = (SELECT max(at) FROM _telegraft_activations)",
        )?
        .execute([reuse])
    })
    .map(drop)
}

/// Puts an activation on the stack. Then trims the stack to [`ACTIVATIONS_KEPT`] activations, of which only the newest
/// [`STATES_KEPT`] with a kept state retain it. `from_schema` is the schema version of the module's name before the
/// activation; the last three parameters are as in [`Activation`].
pub(super) fn push_activation(
    conn: &Connection,
    record: &ModuleRecord,
    from_schema: Option<u32>,
    kept: bool,
    data_bytes: u64,
    commands: u64,
) -> Result<(), MachineFault> {
    host_sql("an activation", || {
        conn.prepare_cached("INSERT INTO _telegraft_activations VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)")?
            .execute(params![
                record.activated_index as i64,
                record.digest.0.as_slice(),
                record.reuse,
                record.name,
                record.schema,
                from_schema,
                kept,
                data_bytes as i64,
                commands as i64
            ])?;
        conn.prepare_cached(
            "DELETE FROM _telegraft_activations WHERE at <= \
             (SELECT at FROM _telegraft_activations ORDER BY at DESC LIMIT 1 OFFSET ?1)",
        )?
        .execute([ACTIVATIONS_KEPT as i64])?;
        let oldest: Option<i64> = conn
            .prepare_cached("SELECT at FROM _telegraft_activations WHERE kept <> 0 ORDER BY at DESC LIMIT 1 OFFSET ?1")?
            .query_row([STATES_KEPT as i64], |row| row.get(0))
            .optional()?;
        conn.prepare_cached("UPDATE _telegraft_activations SET kept = 0 WHERE at <= ?1")?
            .execute([oldest.unwrap_or(-1)])
    })
    .map(drop)
}
