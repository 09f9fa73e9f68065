//! Faults, which stop the host. Owns their kinds, and how tasks are started so that none of them ends
//! unnoticed.

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use telegraft_ports::{LogFault, MachineFault};
use tokio::{sync::mpsc, task::AbortHandle};

/// Why the host cannot keep running.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The log has failed, and can no longer be trusted.
    #[error(transparent)]
    Log(#[from] LogFault),
    /// The machine has failed.
    #[error(transparent)]
    Machine(#[from] MachineFault),
    /// The node cannot continue.
    #[error(transparent)]
    Node(Box<dyn std::error::Error + Send + Sync>),
    /// The machine left entries unanswered although it has not halted.
    #[error("the machine answered {answered} of {entries} entries")]
    Unanswered {
        /// Number of entries that the machine answered.
        answered: usize,
        /// Number of entries that the machine was given.
        entries: usize,
    },
    /// The system's clock cannot be read, so leases cannot be checked.
    #[error("the system's clock cannot be read")]
    Clock(#[source] nix::Error),
    /// Another process runs as this host. The text says what to do.
    #[error("{0}")]
    Duplicate(String),
    /// The data folder's path leads to another folder than at the start. The text says what to do.
    #[error("{0}")]
    Displaced(String),
    /// The server of the named port has ended with an error.
    #[error("the {0} port cannot serve")]
    Port(&'static str, #[source] anyhow::Error),
    /// A thread or a task panicked, which is a bug in Telegraft.
    #[error("the {0} panicked: this is a bug in Telegraft; please report it, with the trace above")]
    Panic(String),
}

/// The channel that receives faults. The first one stops the host.
pub type Faults = mpsc::UnboundedSender<Fault>;

/// Starts a task that the host cannot serve without. If it panics, the host stops. The task runs until it is aborted or the host stops.
#[expect(clippy::disallowed_methods, reason = "this is the supervision")]
pub fn spawn_task(name: &'static str, faults: Faults, body: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
    // An async block would have room for `body` twice, and each group has several tasks.
    let task = tokio::spawn(AssertUnwindSafe(body).catch_unwind().map(move |ended| {
        if ended.is_err() {
            let _ = faults.send(Fault::Panic(format!("{name} task")));
        }
    }));
    task.abort_handle()
}
