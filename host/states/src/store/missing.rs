//! Chunks that have no sound copy on one disk: lists them, finds them on another host, and writes them back.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use telegraft_ports::MachineFault;
use telegraft_sqlite::{Image as _, PinnedCommit};

use super::{Store, copies::ChunkSources};
use crate::{
    chunk::{ChunkCopy, ChunkId},
    list::none_if_damaged,
    state::State,
    throttle::IoThrottle,
};

impl Store {
    /// Reads all chunks of these states, and returns the damaged ones.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, or the work is stopped.
    pub fn damaged_chunks(states: &[Arc<State>], throttle: &IoThrottle<'_>) -> Result<BTreeSet<ChunkId>, MachineFault> {
        let mut damaged_ids = BTreeSet::new();
        for (at, state) in states.iter().enumerate() {
            for number in 0..state.chunks() {
                throttle.check_stop()?;
                let was_read = states[..at].iter().any(|earlier| earlier.shares_chunk(state, number));
                if !was_read && none_if_damaged(state.chunk(number))?.is_none() {
                    damaged_ids.extend(state.chunk_id(number));
                }
            }
        }
        Ok(damaged_ids)
    }

    /// The content of each of these chunks, if it is in one of the machine's states, in the `live` database, or in the
    /// closed `databases`. All of them may be damaged elsewhere.
    #[must_use]
    pub fn find_chunks(
        self: &Arc<Self>,
        ids: &[ChunkId],
        live: Option<&PinnedCommit>,
        databases: &[PathBuf],
    ) -> Vec<Option<Vec<u8>>> {
        let sources = ChunkSources::new(self, live, databases);
        ids.iter().map(|id| sources.assemble(id, &[], |_| true)).collect()
    }

    /// Mends chunks of these states from `copies`, and returns those that are sound now. If a copy has only some of the
    /// right pages, the others may come from the machine's states or from the closed `databases`.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or written.
    pub fn mend_from(
        self: &Arc<Self>,
        states: &[Arc<State>],
        copies: &[ChunkCopy],
        databases: &[PathBuf],
    ) -> Result<BTreeSet<ChunkId>, MachineFault> {
        let sources = ChunkSources::new(self, None, databases);
        let mut mended_ids = BTreeSet::new();
        for copy in copies {
            if mended_ids.contains(&copy.id) {
                continue;
            }
            let Some(content) = sources.assemble(&copy.id, &copy.content, |_| true) else { continue };
            let number = copy.id.number;
            let mut is_sound = true;
            for state in states.iter().filter(|state| state.chunk_id(number) == Some(copy.id)) {
                is_sound &= none_if_damaged(state.chunk(number))?.is_some() || state.mend(number, &content)?;
            }
            if is_sound {
                mended_ids.insert(copy.id);
            }
        }
        if !mended_ids.is_empty() {
            states.iter().try_for_each(|state| state.sync())?;
        }
        Ok(mended_ids)
    }
}
