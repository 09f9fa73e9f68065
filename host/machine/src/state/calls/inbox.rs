//! The tables `_telegraft_streams` and `_telegraft_replies`, by which a machine applies each call of another machine
//! once. A stream's row stays forever, because a delivery may be late by any time.

use rusqlite::{Connection, OptionalExtension as _, params};
use telegraft_ports::{Cause, MachineFault, Outcome};

use super::{Calls, ROW_BYTES, u64_at};
use crate::state::schema::host_sql;

/// Maximum size of a reply that another machine gets, in bytes. It becomes an entry of that machine's log.
pub(crate) const REPLY_BYTES_MAX: usize = 1 << 20;

/// How far a stream of another machine was applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamMark {
    pub stream: u64,
    /// The newest call that was applied, or 0.
    pub last_id: u64,
    /// The newest generation of the sender's route that is closed, or 0.
    pub closed_generation: u64,
    /// Logical bytes of the outcomes that are kept.
    pub reply_bytes: u64,
}

impl StreamMark {
    /// Stores the mark. The database must have the tables.
    pub(crate) fn write(self, conn: &Connection) -> Result<(), MachineFault> {
        let values = [self.stream, self.last_id, self.closed_generation, self.reply_bytes].map(u64::cast_signed);
        const SQL: &str = "INSERT OR REPLACE INTO _telegraft_streams VALUES (?1, ?2, ?3, ?4)";
        host_sql("streams", || conn.prepare_cached(SQL)?.execute(values)).map(drop)
    }

    /// The outcome of one of its calls, if it is kept.
    pub(crate) fn outcome(self, conn: &Connection, id: u64) -> Result<Option<Outcome>, MachineFault> {
        if self.reply_bytes == 0 {
            return Ok(None);
        }
        let found: Option<(bool, Vec<u8>)> = host_sql("replies", || {
            let mut select =
                conn.prepare_cached("SELECT is_rejection, body FROM _telegraft_replies WHERE stream = ?1 AND id = ?2")?;
            select.query_row([self.stream, id].map(u64::cast_signed), |row| Ok((row.get(0)?, row.get(1)?))).optional()
        })?;
        Ok(found.and_then(|(is_rejection, body)| {
            if is_rejection { Cause::decode(&body).map(|cause| Err(cause.into())) } else { Some(Ok(body.into())) }
        }))
    }
}

impl Calls {
    /// How far a stream of another machine was applied. A stream that is unknown has a mark of zeros.
    pub(crate) fn stream_mark(&self, conn: &Connection, stream: u64) -> Result<StreamMark, MachineFault> {
        let new = StreamMark { stream, ..StreamMark::default() };
        if !self.has_tables {
            return Ok(new);
        }
        host_sql("streams", || {
            let mut select =
                conn.prepare_cached("SELECT last_id, closed, reply_bytes FROM _telegraft_streams WHERE stream = ?1")?;
            let mark = select.query_row([stream.cast_signed()], |row| {
                Ok(StreamMark {
                    stream,
                    last_id: u64_at(row, 0)?,
                    closed_generation: u64_at(row, 1)?,
                    reply_bytes: u64_at(row, 2)?,
                })
            });
            Ok(mark.optional()?.unwrap_or(new))
        })
    }

    /// Stores the outcome of the call `mark.last_id`, unless its reply is too long. The caller must write the mark.
    pub(crate) fn keep_outcome(
        &mut self,
        conn: &Connection,
        mark: &mut StreamMark,
        outcome: &Outcome,
    ) -> Result<i64, MachineFault> {
        let body = match outcome {
            Ok(reply) if reply.len() > REPLY_BYTES_MAX => return Ok(0),
            Ok(reply) => reply.clone(),
            // Only the part of a rejection that is a result is stored. Its other texts may differ between replicas.
            Err(rejection) => rejection.cause.for_digest().into(),
        };
        host_sql("replies", || {
            let mut insert =
                conn.prepare_cached("INSERT OR REPLACE INTO _telegraft_replies VALUES (?1, ?2, ?3, ?4)")?;
            insert.execute(params![mark.stream.cast_signed(), mark.last_id.cast_signed(), outcome.is_err(), &*body])
        })?;
        Ok(self.count_replies(mark, ROW_BYTES + body.len() as i64))
    }

    /// Removes the stored outcomes of the calls with numbers less than `below`, whose results the sender has. The
    /// caller must write the mark.
    pub(crate) fn remove_settled_outcomes(
        &mut self,
        conn: &Connection,
        mark: &mut StreamMark,
        below: u64,
    ) -> Result<i64, MachineFault> {
        if mark.reply_bytes == 0 || below == 0 {
            return Ok(0);
        }
        let freed: i64 = host_sql("replies", || {
            let mut delete = conn.prepare_cached(
                "DELETE FROM _telegraft_replies WHERE stream = ?1 AND id < ?2 RETURNING length(body)",
            )?;
            delete
                .query_map([mark.stream, below].map(u64::cast_signed), |row| Ok(ROW_BYTES + row.get::<_, i64>(0)?))?
                .sum()
        })?;
        Ok(self.count_replies(mark, -freed))
    }

    fn count_replies(&mut self, mark: &mut StreamMark, grown: i64) -> i64 {
        mark.reply_bytes = mark.reply_bytes.saturating_add_signed(grown);
        self.reply_bytes = self.reply_bytes.saturating_add_signed(grown);
        grown
    }
}
