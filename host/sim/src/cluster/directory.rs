//! The directory as the machine of a simulated node: the real records and commands, without their file. As on a host, each commit
//! is durable.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use telegraft_directory::State;
use telegraft_ports::{Machine, MachineFault, Outcome};
use telegraft_proto::internal::{Caller, DirectoryState};
use telegraft_raft::{Entry, Index, Snapshot, SnapshotMeta};

use crate::{
    machine::{MachineDisk, RunningMachine},
    trace::hash,
};

/// A host's copy of the directory. Clones share it.
#[derive(Clone, Default)]
pub(super) struct DirectoryDisk(Arc<Mutex<Stored>>);

#[derive(Default)]
struct Stored {
    state: Arc<State>,
    restored_from: Option<SnapshotMeta>,
}

impl DirectoryDisk {
    /// The records as they are now.
    pub fn state(&self) -> Arc<State> {
        self.lock().state.clone()
    }

    fn encoded(&self) -> Bytes {
        DirectoryState::from(&*self.state()).encode_to_vec().into()
    }

    fn lock(&self) -> MutexGuard<'_, Stored> {
        self.0.lock()
    }
}

impl MachineDisk for DirectoryDisk {
    fn open(&mut self) -> Result<Box<dyn RunningMachine>, MachineFault> {
        Ok(Box::new(self.clone()))
    }

    fn lose_power(&mut self, _: &mut fastrand::Rng) {}

    fn wipe(&mut self) {
        *self.lock() = Stored::default();
    }
}

impl Machine for DirectoryDisk {
    fn applied_index(&self) -> Index {
        self.lock().state.index
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
        let mut stored = self.lock();
        let state = Arc::make_mut(&mut stored.state);
        let apply = |entry: &Entry| match entry.index <= state.index {
            true => Ok(Ok(Bytes::new())),
            false => state.apply(entry).ok_or_else(|| MachineFault::new("the directory does not know the command")),
        };
        entries.iter().map(apply).collect()
    }

    fn make_durable(&mut self) -> Result<Index, MachineFault> {
        Ok(self.applied_index())
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), MachineFault> {
        if snapshot.meta.index > self.applied_index() {
            let decoded = DirectoryState::decode(snapshot.data.clone());
            let mut state = State::from(decoded.map_err(|e| MachineFault::new("it is not a directory").caused_by(e))?);
            state.index = snapshot.meta.index;
            *self.lock() = Stored { state: Arc::new(state), restored_from: Some(snapshot.meta.clone()) };
        }
        Ok(())
    }

    fn restored_from(&self) -> Option<SnapshotMeta> {
        self.lock().restored_from.clone()
    }
}

impl RunningMachine for DirectoryDisk {
    fn query(&mut self, _: &str, _: &[u8], _: Option<&Caller>) -> Result<(Index, Outcome), MachineFault> {
        Err(MachineFault::new("hosts read their copies of the directory without a query"))
    }

    fn state_digest(&mut self) -> Result<(Index, String), MachineFault> {
        Ok((self.applied_index(), format!("{:016x}", hash(&self.encoded()))))
    }

    fn pack(&mut self) -> Result<Option<Bytes>, MachineFault> {
        Ok(Some(self.encoded()))
    }
}
