//! Messages and methods of the services, generated from their .proto files.

#![allow(missing_docs, clippy::enum_variant_names)]

telegraft_guest::include_proto!("etcdserverpb");
