//! The table `_telegraft_results`: the results whose handlers have failed, or have not had an entry yet.

use prost::Message as _;
use rusqlite::{Connection, OptionalExtension as _, params};
use telegraft_ports::MachineFault;
use telegraft_proto::v1::{CallError, CallResult, OutgoingCall, ResponsePosition, call_result::Outcome};

use super::{Calls, ROW_BYTES, message_at, next_us};
use crate::state::{
    attempts::{Attempts, PARKED, to_due_column},
    schema::host_sql,
};

/// A call that has ended, or a part of its response, for its handler.
pub(crate) struct UnhandledResult {
    /// The call, without its body.
    pub call: OutgoingCall,
    pub outcome: Outcome,
    /// Number of the handler's attempts so far.
    pub failures: u32,
    /// Where a part begins, or the body of a response that follows parts. A stored result keeps only the offset.
    pub position: ResponsePosition,
}

impl UnhandledResult {
    /// The result of a call that the machine itself ends.
    pub(crate) fn failure(call: OutgoingCall, error: CallError) -> Self {
        Self { call, outcome: Outcome::Failure(error), failures: 0, position: ResponsePosition::default() }
    }

    pub(crate) fn is_part(&self) -> bool {
        matches!(self.outcome, Outcome::Part(_))
    }

    /// What the handler gets.
    pub(crate) fn result(&self) -> CallResult {
        let OutgoingCall { id, handler, value, .. } = &self.call;
        CallResult {
            id: *id,
            handler: handler.clone(),
            value: value.clone(),
            failures: self.failures,
            offset: self.position.offset,
            outcome: Some(self.outcome.clone()),
        }
    }
}

impl Calls {
    /// Stores a result for a later run of its handler, with the handler's `attempts` so far.
    pub(crate) fn keep_result(
        &mut self,
        conn: &Connection,
        ended: UnhandledResult,
        attempts: &Attempts,
    ) -> Result<i64, MachineFault> {
        let UnhandledResult { call, outcome, position, .. } = ended;
        let head = call.encode_to_vec();
        let result =
            CallResult { outcome: Some(outcome), offset: position.offset, ..CallResult::default() }.encode_to_vec();
        let Attempts { failures, failure, due_us } = attempts;
        self.totals.results += 1;
        self.totals.parked += u64::from(attempts.is_parked());
        self.totals.next_us = host_sql("results", || {
            let mut insert =
                conn.prepare_cached("INSERT INTO _telegraft_results VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)")?;
            insert.execute(params![
                call.id.cast_signed(),
                due_us,
                failures,
                failure,
                call.destination(),
                head,
                result
            ])?;
            next_us(conn)
        })?;
        Ok(ROW_BYTES + (head.len() + result.len()) as i64)
    }

    /// The earliest result that is due at this time.
    pub(crate) fn due_result(&self, conn: &Connection, now_us: u64) -> Result<Option<UnhandledResult>, MachineFault> {
        if self.totals.next_us.is_none_or(|next_us| next_us > now_us) {
            return Ok(None);
        }
        host_sql("results", || {
            let mut select = conn
                .prepare_cached("SELECT head, result, failures FROM _telegraft_results ORDER BY due_us, id LIMIT 1")?;
            let (call, result, failures): (_, CallResult, _) = select.query_row([], |row| {
                Ok::<_, rusqlite::Error>((message_at(row, 0)?, message_at(row, 1)?, row.get(2)?))
            })?;
            let position = ResponsePosition { offset: result.offset, ..ResponsePosition::default() };
            Ok(result.outcome.map(|outcome| UnhandledResult { call, outcome, failures, position }))
        })
    }

    /// Removes a stored result, if there is one with this number.
    pub(crate) fn remove_result(&mut self, conn: &Connection, id: u64) -> Result<i64, MachineFault> {
        host_sql("results", || {
            let mut delete = conn.prepare_cached(
                "DELETE FROM _telegraft_results WHERE id = ?1 RETURNING due_us, length(head) + length(result)",
            )?;
            let found = delete.query_row([id.cast_signed()], |row| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?)));
            let Some((due_us, bytes)) = found.optional()? else { return Ok(0) };
            self.totals.results = self.totals.results.saturating_sub(1);
            self.totals.parked = self.totals.parked.saturating_sub(u64::from(due_us == PARKED));
            self.totals.next_us = next_us(conn)?;
            Ok(-(ROW_BYTES + bytes))
        })
    }

    /// Makes a stored result due at `now_us`, also a parked one, and resets its count of failures.
    pub(crate) fn resume_result(&mut self, conn: &Connection, id: u64, now_us: u64) -> Result<(), MachineFault> {
        host_sql("results", || {
            let mut select = conn.prepare_cached("SELECT due_us FROM _telegraft_results WHERE id = ?1")?;
            let was_parked = select.query_row([id.cast_signed()], |row| row.get(0)).optional()? == Some(PARKED);
            let mut update =
                conn.prepare_cached("UPDATE _telegraft_results SET due_us = ?2, failures = 0 WHERE id = ?1")?;
            update.execute([id.cast_signed(), to_due_column(now_us)])?;
            self.totals.parked = self.totals.parked.saturating_sub(u64::from(was_parked));
            self.totals.next_us = next_us(conn)?;
            Ok(())
        })
    }
}
