//! Locks, as etcd's clients build them: each contender puts a key with its lease, and the oldest key has the lock.

use std::time::Duration;

use guest_etcd::proto::{range_request::SortTarget, *};

use crate::client::*;

struct Contender {
    key: &'static str,
    lease: i64,
    /// The revision that has created the key. It is also the contender's fencing token.
    revision: i64,
}

fn contend(etcd: &mut Etcd, key: &'static str, ttl: i64) -> Contender {
    let lease = etcd.grant(ttl);
    let success = vec![put_op(PutRequest { lease, ..put(key, "") })];
    let response = etcd.txn(&TxnRequest { compare: vec![created_at(key, 0)], success, failure: Vec::new() }).unwrap();
    Contender { key, lease, revision: response.header.unwrap().revision }
}

fn holder(etcd: &Etcd) -> Option<String> {
    let oldest = RangeRequest { sort_target: SortTarget::Create.into(), limit: 1, ..range("lock/", "lock0") };
    etcd.range(&oldest).unwrap().kvs.pop().map(|found| String::from_utf8(found.key).unwrap())
}

/// Writes only if the contender still has its key.
fn write_fenced(etcd: &mut Etcd, contender: &Contender) -> bool {
    let compare = vec![created_at(contender.key, contender.revision)];
    etcd.txn(&TxnRequest { compare, ..unconditional([put_op(put("data", contender.key))]) }).unwrap().succeeded
}

#[test]
fn a_waiter_learns_of_a_release_that_came_before_its_watch() {
    let mut etcd = Etcd::new();
    let first = contend(&mut etcd, "lock/z", 60);
    let second = contend(&mut etcd, "lock/a", 60);
    assert_eq!(holder(&etcd).unwrap(), first.key);
    etcd.revoke(first.lease).unwrap();
    let mut stream = etcd.watch(watch_of(first.key, "", second.revision));
    assert_eq!(etcd.transcript(&mut stream), ["0: created", "0: delete lock/z @4"]);
    assert_eq!(holder(&etcd).unwrap(), second.key);
}

/// etcd-io/etcd#11456 and etcd-io/etcd#9921
#[test]
fn a_waiter_whose_lease_has_ended_does_not_get_the_lock() {
    let mut etcd = Etcd::new();
    contend(&mut etcd, "lock/holder", 20);
    let waiter = contend(&mut etcd, "lock/waiter", 5);
    etcd.wait_seconds(21);
    assert_eq!(holder(&etcd), None);
    assert_eq!(etcd.renew(waiter.lease), 0);
    assert!(!write_fenced(&mut etcd, &waiter));
}

/// etcd-io/etcd#10811
#[test]
fn a_holder_that_was_cut_off_cannot_write_after_the_next_one() {
    let mut etcd = Etcd::new();
    let cut_off = contend(&mut etcd, "lock/cut-off", 5);
    let next = contend(&mut etcd, "lock/next", 60);
    assert!(write_fenced(&mut etcd, &cut_off));
    etcd.wait_seconds(6);
    assert!(write_fenced(&mut etcd, &next));
    assert!(!write_fenced(&mut etcd, &cut_off));
    assert_eq!(etcd.contents(), ["data=lock/next", "lock/next="]);
}

/// etcd-io/etcd#8382
#[test]
fn a_lock_keeps_its_holder_through_repeated_outages() {
    let mut etcd = Etcd::new();
    let first = contend(&mut etcd, "lock/first", 5);
    contend(&mut etcd, "lock/second", 600);
    for _ in 0..3 {
        etcd.machine.simulate_outage(Duration::from_secs(30));
        etcd.wait_seconds(4);
        assert_eq!(holder(&etcd).unwrap(), first.key);
        assert_eq!(etcd.renew(first.lease), 5);
    }
}
