//! This host as a member of its cluster: who it is, what it knows of the other hosts, and how it calls them. Knows no
//! replica.
//!
//! | module | owns |
//! |---|---|
//! | `folder` | whose the data folder is, and its lock |
//! | `clock` | this host's clock, compared with the others |
//! | `peers` | what is known of each other host, and the queues and frames of Raft messages |
//! | `host` | `HostState`: settings, the copy of the directory, and the condition that hosts tell each other |
//! | `calling` | connections and calls to the other hosts |

#![deny(unsafe_code)]

pub mod calling;
pub mod clock;
pub mod folder;
pub mod host;
pub mod peers;

use std::sync::Arc;

use telegraft_server_base::telemetry::traces;
use telegraft_server_controllers::Controllers;

use self::{
    calling::round_trips::RoundTripProbes,
    host::{
        condition::{DelayMonitor, DiskProbe},
        memory::MemoryMonitor,
        state::HostState,
        trace_export::TraceExport,
    },
};

/// Starts the controllers by which a host measures itself and its links, and turns traces on if it has a collector.
///
/// # Errors
///
/// Fails if the exporter of traces does not accept its settings.
pub fn start_controllers(host: &Arc<HostState>, controllers: &Controllers) -> anyhow::Result<()> {
    controllers.start(TraceExport(traces::start(&host.settings.telemetry, &host.member.cluster, host.id())?));
    controllers.start(MemoryMonitor::default());
    controllers.start(DiskProbe(host.clone()));
    controllers.start(DelayMonitor::new(host.clone()));
    controllers.start(RoundTripProbes(host.clone()));
    Ok(())
}
