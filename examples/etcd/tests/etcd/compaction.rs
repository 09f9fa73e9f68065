//! Compact, and what it does to ranges and watches.

use guest_etcd::proto::*;
use telegraft_guest::params;

use crate::client::*;

fn count_rows(etcd: &Etcd, table: &str) -> i64 {
    let sql = format!("SELECT count(*) FROM {table}");
    etcd.machine.read(|query| query.query_value(&sql, params![])).unwrap().unwrap()
}

#[test]
fn a_compaction_refuses_only_older_revisions() {
    let mut etcd = Etcd::new();
    etcd.put("a", "1");
    etcd.put("b", "2");
    etcd.put("a", "3");
    assert_eq!(etcd.compact(5).unwrap_err().message, FUTURE);
    etcd.compact(3).unwrap();
    assert_eq!(etcd.compact(3).unwrap_err().message, COMPACTED);
    assert_eq!(etcd.range(&RangeRequest { revision: 2, ..all_keys() }).unwrap_err().message, COMPACTED);
    let mut stream = etcd.watch(watch_of("a", "", 2));
    assert_eq!(etcd.transcript(&mut stream), ["0: created", "0: compacted at 3"]);
    etcd.wait_seconds(PRUNING_SECONDS);
    assert_eq!(etcd.contents_at(3), ["a=1", "b=2"]);
}

/// etcd-io/etcd#18089
#[test]
fn a_watch_from_the_compacted_revision_gets_a_deletion_at_that_revision() {
    let mut etcd = Etcd::new();
    etcd.put("a", "1");
    let deleted_at = etcd.delete("a", "");
    etcd.put("a", "2");
    etcd.compact(deleted_at).unwrap();
    etcd.wait_seconds(PRUNING_SECONDS);
    let mut stream = etcd.watch(WatchCreateRequest { prev_kv: true, ..watch_of("a", "", deleted_at) });
    assert_eq!(etcd.transcript(&mut stream), ["0: created", "0: delete a @3 was 1", "0: put a=2 @4"]);
}

/// k3s-io/kine#408
#[test]
fn pruning_frees_the_rows_of_deleted_keys_and_brings_none_back() {
    let mut etcd = Etcd::new();
    etcd.put_many("gone/", 700, 0);
    etcd.delete("gone/", "gone0");
    let compacted_at = etcd.put("kept", "1");
    etcd.put("kept", "2");
    etcd.compact(compacted_at).unwrap();
    etcd.wait_seconds(PRUNING_SECONDS);
    assert_eq!(etcd.contents(), ["kept=2"]);
    assert_eq!(etcd.contents_at(compacted_at), ["kept=1"]);
    assert_eq!([count_rows(&etcd, "changes"), count_rows(&etcd, "contents")], [2, 2]);
}

/// k3s-io/kine#311
#[test]
fn the_revision_does_not_go_back_to_that_of_the_newest_remaining_key() {
    let mut etcd = Etcd::new();
    etcd.put("old", "1");
    etcd.put("new", "2");
    let deleted_at = etcd.delete("new", "");
    etcd.compact(deleted_at).unwrap();
    etcd.wait_seconds(PRUNING_SECONDS);
    let listed_at = etcd.range(&all_keys()).unwrap().header.unwrap().revision;
    assert_eq!(listed_at, deleted_at);
    let mut stream = etcd.watch(watch_of("old", "", listed_at + 1));
    etcd.put("old", "3");
    assert_eq!(etcd.transcript(&mut stream), ["0: created", "0: put old=3 @5"]);
}

#[test]
fn an_open_watch_gets_the_events_that_a_compaction_has_just_given_up() {
    let mut etcd = Etcd::new();
    let mut stream = etcd.watch(watch_of("a", "", 0));
    etcd.put("a", "1");
    etcd.put("a", "2");
    let newest = etcd.put("b", "3");
    etcd.compact(newest).unwrap();
    assert_eq!(etcd.transcript(&mut stream), ["0: created", "0: put a=1 @2", "0: put a=2 @3"]);
}

#[test]
fn pruning_cancels_a_stalled_watch_but_not_a_quiet_one() {
    let mut etcd = Etcd::new();
    let mut stalled = etcd.watch(watch_of("busy", "", 0));
    let mut quiet = etcd.watch(watch_of("quiet", "", 0));
    etcd.put("busy", "1");
    etcd.put("busy", "2");
    let newest = etcd.put("busy", "3");
    etcd.compact(newest).unwrap();
    assert_eq!(etcd.transcript(&mut quiet), ["0: created"]);
    etcd.wait_seconds(PRUNING_SECONDS);
    etcd.put("quiet", "4");
    assert_eq!(etcd.transcript(&mut stalled), ["0: created", "0: compacted at 4"]);
    assert_eq!(etcd.transcript(&mut quiet), ["0: put quiet=4 @5"]);
}

#[test]
fn frequent_compactions_do_not_postpone_pruning() {
    let mut etcd = Etcd::new();
    for _ in 0..30 {
        let newest = etcd.put("a", "");
        etcd.compact(newest).unwrap();
        etcd.wait_seconds(2);
    }
    assert!(count_rows(&etcd, "changes") < 10);
}
