//! The table `_telegraft_routes`. A leader sends the calls of a stream only to the machine that its route names, and
//! the route changes only when that machine can apply no more of them. So while a stream has no receiver, none of its
//! pending calls was applied or will be, except by a machine that is gone.

use std::collections::BTreeMap;

use rusqlite::{Connection, OptionalExtension as _, Row};
use telegraft_ports::MachineFault;
use telegraft_proto::internal::SetRoute;

use super::{Calls, u64_at};
use crate::state::schema::host_sql;

/// Where the calls of a stream are sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// Rises with each change.
    pub(crate) generation: u64,
    /// The receiver's group; 0 for none.
    pub receiver: u64,
    /// A receiver that is gone may have applied the calls up to this one.
    pub doubted_through: u64,
}

const SELECT: &str = "SELECT generation, receiver, doubted_through, stream FROM _telegraft_routes";

fn route(row: &Row<'_>) -> rusqlite::Result<Route> {
    Ok(Route { generation: u64_at(row, 0)?, receiver: u64_at(row, 1)?, doubted_through: u64_at(row, 2)? })
}

impl Calls {
    /// The route of a stream. The database must have the tables.
    pub(crate) fn route(conn: &Connection, stream: u64) -> Result<Route, MachineFault> {
        let select = format!("{SELECT} WHERE stream = ?1");
        host_sql("routes", || conn.prepare_cached(select.as_str())?.query_row([stream.cast_signed()], route).optional())
            .map(Option::unwrap_or_default)
    }

    /// All routes, by their streams.
    pub(crate) fn routes(&self, conn: &Connection) -> Result<BTreeMap<u64, Route>, MachineFault> {
        if !self.has_tables {
            return Ok(BTreeMap::new());
        }
        host_sql("routes", || conn.prepare(SELECT)?.query_map([], |row| Ok((u64_at(row, 3)?, route(row)?)))?.collect())
    }

    /// Whether the pending call `id`, whose stream has this route, may have been applied by a receiver, or may still
    /// be. Without a present receiver, that is possible only if a former receiver may have got it, or if it may have
    /// been sent before a restore or a rollback.
    pub(crate) fn may_have_arrived(&self, id: u64, route: Route) -> bool {
        route.receiver != 0 || id <= route.doubted_through.max(self.inherited_through)
    }

    /// Changes a route, and returns the new one. Returns `None` without a change if the entry is outdated (its
    /// generation does not follow the present one) or early (a call that the present receiver has answered is still
    /// pending here).
    pub(crate) fn set_route(&self, conn: &Connection, set: &SetRoute) -> Result<Option<Route>, MachineFault> {
        if !self.has_tables {
            return Ok(None);
        }
        let before = Self::route(conn, set.stream)?;
        let stream = set.stream.cast_signed();
        host_sql("routes", || {
            let mut earlier = conn.prepare_cached("SELECT 1 FROM _telegraft_calls WHERE id < ?1 AND stream = ?2")?;
            if before.generation.checked_add(1) != Some(set.generation)
                || (before.receiver != 0 && earlier.exists([set.first.cast_signed(), stream])?)
            {
                return Ok(None);
            }
            let doubted_through = before.doubted_through.max(set.doubted_through);
            let mut insert = conn.prepare_cached("INSERT OR REPLACE INTO _telegraft_routes VALUES (?1, ?2, ?3, ?4)")?;
            insert.execute([set.stream, set.generation, set.receiver, doubted_through].map(u64::cast_signed))?;
            Ok(Some(Route { generation: set.generation, receiver: set.receiver, doubted_through }))
        })
    }
}
