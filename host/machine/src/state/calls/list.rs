//! The calls that an operator selects, among the pending ones and the results.

use bytes::Bytes;
use rusqlite::{Connection, params};
use telegraft_ports::MachineFault;
use telegraft_proto::v1::{CallResult, CallState, ListedCall, OutgoingCall, call_result::Outcome};

use super::{Calls, message_at, u64_at};
use crate::state::{attempts::PARKED, schema::host_sql};

/// Maximum size of a body or a reply in a list, in bytes.
const SHOWN_BYTES_MAX: usize = 4 << 10;

/// Selects calls. A field that is 0 or empty selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallFilter {
    /// The number of a call.
    pub id: u64,
    /// Their state.
    pub state: CallState,
    /// Their [destination](OutgoingCall::destination).
    pub destination: String,
}

impl Calls {
    /// The numbers and the states of the first `limit` selected calls after the number `after`.
    pub(crate) fn select(
        &self,
        conn: &Connection,
        filter: &CallFilter,
        after: u64,
        limit: usize,
    ) -> Result<Vec<(u64, CallState)>, MachineFault> {
        if !self.has_tables {
            return Ok(Vec::new());
        }
        let [pending, handling, parked] = [CallState::Pending, CallState::Handling, CallState::Parked].map(i32::from);
        let selects = "id > ?1 AND id <= ?2 AND ?3 IN ('', destination) AND ?4 IN (0, state)";
        let select = format!(
            "SELECT id, {pending} AS state FROM _telegraft_calls WHERE {selects} UNION ALL \
             SELECT id, CASE due_us WHEN {PARKED} THEN {parked} ELSE {handling} END AS state FROM _telegraft_results WHERE {selects} \
             ORDER BY id LIMIT ?5"
        );
        let bounds =
            if filter.id == 0 { [after, u64::MAX, limit as u64] } else { [after.max(filter.id - 1), filter.id, 1] };
        let [after, last, limit] = bounds.map(|bound| i64::try_from(bound).unwrap_or(i64::MAX));
        host_sql("calls", || {
            let mut select = conn.prepare_cached(select.as_str())?;
            let values = params![after, last, filter.destination, filter.state as i32, limit];
            select
                .query_map(values, |row| {
                    Ok((u64_at(row, 0)?, CallState::try_from(row.get::<_, i32>(1)?).unwrap_or_default()))
                })?
                .collect()
        })
    }

    /// Gives `visit` the handler of each stored result, and of each pending call that has one.
    pub(crate) fn for_each_handler(
        &self,
        conn: &Connection,
        mut visit: impl FnMut(String),
    ) -> Result<(), MachineFault> {
        if !self.has_tables {
            return Ok(());
        }
        host_sql("the handlers of calls", || {
            let mut select =
                conn.prepare_cached("SELECT head FROM _telegraft_results UNION ALL SELECT head FROM _telegraft_calls")?;
            let mut rows = select.query([])?;
            while let Some(row) = rows.next()? {
                let OutgoingCall { handler, .. } = message_at(row, 0)?;
                if !handler.is_empty() {
                    visit(handler);
                }
            }
            Ok(())
        })
    }

    /// A selected call as lists have it, without the attempts of a leader.
    pub(crate) fn read_listed_call(conn: &Connection, id: u64, state: CallState) -> Result<ListedCall, MachineFault> {
        let listed = |call: OutgoingCall| ListedCall {
            destination: call.destination(),
            call: Some(call),
            state: state.into(),
            ..ListedCall::default()
        };
        if state == CallState::Pending {
            let call = Self::read_with_body(conn, id)?.unwrap_or_default();
            return Ok(listed(OutgoingCall { body: truncated_copy(&call.body), ..call }));
        }
        host_sql("results", || {
            let mut select = conn.prepare_cached(
                "SELECT head, result, failures, failure, due_us FROM _telegraft_results WHERE id = ?1",
            )?;
            select.query_row([id.cast_signed()], |row| {
                let mut result = CallResult { id, ..message_at(row, 1)? };
                match &mut result.outcome {
                    Some(Outcome::Response(response)) => response.body = truncated_copy(&response.body),
                    Some(Outcome::Reply(reply)) => *reply = truncated_copy(reply),
                    _ => {}
                }
                let due_us = if state == CallState::Parked { 0 } else { u64_at(row, 4)? };
                Ok(ListedCall {
                    failures: row.get(2)?,
                    failure: row.get(3)?,
                    due_us,
                    result: Some(result),
                    ..listed(message_at(row, 0)?)
                })
            })
        })
    }
}

/// The first [`SHOWN_BYTES_MAX`] bytes. They are copied, so that a list does not keep the whole buffer in memory.
fn truncated_copy(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bytes.get(..SHOWN_BYTES_MAX).unwrap_or(bytes))
}
