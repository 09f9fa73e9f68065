//! What a machine does about its disk space: it waits when a transaction finds no room, and empties a long write-ahead
//! log (WAL) when it is idle.
//!
//! Waiting is like a crash of this one machine. The open transaction is lost, and the log has its entries. The host
//! opens the machine again when the disk has room, so a lack of space decides no result.

use telegraft_ports::{FaultKind, MachineFault, anchor, chain};
use telegraft_sqlite::{Database, on_large_stack};

use super::{Core, Halt};

/// Size up to which an idle machine keeps its WAL, in bytes. Writes are faster in a file that need not grow.
const IDLE_WAL_BYTES_MAX: u64 = 8 << 20;

/// What a machine asks for beyond its measured need, in bytes, because the log and other machines write meanwhile.
const SLACK_BYTES: u64 = 2 << 20;

impl Core {
    /// Halts the machine after `fault` has found no room, and gives back the space of the transaction that is open on
    /// `database`.
    pub(super) fn wait_for_space(&mut self, fault: &MachineFault, database: Option<Box<Database>>) {
        self.connections.disable_pooling();
        // The states that are not written yet are continued when the machine is opened again.
        *self.keeper().is_retired.lock() = true;
        let undone = database.map_or(Ok(()), |database| on_large_stack(|| undo_and_close(*database)));
        if let Err(error) = undone
            && error.kind != FaultKind::NoSpace
        {
            // The disk has another problem, so the machine does not wait, and `fault` stops the host.
            tracing::error!(error = %chain(&error), "a transaction without disk space cannot be undone");
            self.published.set_needed_bytes(0);
            return;
        }
        tracing::warn!(dir = %self.dir().display(), error = %chain(fault), "the disk has no room for a machine's writes");
        let halt = self.halt_for_space();
        self.halt(halt);
    }

    /// Estimates the free disk space with which the machine can continue, and describes that for the operator.
    fn halt_for_space(&self) -> Halt {
        let options = &self.options;
        let free_bytes = (options.free_bytes)(self.dir()).unwrap_or(0);
        let room = self.keeper().file().room();
        let demand = room.demand();
        let file_bytes = room.file_bytes();
        let mut transaction_bytes = demand.needed_bytes(file_bytes);
        if !demand.is_complete {
            // The transaction was cut off, so its full size is unknown. Each attempt must have clearly more room than
            // the last one, or it would fill the disk again for nothing.
            transaction_bytes += transaction_bytes / 2;
        }
        let mut needed_bytes = options.reserve_bytes + transaction_bytes;
        if free_bytes >= options.writable_bytes {
            // The other machines take writes now, and must still do so when this one's file has grown.
            let growth = demand.database_bytes.saturating_sub(file_bytes);
            needed_bytes = needed_bytes.max(options.writable_bytes + growth);
        }
        needed_bytes += self.keeper().unwritten_bytes(options) + SLACK_BYTES;
        let need = if demand.is_complete { "They need" } else { "The machine tries again with" };
        // Without this figure, an operator would make room in many small steps.
        let rewrite_bytes = options.reserve_bytes + 2 * self.committed().meta.data_bytes + SLACK_BYTES;
        let outlook = if free_bytes >= needed_bytes {
            " That should be enough, so check for a quota, and check the disk of SQLITE_TMPDIR if that is set."
                .to_owned()
        } else if !demand.is_complete && rewrite_bytes > needed_bytes {
            format!(
                " If they rewrite all of the machine's data, they need about {} MiB.",
                rewrite_bytes.div_ceil(1 << 20)
            )
        } else {
            String::new()
        };
        let why = format!(
            "the disk has no room for the entries from {} on. {need} {} MiB of free disk space in {}, and there are {}.{outlook} \
             Nothing is lost: make room, and the machine continues by itself; see docs/operating/repair/full-disk.md",
            self.committed().meta.applied + 1,
            needed_bytes.div_ceil(1 << 20),
            anchor::name_of(self.dir()).display(),
            free_bytes >> 20
        );
        Halt { why, waits_for: None, needed_bytes }
    }

    /// Whether the machine has halted for lack of disk space.
    pub(crate) fn lacks_space(&self) -> bool {
        self.published.needed_bytes() > 0
    }

    /// Whether the WAL is longer than that of an idle machine should be. Cheap.
    pub(crate) fn has_long_wal(&self) -> bool {
        self.options.checkpoint_bytes.is_some() && self.keeper().file().room().wal_file_bytes() > IDLE_WAL_BYTES_MAX
    }

    /// Takes the next step toward an empty WAL, without waiting for the disk or for reads. No transaction may be open.
    pub(crate) fn shrink_wal(&mut self) -> Result<(), MachineFault> {
        let Some(checkpoint_bytes) = self.options.checkpoint_bytes else { return Ok(()) };
        if self.keeper().has_pins() {
            return Ok(());
        }
        self.reopen()?;
        // The view of an idle reader would keep the WAL in use.
        self.connections.begin_writing();
        let is_empty = self.database_mut()?.shrink_wal(checkpoint_bytes)?;
        self.connections.end_writing();
        if is_empty {
            self.open_database.durable = self.committed().meta.applied;
        }
        self.keeper().file().room().measure_wal();
        Ok(())
    }
}

/// Rolls back the open transaction, gives the disk space of its WAL back, and closes the database.
fn undo_and_close(mut database: Database) -> Result<(), MachineFault> {
    database.roll_back()?;
    database.cut_wal()?;
    database.close()
}
