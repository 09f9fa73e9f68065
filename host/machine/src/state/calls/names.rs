//! The names by which a module cancels its HTTP calls, and their index, the table `_telegraft_call_names`.
//!
//! The machine's first cancellation creates the index. Only a cluster of feature level 14 has such an entry, so hosts of
//! earlier releases store a call with a name in the same way.

use rusqlite::{Connection, params};
use telegraft_ports::MachineFault;
use telegraft_proto::v1::{OutgoingCall, outgoing_call::Target};
use telegraft_sqlite::NAME_BYTES_MAX;

use super::{Calls, message_at, parts::PARTS_HEADER, u64_at};
use crate::state::schema::{CALL_NAMES_TABLE, host_sql};

/// The header by which a module names a request.
const NAME_HEADER: &str = "telegraft-call-name";

/// The headers of a module's request that are for the host, and are not sent.
pub const UNSENT_HEADERS: [&str; 2] = [NAME_HEADER, PARTS_HEADER];

/// The name of a call, if it has one that a cancellation can have too.
fn name_of(call: &OutgoingCall) -> Option<&str> {
    let Some(Target::Request(request)) = &call.target else { return None };
    let header = request.headers.iter().find(|header| header.name == NAME_HEADER)?;
    (header.value.len() <= NAME_BYTES_MAX).then_some(header.value.as_str())
}

impl Calls {
    /// Creates the index, with the calls that are pending.
    pub(crate) fn create_name_index(&mut self, conn: &Connection) -> Result<(), MachineFault> {
        host_sql("the table for names of calls", || conn.execute_batch(CALL_NAMES_TABLE))?;
        self.has_name_index = true;
        self.rebuild_name_index(conn)
    }

    /// Makes the index, if there is one, list exactly the pending calls.
    pub(super) fn rebuild_name_index(&self, conn: &Connection) -> Result<(), MachineFault> {
        if !self.has_name_index {
            return Ok(());
        }
        host_sql("names of calls", || {
            conn.execute_batch("DELETE FROM _telegraft_call_names")?;
            let mut select = conn.prepare("SELECT head FROM _telegraft_calls ORDER BY id")?;
            select.query_map([], |row| message_at(row, 0))?.try_for_each(|call| self.index_name(conn, &call?))
        })
    }

    /// Adds a new pending call to the index.
    pub(super) fn index_name(&self, conn: &Connection, call: &OutgoingCall) -> rusqlite::Result<()> {
        self.change_name_index(conn, "INSERT INTO _telegraft_call_names VALUES (?1, ?2)", call)
    }

    /// Removes a call that has ended from the index.
    pub(super) fn forget_name(&self, conn: &Connection, call: &OutgoingCall) -> rusqlite::Result<()> {
        self.change_name_index(conn, "DELETE FROM _telegraft_call_names WHERE name = ?1 AND id = ?2", call)
    }

    fn change_name_index(&self, conn: &Connection, sql: &str, call: &OutgoingCall) -> rusqlite::Result<()> {
        if self.has_name_index
            && let Some(name) = name_of(call)
        {
            conn.prepare_cached(sql)?.execute(params![name, call.id.cast_signed()])?;
        }
        Ok(())
    }

    /// The numbers of the pending calls with this name, in their order. The database must have the index.
    pub(crate) fn ids_with_name(conn: &Connection, name: &str) -> Result<Vec<u64>, MachineFault> {
        host_sql("names of calls", || {
            let mut select = conn.prepare_cached("SELECT id FROM _telegraft_call_names WHERE name = ?1 ORDER BY id")?;
            select.query_map([name], |row| u64_at(row, 0))?.collect()
        })
    }
}
