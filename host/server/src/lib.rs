//! A running host: everything between the sockets and the library crates that know neither sockets nor tokio.
//!
//! A host has the replicas of many machines, each in a Raft group of its own. `api` receives and checks a client's call
//! and passes it to `routing`: a write is proposed on this host or forwarded to the leader, a read is answered by a
//! thread that asks the machine. Writes reach the node through a queue of the `replica`, which runs the node and the
//! machine as tasks. The node's messages to other hosts leave through `transport`.
//!
//! The list of hosts and machines is replicated too: it is in the directory, a machine that is built into the host and
//! that all hosts replicate (`telegraft-directory`).
//!
//! There are two kinds of failure. A *refusal* is the answer to one call; it has a typed cause, and only `api` converts
//! it to a gRPC status. A *fault* of the disk, the machine or a thread stops the host.
//!
//! | module | owns |
//! |---|---|
//! | `lifecycle` | the start and the stop of a host; connects all other modules |
//! | `api` | the gRPC services, Connect and gRPC-Web |
//! | `transport` | sockets, TLS of the ports, connections to the other hosts |
//! | `admission` | the bounds against overload |
//! | `access` | who a caller is, and what it may do |
//! | `routing` | writes to the leader and back, reads |
//! | `machines` | machines by name, their creation and their calls; which replicas run here |
//! | `replica` | one Raft group on this host: its state, tasks and threads |
//! | `membership` | the hosts of the cluster, and the members of each group |
//! | `leadership` | transfers of leadership, and the spread of leaders |
//! | `snapshots` | taking and fetching snapshots, compaction of logs |
//! | `backup` | backups at intervals, archives of logs, restores |
//! | `events` | subscriptions, webhooks and alarms |
//! | `outgoing` | sends the calls that modules make of servers and other machines |
//! | `outside` | the HTTP client; destinations, secrets, and the grants of machines |
//! | `modules` | stored modules, their changes, signatures and trials |
//! | `rollouts` | activations and rollbacks for all machines of a prefix |
//! | `telemetry` | metrics, health checks, logs and traces |
//! | `host` | this host's identity, data folder and condition |
//! | `process` | faults, signals, systemd, priorities, crashes |
//! | `refusal` | why a call is not carried out |

#![deny(unsafe_code)]

mod access;
mod admission;
mod api;
mod backup;
mod events;
mod features;
mod host;
mod leadership;
mod lifecycle;
mod machines;
mod membership;
mod modules;
mod outgoing;
mod outside;
mod process;
mod refusal;
mod replica;
mod rollouts;
mod routing;
mod snapshots;
mod telemetry;
mod transport;

pub use self::{
    access::jwt::{Claimed as ClaimedByJwt, Keys as JwtKeys},
    events::webhooks::requests::urls as webhook_urls,
    lifecycle::serve,
    membership::recovery,
    modules::signature,
    telemetry::{recent::RecentLines, stderr::stderr_for_log},
    transport::{listen::Remote, peers::wire},
};
