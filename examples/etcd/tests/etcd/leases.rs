//! Leases, and the keys that they hold.

use std::time::Duration;

use guest_etcd::proto::*;

use crate::client::*;

#[test]
fn a_lease_that_is_not_renewed_deletes_its_keys_in_one_revision() {
    let mut etcd = Etcd::new();
    let lease = etcd.grant(10);
    etcd.put_with_lease("b", lease);
    etcd.put_with_lease("a", lease);
    let mut stream = etcd.watch(watch_of("a", "z", 0));
    etcd.wait_seconds(9);
    assert_eq!(etcd.renew(lease), 10);
    etcd.wait_seconds(9);
    assert_eq!(etcd.transcript(&mut stream), ["0: created"]);
    etcd.wait_seconds(2);
    assert_eq!(etcd.transcript(&mut stream), ["0: delete a @4", "0: delete b @4"]);
    assert_eq!(etcd.time_to_live(lease).ttl, -1);
    assert!(etcd.machine.alarms().is_empty());
}

/// etcd-io/etcd#15247 and etcd-io/etcd#12528
#[test]
fn an_outage_ends_no_lease_and_the_ttl_begins_again_after_it() {
    let mut etcd = Etcd::new();
    let healthy = etcd.grant(10);
    let abandoned = etcd.grant(10);
    etcd.put_with_lease("healthy", healthy);
    etcd.put_with_lease("abandoned", abandoned);
    etcd.machine.simulate_outage(Duration::from_secs(60));
    etcd.wait_seconds(8);
    assert_eq!(etcd.contents(), ["abandoned=", "healthy="]);
    assert_eq!(etcd.time_to_live(abandoned).ttl, 1);
    assert_eq!(etcd.renew(healthy), 10);
    etcd.wait_seconds(3);
    assert_eq!(etcd.contents(), ["healthy="]);
}

#[test]
fn renewing_an_unknown_lease_does_not_end_the_stream() {
    let mut etcd = Etcd::new();
    let lease = etcd.grant(10);
    let mut stream = etcd.machine.open_stream(&LeaseService::LEASE_KEEP_ALIVE);
    for id in [7, lease] {
        etcd.machine.send(&mut stream, &LeaseKeepAliveRequest { id });
    }
    let responses = etcd.machine.replies(&mut stream);
    assert_eq!(responses.iter().map(|response| [response.id, response.ttl]).collect::<Vec<_>>(), [[7, 0], [lease, 10]]);
    assert_eq!(stream.outcome(), None);
}

/// etcd-io/etcd#6093
#[test]
fn a_key_belongs_only_to_the_lease_of_its_newest_put() {
    let mut etcd = Etcd::new();
    let first = etcd.grant(60);
    let second = etcd.grant(60);
    for key in ["moved", "detached", "deleted"] {
        etcd.put_with_lease(key, first);
    }
    etcd.put_with_lease("moved", second);
    etcd.put("detached", "");
    etcd.delete("deleted", "");
    let newest = etcd.put("deleted", "again");
    assert_eq!(etcd.revoke(first).unwrap().header.unwrap().revision, newest);
    assert_eq!(etcd.contents(), ["deleted=again", "detached=", "moved="]);
    assert_eq!(etcd.revoke(first).unwrap_err().message, NO_LEASE);
    assert_eq!(etcd.try_put(&PutRequest { lease: first, ..put("late", "") }).unwrap_err().message, NO_LEASE);
    etcd.revoke(second).unwrap();
    assert_eq!(etcd.contents(), ["deleted=again", "detached="]);
}

#[test]
fn a_client_can_choose_any_unused_id() {
    let mut etcd = Etcd::new();
    for id in [i64::MIN, i64::MAX] {
        assert_eq!(etcd.try_grant(id, 5).unwrap().id, id);
        assert_eq!(etcd.try_grant(id, 5).unwrap_err().message, "etcdserver: lease already exists");
    }
    etcd.revoke(i64::MAX).unwrap();
    etcd.try_grant(i64::MAX, 60).unwrap();
    etcd.wait_seconds(6);
    let listed: LeaseLeasesResponse =
        etcd.machine.query("etcdserverpb.Lease/LeaseLeases", &LeaseLeasesRequest {}).unwrap();
    assert_eq!(listed.leases, [LeaseStatus { id: i64::MAX }]);
}

#[test]
fn a_ttl_is_bounded() {
    let mut etcd = Etcd::new();
    assert_eq!(etcd.try_grant(0, -5).unwrap().ttl, 2);
    assert_eq!(etcd.try_grant(0, 9_000_000_000).unwrap().ttl, 9_000_000_000);
    assert_eq!(etcd.try_grant(0, 9_000_000_001).unwrap_err().message, "etcdserver: too large lease TTL");
}

#[test]
fn a_lease_with_very_many_keys_ends_at_once_and_deletes_them_in_parts() {
    let mut etcd = Etcd::new();
    let lease = etcd.grant(60);
    etcd.put_many("many/", 10_100, lease);
    let mut stream = etcd.watch(WatchCreateRequest { prev_kv: true, ..watch_of("many/", "many0", 0) });
    etcd.revoke(lease).unwrap();
    assert_eq!(etcd.renew(lease), 0);
    assert_eq!(etcd.try_put(&PutRequest { lease, ..put("late", "") }).unwrap_err().message, NO_LEASE);
    etcd.wait_seconds(1);
    assert_eq!(etcd.contents(), [""; 0]);
    let event_counts: Vec<_> = etcd.responses(&mut stream).iter().map(|response| response.events.len()).collect();
    assert_eq!(event_counts, [0, 10_000, 100]);
    etcd.try_grant(lease, 60).unwrap();
}
