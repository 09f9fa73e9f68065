//! Scrubbing: finds damaged chunks, and mends them from their [copies](super::copies). A damaged chunk harms all states
//! that share it, and each later state would inherit it.

use std::{collections::BTreeSet, ops::Range, path::PathBuf, sync::Arc};

use telegraft_ports::MachineFault;
use telegraft_sqlite::{CHUNK_BYTES, Image, PinnedCommit};

use super::{Store, copies::ChunkSources};
use crate::{list::none_if_damaged, state::State, throttle::IoThrottle};

/// What a check has found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ScrubReport {
    /// Number of damaged chunks that were written again.
    pub mended: usize,
    /// The states that remain damaged, as indexes into the slice that was given.
    pub damaged: BTreeSet<usize>,
    /// Whether a chunk of the database has changed although no write was recorded, as by another program. The next
    /// state then compares all chunks.
    pub has_missed_writes: bool,
}

impl Store {
    /// Reads these `chunks` of the states, of the newest one, and of the `live` database. Each stored chunk is read
    /// once. Mends a damaged one from the database or from any of the machine's states.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or written, or the live database is damaged. Such a database is about to be replaced,
    /// so all later chunks are first checked and mended too.
    pub fn scrub(
        self: &Arc<Self>,
        states: &[Arc<State>],
        live: Option<&PinnedCommit>,
        chunks: Range<usize>,
        throttle: &mut IoThrottle<'_>,
    ) -> Result<ScrubReport, MachineFault> {
        self.scrub_with(states, live, &[], chunks, throttle)
    }

    /// Like [`Store::scrub`], but also takes chunks from these `databases` and their WALs, which may be damaged or
    /// missing. No connection of this process may have them open.
    ///
    /// # Errors
    ///
    /// As for [`Store::scrub`].
    pub fn scrub_with(
        self: &Arc<Self>,
        states: &[Arc<State>],
        live: Option<&PinnedCommit>,
        databases: &[PathBuf],
        chunks: Range<usize>,
        throttle: &mut IoThrottle<'_>,
    ) -> Result<ScrubReport, MachineFault> {
        let copies = ChunkSources::new(self, live, databases);
        let base = live.map(|live| self.base_of(live)).transpose()?.flatten();
        let all_states: Vec<&State> =
            states.iter().chain(base.as_ref().map(|base| &base.state)).map(Arc::as_ref).collect();
        let end = all_states.iter().map(|state| state.chunks()).chain(live.map(Image::chunks)).max().unwrap_or(0);
        let mut report = ScrubReport::default();
        // Whether the next state could inherit a chunk that remains damaged.
        let mut would_spread = false;
        let mut live_fault = None;
        for number in chunks.start..end {
            // Once the live database has proved damaged, the work continues past the requested range. The database
            // is about to be replaced, and this is the last chance to mend chunks from it.
            if number >= chunks.end && live_fault.is_none() {
                break;
            }
            let live_chunk = match live.map(|live| live.chunk(number)).transpose() {
                Err(fault) if !live.is_some_and(PinnedCommit::has_ended) => {
                    live_fault.get_or_insert(fault);
                    None
                }
                live_chunk => live_chunk?,
            };
            if let Some((base, live_chunk)) = base.as_ref().zip(live_chunk.as_ref()) {
                report.has_missed_writes |= base.is_unchanged(number) && !base.state.has_content(number, live_chunk);
            }
            for (at, state) in all_states.iter().enumerate() {
                if all_states[..at].iter().any(|earlier| earlier.shares_chunk(state, number)) {
                    continue;
                }
                throttle.record_read(CHUNK_BYTES)?;
                // Reading a chunk verifies its hash.
                if none_if_damaged(state.chunk(number))?.is_some() {
                    continue;
                }
                let matching_live_chunk =
                    live_chunk.as_ref().filter(|live_chunk| state.has_content(number, live_chunk));
                let copy = matching_live_chunk.cloned().or_else(|| copies.find(state, number));
                // The chunk stays damaged if there is no copy, or if the copy does not fit into its place.
                if copy.map_or(Ok(false), |copy| state.mend(number, &copy))? {
                    report.mended += 1;
                } else {
                    would_spread |= matching_live_chunk.is_some() || live_chunk.is_none();
                    report
                        .damaged
                        .extend((at..states.len()).filter(|other| all_states[*other].shares_chunk(state, number)));
                }
            }
        }
        if report.mended > 0 {
            all_states.iter().try_for_each(|state| state.sync())?;
        }
        if report.has_missed_writes
            && let Some(live) = live
        {
            live.file().forget_writes();
        }
        if would_spread {
            self.stop_sharing_chunks()?;
        }
        live_fault.map_or(Ok(report), Err)
    }
}
