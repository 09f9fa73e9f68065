//! The receipts of writes that have come through a route with a request's id. Senders repeat a webhook for days, and so
//! for far longer than a session lasts. Only a write that succeeds gets one: after a failure, or a status that asks for
//! it, the sender's next attempt must run.
//!
//! | written at | column `id` | column `reply` |
//! |---|---|---|
//! | feature level 11 | 16 bytes: a digest of the method, the principal and the request's id | a `RouteResponse` |
//! | later levels | 32 bytes: `id` and `place` of the `RouteDelivery` | a `RouteReceipt` |
//!
//! A request that may or may not be a repetition is refused: running it could apply a write twice, and the stored reply
//! could acknowledge one that never ran. The `retry_match` of a delivery says how much may differ. Entries of feature
//! level 12 lack it, and so have the rules of `Exact`, which must not change.
//!
//! The first receipt creates the table, so other machines have the file and the digests that they always had.

use bytes::Bytes;
use prost::Message as _;
use rusqlite::{Connection, OptionalExtension as _, params};
use telegraft_ports::MachineFault;
use telegraft_proto::{
    internal::{RouteDelivery, RouteReceipt, route_delivery::RetryMatch},
    route::{RouteResponse, reused_id},
};

use super::schema::{RECEIPTS_TABLE, has_receipts_table, host_sql};

/// A receipt stays for this long, in microseconds, or until there are so many newer ones. Both decide results.
const AGE_MAX_US: u64 = 30 * 24 * 3_600 * 1_000_000;
const RECEIPTS_MAX: i64 = 1_000_000;
/// Maximum bytes of a reply that is kept. Of a longer one, only the status and the header `location` are kept.
const REPLY_BYTES_MAX: usize = 256;
const LOCATION_BYTES_MAX: usize = 8 << 10;
/// Maximum number of receipts with the same id at other URLs, among which that of a moved route is looked for.
const PLACES_MAX: i64 = 256;
const OLD_KEY_BYTES: usize = 16;

const WHAT: &str = "the receipts of routes";

/// What a caller's `route` says; `None` for a key of feature level 11.
fn decode_delivery(route: &[u8]) -> Option<RouteDelivery> {
    if route.len() > OLD_KEY_BYTES { Some(RouteDelivery::decode(route).unwrap_or_default()) } else { None }
}

fn receipt_key(delivery: &RouteDelivery) -> Vec<u8> {
    [&delivery.id[..], &delivery.place[..]].concat()
}

fn read_receipt(conn: &Connection, key: &[u8]) -> rusqlite::Result<Option<Bytes>> {
    let mut select = conn.prepare_cached("SELECT reply FROM _telegraft_receipts WHERE id = ?1")?;
    select.query_row([key], |row| row.get::<_, Vec<u8>>(0).map(Bytes::from)).optional()
}

fn decode_receipt(receipt: &[u8]) -> (RouteDelivery, Bytes) {
    let RouteReceipt { delivery, reply } = RouteReceipt::decode(receipt).unwrap_or_default();
    (delivery.unwrap_or_default(), reply)
}

/// Whether there are receipts in the format of feature level 12. Only the newest receipt is looked at, because none in
/// the older format is written after the first in the newer one.
pub(crate) fn has_deliveries(conn: &Connection) -> rusqlite::Result<bool> {
    if !has_receipts_table(conn)? {
        return Ok(false);
    }
    let mut newest = conn.prepare_cached("SELECT id FROM _telegraft_receipts ORDER BY number DESC LIMIT 1")?;
    Ok(newest.query_row([], |row| row.get::<_, Vec<u8>>(0)).optional()?.is_some_and(|key| key.len() > OLD_KEY_BYTES))
}

/// Decides whether a write that has come through a route was answered before. `route` is the field of its caller.
///
/// Returns `None` if the module must run. Otherwise returns the reply to give instead: that of the first request, or a
/// refusal if the request may be a repetition, but that is not certain.
pub(crate) fn stored_reply(conn: &Connection, route: &[u8]) -> Result<Option<Bytes>, MachineFault> {
    host_sql(WHAT, || {
        if !has_receipts_table(conn)? {
            return Ok(None);
        }
        let Some(request) = decode_delivery(route) else {
            // The key is of feature level 11: the request's host has not heard of the new level yet. Such a key would
            // miss a receipt in the newer format, so once there are any, the sender must try again.
            let retry_later = || Bytes::from(RouteResponse { status: 503, ..RouteResponse::default() }.encode_to_vec());
            return Ok(read_receipt(conn, route)?.or(has_deliveries(conn)?.then(retry_later)));
        };
        let refusal = || Bytes::from(reused_id().encode_to_vec());
        // First, a receipt with the same id at the same URL.
        if let Some((earlier, reply)) = read_receipt(conn, &receipt_key(&request))?.as_deref().map(decode_receipt) {
            return Ok(Some(if has_same_content(&earlier, &request) { reply } else { refusal() }));
        }
        // Second, receipts with the same id at other URLs, because the route may have moved.
        let mut elsewhere = conn
            .prepare_cached("SELECT reply FROM _telegraft_receipts WHERE id > ?1 AND id <= ?2 ORDER BY id LIMIT ?3")?;
        let last = [&request.id[..], &[u8::MAX; 16][..]].concat();
        let mut is_refused = false;
        for receipt in
            elsewhere.query_map(params![&request.id[..], last, PLACES_MAX], |row| row.get::<_, Vec<u8>>(0))?
        {
            let (earlier, reply) = decode_receipt(&receipt?);
            let may_repeat = may_have_moved(&earlier, &request) && has_same_content(&earlier, &request);
            if is_retry_under_another_path(&earlier, &request, may_repeat) {
                return Ok(Some(reply));
            }
            is_refused |= may_repeat || is_replayed(&earlier, &request);
        }
        if is_refused {
            return Ok(Some(refusal()));
        }
        // Third, a receipt from feature level 11.
        for (number, key) in request.old_keys.iter().enumerate() {
            if let Some(reply) =
                read_receipt(conn, key)?.filter(|reply| final_response(reply, request.is_retried).is_some())
            {
                // The first key is that of the present method. The others are of former methods, which may have been
                // renamed or replaced, so their replies are not certain to be this request's.
                return Ok(Some(if number == 0 { reply } else { refusal() }));
            }
        }
        Ok(None)
    })
}

/// Whether one provider vouches for both ids, which then name one event.
fn has_same_signer(earlier: &RouteDelivery, request: &RouteDelivery) -> bool {
    request.signer.is_some() && request.signer == earlier.signer
}

/// Whether a request with the id of an earlier one has the same content, by the rules of its `retry_match`.
///
/// Each of `headers` has its name in the upper 32 bits. A header counts only if both requests have it, because a
/// deployment may have chosen other headers in between.
fn has_same_content(earlier: &RouteDelivery, request: &RouteDelivery) -> bool {
    let differs = |one: &u64| earlier.headers.iter().any(|other| one >> 32 == other >> 32 && one != other);
    let has_same_headers = !request.headers.iter().any(differs);
    let is_same_event = has_same_signer(earlier, request);
    let is_same_message = earlier.query == request.query && (is_same_event || earlier.body == request.body);
    match request.retry_match() {
        RetryMatch::Exact => has_same_headers && is_same_message,
        RetryMatch::Content => has_same_headers && (is_same_message || differs_only_in_attempt(earlier, request)),
        RetryMatch::Id => true,
    }
}

/// Whether the sender counts its attempts, and has changed nothing else. Its first attempt may lack the counter.
fn differs_only_in_attempt(earlier: &RouteDelivery, request: &RouteDelivery) -> bool {
    (earlier.counts_attempts || request.counts_attempts) && earlier.stable_content == request.stable_content
}

/// Whether `request` gets the reply of the `earlier` one, which has come under another path. `may_repeat` says that
/// both have the same content, and that the route may have moved.
fn is_retry_under_another_path(earlier: &RouteDelivery, request: &RouteDelivery, may_repeat: bool) -> bool {
    // The last mark of a route is that of its module's method.
    if earlier.route.last() != request.route.last() {
        return false;
    }
    match request.retry_match() {
        // Whatever became of the route, its method has had this very event if one provider vouches for both ids.
        RetryMatch::Exact => may_repeat && has_same_signer(earlier, request),
        RetryMatch::Content => {
            may_repeat && (has_same_signer(earlier, request) || is_only_moved_route(earlier, request))
        }
        RetryMatch::Id => earlier.values == request.values,
    }
}

/// Whether all other routes of the method have kept their paths. If several have moved, nothing says which one became
/// which, and the first request for one could be answered from the receipt of another.
fn is_only_moved_route(earlier: &RouteDelivery, request: &RouteDelivery) -> bool {
    let has_siblings_of = |one: &RouteDelivery, other: &RouteDelivery| {
        other.sibling_routes.iter().all(|mark| one.other_routes.contains(mark))
    };
    has_siblings_of(earlier, request) && has_siblings_of(request, earlier)
}

/// Whether neither route was served beside the other. A moved route looks like that, and so does an unrelated new one.
fn may_have_moved(earlier: &RouteDelivery, request: &RouteDelivery) -> bool {
    let knows =
        |one: &RouteDelivery, other: &RouteDelivery| other.route.iter().any(|mark| one.other_routes.contains(mark));
    earlier.values == request.values && !knows(earlier, request) && !knows(request, earlier)
}

/// Whether the same route or method gets one signed message under a second path. Anyone who has seen the message could
/// have sent it there, so it is refused.
fn is_replayed(earlier: &RouteDelivery, request: &RouteDelivery) -> bool {
    let is_same_message = has_same_signer(earlier, request) && request.body == earlier.body;
    is_same_message && request.route.iter().any(|mark| earlier.route.contains(mark))
}

/// The response in a reply, if it is final. `None` if the sender tries again after it: after the status 429, and from
/// 500 on, or already from 300 on if the route `is_retried`.
fn final_response(reply: &[u8], is_retried: bool) -> Option<RouteResponse> {
    let end = if is_retried { 300 } else { 500 };
    RouteResponse::decode(reply).ok().filter(|response| response.status < end && response.status != 429)
}

/// The key and the value of a write's receipt, if it gets one.
fn receipt_row(route: &[u8], reply: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    let delivery = decode_delivery(route);
    let RouteResponse { status, headers, .. } =
        final_response(reply, delivery.as_ref().is_some_and(|one| one.is_retried))?;
    // Only one header is kept: a map is encoded in any order, so several would make replicas differ.
    let location = headers
        .into_iter()
        .filter(|(name, value)| {
            delivery.is_some() && name.eq_ignore_ascii_case("location") && value.len() <= LOCATION_BYTES_MAX
        })
        .min();
    let short = RouteResponse { status, headers: location.into_iter().collect(), ..RouteResponse::default() };
    let reply = if reply.len() > REPLY_BYTES_MAX { short.encode_to_vec() } else { reply.to_vec() };
    let Some(delivery) = delivery else { return Some((route.to_vec(), reply)) };
    let key = receipt_key(&delivery);
    let delivery = Some(RouteDelivery { id: Bytes::new(), place: Bytes::new(), old_keys: Vec::new(), ..delivery });
    Some((key, RouteReceipt { delivery, reply: reply.into() }.encode_to_vec()))
}

/// Stores the receipt of a write, if its reply is final, and removes a few old ones. Returns whether the table was
/// created for it.
pub(crate) fn add(conn: &Connection, route: &[u8], time_us: u64, reply: &[u8]) -> Result<bool, MachineFault> {
    let Some((id, reply)) = receipt_row(route, reply) else { return Ok(false) };
    host_sql(WHAT, || {
        let is_first = !has_receipts_table(conn)?;
        if is_first {
            conn.execute_batch(RECEIPTS_TABLE)?;
        }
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
pub(crate) fn restore_from_kept_state(conn: &Connection, kept: &Connection) -> Result<(), MachineFault> {
    host_sql(WHAT, || {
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
        assert_eq!(stored_reply(&conn, b"a").unwrap(), None);
        add(&conn, b"a", 5, &answer(201, 9)).unwrap();
        add(&conn, b"b", 5 + AGE_MAX_US, &answer(422, REPLY_BYTES_MAX)).unwrap();
        assert_eq!(stored_reply(&conn, b"a").unwrap().unwrap(), answer(201, 9));
        add(&conn, b"c", 6 + AGE_MAX_US, b"").unwrap();
        assert_eq!([b"a", b"b"].map(|id| stored_reply(&conn, id).unwrap()), [None, Some(answer(422, 0))]);
    }

    fn first() -> RouteDelivery {
        let [id, place] = [1_u8, 2].map(|byte| Bytes::from(vec![byte; 16]));
        RouteDelivery {
            id,
            place,
            route: vec![1, 2],
            other_routes: vec![3],
            headers: vec![7],
            ..RouteDelivery::default()
        }
    }

    fn with_status(status: u32) -> Vec<u8> {
        RouteResponse { status, ..RouteResponse::default() }.encode_to_vec()
    }

    fn status_of(conn: &Connection, route: &[u8]) -> Option<u32> {
        stored_reply(conn, route).unwrap().map(|reply| RouteResponse::decode(reply).unwrap().status)
    }

    #[test]
    fn only_the_same_request_is_a_repetition() {
        let conn = Connection::open_in_memory().unwrap();
        let other = || Bytes::from(vec![9_u8; 16]);
        add(&conn, &RouteDelivery { signer: Some(1), ..first() }.encode_to_vec(), 1, &with_status(201)).unwrap();
        let moved = || RouteDelivery { place: other(), route: vec![4, 5], ..first() };
        for (again, expected) in [
            (RouteDelivery { route: vec![4, 5], headers: vec![1 << 32], ..first() }, Some(201)),
            (RouteDelivery { body: other(), signer: Some(1), ..first() }, Some(201)),
            (RouteDelivery { body: other(), ..first() }, Some(422)),
            (RouteDelivery { query: other(), ..first() }, Some(422)),
            (RouteDelivery { headers: vec![8], ..first() }, Some(422)),
            (RouteDelivery { id: other(), ..first() }, None),
            (moved(), Some(422)),
            (RouteDelivery { route: vec![4, 2], ..moved() }, Some(422)),
            (RouteDelivery { signer: Some(1), ..moved() }, Some(422)),
            (RouteDelivery { route: vec![4, 2], signer: Some(2), ..moved() }, Some(422)),
            (RouteDelivery { route: vec![4, 2], signer: Some(1), ..moved() }, Some(201)),
            (RouteDelivery { values: other(), ..moved() }, None),
            (RouteDelivery { body: other(), signer: Some(2), ..moved() }, None),
            (RouteDelivery { other_routes: vec![1], ..moved() }, None),
            (RouteDelivery { route: vec![3, 2], other_routes: Vec::new(), ..moved() }, None),
        ] {
            assert_eq!(status_of(&conn, &again.encode_to_vec()), expected, "{again:?}");
        }
    }

    /// A request as a host of feature level 13 describes it by default.
    fn by_content() -> RouteDelivery {
        RouteDelivery { retry_match: RetryMatch::Content.into(), stable_content: "order".into(), ..first() }
    }

    /// The status that `again` gets after `earlier` has got 201.
    fn status_after(earlier: &RouteDelivery, again: &RouteDelivery) -> Option<u32> {
        let conn = Connection::open_in_memory().unwrap();
        add(&conn, &earlier.encode_to_vec(), 1, &with_status(201)).unwrap();
        status_of(&conn, &again.encode_to_vec())
    }

    #[test]
    fn a_moved_route_gets_the_first_response_from_the_receipts_of_both_levels() {
        let moved = || RouteDelivery { place: vec![9_u8; 16].into(), route: vec![4, 2], ..by_content() };
        for earlier in [first(), by_content()] {
            for (again, expected) in [
                (moved(), Some(201)),
                (RouteDelivery { sibling_routes: vec![3], ..moved() }, Some(201)),
                (RouteDelivery { sibling_routes: vec![6], ..moved() }, Some(422)),
                (RouteDelivery { route: vec![4, 5], ..moved() }, Some(422)),
                (RouteDelivery { retry_match: RetryMatch::Exact.into(), ..moved() }, Some(422)),
                (RouteDelivery { body: "other".into(), stable_content: "other".into(), ..moved() }, None),
                (RouteDelivery { values: "other".into(), ..moved() }, None),
                (RouteDelivery { other_routes: vec![1], ..moved() }, None),
            ] {
                assert_eq!(status_after(&earlier, &again), expected, "{again:?} after {earlier:?}");
            }
        }
        let with_removed_sibling = RouteDelivery { sibling_routes: vec![6], ..by_content() };
        assert_eq!(status_after(&with_removed_sibling, &moved()), Some(422));
    }

    #[test]
    fn a_retry_may_differ_only_in_the_fields_of_its_attempt() {
        let retry = || RouteDelivery { body: "second".into(), counts_attempts: true, ..by_content() };
        for (again, expected) in [
            (retry(), Some(201)),
            (RouteDelivery { query: "second".into(), ..retry() }, Some(201)),
            (RouteDelivery { stable_content: "refund".into(), ..retry() }, Some(422)),
            (RouteDelivery { counts_attempts: false, ..retry() }, Some(422)),
            (RouteDelivery { headers: vec![8], ..retry() }, Some(422)),
            (RouteDelivery { retry_match: RetryMatch::Exact.into(), ..retry() }, Some(422)),
        ] {
            assert_eq!(status_after(&by_content(), &again), expected, "{again:?}");
        }
        // A receipt of feature level 12 has only the digest of the whole body.
        assert_eq!(status_after(&first(), &retry()), Some(422));
    }

    #[test]
    fn a_route_that_matches_by_id_shares_its_ids_with_the_other_paths_of_its_method() {
        let changed =
            || RouteDelivery { retry_match: RetryMatch::Id.into(), body: "other".into(), headers: vec![8], ..first() };
        let beside =
            || RouteDelivery { place: vec![9_u8; 16].into(), route: vec![3, 2], other_routes: vec![1], ..changed() };
        for earlier in [first(), by_content()] {
            for (again, expected) in [
                (changed(), Some(201)),
                (beside(), Some(201)),
                (RouteDelivery { values: "other".into(), ..beside() }, None),
                (RouteDelivery { route: vec![3, 5], ..beside() }, None),
            ] {
                assert_eq!(status_after(&earlier, &again), expected, "{again:?} after {earlier:?}");
            }
        }
    }

    #[test]
    fn a_signed_message_does_not_run_again_under_another_path() {
        let conn = Connection::open_in_memory().unwrap();
        let other = || Bytes::from(vec![9_u8; 16]);
        add(&conn, &RouteDelivery { signer: Some(1), ..first() }.encode_to_vec(), 1, &with_status(201)).unwrap();
        let replayed = || RouteDelivery { place: other(), values: other(), signer: Some(1), ..first() };
        for (again, expected) in [
            (replayed(), Some(422)),
            (RouteDelivery { query: other(), ..replayed() }, Some(422)),
            (RouteDelivery { route: vec![3, 2], ..replayed() }, Some(422)),
            (RouteDelivery { route: vec![4, 2], values: Bytes::new(), ..replayed() }, Some(201)),
            (RouteDelivery { route: vec![3, 5], ..replayed() }, None),
            (RouteDelivery { signer: Some(2), ..replayed() }, None),
            (RouteDelivery { body: other(), ..replayed() }, None),
        ] {
            assert_eq!(status_of(&conn, &again.encode_to_vec()), expected, "{again:?}");
        }
    }

    #[test]
    fn receipts_of_both_levels_count_unless_a_provider_retries() {
        for (status, is_retried, counts) in
            [(0, true, true), (303, true, false), (404, true, false), (404, false, true)]
        {
            let again =
                RouteDelivery { is_retried, old_keys: vec!["old".into(), "x".into()], ..first() }.encode_to_vec();
            for route in [&b"old"[..], &again[..]] {
                let conn = Connection::open_in_memory().unwrap();
                add(&conn, route, 1, &with_status(status)).unwrap();
                assert_eq!(status_of(&conn, &again), counts.then_some(status));
                assert_eq!(status_of(&conn, b"late"), (counts && route == again).then_some(503));
            }
        }
    }

    #[test]
    fn an_old_receipt_of_a_former_method_refuses_its_id() {
        let conn = Connection::open_in_memory().unwrap();
        add(&conn, b"former", 1, &with_status(201)).unwrap();
        let again = RouteDelivery { old_keys: vec!["own".into(), "former".into()], ..first() };
        assert_eq!(status_of(&conn, &again.encode_to_vec()), Some(422));
    }

    #[test]
    fn a_long_reply_keeps_its_location() {
        let conn = Connection::open_in_memory().unwrap();
        let route = first().encode_to_vec();
        let kept = RouteResponse {
            status: 303,
            headers: [("Location".to_owned(), "/a".repeat(300))].into(),
            ..RouteResponse::default()
        };
        add(&conn, &route, 1, &RouteResponse { body: "moved".into(), ..kept.clone() }.encode_to_vec()).unwrap();
        assert_eq!(stored_reply(&conn, &route).unwrap().unwrap(), kept.encode_to_vec());
    }

    #[test]
    fn a_discarded_write_loses_its_receipt() {
        let [conn, kept] = [(); 2].map(|()| Connection::open_in_memory().unwrap());
        for (conn, id) in [(&kept, b"a"), (&conn, b"a"), (&conn, b"b")] {
            add(conn, id, 1, b"").unwrap();
        }
        restore_from_kept_state(&conn, &kept).unwrap();
        assert_eq!([b"a", b"b"].map(|id| stored_reply(&conn, id).unwrap().is_some()), [true, false]);
    }
}
