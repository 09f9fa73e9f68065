//! Tests for modules: a cluster in one process, drawn from one seed, that loses leaders, links and replies for you.
//!
//! The hosts are real: Telegraft's consensus core, node loop, Wasm engine and SQLite. Network, disks, clocks and
//! randomness are simulated, and drawn from a seed: the same seed gives the same events, a hundred seeds give a hundred
//! different runs, many per second. After each run the replicas must be equal and every write applied once, whatever
//! the module is.
//!
//! There are two ways to write a test. As a file, for `telegraft module test FILE --scenario S` and [`Scenario`]; or in
//! Rust, with a [`Cluster`] in a `#[test]`.
//!
//! # A scenario's file
//!
//! TOML: steps in order; each is a call, a read, an event, or several of these at the same time. The expectations must
//! hold with every seed.
//!
//! ```toml
//! hosts = 3                          # 1 to 9; 3 is usual
//! reuse = false                      # activate with one instance for many entries
//!
//! [modules]                          # to upgrade to, in the same folder as this file
//! v2 = "poll-v2.wasm"
//!
//! [chaos]                            # random events while a call is in progress; an empty section: the usual rates
//! kill = 0.05
//! lose-replies = 0.2
//!
//! [[step]]
//! call = "CreatePoll"                # or its full name, poll.v1.Polls/CreatePoll; a read is linearizable
//! request = { question = "tea?", options = ["yes", "no"] }
//! expect = { }                       # fields that the reply must have; it may have more
//! save = { poll = "pollId" }         # a path may lead into lists, as in "options.0.text"
//!
//! [[step]]
//! event = "kill-leader"
//! lasting = "1s"
//!
//! [[step]]
//! call = "Vote"
//! request = { pollId = "$poll", option = 0, voter = "{{client}}-{{round}}" }
//! expect_error = { code = "NOT_FOUND", message = "no poll" }
//!
//! [[step]]
//! parallel = [
//!   { call = "Vote", request = { pollId = "$poll", voter = "{{client}}" }, clients = 5, times = 10 },
//!   { event = "upgrade", module = "v2", after = "100ms" },
//!   { clients = 2, steps = [{ read = "GetPoll", request = { pollId = "$poll" } }, { event = "wait", lasting = "10ms" }] },
//! ]
//!
//! [[step]]
//! read = "GetPoll"
//! request = '{"pollId": "$poll"}'    # JSON text is accepted too
//! consistency = "local"              # the state of any host, or of host = 2: it must eventually be as expected
//! expect = { votes = 50 }
//! live = true                        # also as a live read, which must equal a fresh one after every entry
//! ```
//!
//! - **Requests and replies** are protobuf JSON, by the descriptors that the module contains. 64-bit integers are
//!   strings there; a number in `expect` means the same.
//! - **Variables**: `save` takes them from a reply by a path. `"$poll"` alone is the value, `{{poll}}` is inserted into
//!   a text, `$$` is a dollar sign. `{{client}}` and `{{round}}` count from 1 within `parallel`; `{{seed}}` is the
//!   seed.
//! - **Refusals**: `expect_error` requires one, by its code and a part of its message; `may_fail = ["ABORTED"]` allows
//!   some. Without either, a refusal fails the test.
//! - **Callers**: a call or a read is anonymous, unless it has `caller = "ada"` (with a token, without roles) or
//!   `caller = { principal = "user-{{client}}", kind = "certificate", roles = ["admin"], claims = { team = "a" } }`.
//!   The module gets exactly this caller: the simulated hosts check no roles themselves.
//! - **Retries** are automatic: every write carries a session and is sent again, whichever host leads, until it is
//!   answered, for 60 simulated seconds.
//! - **Events**: `kill-leader`, `kill`, `restart`, `lose-power`, `pause` (with `host` and `lasting`), `partition`
//!   (`host` or a list of them, separated from the others; `lasting`, or until `heal`), `bad-network`, `lose-replies`,
//!   `duplicate-replies` (with `percent`, `lasting`), `heal` (all faults end and all hosts run), `snapshot` (the log is
//!   dropped up to it), `transfer-leader` (`to`), `upgrade` (`module`, and `expect_error` if it must be refused),
//!   `wait` (`lasting`). A `host` is `"leader"`, `"follower"`, a number, or for kills, restarts and snapshots `"all"`.
//!
//! # Streams and alarms
//!
//! ```toml
//! [[step]]
//! subscribe = "Subscribe"            # a streaming method; also takes caller and expect_error
//! as = "ada"                         # the stream's name; without it, the method's
//! request = { userId = "$ada" }
//!
//! [[step]]
//! event = "advance-time"
//! by = "2h"
//!
//! [[step]]
//! receive = "ada"                    # also takes save, with paths like "0.position", and expect_error
//! expect = [{ reminder = { text = "tea" } }]
//! ```
//!
//! - **A stream** begins after all writes that have been answered. Its subscriber often loses it, and resumes at any
//!   host.
//! - **`receive`** waits for the messages of everything that is committed, and up to 20 simulated seconds for as many
//!   as it expects. Those since the last `receive` must be exactly the expected ones, in their order; `[]` expects
//!   none. Without `expect` they are dropped.
//! - **`advance-time`** sets all clocks forward, from one alarm to the next, and ends when all alarms up to its end
//!   have fired. It needs a majority of the hosts for that. Alarms also fire while other steps let simulated time pass.
//!
//! # Calls that stay open
//!
//! ```toml
//! [[step]]
//! call = "KeepAlive"                 # a call that may wait, or a stream that is not a subscription
//! as = "lease"
//!
//! [[step]]
//! send = "lease"                     # only if the method streams its requests
//! request = { lock = "a", owner = "ada" }
//! end = true                         # the client's last message
//!
//! [[step]]
//! receive = "lease"                  # the reply of a unary call is its only message
//! expect = [{}]
//! end = true                         # the call must have ended; with false, it must still be open
//! ```
//!
//! # Several machines, and their calls
//!
//! ```toml
//! machine = "shop"                   # the name of the module's machine; "main" is usual
//! settings = { price = 4500 }
//! files.logo = { content = "abc" }   # an upload with the id "logo"; also takes name, type, size and uploader
//!
//! [machines.loyalty]                 # another machine on the same hosts; also takes settings, files and roles
//! module = "loyalty.wasm"
//!
//! [[server]]
//! url = "https://pay.example/*"
//! answers = [{ status = 503 }, "broken", { status = 201, json = { id = "c1" } }]
//!
//! [[step]]
//! event = "settle"                   # until all calls have their results
//!
//! [[step]]
//! requests = "https://pay.example/charges"
//! expect = [{ json = { cents = 4500 } }]
//! ```
//!
//! docs/modules/testing.md has all keys. Each machine is a Raft group of its own, and each of its leaders sends its
//! calls with the [`Sender`](telegraft_machine::Sender) of a real host. A [`Cluster`] without a file has one machine,
//! whose calls stay pending.
//!
//! # In Rust
//!
//! ```
//! use telegraft_scenario::{Module, Scenario};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let module = Module::new(telegraft_modules::KV)?;
//! let text = r#"
//!     [chaos]
//!     [[step]]
//!     call = "Put"
//!     request = { key = "a", value = "b25l" }
//!     expect = { version = 1 }
//! "#;
//! let scenario = Scenario::from_text("kv.toml", text, &module, &|file| Err(format!("no {file} here")))?;
//! let report = scenario.run(0..5)?;
//! assert_eq!(report.passed, 5);
//! # Ok(())
//! # }
//! ```
//!
//! [`Scenario::from_file`] reads a file; [`Cluster`] has an example of a test without one.
//!
//! # Where to look
//!
//! | file | owns |
//! |---|---|
//! | `file.rs`, `file/`, `caller.rs`, `scenario.rs` | a scenario's file, and the scenario read from it |
//! | `play.rs`, `seeds.rs`, `step_failure.rs` | one seed; many; why one has failed |
//! | `cluster.rs`, `client.rs`, `requests.rs`, `event.rs`, `inject.rs` | the cluster, its clients and their requests, and what happens to it |
//! | `machine.rs` | one machine of the cluster |
//! | `outgoing.rs`, `sending.rs` | the modules' calls that are under way; how they travel |
//! | `servers.rs`, `pending.rs` | HTTP servers; what steps see of calls, and their answers by hand |
//! | `streams.rs`, `time.rs` | subscriptions; letting time pass for alarms and calls |
//! | `open_call.rs`, `background.rs` | a call or a stream that stays open; how these run beside the steps |
//! | `check.rs` | what must hold for every module |
//! | `invariants.rs`, `unnoticed.rs` | a scenario's SQL invariants; failures that no step sees |
//! | `service.rs`, `matching.rs`, `comparison.rs`, `template.rs` | JSON and protobuf; expectations; variables |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod background;
mod caller;
mod check;
mod client;
mod cluster;
mod comparison;
mod event;
mod failure;
mod file;
mod inject;
mod invariants;
mod machine;
mod matching;
mod open_call;
mod outgoing;
mod pending;
mod play;
mod requests;
mod scenario;
mod seeds;
mod sending;
mod servers;
mod service;
mod step_failure;
mod streams;
mod tally;
mod template;
mod time;
mod unnoticed;

pub use client::Stream;
pub use cluster::{Call, Cluster, Setup};
pub use event::{Chaos, Event, Host, RESTART};
pub use failure::{Failure, code_name};
pub use play::SeedResult;
pub use scenario::{Mistake, Scenario};
pub use seeds::{FailedSeed, Report, RunError, SeedRun, quiet_panics};
pub use service::{Module, keep_compiled_in};
pub use step_failure::StepFailure;
pub use tally::Tally;
pub use telegraft_ports::{Code, Rejection};
// Users' tests may have these names from the release 0.5.0.
#[doc(hidden)]
pub use {
    play::SeedResult as Played,
    seeds::{FailedSeed as Failed, RunError as NotPassed, SeedRun as Seeds},
    step_failure::StepFailure as Wrong,
};
