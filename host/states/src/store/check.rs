//! Finds damaged chunks, and mends them from their [copies](super::copies). One such chunk harms all states that share it, and each
//! later state would inherit it.

use std::{collections::BTreeSet, ops::Range, path::PathBuf, sync::Arc};

use telegraft_ports::MachineFault;
use telegraft_sqlite::{CHUNK_BYTES, Image, Pinned};

use super::{Store, copies::Copies};
use crate::{effort::Effort, list::if_sound, state::State};

/// What a check has found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// Number of damaged chunks that were written again.
    pub mended: usize,
    /// The states that remain damaged, by their places among those that were given.
    pub damaged: BTreeSet<usize>,
    /// Whether the database has changed unseen, as by another program. Then the next state compares all of it.
    pub has_missed_writes: bool,
}

impl Store {
    /// Reads these `chunks` of the states, of the newest one, and of the `live` database. Each stored chunk is read once.
    /// Mends a damaged one from the database or from any of the machine's states.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or written, or the live database is damaged. Such a database is about to be replaced, so all later
    /// chunks are first checked and mended too.
    pub fn check(
        self: &Arc<Self>,
        states: &[Arc<State>],
        live: Option<&Pinned>,
        chunks: Range<usize>,
        effort: &mut Effort<'_>,
    ) -> Result<Checked, MachineFault> {
        self.check_with(states, live, &[], chunks, effort)
    }

    /// Like [`Store::check`], but also takes chunks from these `databases` and their WALs, which may be damaged or missing. No
    /// connection of this process may have them open.
    ///
    /// # Errors
    ///
    /// As for [`Store::check`].
    pub fn check_with(
        self: &Arc<Self>,
        states: &[Arc<State>],
        live: Option<&Pinned>,
        databases: &[PathBuf],
        chunks: Range<usize>,
        effort: &mut Effort<'_>,
    ) -> Result<Checked, MachineFault> {
        let copies = Copies::new(self, live, databases);
        let base = live.map(|live| self.base_of(live)).transpose()?.flatten();
        let all: Vec<&State> = states.iter().chain(base.as_ref().map(|base| &base.state)).map(Arc::as_ref).collect();
        let end = all.iter().map(|state| state.chunks()).chain(live.map(Image::chunks)).max().unwrap_or(0);
        let mut checked = Checked::default();
        let mut would_spread = false;
        let mut live_fault = None;
        for number in chunks.start..end {
            if number >= chunks.end && live_fault.is_none() {
                break;
            }
            let now = match live.map(|live| live.chunk(number)).transpose() {
                Err(fault) if !live.is_some_and(Pinned::has_ended) => {
                    live_fault.get_or_insert(fault);
                    None
                }
                now => now?,
            };
            if let Some((base, now)) = base.as_ref().zip(now.as_ref()) {
                checked.has_missed_writes |= base.is_unchanged(number) && !base.state.has(number, now);
            }
            for (at, state) in all.iter().enumerate() {
                if all[..at].iter().any(|earlier| earlier.shares(state, number)) {
                    continue;
                }
                effort.has_read(CHUNK_BYTES)?;
                if if_sound(state.chunk(number))?.is_some() {
                    continue;
                }
                let same = now.as_ref().filter(|now| state.has(number, now));
                let copy = same.cloned().or_else(|| copies.find(state, number));
                if copy.map_or(Ok(false), |copy| state.mend(number, &copy))? {
                    checked.mended += 1;
                } else {
                    would_spread |= same.is_some() || now.is_none();
                    checked.damaged.extend((at..states.len()).filter(|other| all[*other].shares(state, number)));
                }
            }
        }
        if checked.mended > 0 {
            all.iter().try_for_each(|state| state.sync())?;
        }
        if let Some(live) = live.filter(|_| checked.has_missed_writes) {
            live.file().forget();
        }
        if would_spread {
            self.begin_anew()?;
        }
        live_fault.map_or(Ok(checked), Err)
    }
}
