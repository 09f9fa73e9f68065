//! Put, DeleteRange and Range.

use guest_etcd::proto::{
    range_request::{SortOrder, SortTarget},
    *,
};

use crate::client::*;

/// The keys differ in each order: by key a, b, c; by creation b, c, a; by change c, a, b; by value a, c, b.
fn three_keys() -> Etcd {
    let mut etcd = Etcd::new();
    etcd.put("b", "old");
    etcd.put("c", "2");
    etcd.put("a", "1");
    etcd.put("b", "3");
    etcd
}

#[test]
fn a_key_counts_its_versions_until_it_is_deleted() {
    let mut etcd = Etcd::new();
    let numbers = |etcd: &Etcd| {
        let found = etcd.range(&range("a", "")).unwrap().kvs.remove(0);
        [found.create_revision, found.mod_revision, found.version]
    };
    etcd.put("a", "1");
    etcd.put("a", "2");
    assert_eq!(numbers(&etcd), [2, 3, 2]);
    etcd.delete("a", "");
    etcd.put("a", "3");
    assert_eq!(numbers(&etcd), [5, 5, 1]);
}

#[test]
fn a_deletion_of_nothing_takes_no_revision() {
    let mut etcd = three_keys();
    assert_eq!(etcd.delete("x", "z"), 5);
    let response = etcd.delete_range(&DeleteRangeRequest { prev_kv: true, ..deletion("b", "\0") });
    assert_eq!(response.header.unwrap().revision, 6);
    assert_eq!(response.deleted, 2);
    assert_eq!(pairs(&response.prev_kvs), ["b=3", "c=2"]);
}

#[test]
fn a_range_reads_any_earlier_revision() {
    let mut etcd = three_keys();
    etcd.delete("a", "c");
    assert_eq!(etcd.contents_at(1), [""; 0]);
    assert_eq!(etcd.contents_at(3), ["b=old", "c=2"]);
    assert_eq!(etcd.contents_at(5), ["a=1", "b=3", "c=2"]);
    assert_eq!(etcd.contents_at(6), ["c=2"]);
    assert_eq!(etcd.range(&RangeRequest { revision: 7, ..all_keys() }).unwrap_err().message, FUTURE);
}

#[test]
fn a_range_is_sorted_before_it_is_limited() {
    let etcd = three_keys();
    let first_two = |target: SortTarget, order: SortOrder| {
        let request = RangeRequest { sort_target: target.into(), sort_order: order.into(), limit: 2, ..all_keys() };
        pairs(&etcd.range(&request).unwrap().kvs)
    };
    assert_eq!(first_two(SortTarget::Key, SortOrder::Descend), ["c=2", "b=3"]);
    assert_eq!(first_two(SortTarget::Create, SortOrder::None), ["b=3", "c=2"]);
    assert_eq!(first_two(SortTarget::Mod, SortOrder::Ascend), ["c=2", "a=1"]);
    assert_eq!(first_two(SortTarget::Version, SortOrder::Descend), ["b=3", "a=1"]);
    assert_eq!(first_two(SortTarget::Value, SortOrder::Descend), ["b=3", "c=2"]);
}

#[test]
fn the_count_ignores_the_limit_and_the_bounds_on_revisions() {
    let etcd = three_keys();
    let response = etcd.range(&RangeRequest { limit: 1, min_mod_revision: 4, keys_only: true, ..all_keys() }).unwrap();
    assert_eq!(pairs(&response.kvs), ["a="]);
    assert_eq!((response.count, response.more), (3, true));
    let response = etcd.range(&RangeRequest { limit: 2, max_create_revision: 3, ..all_keys() }).unwrap();
    assert_eq!((response.kvs.len(), response.more), (2, false));
    let response = etcd.range(&RangeRequest { count_only: true, ..range("b", "\0") }).unwrap();
    assert_eq!((response.count, response.kvs.len()), (2, 0));
}

#[test]
fn a_put_can_keep_the_value_or_the_lease_of_an_existing_key() {
    let mut etcd = Etcd::new();
    let lease = etcd.grant(60);
    let keep_value = PutRequest { ignore_value: true, lease, ..put("a", "") };
    assert_eq!(etcd.try_put(&keep_value).unwrap_err().message, "etcdserver: key not found");
    etcd.put("a", "1");
    etcd.try_put(&keep_value).unwrap();
    let response = etcd.try_put(&PutRequest { ignore_lease: true, prev_kv: true, ..put("a", "2") }).unwrap();
    assert_eq!(response.prev_kv.unwrap().value, b"1");
    assert_eq!(etcd.time_to_live(lease).keys, [b"a"]);
}

#[test]
fn an_empty_or_very_long_key_is_refused() {
    let mut etcd = Etcd::new();
    assert_eq!(etcd.try_put(&put("", "1")).unwrap_err().message, "etcdserver: key is not provided");
    assert_eq!(etcd.try_put(&put(&"k".repeat(1_901), "")).unwrap_err().message, "a key may have at most 1900 bytes");
    assert_eq!(etcd.put(&"k".repeat(1_900), ""), 2);
}

#[test]
fn one_long_value_does_not_make_a_large_range_too_expensive() {
    let mut etcd = Etcd::new();
    etcd.put("long", &"v".repeat(1_000_000));
    etcd.put_many("short/", 5_000, 0);
    assert_eq!(etcd.contents().len(), 5_001);
}
