//! Whole-cluster tests of TLS (docs/operating/tls.md), with certificates from `telegraft certs`.

mod acme;
mod certs;
mod clients;
mod disks;
mod peers;
mod public;
mod renewal;
mod roles;
pub mod site;
