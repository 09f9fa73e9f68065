//! The `telegraft` program: gRPC services, peer streams, settings, command line, load generator. No other room uses
//! sockets or tokio; ARCHITECTURE.md describes all rooms.

#![deny(unsafe_code)]

pub mod bench;
pub mod cli;
pub mod location;
pub mod server;
pub mod settings;
pub mod signature;
pub mod tls;
