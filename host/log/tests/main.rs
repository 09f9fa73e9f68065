//! Tests of the logs in RocksDB and in memory.

mod conformance;
mod crash;
mod damage;
mod model;
mod store;
mod support;
