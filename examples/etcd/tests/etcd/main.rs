//! Tests the etcd module natively, without Wasm and without a host.
//!
//! Many of the situations are those of bugs in etcd and in kine. The comment of such a test names the report.

mod client;
mod compaction;
mod keys;
mod leases;
mod locks;
mod membership;
mod transactions;
mod watches;
