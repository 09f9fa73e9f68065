//! The guest modules of this repository as components, built with this crate. It has no logic: the
//! guests are `guest-chat` and the crates in this folder, and `build.rs` makes components from
//! them.

#![forbid(unsafe_code)]

/// The chat module (`chat.v1.Chat`), a component for the world `telegraft:machine/reversible-state-machine`.
pub const CHAT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/chat.wasm"));

/// The key-value module (`kv.v1.Kv`), a component for the world `telegraft:machine/state-machine`.
pub const KV: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/kv.wasm"));

/// The poll module (`poll.v1.Polls`), a component for the world `telegraft:machine/state-machine`.
pub const POLL: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/poll.wasm"));

/// The bank module (`bank.v1.Bank`), a component for the world `telegraft:machine/state-machine`.
pub const BANK: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/bank.wasm"));

/// The module of `guest/rust/README.md` (`greetings.v1.Greetings`), a component for the world
/// `telegraft:machine/reversible-state-machine`.
pub const GREETINGS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/greetings.wasm"));

/// The module for tests of events and alarms (`beacon.v1.Beacon`), a component for the world
/// `telegraft:machine/state-machine`.
pub const BEACON: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/beacon.wasm"));

/// The module for tests of calls and settings (`teller.v1.Teller`), a component for the world
/// `telegraft:machine/state-machine`.
pub const TELLER: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/teller.wasm"));

/// The module whose read returns its request (`echo.v1.Echo`), a component for the world
/// `telegraft:machine/state-machine`.
pub const ECHO: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/echo.wasm"));

/// The module with locks and jobs (`queue.v1.Queue`), a component for the world `telegraft:machine/full-state-machine`.
pub const QUEUE: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/queue.wasm"));

/// The module that serves etcd's protocol (`etcdserverpb`), a component for the world
/// `telegraft:machine/full-state-machine`.
pub const ETCD: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd.wasm"));

/// The chat module as it was built for version 0.1 of the contract; see `contract-0.1/README.md`.
pub const CHAT_0_1: &[u8] = include_bytes!("../../../tests/modules/contract-0.1/chat.wasm");

/// All modules that can be written as files, with the names of these.
pub const ALL: [(&str, &[u8]); 10] = [
    ("bank.wasm", BANK),
    ("beacon.wasm", BEACON),
    ("chat.wasm", CHAT),
    ("echo.wasm", ECHO),
    ("etcd.wasm", ETCD),
    ("greetings.wasm", GREETINGS),
    ("kv.wasm", KV),
    ("poll.wasm", POLL),
    ("queue.wasm", QUEUE),
    ("teller.wasm", TELLER),
];
