//! A host: the library crates, connected to sockets, threads and timers. [`server`] runs it, with the [`settings`] that the
//! program (`telegraft-program`) has read. [`tls`], [`location`] and [`signature`] serve the program's commands too.
//! ARCHITECTURE.md has the map of the code.

#![deny(unsafe_code)]

pub mod location;
pub mod server;
pub mod settings;
pub mod signature;
pub mod tls;
