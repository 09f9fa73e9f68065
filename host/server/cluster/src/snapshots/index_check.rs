//! Compares the indexes of one machine with their tables, and has those that differ rebuilt.
//!
//! Rebuilding the replica would not help: its snapshots and the other replicas may have the same index. So the repair
//! is an entry of the log. All replicas then repair at the same point, and none ever has other results than the others.

use std::{sync::Arc, time::Instant};

use anyhow::Context as _;
use telegraft_ports::{FaultKind, MachineFault};
use telegraft_proto::internal::{Command, RepairIndexes, command::Body};
use telegraft_server_controllers::Progress;
use telegraft_server_replica::group::status::ReplicaStatus;
use tokio::{task::spawn_blocking, time::sleep};

use crate::machines::Machine;

/// After each table, the check rests for so many times as long as the table took. It cannot rest within a table,
/// because the write-ahead log grows as long as a read lasts.
const REST_PER_WORK_TIME: u32 = 4;

/// Checks all tables of a machine, as long as it runs.
///
/// # Errors
///
/// Fails if the check cannot be made, or the repair is not applied.
pub(super) async fn check_indexes(machine: Arc<Machine>, progress: &Progress) -> anyhow::Result<()> {
    // Between two tables only a weak reference is held, so that a long check does not keep a stopped machine alive.
    let running = Arc::downgrade(&machine);
    let tables = read_if_running(machine, |machine| machine.reader.indexed_tables()).await?;
    for table in tables {
        let Some(machine) = running.upgrade() else { break };
        let started_at = Instant::now();
        let progress = progress.clone();
        let compare = move |machine: &Machine| {
            let should_stop = || {
                progress.advance();
                is_stopping(machine)
            };
            machine.reader.indexes_to_repair(&table, &should_stop)
        };
        let indexes = read_if_running(machine.clone(), compare).await?;
        if !indexes.is_empty() {
            // The entry repairs all tables.
            return Box::pin(request_repair(&machine, &indexes)).await;
        }
        drop(machine);
        sleep(started_at.elapsed() * REST_PER_WORK_TIME).await;
    }
    Ok(())
}

fn is_stopping(machine: &Machine) -> bool {
    machine.host.leading.is_stopping() || machine.group.folder.is_closed()
}

/// Reads names from a machine, on a thread that may block. Returns none if the machine does not run, or if its pages are
/// damaged. That is reported to the replica, which repairs it.
async fn read_if_running(
    machine: Arc<Machine>,
    read: impl FnOnce(&Machine) -> Result<Vec<String>, MachineFault> + Send + 'static,
) -> anyhow::Result<Vec<String>> {
    if machine.group.status.current() != ReplicaStatus::Runs {
        return Ok(Vec::new());
    }
    let names = spawn_blocking(move || match machine.group.folder.run(|| read(&machine)) {
        Err(fault) if fault.kind == FaultKind::Damaged => {
            machine.group.report_damage(&fault);
            Ok(Vec::new())
        }
        Err(_) if is_stopping(&machine) => Ok(Vec::new()),
        names => names,
    });
    Ok(names.await??)
}

async fn request_repair(machine: &Machine, indexes: &[String]) -> anyhow::Result<()> {
    tracing::error!(
        group = machine.group.id,
        ?indexes,
        "indexes differ from their tables, and are rebuilt; see docs/operating/repair/indexes.md"
    );
    let command = Command { body: Some(Body::RepairIndexes(RepairIndexes {})), ..Command::default() };
    let writes = &machine.writes;
    writes.submit(command, writes.deadline(None)).await.context("the repair of indexes was not confirmed")?;
    Ok(())
}
