//! How a host is configured: its [`settings`], and the files and connections of [`tls`]. The server and the commands of
//! the program both use them.

#![forbid(unsafe_code)]

pub mod settings;
pub mod tls;
