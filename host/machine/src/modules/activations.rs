//! The stack of activations: the modules that a rollback can return to, and which of the states before them are kept.

use rusqlite::{Connection, OptionalExtension, Row, params};
use telegraft_ports::{Digest, MachineFault};
use telegraft_raft::Index;

use crate::{
    core::Core,
    state::{
        record::ModuleRecord,
        schema::{digest_at, sql},
    },
};

/// Maximum number of activations on the stack.
const ACTIVATIONS_KEPT: usize = 32;

/// Maximum number of activations whose kept states remain on disk.
const STATES_KEPT: usize = 2;

/// An activation on the stack.
pub(crate) struct Activation {
    pub at: Index,
    pub digest: Digest,
    pub reuse: bool,
    pub kept: bool,
    pub data_bytes: u64,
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
        let wanted = kept(self.conn()?)?;
        if self.keeper().has_others(&wanted)? {
            self.database_mut()?.make_durable()?;
            self.keeper().remove_others(&wanted)?;
        }
        Ok(())
    }
}

/// The activations on the stack, the newest first: that of the active module, then one for each possible rollback.
pub(super) fn activations(conn: &Connection) -> Result<Vec<Activation>, MachineFault> {
    sql("the activations", || {
        let mut statement = conn.prepare_cached(
            "SELECT at, digest, reuse, kept, data_bytes, commands FROM _telegraft_activations ORDER BY at DESC",
        )?;
        let rows = statement.query_map([], activation)?;
        rows.collect()
    })
}

/// Indexes of the activations whose states are kept.
pub(crate) fn kept(conn: &Connection) -> Result<Vec<Index>, MachineFault> {
    Ok(activations(conn)?.into_iter().filter(|activation| activation.kept).map(|activation| activation.at).collect())
}

/// Gives up the `many` oldest rollbacks, and the kept state of the activation that is then the oldest, because there is
/// no module to return to with it.
pub(super) fn give_up_oldest(conn: &Connection, many: usize) -> Result<(), MachineFault> {
    sql("the activations", || {
        conn.prepare_cached(
            "DELETE FROM _telegraft_activations WHERE at IN \
             (SELECT at FROM _telegraft_activations ORDER BY at LIMIT ?1)",
        )?
        .execute([many as i64])?;
        conn.prepare_cached(
            "UPDATE _telegraft_activations SET kept = 0 WHERE at = (SELECT min(at) FROM _telegraft_activations)",
        )?
        .execute([])
    })
    .map(drop)
}

/// Removes the activations after the newest one of `target`, and returns whether it has one. If not, removes all from the first
/// one with a higher schema version on, because no rollback migrates upward.
pub(super) fn undo_later_than(conn: &Connection, target: &ModuleRecord) -> Result<bool, MachineFault> {
    let own = activations(conn)?.into_iter().find(|activation| activation.digest == target.digest);
    sql("the activations", || {
        conn.prepare_cached(
            "DELETE FROM _telegraft_activations WHERE at >= \
             coalesce(?1 + 1, (SELECT min(at) FROM _telegraft_activations WHERE name = ?2 AND schema > ?3))",
        )?
        .execute(params![own.as_ref().map(|own| own.at as i64), target.name, target.schema])
    })?;
    Ok(own.is_some())
}

/// The module that was active before the current one; `None` if there is none to roll back to.
pub(crate) fn module_before(conn: &Connection) -> Result<Option<Digest>, MachineFault> {
    sql("the activations", || {
        conn.prepare_cached("SELECT digest FROM _telegraft_activations ORDER BY at DESC LIMIT 1 OFFSET 1")?
            .query_row([], |row| digest_at(row, 0))
            .optional()
    })
}

fn activation(row: &Row<'_>) -> rusqlite::Result<Activation> {
    Ok(Activation {
        at: row.get::<_, i64>(0)? as u64,
        digest: digest_at(row, 1)?,
        reuse: row.get(2)?,
        kept: row.get(3)?,
        data_bytes: row.get::<_, i64>(4)? as u64,
        commands: row.get::<_, i64>(5)? as u64,
    })
}

pub(super) fn set_newest_reuse(conn: &Connection, reuse: bool) -> Result<(), MachineFault> {
    sql("an activation", || {
        conn.prepare_cached(
            "UPDATE _telegraft_activations SET reuse = ?1 WHERE at = (SELECT max(at) FROM _telegraft_activations)",
        )?
        .execute([reuse])
    })
    .map(drop)
}

pub(super) fn push_activation(
    conn: &Connection,
    record: &ModuleRecord,
    from_schema: Option<u32>,
    kept: bool,
    data_bytes: u64,
    commands: u64,
) -> Result<(), MachineFault> {
    sql("an activation", || {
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
