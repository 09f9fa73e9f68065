//! The SDK for modules written in Rust.
#![doc = include_str!("../README.md")]
#![deny(unsafe_code)]

// The generated code uses this crate's external name, both in this crate and in modules.
extern crate self as telegraft_guest;

mod alarms;
mod backfills;
pub mod bindings;
mod call;
mod caller;
mod calls;
mod cancellation;
mod collections;
mod context;
mod continuity;
mod dispatch;
mod events;
mod failure;
mod files;
mod first;
#[cfg(any(test, all(target_family = "wasm", feature = "arena")))]
mod heap;
mod http;
mod log;
mod migration_records;
mod migrations;
mod module;
#[cfg(feature = "sqlite")]
mod network;
mod output;
mod page;
mod params;
mod parts;
mod random;
mod replies;
mod rows;
mod service;
#[cfg(feature = "sqlite")]
mod sqlite;
mod store;
mod streams;
#[cfg(telegraft_build)]
mod system;
#[cfg(feature = "sqlite")]
mod testing;
mod tokens;

pub use alarms::{Alarm, ON_ALARM};
pub use backfills::{Backfill, BackfillStep};
pub use bindings::telegraft::machine::{
    files::File,
    store::{Error as StoreError, ValueParam as Param, ValueResult as Value},
    types::{Caller, CallerKind, Context, Failure, FailureCode},
};
pub use call::{Command, Query};
#[doc(hidden)]
pub use calls::CallResult;
pub use calls::{Answer, CallError, Code, Encoded, Handle, Handler, Method, ON_RESULT, Question};
pub use collections::{HashMap, HashSet};
pub use context::{Ids, parse_id};
#[doc(hidden)]
pub use dispatch::name_handler;
pub use dispatch::{answer, unknown_method};
pub use events::{Selection, Stream};
pub use http::{Header, HttpRequest, HttpResponse, Retry};
pub use log::{Level, log};
pub use migrations::{Migration, Step, continue_backfills, downgrade, migrate};
#[doc(hidden)]
pub use migrations::{has_backfills, schema_of};
#[cfg(target_family = "wasm")]
pub use module::Component;
pub use module::{Downgrade, Module};
#[cfg(feature = "sqlite")]
pub use network::TestNetwork;
pub use page::{Cursor, Page, page_limit};
#[doc(hidden)]
pub use params::collect_params;
pub use params::{OutOfRange, Params, ToParam};
pub use parts::{HttpPart, ServerEvent};
// Reexported for generated code and modules, so that a module depends only on this crate.
pub use prost;
pub use prost_types;
pub use random::Random;
pub use replies::{Read, Status};
pub use rows::{FromRow, FromValue, column};
pub use service::Service;
#[doc(hidden)]
pub use service::{check_label, check_services};
#[cfg(feature = "sqlite")]
pub use sqlite::{MemoryStore, outputs::Callee};
pub use store::{Rows, Store};
#[doc(hidden)]
pub use streams::StreamStep;
pub use streams::{ON_STREAM, Responder, StreamingMethod};
#[cfg(feature = "sqlite")]
pub use testing::{Event, FailedHandler, PendingAlarm, PendingCall, StartedCall, Subscriber, TestMachine, TestStream};
pub use uuid::Uuid;
