//! Txn.

use guest_etcd::proto::{
    compare::{Operand, Operator, Target},
    response_op::Response,
    *,
};
use telegraft_guest::prost::Message as _;

use crate::client::*;

fn nested_op(request: &TxnRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestTxn(request.encode_to_vec())) }
}

fn delete_op(key: &str, range_end: &str) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestDeleteRange(deletion(key, range_end))) }
}

fn holds(etcd: &mut Etcd, comparison: Compare) -> bool {
    etcd.txn(&TxnRequest { compare: vec![comparison], ..TxnRequest::default() }).unwrap().succeeded
}

#[test]
fn all_changes_get_one_revision_and_later_operations_see_them() {
    let mut etcd = Etcd::new();
    etcd.put("a", "1");
    let before = RangeRequest { revision: 2, ..all_keys() };
    let operations = [put_op(put("b", "2")), delete_op("a", ""), range_op(all_keys()), range_op(before)];
    let response = etcd.txn(&unconditional(operations)).unwrap();
    assert_eq!(response.header.unwrap().revision, 3);
    let ranges = response.responses.iter().filter_map(|operation| match &operation.response {
        Some(Response::ResponseRange(range)) => Some(pairs(&range.kvs)),
        _ => None,
    });
    assert_eq!(ranges.collect::<Vec<_>>(), [["b=2"], ["a=1"]]);
}

#[test]
fn a_failed_operation_undoes_the_earlier_ones() {
    let mut etcd = Etcd::new();
    let leased = PutRequest { lease: 7, ..put("b", "2") };
    assert_eq!(etcd.txn(&unconditional([put_op(put("a", "1")), put_op(leased)])).unwrap_err().message, NO_LEASE);
    let own_revision = range_op(RangeRequest { revision: 2, ..all_keys() });
    assert_eq!(etcd.txn(&unconditional([put_op(put("a", "1")), own_revision])).unwrap_err().message, FUTURE);
    assert_eq!(etcd.put("c", "3"), 2);
    assert_eq!(etcd.contents(), ["c=3"]);
}

#[test]
fn a_missing_key_has_zeros_but_no_value() {
    let mut etcd = Etcd::new();
    assert!(holds(&mut etcd, created_at("a", 0)));
    for operator in [Operator::Equal, Operator::NotEqual] {
        let comparison = Compare { target: Target::Value.into(), result: operator.into(), ..created_at("a", 0) };
        assert!(!holds(&mut etcd, Compare { operand: Some(Operand::Value(Vec::new())), ..comparison }));
    }
}

#[test]
fn a_comparison_of_a_range_must_hold_for_each_key() {
    let mut etcd = Etcd::new();
    etcd.put("a", "");
    etcd.put("b", "");
    let created_before =
        |revision| Compare { result: Operator::Less.into(), range_end: "c".into(), ..created_at("a", revision) };
    assert!(holds(&mut etcd, created_before(4)));
    assert!(!holds(&mut etcd, created_before(3)));
}

#[test]
fn a_nested_transaction_compares_the_state_before_the_outer_one() {
    let mut etcd = Etcd::new();
    let inner = TxnRequest {
        compare: vec![created_at("a", 0)],
        success: vec![put_op(put("b", "before"))],
        failure: vec![put_op(put("b", "after"))],
    };
    etcd.txn(&unconditional([put_op(put("a", "1")), nested_op(&inner), put_op(put("c", "3"))])).unwrap();
    assert_eq!(etcd.contents(), ["a=1", "b=before", "c=3"]);
}

#[test]
fn a_transaction_that_could_change_a_key_twice_is_refused() {
    let mut etcd = Etcd::new();
    let put_b = || put_op(put("b", ""));
    let in_untaken_branch = nested_op(&TxnRequest { failure: vec![put_b()], ..TxnRequest::default() });
    for other in [put_b(), delete_op("b", ""), delete_op("a", "c"), delete_op("a", "\0"), in_untaken_branch] {
        for operations in [[put_b(), other.clone()], [other, put_b()]] {
            let failure = etcd.txn(&unconditional(operations)).unwrap_err();
            assert_eq!(failure.message, "etcdserver: duplicate key given in txn request");
        }
    }
    etcd.txn(&unconditional([delete_op("a", "b"), delete_op("a", ""), put_b()])).unwrap();
}

#[test]
fn the_first_wrong_operation_gives_the_error_also_if_it_is_nested() {
    let needless_value = put_op(PutRequest { ignore_value: true, ..put("a", "1") });
    let nested = nested_op(&unconditional([needless_value]));
    let no_key = put_op(put("", "1"));
    let refusal = |success: &[&RequestOp], failure: &[&RequestOp]| {
        let [success, failure] = [success, failure].map(|branch| branch.iter().copied().cloned().collect());
        Etcd::new().txn(&TxnRequest { success, failure, ..TxnRequest::default() }).unwrap_err().message
    };
    assert_eq!(refusal(&[&nested, &no_key], &[]), "etcdserver: value is provided");
    assert_eq!(refusal(&[&nested], &[&no_key]), "etcdserver: value is provided");
    assert_eq!(refusal(&[&no_key, &nested], &[]), "etcdserver: key is not provided");
}

#[test]
fn transactions_can_be_nested_as_deeply_as_in_etcd() {
    let nest = |depth: usize| {
        (1..depth).fold(unconditional([put_op(put("a", "deep"))]), |inner, _| unconditional([nested_op(&inner)]))
    };
    let mut etcd = Etcd::new();
    assert_eq!(etcd.txn(&nest(129)).unwrap_err().message, "etcdserver: too many operations in txn request");
    let mut response = etcd.txn(&nest(128)).unwrap();
    let mut depth = 1;
    while let Some(Response::ResponseTxn(encoded)) = response.responses.remove(0).response {
        response = TxnResponse::decode(encoded.as_slice()).unwrap();
        depth += 1;
    }
    assert_eq!(depth, 128);
    assert_eq!(etcd.contents(), ["a=deep"]);
}
