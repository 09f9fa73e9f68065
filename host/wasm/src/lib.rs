//! Guests: runs WebAssembly components that compute the same on every replica, and call SQL.
//!
//! A module arrives as bytes. The [`Compiler`] checks it ([`Compiler::inspect`]), compiles it, and returns a
//! [`PreparedModule`] module. From that the caller creates a [`Guest`], an instance with its own memory, lends it a
//! database, and asks it to apply a write or to answer a read ([`Guest::ask`]). A call is limited in fuel
//! (instructions, not time), memory and bytes. It ends with a reply, with a rejection, which is a result like a reply,
//! or with a fault of this host.
//!
//! ```text
//! let compiler = Compiler::new(CompilerOptions::new(folder))?;
//! let prepared = compiler.prepare(&digest, || bytes)??;
//! let mut guest = compiler.fresh(&prepared, limits, label)?;
//! let (database, answer) = guest.ask(database, context, &Ask::Query { method, payload, caller });
//! compiler.give_back(guest);
//! ```
//!
//! This crate uses `telegraft-sqlite` for the SQL that a guest calls, and knows nothing about logs, entries or
//! activations. Start reading at `engine`, which makes Wasm deterministic, then `instance`. Each module uses only
//! modules above it:
//!
//! | module | what it is |
//! |---|---|
//! | `bindings` | generated from the contract, `wit/machine.wit`; its versions |
//! | `slots`, `limits` | the number of instances for reads, and the capacity for kept ones; the limits of an instance |
//! | `stack` | the stack of a failed call, with the author's files and lines |
//! | `costs` | the fuel and the time of the newest calls, for the host's monitoring |
//! | `engine` | every setting of Wasmtime, each with its reason |
//! | `checks` | the reads that writes name as their checks |
//! | `inspect`, `traps` | the checks before a module runs; the ends of calls |
//! | `watch`, `lines` | the lines and the slow calls of guests, for the host's monitoring; what one call logs |
//! | `budgeted` | the memory of the lists that a guest passes to an import |
//! | `any_type`, `allocator` | the type of imports that only fail; the stack limit of a guest's allocator, within an import |
//! | `clock`, `random`, `printing`, `handles` | the data behind WASI |
//! | `tokens` | secret tokens, and the entropy that a module with them sees |
//! | `outgoing` | which calls of HTTP servers and other machines a module may make |
//! | `state`, `imports`, `outputs` | the data of an instance; the functions that it may call |
//! | `grace` | the time after the end of a call in which an interpreter can log where it was |
//! | `wasi` | a deterministic WASI 0.2 |
//! | `pages`, `restore` | the written pages of a memory; making a used instance fresh again |
//! | `prepared`, `instance` | a module ready to be instantiated; an instance, and the calls into it |
//! | `spares` | the restored instances that wait for a call |
//! | `compiler` | compiling in a process of its own, and the cache of compiled modules |

#![deny(unsafe_code)]
#![warn(missing_docs)]
#![allow(rustdoc::private_intra_doc_links)]

mod allocator;
mod any_type;
mod bindings;
mod budgeted;
mod clock;
mod compiler;
mod costs;
mod engine;
mod grace;
mod handles;
mod imports;
mod inspect;
mod instance;
mod limits;
mod lines;
mod method_options;
pub mod outgoing;
mod outputs;
mod pages;
mod prepared;
mod printing;
mod random;
mod replies;
mod restore;
mod slots;
mod spares;
mod stack;
mod state;
mod tokens;
mod traps;
mod wasi;
mod watch;

pub use bindings::Contract;
pub use compiler::{
    Compiler, CompilerOptions, CompilerProcess, SHARED_VARIABLE, check_complexity, compile_for_parent,
    shared_modules_folder,
};
pub use costs::{GuestCallCost, with_call_costs};
pub use engine::{CompilerError, PROCESSOR, PROPOSALS, SETTINGS, WASMTIME};
pub use inspect::{
    BadModule, Description, Inspection, Method, Service, StreamFields, check_preamble, decode_descriptors,
    decode_service, label,
};
pub use instance::{Context, Cost, Guest, GuestRequest, describe};
pub use limits::InstanceLimits;
pub use lines::log_overflow;
pub use prepared::PreparedModule;
pub use replies::AwaitedRead;
pub use slots::SlotGuard;
pub use watch::{GuestActivity, Line, SlowCall, watch};
