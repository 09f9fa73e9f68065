//! Compares the indexes of one machine with their tables, and has those that differ rebuilt. The scrubber does that
//! once a day, and [`SuspectChecks`] as soon as a read has failed.
//!
//! Rebuilding the replica would not help: its snapshots and the other replicas may have the same index. So the repair
//! is an entry of the log. All replicas then repair at the same point, and none ever has other results than the others.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use telegraft_ports::{FaultKind, MachineFault};
use telegraft_proto::internal::{Command, RepairIndexes, command::Body};
use telegraft_server_controllers::{Cancellation, Controller, MachineKey, Next, Progress, Scope, Spec};
use telegraft_server_replica::group::{damage::DamageTracker, status::ReplicaStatus};
use tokio::{task::spawn_blocking, time::sleep};

use crate::machines::{Machine, RunningMachines};

/// After each table, the check rests for so many times as long as the table took. It cannot rest within a table,
/// because the write-ahead log grows as long as a read lasts.
const REST_PER_WORK_TIME: u32 = 4;

/// Time without progress after which the check of a suspect counts as hanging. It rests for long after a large table.
const STALL_LIMIT: Duration = Duration::from_hours(2);

/// The controller that checks the machines in which SQLite has called the database malformed during a read, although all
/// pages had their checksums. A replica is rebuilt only if the check finds damaged pages.
pub(super) struct SuspectChecks {
    pub running: Arc<RunningMachines>,
    pub damage: Arc<DamageTracker>,
}

impl Controller for SuspectChecks {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        Spec::new("suspect_checks", Scope::Host)
            .scan_on_change(self.damage.watch_suspects())
            .stall_limit(STALL_LIMIT)
            .cancellation(Cancellation::Never)
    }

    fn keys(&self) -> Vec<MachineKey> {
        self.damage.watch_suspects().borrow().iter().copied().map(MachineKey).collect()
    }

    async fn reconcile(&self, key: &MachineKey, progress: &Progress) -> anyhow::Result<Next> {
        if let Some(machine) = self.running.by_group(key.0) {
            check_indexes(machine, progress).await.context("the indexes cannot be checked")?;
        }
        if let Some(machine) = self.running.by_group(key.0) {
            check_pages(machine, progress).await.context("the pages cannot be checked")?;
        }
        self.damage.remove_suspect(key.0);
        Ok(Next::AtNextScan)
    }
}

/// Checks that the pages of a machine form valid trees, and then rests, because further reads may ask for that again.
async fn check_pages(machine: Arc<Machine>, progress: &Progress) -> anyhow::Result<()> {
    let started_at = Instant::now();
    let progress = progress.clone();
    read_if_running(machine, move |machine| machine.reader.check_pages(&|| should_stop(machine, &progress))).await?;
    sleep(started_at.elapsed() * REST_PER_WORK_TIME).await;
    Ok(())
}

/// Compares all tables of a machine with their indexes, as long as it runs.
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
        let compare =
            move |machine: &Machine| machine.reader.indexes_to_repair(&table, &|| should_stop(machine, &progress));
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

/// Whether a check must end. Also reports its progress.
fn should_stop(machine: &Machine, progress: &Progress) -> bool {
    progress.advance();
    is_stopping(machine)
}

fn is_stopping(machine: &Machine) -> bool {
    machine.host.leading.is_stopping() || machine.group.folder.is_closed()
}

/// Reads from a machine, on a thread that may block. Returns the default if the machine does not run, or if its pages
/// are damaged. That is reported to the replica, which repairs it.
async fn read_if_running<T: Default + Send + 'static>(
    machine: Arc<Machine>,
    read: impl FnOnce(&Machine) -> Result<T, MachineFault> + Send + 'static,
) -> anyhow::Result<T> {
    if machine.group.status.current() != ReplicaStatus::Runs {
        return Ok(T::default());
    }
    let reading = spawn_blocking(move || match machine.group.folder.run(|| read(&machine)) {
        Err(fault) if fault.kind == FaultKind::Damaged => {
            machine.group.report_damage(&fault);
            Ok(T::default())
        }
        Err(_) if is_stopping(&machine) => Ok(T::default()),
        result => result,
    });
    Ok(reading.await??)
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
