//! Watch.

use guest_etcd::proto::{watch_create_request::Filter, *};
use telegraft_guest::prost::Message as _;

use crate::client::*;

/// The default limit of a reply.
const REPLY_BYTES_MAX: usize = 4 << 20;

fn revisions_of(response: &WatchResponse) -> Vec<i64> {
    response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect()
}

#[test]
fn a_watch_replays_the_history_and_continues_with_new_events() {
    let mut etcd = Etcd::new();
    etcd.put("a", "1");
    etcd.put("a", "2");
    etcd.put("z", "other");
    let mut replaying = etcd.watch(WatchCreateRequest { prev_kv: true, ..watch_of("a", "c", 3) });
    let mut present = etcd.watch(watch_of("a", "c", 0));
    let mut future = etcd.watch(watch_of("a", "c", 6));
    etcd.put("b", "3");
    etcd.delete("a", "c");
    assert_eq!(
        etcd.transcript(&mut replaying),
        ["0: created", "0: put a=2 @3 was 1", "0: put b=3 @5", "0: delete a @6 was 2", "0: delete b @6 was 3"]
    );
    assert_eq!(etcd.transcript(&mut present), ["0: created", "0: put b=3 @5", "0: delete a @6", "0: delete b @6"]);
    assert_eq!(etcd.transcript(&mut future), ["0: created", "0: delete a @6", "0: delete b @6"]);
    assert_eq!(etcd.transcript(&mut present), [""; 0]);
}

#[test]
fn the_watches_of_a_stream_have_their_own_filters_and_end_separately() {
    let mut etcd = Etcd::new();
    let without = |filter: Filter| WatchCreateRequest { filters: vec![filter.into()], ..watch_of("a", "", 0) };
    let mut stream = etcd.watch(without(Filter::Nodelete));
    etcd.add_watch(&mut stream, without(Filter::Noput));
    etcd.put("a", "1");
    etcd.delete("a", "");
    assert_eq!(etcd.transcript(&mut stream), ["0: created", "1: created", "0: put a=1 @2", "1: delete a @3"]);
    etcd.cancel_watch(&mut stream, 0);
    etcd.cancel_watch(&mut stream, 99);
    etcd.put("a", "2");
    etcd.delete("a", "");
    assert_eq!(etcd.transcript(&mut stream), ["0: canceled", "1: delete a @5"]);
}

#[test]
fn an_id_in_use_is_neither_accepted_nor_chosen() {
    let mut etcd = Etcd::new();
    let mut stream = etcd.watch(watch_of("a", "", 0));
    for watch_id in [1, 1, 0] {
        etcd.add_watch(&mut stream, WatchCreateRequest { watch_id, ..watch_of("a", "", 0) });
    }
    etcd.add_watch(&mut stream, watch_of("b", "a", 0));
    assert_eq!(
        etcd.transcript(&mut stream),
        [
            "0: created",
            "1: created",
            "refused: mvcc: duplicate watch ID provided on the WatchStream",
            "2: created",
            "refused: mvcc: watcher range is empty"
        ]
    );
}

#[test]
fn watches_continue_after_the_last_request() {
    let mut etcd = Etcd::new();
    let mut stream = etcd.watch(watch_of("a", "", 0));
    etcd.machine.end_requests(&mut stream);
    etcd.put("a", "1");
    assert_eq!(etcd.transcript(&mut stream), ["0: created", "0: put a=1 @2"]);
}

/// etcd-io/etcd#15220
#[test]
fn the_answer_to_a_progress_request_follows_all_earlier_events() {
    let mut etcd = Etcd::new();
    etcd.put_many("many/", 3_500, 0);
    let mut stream = etcd.watch(watch_of("many/", "many0", 1));
    etcd.request_progress(&mut stream);
    let transcript = etcd.transcript(&mut stream);
    assert_eq!(transcript.len(), 3_502);
    assert_eq!(transcript[3_500..], ["0: put many/003499= @36", "-1: progress 36"]);
}

/// etcd-io/etcd#17507
#[test]
fn a_new_watch_without_events_gets_an_answer_to_each_progress_request() {
    let mut etcd = Etcd::new();
    etcd.put_many("other/", 3_500, 0);
    let mut stream = etcd.watch(watch_of("quiet", "", 1));
    etcd.request_progress(&mut stream);
    assert_eq!(etcd.transcript(&mut stream), ["0: created", "-1: progress 36"]);
    etcd.request_progress(&mut stream);
    assert_eq!(etcd.transcript(&mut stream), ["-1: progress 36"]);
}

#[test]
fn progress_is_never_reported_below_the_start_of_a_watch() {
    let mut etcd = Etcd::new();
    let mut stream = etcd.watch(WatchCreateRequest { progress_notify: true, ..watch_of("a", "", 4) });
    etcd.request_progress(&mut stream);
    etcd.wait_seconds(60);
    etcd.put("b", "");
    assert_eq!(etcd.transcript(&mut stream), ["0: created"]);
    etcd.put("b", "");
    assert_eq!(etcd.transcript(&mut stream), ["-1: progress 3"]);
}

/// etcd-io/etcd#20262
#[test]
fn notices_of_progress_let_a_quiet_watch_resume_after_a_compaction() {
    let mut etcd = Etcd::new();
    let mut stream = etcd.watch(WatchCreateRequest { progress_notify: true, ..watch_of("quiet", "", 0) });
    etcd.put("busy", "1");
    assert_eq!(etcd.transcript(&mut stream), ["0: created"]);
    etcd.wait_seconds(6);
    etcd.put("busy", "2");
    assert_eq!(etcd.transcript(&mut stream), ["0: progress 3"]);
    etcd.put("busy", "3");
    assert_eq!(etcd.transcript(&mut stream), [""; 0]);
    etcd.compact(4).unwrap();
    let mut resumed = etcd.watch(watch_of("quiet", "", 4));
    assert_eq!(etcd.transcript(&mut resumed), ["0: created"]);
}

/// etcd-io/etcd#13156
#[test]
fn a_long_replay_comes_in_bounded_responses_of_whole_revisions() {
    let mut etcd = Etcd::new();
    let value = "v".repeat(200_000);
    for _ in 0..12 {
        etcd.txn(&unconditional([put_op(put("a", &value)), put_op(put("b", &value))])).unwrap();
    }
    let mut stream = etcd.watch(WatchCreateRequest { prev_kv: true, ..watch_of("a", "c", 1) });
    let mut revisions = Vec::new();
    for response in &etcd.responses(&mut stream)[1..] {
        assert!(response.encoded_len() < REPLY_BYTES_MAX);
        assert_eq!(response.events.len() % 2, 0);
        assert_eq!(revisions_of(response).last(), Some(&response.header.unwrap().revision));
        revisions.extend(revisions_of(response));
    }
    assert_eq!(revisions, (2..14).flat_map(|revision| [revision, revision]).collect::<Vec<_>>());
}

#[test]
fn each_watch_of_a_stream_gets_a_long_value() {
    let mut etcd = Etcd::new();
    let mut stream = etcd.watch(watch_of("a", "", 0));
    for _ in 1..6 {
        etcd.add_watch(&mut stream, watch_of("a", "", 0));
    }
    etcd.responses(&mut stream);
    etcd.put("a", &"v".repeat(1_000_000));
    let responses = etcd.responses(&mut stream);
    assert_eq!(responses.iter().map(|response| response.watch_id).collect::<Vec<_>>(), [0, 1, 2, 3, 4, 5]);
    assert!(responses.iter().all(|response| revisions_of(response) == [2]));
}

#[test]
fn a_revision_that_fits_no_response_cancels_only_the_watches_that_need_it() {
    let mut etcd = Etcd::new();
    for key in ["a", "b", "c", "d"] {
        etcd.put(key, &"v".repeat(1_000_000));
    }
    let mut stream = etcd.watch(WatchCreateRequest { prev_kv: true, ..watch_of("a", "z", 0) });
    etcd.add_watch(&mut stream, watch_of("a", "c", 0));
    etcd.responses(&mut stream);
    etcd.put("x", "small");
    etcd.delete("a", "e");
    assert_eq!(
        etcd.transcript(&mut stream),
        ["0: put x=small @6", "1: delete a @7", "1: delete b @7", "0: compacted at 8"]
    );
}

#[test]
fn a_full_stream_refuses_further_watches_and_serves_the_others() {
    let mut etcd = Etcd::new();
    let key = "k".repeat(1_000);
    let mut stream = etcd.watch(watch_of(&key, "", 0));
    for _ in 1..70 {
        etcd.add_watch(&mut stream, watch_of(&key, "", 0));
    }
    let transcript = etcd.transcript(&mut stream);
    assert_eq!(transcript[69], "refused: this stream has no room for another watch");
    let created = transcript.iter().filter(|line| line.ends_with("created")).count();
    assert!(created > 50, "{created}");
    etcd.put(&key, "");
    assert_eq!(etcd.transcript(&mut stream).len(), created);
}

#[test]
fn a_stream_serves_a_thousand_watches_within_the_limits() {
    let mut etcd = Etcd::new();
    let mut stream = etcd.watch(watch_of("k", "l", 0));
    for _ in 0..1_000 {
        etcd.add_watch(&mut stream, watch_of("k", "l", 0));
    }
    assert_eq!(
        etcd.transcript(&mut stream)[999..],
        ["999: created", "refused: this stream has no room for another watch"]
    );
    etcd.put_many("k", 30, 0);
    assert_eq!(etcd.transcript(&mut stream).len(), 30_000);
}
