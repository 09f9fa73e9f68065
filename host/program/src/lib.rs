//! The `telegraft` program. [`cli`] has its commands, one of which runs a host (the crate `telegraft`), and [`mod@bench`] the load
//! generator. Start reading at [`cli::run`].

#![deny(unsafe_code)]

pub mod bench;
pub mod cli;
