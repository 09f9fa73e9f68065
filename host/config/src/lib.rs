//! How a host is configured: its [`settings`], the files and connections of [`tls`], and the credentials of a cluster
//! with [`managed`] certificates. The server and the commands of the program both use them.

#![forbid(unsafe_code)]

pub mod managed;
pub mod settings;
pub mod tls;
