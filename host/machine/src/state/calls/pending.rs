//! The table `_telegraft_calls`, and what an entry adds to a module's call: its number, and its key or its stream.

use std::mem;

use prost::Message as _;
use rusqlite::{Connection, OptionalExtension as _, params};
use telegraft_ports::{CallAbort, Cause, MachineFault, cause::BadOutgoing};
use telegraft_proto::{
    internal::Command,
    v1::{OutgoingCall, outgoing_call::Target},
};

use super::{CALLS_MAX, Calls, ROW_BYTES, derive_bits, hash_128, message_at, oldest_us};
use crate::state::schema::{Meta, host_sql};

/// The header by which a server finds repetitions.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// The method of a call that drops its receiver. No module gets it.
pub const DROP_METHOD: &str = "telegraft.v1.Machines/Drop";

/// Whether this call drops the machine that receives it.
#[must_use]
pub fn is_drop(call: &OutgoingCall) -> bool {
    matches!(&call.target, Some(Target::Write(write)) if write.method == DROP_METHOD)
}

/// The stream of a call of a machine; `None` for an HTTP call.
#[must_use]
pub fn stream_of(call: &OutgoingCall) -> Option<u64> {
    match &call.target {
        Some(Target::Write(write)) => Some(write.stream),
        _ => None,
    }
}

/// The logical bytes of a pending call. The result is the same whether or not `call` has its body loaded.
pub(crate) fn logical_bytes(call: &OutgoingCall) -> i64 {
    let loaded_body_bytes = if call.body.is_empty() { 0 } else { prost::encoding::bytes::encoded_len(1, &call.body) };
    (ROW_BYTES + (call.encoded_len() - loaded_body_bytes) as i64).saturating_add_unsigned(call.body_bytes)
}

/// A key in the form of a random UUID, which every server accepts.
fn format_as_uuid([high, low]: [u64; 2]) -> String {
    let high = high & !0xf000 | 0x4000;
    let low = low >> 2 | 1 << 63;
    format!(
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        high >> 32,
        high >> 16 & 0xffff,
        high & 0xffff,
        low >> 48,
        low << 16 >> 16
    )
}

impl Calls {
    /// Decodes a call that the module has made in the open entry, counts it as pending, and gives it its number and
    /// either an idempotency key (HTTP) or a stream (another machine). Rejects the entry if there are too many calls.
    /// The call must be [inserted](Self::insert) if the entry succeeds.
    pub(crate) fn admit(
        &mut self,
        encoded: Vec<u8>,
        command: &Command,
        meta: &Meta,
    ) -> Result<OutgoingCall, CallAbort> {
        if self.totals.pending + self.totals.results >= CALLS_MAX {
            return Err(Cause::BadOutgoing(BadOutgoing::TooManyPending { max: CALLS_MAX }).into());
        }
        let mut call = OutgoingCall::decode(bytes::Bytes::from(encoded))
            .map_err(|e| MachineFault::new("a module's call cannot be decoded").caused_by(e))?;
        self.adopt_origin(command.origin, meta);
        self.last_id += 1;
        self.totals.pending += 1;
        self.totals.oldest_us.get_or_insert(meta.time_us);
        call.id = self.last_id;
        call.index = meta.applied;
        call.time_us = meta.time_us;
        if is_drop(&call) {
            call.directory_index = command.directory_index;
        }
        match &mut call.target {
            Some(Target::Request(request)) if request.headers.iter().all(|header| header.name != IDEMPOTENCY_KEY) => {
                request.idempotency_key = format_as_uuid(derive_bits("telegraft key of a call", meta, call.id));
            }
            Some(Target::Write(write)) => {
                write.stream =
                    hash_128("telegraft stream", &[&self.seed.to_le_bytes(), write.machine.as_bytes()].concat())[0];
            }
            _ => {}
        }
        Ok(call)
    }

    /// Stores a call that was admitted.
    pub(crate) fn insert(&mut self, conn: &Connection, call: &mut OutgoingCall) -> Result<(), MachineFault> {
        // The entry may have canceled all earlier calls since it has admitted this one.
        self.totals.oldest_us.get_or_insert(call.time_us);
        let body = mem::take(&mut call.body);
        let [id, time_us, stream] = [call.id, call.time_us, stream_of(call).unwrap_or(0)].map(u64::cast_signed);
        host_sql("calls", || {
            let mut insert = conn.prepare_cached("INSERT INTO _telegraft_calls VALUES (?1, ?2, ?3, ?4, ?5, ?6)")?;
            insert.execute(params![id, time_us, stream, call.destination(), call.encode_to_vec(), &*body])?;
            self.index_name(conn, call)
        })?;
        call.body = body;
        Ok(())
    }

    /// Changes a pending call, which is without its body. Returns by how many logical bytes it has grown.
    pub(crate) fn change(
        conn: &Connection,
        mut call: OutgoingCall,
        change: impl FnOnce(&mut OutgoingCall),
    ) -> Result<i64, MachineFault> {
        let bytes_before = logical_bytes(&call);
        change(&mut call);
        host_sql("calls", || {
            let mut update = conn.prepare_cached("UPDATE _telegraft_calls SET head = ?2 WHERE id = ?1")?;
            update.execute(params![call.id.cast_signed(), call.encode_to_vec()])
        })?;
        Ok(logical_bytes(&call) - bytes_before)
    }

    /// The pending call with this number, without its body; `None` if it is not pending.
    pub(crate) fn read_without_body(&self, conn: &Connection, id: u64) -> Result<Option<OutgoingCall>, MachineFault> {
        if self.totals.pending == 0 {
            return Ok(None);
        }
        host_sql("calls", || {
            let mut select = conn.prepare_cached("SELECT head FROM _telegraft_calls WHERE id = ?1")?;
            select.query_row([id.cast_signed()], |row| message_at(row, 0)).optional()
        })
    }

    /// A pending call. The database must have the tables.
    pub(crate) fn read_with_body(conn: &Connection, id: u64) -> Result<Option<OutgoingCall>, MachineFault> {
        host_sql("calls", || {
            let mut select = conn.prepare_cached("SELECT head, body FROM _telegraft_calls WHERE id = ?1")?;
            let whole = |row: &rusqlite::Row<'_>| {
                Ok(OutgoingCall { body: row.get::<_, Vec<u8>>(1)?.into(), ..message_at(row, 0)? })
            };
            select.query_row([id.cast_signed()], whole).optional()
        })
    }

    /// Calls `on` with all pending calls in their order, without their bodies.
    pub(crate) fn for_each_pending(
        &self,
        conn: &Connection,
        mut on: impl FnMut(&OutgoingCall),
    ) -> Result<(), MachineFault> {
        if self.totals.pending == 0 {
            return Ok(());
        }
        host_sql("calls", || {
            let mut select = conn.prepare("SELECT head FROM _telegraft_calls ORDER BY id")?;
            select.query_map([], |row| message_at(row, 0))?.try_for_each(|call| call.map(|call| on(&call)))
        })
    }

    /// Removes a pending call.
    pub(crate) fn remove(&mut self, conn: &Connection, call: &OutgoingCall) -> Result<i64, MachineFault> {
        self.totals.pending = self.totals.pending.saturating_sub(1);
        host_sql("calls", || {
            conn.prepare_cached("DELETE FROM _telegraft_calls WHERE id = ?1")?.execute([call.id.cast_signed()])?;
            self.forget_name(conn, call)?;
            if self.totals.oldest_us == Some(call.time_us) {
                self.totals.oldest_us = oldest_us(conn)?;
            }
            Ok(-logical_bytes(call))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_follows_the_cancellation_of_all_others_is_the_oldest() {
        let conn = Connection::open_in_memory().unwrap();
        let mut calls = Calls::default();
        calls.create(&conn).unwrap();
        let admit = |calls: &mut Calls, time_us| {
            let Ok(call) = calls.admit(Vec::new(), &Command::default(), &Meta { time_us, ..Meta::default() }) else {
                panic!("the call is refused");
            };
            call
        };
        let mut first = admit(&mut calls, 10);
        calls.insert(&conn, &mut first).unwrap();
        // An entry admits its calls before it cancels any.
        let mut second = admit(&mut calls, 20);
        calls.remove(&conn, &first).unwrap();
        calls.insert(&conn, &mut second).unwrap();
        assert_eq!((calls.totals.pending, calls.totals.oldest_us), (1, Some(20)));
    }
}
