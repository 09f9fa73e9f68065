//! The machines of simulated nodes, and what their disks keep after a power loss. There are two kinds: [`wasm`] is the
//! machine of a real host, on real files; [`plain`] has the same commands in plain memory, for worlds that need many
//! simulated seconds.

use std::path::Path;

use bytes::Bytes;
use telegraft_machine::{EventRange, MachineReader};
use telegraft_ports::{Machine, MachineFault, Outcome};
use telegraft_proto::internal::Caller;
use telegraft_raft::Index;

pub(crate) mod parcel;
pub mod plain;
pub mod wasm;

#[cfg(all(test, feature = "campaigns"))]
mod tests;

/// The machine of a simulated node while its process runs.
pub trait RunningMachine: Machine {
    /// Runs a read on the newest applied state. Returns the outcome with the applied index.
    ///
    /// # Errors
    ///
    /// Fails only if the machine is defective.
    fn query(
        &mut self,
        method: &str,
        payload: &[u8],
        caller: Option<&Caller>,
    ) -> Result<(Index, Outcome), MachineFault>;

    /// The digest of all state that entries determine, with its index. It is equal on all replicas at the same index.
    ///
    /// # Errors
    ///
    /// Fails only if the machine is defective.
    fn state_digest(&mut self) -> Result<(Index, String), MachineFault>;

    /// Takes a snapshot at the applied index that travels inside its message, as data for [`Machine::restore`]. `None`
    /// if it cannot be taken at this moment.
    ///
    /// # Errors
    ///
    /// Fails only if the machine is defective.
    fn pack_snapshot(&mut self) -> Result<Option<Bytes>, MachineFault>;

    /// The digest of the effects of all commands up to an index, which is equal on all replicas. `None` if the machine
    /// has no such digest.
    fn effect_digest(&self) -> Option<(Index, [u8; 32])> {
        None
    }

    /// Reads the machine's events and alarms. `None` if it cannot have any.
    fn reader(&self) -> Option<&MachineReader> {
        None
    }

    /// Takes the events that the machine has passed to its listener since the last call.
    fn take_published_events(&mut self) -> Vec<EventRange> {
        Vec::new()
    }
}

/// The disk of a node's machine, which outlives its processes.
pub trait MachineDisk {
    /// Starts the machine's process with the content of the disk.
    ///
    /// # Errors
    ///
    /// Fails if no machine can start from this content.
    fn open(&mut self) -> Result<Box<dyn RunningMachine>, MachineFault>;

    /// Like [`MachineDisk::open`], but rebuilds damaged data for a log that begins at `first_index`. Also returns
    /// whether it did.
    ///
    /// # Errors
    ///
    /// Fails if no machine can start all the same.
    fn open_or_rebuild(&mut self, _first_index: Index) -> Result<(Box<dyn RunningMachine>, bool), MachineFault> {
        Ok((self.open()?, false))
    }

    /// The folder with the machine's files; `None` if it has none.
    fn folder(&self) -> Option<&Path> {
        None
    }

    /// Sets the name of the engine for the next processes.
    fn set_engine(&mut self, _engine: &str) {}

    /// Sets the time that reads see, in microseconds since the Unix epoch. Until then, they see the newest entry's.
    fn set_read_clock(&self, _time_us: u64) {}

    /// Simulates a power loss, after the machine's process has ended and its box was dropped. Of the commits that were
    /// not made durable, some of the newest are lost; `rng` decides how many. The first lost one may be partly on the
    /// disk.
    fn lose_power(&mut self, rng: &mut fastrand::Rng);
}
