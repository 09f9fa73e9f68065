//! The failures that etcd's clients recognize. They compare the code and the whole text, so neither may change.

use telegraft_guest::Failure;

/// Refuses an empty key.
pub(crate) fn require_key(key: &[u8]) -> Result<(), Failure> {
    if key.is_empty() {
        return Err(Failure::invalid_argument("etcdserver: key is not provided"));
    }
    Ok(())
}

pub(crate) fn key_not_found() -> Failure {
    Failure::invalid_argument("etcdserver: key not found")
}

pub(crate) fn value_provided() -> Failure {
    Failure::invalid_argument("etcdserver: value is provided")
}

pub(crate) fn lease_provided() -> Failure {
    Failure::invalid_argument("etcdserver: lease is provided")
}

pub(crate) fn invalid_sort_option() -> Failure {
    Failure::invalid_argument("etcdserver: invalid sort option")
}

pub(crate) fn too_many_operations() -> Failure {
    Failure::invalid_argument("etcdserver: too many operations in txn request")
}

pub(crate) fn duplicate_key() -> Failure {
    Failure::invalid_argument("etcdserver: duplicate key given in txn request")
}

pub(crate) fn compacted_revision() -> Failure {
    Failure::out_of_range("etcdserver: mvcc: required revision has been compacted")
}

pub(crate) fn future_revision() -> Failure {
    Failure::out_of_range("etcdserver: mvcc: required revision is a future revision")
}

pub(crate) fn lease_not_found() -> Failure {
    Failure::not_found("etcdserver: requested lease not found")
}

pub(crate) fn lease_exists() -> Failure {
    Failure::failed_precondition("etcdserver: lease already exists")
}

pub(crate) fn ttl_too_large() -> Failure {
    Failure::out_of_range("etcdserver: too large lease TTL")
}
