//! Finds damaged chunks, and mends them from the live database. One such chunk harms all states that share it, and each later
//! state would inherit it.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use telegraft_ports::MachineFault;
use telegraft_sqlite::{CHUNK_BYTES, Image, Pinned};

use super::Store;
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
    ///
    /// # Errors
    ///
    /// If a file cannot be read or written, or the live database is damaged.
    pub fn check(
        self: &Arc<Self>,
        states: &[Arc<State>],
        live: Option<&Pinned>,
        chunks: Range<usize>,
        effort: &mut Effort<'_>,
    ) -> Result<Checked, MachineFault> {
        let base = live.map(|live| self.base_of(live)).transpose()?.flatten();
        let all: Vec<&State> = states.iter().chain(base.as_ref().map(|base| &base.state)).map(Arc::as_ref).collect();
        let end = all.iter().map(|state| state.chunks()).chain(live.map(Image::chunks)).max().unwrap_or(0);
        let (mut checked, mut would_spread) = (Checked::default(), false);
        for number in chunks.start..chunks.end.min(end) {
            let now = live.map(|live| live.chunk(number)).transpose()?;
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
                if same.map_or(Ok(false), |now| state.mend(number, now))? {
                    checked.mended += 1;
                } else {
                    would_spread |= same.is_some() || live.is_none();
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
        Ok(checked)
    }
}
