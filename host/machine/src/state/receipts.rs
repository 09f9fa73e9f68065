//! The receipts of writes that have come through a route with a request's id. Senders repeat a webhook for days, and so for far
//! longer than a session lasts. Only a write that succeeds gets one: after a failure, or a status that asks for it, the
//! sender's next attempt must run.
//!
//! The first receipt creates the table, so other machines have the file and the digests that they always had.

use bytes::Bytes;
use prost::Message as _;
use rusqlite::{Connection, OptionalExtension as _, params};
use telegraft_ports::MachineFault;
use telegraft_proto::route::RouteResponse;

use super::schema::{RECEIPTS_TABLE, has_receipts_table, sql};

/// A receipt stays for this long, in microseconds, or until there are so many newer ones. Both decide results.
const AGE_MAX_US: u64 = 30 * 24 * 3_600 * 1_000_000;
const RECEIPTS_MAX: i64 = 1_000_000;
/// Maximum bytes of a reply that is kept. Of a longer one, only the status is kept.
const REPLY_BYTES_MAX: usize = 256;

const WHAT: &str = "the receipts of routes";

/// The reply that the write with this id has got; `None` if none was applied.
pub(crate) fn reply(conn: &Connection, id: &[u8]) -> Result<Option<Bytes>, MachineFault> {
    sql(WHAT, || {
        if !has_receipts_table(conn)? {
            return Ok(None);
        }
        let mut select = conn.prepare_cached("SELECT reply FROM _telegraft_receipts WHERE id = ?1")?;
        select.query_row([id], |row| row.get::<_, Vec<u8>>(0).map(Bytes::from)).optional()
    })
}

/// Adds a receipt. Returns whether the table was created for it.
pub(crate) fn add(conn: &Connection, id: &[u8], time_us: u64, reply: &[u8]) -> Result<bool, MachineFault> {
    let status = RouteResponse::decode(reply).map_or(500, |response| response.status);
    if status == 429 || status >= 500 {
        return Ok(false);
    }
    let short = RouteResponse { status, ..RouteResponse::default() }.encode_to_vec();
    sql(WHAT, || {
        let is_first = !has_receipts_table(conn)?;
        if is_first {
            conn.execute_batch(RECEIPTS_TABLE)?;
        }
        let reply = if reply.len() > REPLY_BYTES_MAX { &short } else { reply };
        let number: i64 = conn
            .prepare_cached("INSERT INTO _telegraft_receipts(id, time_us, reply) VALUES (?1, ?2, ?3) RETURNING number")?
            .query_row(params![id, time_us.cast_signed(), reply], |row| row.get(0))?;
        // A few at a time, so that no entry takes long.
        conn.prepare_cached(
            "DELETE FROM _telegraft_receipts WHERE number IN (SELECT number FROM _telegraft_receipts ORDER BY number LIMIT 8) \
             AND (number <= ?1 OR time_us < ?2)",
        )?
        .execute([number - RECEIPTS_MAX, time_us.saturating_sub(AGE_MAX_US).cast_signed()])?;
        Ok(is_first)
    })
}

/// Removes the receipts that are newer than a kept state, whose rows the machine has again.
pub(crate) fn put_back(conn: &Connection, kept: &Connection) -> Result<(), MachineFault> {
    sql(WHAT, || {
        let newest = "SELECT coalesce(max(number), 0) FROM _telegraft_receipts";
        let newest: i64 = if has_receipts_table(kept)? { kept.query_row(newest, [], |row| row.get(0))? } else { 0 };
        if has_receipts_table(conn)? {
            conn.execute("DELETE FROM _telegraft_receipts WHERE number > ?1", [newest])?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_receipt_lasts_for_thirty_days() {
        let conn = Connection::open_in_memory().unwrap();
        let answer = |status, bytes| {
            Bytes::from(
                RouteResponse { status, body: vec![1; bytes].into(), ..RouteResponse::default() }.encode_to_vec(),
            )
        };
        add(&conn, b"a", 4, &answer(503, 0)).unwrap();
        assert_eq!(reply(&conn, b"a").unwrap(), None);
        add(&conn, b"a", 5, &answer(201, 9)).unwrap();
        add(&conn, b"b", 5 + AGE_MAX_US, &answer(422, REPLY_BYTES_MAX)).unwrap();
        assert_eq!(reply(&conn, b"a").unwrap().unwrap(), answer(201, 9));
        add(&conn, b"c", 6 + AGE_MAX_US, b"").unwrap();
        assert_eq!([b"a", b"b"].map(|id| reply(&conn, id).unwrap()), [None, Some(answer(422, 0))]);
    }

    #[test]
    fn a_discarded_write_loses_its_receipt() {
        let [conn, kept] = [(); 2].map(|()| Connection::open_in_memory().unwrap());
        for (conn, id) in [(&kept, b"a"), (&conn, b"a"), (&conn, b"b")] {
            add(conn, id, 1, b"").unwrap();
        }
        put_back(&conn, &kept).unwrap();
        assert_eq!([b"a", b"b"].map(|id| reply(&conn, id).unwrap().is_some()), [true, false]);
    }
}
