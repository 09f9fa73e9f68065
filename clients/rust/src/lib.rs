//! Calls the modules of a Telegraft cluster. A [`Client`] retries on other hosts until a call is answered, has each
//! write applied once, sends writes to the leader, and reads its own writes. Its subscriptions and live reads resume at
//! another host.
//!
//! `telegraft module client --language rust` generates typed stubs on top of it. The README has an example, and
//! `docs/clients/libraries.md` has the rules, which the libraries for Python and TypeScript follow too.

#![forbid(unsafe_code)]
#![warn(missing_docs)]
#![allow(clippy::result_large_err, reason = "a failed call costs far more than copying its error")]

mod arrival;
mod client;
mod error;
mod host;
mod host_choice;
mod leaders;
mod live;
mod lock;
mod log_position;
mod reachability;
mod route;
mod stream;
mod subscription;
mod token;
mod uplink;

pub use client::{Client, Options, WriteId};
pub use error::{Applied, Error, OptionsError};
pub use live::{Live, LiveReads};
// Generated stubs use these, so that a program needs no other dependency for them.
pub use prost;
pub use prost_types;
pub use subscription::{Step, Subscription, Topics, Update, WithState};
pub use telegraft_proto::v1::{CallReply, Consistency, Event, RowChange, WatchEvents};
pub use tonic::{
    Code,
    transport::{Certificate, Channel, ClientTlsConfig, Identity},
};
