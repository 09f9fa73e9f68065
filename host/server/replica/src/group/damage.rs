//! Machines whose data is to be rebuilt on this host, because it is damaged or because an operator has asked for it.
//! Owns which ones, and what an operator should know about the damage. The host keeps running meanwhile (see
//! `machines::rebuild`). Also owns the machines that are only suspected of damage, and are checked first.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_ports::{MachineFault, chain};
use telegraft_raft::Index;
use tokio::sync::{Notify, watch};

/// Damage within this time after the last one counts as the same problem. The first time, the data is rebuilt from this
/// host's snapshots, the second time from another host, and then not again: the disk or the memory is probably faulty.
const REPEAT_WINDOW: Duration = Duration::from_secs(600);

/// The machines whose data is or was damaged on this host, or is to be rebuilt on request.
#[derive(Default)]
pub struct DamageTracker {
    state: Mutex<State>,
    changed: Notify,
    /// What RocksDB has found in a table of the log that it could not merge.
    log_table: watch::Sender<Option<String>>,
    /// The machines in which a read has met an [inconsistency](MachineFault::is_inconsistency), until they are checked.
    suspects: watch::Sender<BTreeSet<u64>>,
}

#[derive(Default)]
struct State {
    /// When the data of a machine was last damaged, and how often in a short time.
    history: BTreeMap<u64, (Instant, u32)>,
    /// The machines that are to be rebuilt now, each with the index of the newest snapshot that may be used: with 0,
    /// the data comes from another host.
    waiting: BTreeMap<u64, Index>,
}

impl DamageTracker {
    /// Records damage, and requests a rebuild unless two rebuilds have not helped. Returns the reason for the machine's
    /// halt, for operators.
    pub fn report(&self, group: u64, fault: &MachineFault) -> String {
        let mut state = self.state.lock();
        let why = chain(fault);
        // The first rebuild may use all snapshots of this host, and the second none.
        let trusted_index = match state.record_damage(group) {
            1 => Index::MAX,
            2 => 0,
            _ => {
                return format!(
                    "the machine's data was damaged again soon after it was rebuilt: check this host's disk and memory, and replace \
                     this host if they are faulty. To rebuild the data once more, use `telegraft machine rebuild MACHINE` ({why}); \
                     see docs/operating/repair/damaged-data.md"
                );
            }
        };
        state.waiting.insert(group, trusted_index);
        self.changed.notify_one();
        format!(
            "the machine's data is damaged on this host, and is being rebuilt ({why}); see \
             docs/operating/repair/damaged-data.md"
        )
    }

    /// Records that damage was found and repaired while a machine was started.
    pub fn repaired(&self, group: u64) {
        self.state.lock().record_damage(group);
    }

    /// Has a machine's data rebuilt although it may not be damaged, from snapshots up to the index `trusted`.
    pub fn request_rebuild(&self, group: u64, trusted: Index) {
        self.state.lock().waiting.insert(group, trusted);
        self.changed.notify_one();
    }

    /// Waits until machines are to be rebuilt, and returns them.
    pub async fn wait_for_rebuilds(&self) -> Vec<u64> {
        self.changed.notified().await;
        self.state.lock().waiting.keys().copied().collect()
    }

    /// Whether a machine's data is to be rebuilt.
    pub fn needs_rebuild(&self, group: u64) -> bool {
        self.state.lock().waiting.contains_key(&group)
    }

    /// Takes the request to rebuild a machine's data. Returns the index of the newest snapshot that may be used; `None`
    /// if no rebuild is requested anymore.
    pub fn begin_rebuild(&self, group: u64) -> Option<Index> {
        self.state.lock().waiting.remove(&group)
    }

    /// Requests a rebuild again after it has failed. A newer request takes precedence.
    pub fn retry_rebuild(&self, group: u64, trusted: Index) {
        self.state.lock().waiting.entry(group).or_insert(trusted);
    }

    /// Has the indexes and the pages of a machine checked.
    pub fn add_suspect(&self, group: u64) {
        self.suspects.send_if_modified(|suspects| suspects.insert(group));
    }

    /// Records that a suspected machine was checked.
    pub fn remove_suspect(&self, group: u64) {
        self.suspects.send_if_modified(|suspects| suspects.remove(&group));
    }

    /// The machines that wait for that check.
    pub fn watch_suspects(&self) -> watch::Receiver<BTreeSet<u64>> {
        self.suspects.subscribe()
    }

    /// Records what RocksDB has `found` in a table of the log.
    pub fn report_log_table(&self, found: String) {
        self.log_table.send_replace(Some(found));
    }

    /// The damage to a table of the log; `None` if none was found.
    pub fn log_table_damage(&self) -> Option<String> {
        self.log_table.borrow().clone()
    }

    /// Reports when a table of the log turns out to be damaged.
    pub fn watch_log_table(&self) -> watch::Receiver<Option<String>> {
        self.log_table.subscribe()
    }

    /// The number of machines whose data was damaged since the host's start.
    pub fn count(&self) -> usize {
        self.state.lock().history.len()
    }

    /// When the data of any machine was last found damaged.
    pub fn last_found(&self) -> Option<Instant> {
        self.state.lock().history.values().map(|(found_at, _)| *found_at).max()
    }

    /// Describes the damage since the host's start. `None` if there was none. `name` returns the name of a machine.
    pub fn describe(&self, name: impl Fn(u64) -> String) -> Option<String> {
        let state = self.state.lock();
        let first = name(*state.history.keys().next()?);
        let others = match state.history.len() {
            1 => String::new(),
            all => format!(" and of {} more", all - 1),
        };
        Some(format!(
            "the data of {first}{others} was damaged on this host: check the disk and the memory. This message ends when the host \
             is started again; see docs/operating/repair/damaged-data.md"
        ))
    }
}

impl State {
    /// Records that a machine's data is damaged. Returns how often that has happened in a row, with less than
    /// [`REPEAT_WINDOW`] in between, including this time.
    fn record_damage(&mut self, group: u64) -> u32 {
        let before =
            self.history.get(&group).filter(|(at, _)| at.elapsed() < REPEAT_WINDOW).map_or(0, |(_, times)| *times);
        self.history.insert(group, (Instant::now(), before + 1));
        before + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_is_repaired_from_here_then_from_others_and_then_left_to_the_operator() {
        let damage = DamageTracker::default();
        let fault = MachineFault::new("bad page");
        for trusted in [Index::MAX, 0] {
            let why = damage.report(3, &fault);
            assert!(why.contains("being rebuilt") && why.contains("bad page"), "{why}");
            assert!(damage.needs_rebuild(3) && !damage.needs_rebuild(4));
            assert_eq!((damage.begin_rebuild(3), damage.begin_rebuild(3)), (Some(trusted), None));
        }
        let said = damage.describe(|group| format!("machine {group}")).unwrap();
        assert!(said.contains("machine 3 was damaged") && damage.count() == 1, "{said}");
        assert!(damage.report(3, &fault).contains("damaged again"));
        assert!(!damage.needs_rebuild(3), "it is not rebuilt again and again");
        damage.request_rebuild(3, 7);
        assert_eq!(damage.begin_rebuild(3), Some(7), "an operator can ask for it");
    }
}
