//! Whole-cluster tests of TLS (docs/operating/tls.md), with certificates from `telegraft certs`.

mod certs;
mod clients;
mod peers;
mod renewal;
mod roles;
mod site;
