//! A node's log on a simulated disk that fails like a real one. In a power loss, unsynced data may be lost in whole or
//! in part; a sync may fail and discard the dirty pages; the disk may be full; bits may flip. This module has the
//! file's bytes, the difference between written and durable data, and the recovery when a process starts.

mod record;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
};

use telegraft_ports::{IndexedConfState, LogFault, LogWrite};
use telegraft_raft::{
    ConfState, Entry, HardState, Index, MemStorage, Snapshot, SnapshotMeta, Storage, StorageError, Term,
    defects::{self, Defect},
};

use record::Record;

/// The bytes that reach the disk together. Fewer than on a real one, because the simulator's entries are small.
const PAGE_BYTES: usize = 32;

/// How the next operation on a disk fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoError {
    /// The write or its sync fails. The dirty pages are lost.
    Failed,
    /// The disk is full in the middle of a write.
    Full,
}

/// Why a process cannot start on a disk.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum OpenError {
    /// Data that was once intact is damaged.
    #[error("the log is damaged after byte {at}")]
    Damaged {
        /// Number of intact bytes before the damage.
        at: usize,
    },
    /// The log's records contradict each other.
    #[error("the log contradicts itself: entries do not continue it")]
    Contradiction(#[source] StorageError),
}

/// The log as the running process reads it: everything that was reported as durable.
#[derive(Debug, Default)]
struct DurableView {
    log: MemStorage,
    conf: IndexedConfState,
}

#[derive(Debug)]
struct Disk {
    file: Vec<u8>,
    /// Number of bytes of `file` that survive a power loss.
    synced: usize,
    /// What a new process knows of `synced`. As in the real log, a flaw before this length is damage, and one after it
    /// is a torn write.
    recorded_synced: usize,
    /// The value to which `recorded_synced` may fall back in a power loss, because the record of the last sync is not
    /// synced itself.
    recorded_durably: usize,
    /// Writes that have not been reported as durable yet.
    pending: Vec<LogWrite>,
    view: DurableView,
    /// The snapshot that is offered to followers. It is in a separate file, which is replaced atomically.
    offered_snapshot: Option<Snapshot>,
    /// Whether a snapshot was requested while there was none.
    is_snapshot_wanted: Cell<bool>,
    next_error: Option<IoError>,
    full: bool,
    poisoned: bool,
    /// Number of syncs, for the checkers.
    syncs: u64,
}

/// The disk with one node's log. Clones share the disk: one for the reading half, and one for the world.
#[derive(Clone, Debug)]
pub struct LogDisk(Rc<RefCell<Disk>>);

impl LogDisk {
    /// Creates a disk with the group's first configuration on it.
    pub fn new(conf_state: ConfState) -> Self {
        let disk = LogDisk(Rc::new(RefCell::new(Disk {
            file: Vec::new(),
            synced: 0,
            recorded_synced: 0,
            recorded_durably: 0,
            pending: Vec::new(),
            view: DurableView::default(),
            offered_snapshot: None,
            is_snapshot_wanted: Cell::new(false),
            next_error: None,
            full: false,
            poisoned: false,
            syncs: 0,
        })));
        let conf_state = Some(IndexedConfState { index: 0, conf_state });
        let first = LogWrite { conf_state, must_sync: true, ..LogWrite::default() };
        // A new disk has space and no faults.
        let _ = disk.write(&[first]).and_then(|()| disk.sync());
        disk
    }

    /// Starts a process on the disk: reads the file, truncates a torn end, and makes the rest durable.
    ///
    /// # Errors
    /// Fails without changes if the log is damaged.
    pub fn open(&self) -> Result<(), OpenError> {
        let mut disk = self.0.borrow_mut();
        let mut view = DurableView::default();
        let mut problem = None;
        let intact_bytes = record::read(&disk.file, |record| {
            if problem.is_none() {
                problem = view.replay_record(&record).err();
            }
        });
        if let Some(problem) = problem {
            return Err(OpenError::Contradiction(problem));
        }
        // A flaw in synced data must be refused. Class 30 cuts it off like a torn write.
        if intact_bytes < disk.recorded_synced && !defects::active(Defect::CorruptionTakenForTornTail) {
            return Err(OpenError::Damaged { at: intact_bytes });
        }
        // A torn record must be dropped. Class 31 accepts what it can read of it.
        if intact_bytes >= disk.recorded_synced && defects::active(Defect::TornWriteAccepted) {
            let _ = record::read_leniently(&disk.file[intact_bytes..]).map(|record| view.replay_record(&record));
        }
        disk.file.truncate(intact_bytes);
        // Without this sync, data that a previous process wrote but never synced would be trusted now and lost later.
        disk.synced = intact_bytes;
        disk.recorded_synced = intact_bytes;
        disk.recorded_durably = intact_bytes;
        disk.pending.clear();
        disk.poisoned = false;
        disk.next_error = None;
        disk.view = view;
        Ok(())
    }

    /// Writes to the file. The data is durable, and visible to readers, after [`LogDisk::sync`].
    ///
    /// # Errors
    /// Fails if the disk does. Then all later calls fail too.
    pub fn write(&self, writes: &[LogWrite]) -> Result<(), LogFault> {
        let disk = &mut *self.0.borrow_mut();
        disk.refuse_if_poisoned()?;
        let before = disk.file.len();
        for write in writes {
            record::append(&mut disk.file, &Record { base: None, write: write.clone() });
            disk.pending.push(write.clone());
        }
        if disk.full || disk.next_error == Some(IoError::Full) {
            disk.next_error = None;
            let half = before + (disk.file.len() - before) / 2;
            disk.file.truncate(half);
            // A write that does not fit must fail. Class 32 reports success, although nothing was written.
            if defects::active(Defect::FullDiskIgnored) {
                disk.file.truncate(before);
                return Ok(());
            }
            disk.poisoned = true;
            return Err(LogFault::new("no space left on the disk"));
        }
        Ok(())
    }

    /// Makes all written data durable.
    ///
    /// # Errors
    /// Fails if the disk does. Then all later calls fail too, and data that was not durable is lost.
    pub fn sync(&self) -> Result<(), LogFault> {
        let disk = &mut *self.0.borrow_mut();
        disk.refuse_if_poisoned()?;
        if disk.next_error.take() == Some(IoError::Failed) {
            disk.file.truncate(disk.synced);
            // After a failed sync, the dirty pages are gone. Class 29 retries, and takes the second sync for a success.
            if !defects::active(Defect::SyncRetried) {
                disk.poisoned = true;
                return Err(LogFault::new("the sync failed"));
            }
        }
        // Writes may be reported as durable only after the sync. Class 4 reports them without it.
        if !defects::active(Defect::AcknowledgedBeforeSync) {
            disk.recorded_durably = disk.synced;
            disk.synced = disk.file.len();
            disk.recorded_synced = disk.file.len();
        }
        disk.syncs += 1;
        for write in std::mem::take(&mut disk.pending) {
            let written = disk.view.apply_write(&write);
            written.map_err(|error| LogFault::new("entries do not continue the log").caused_by(error))?;
        }
        Ok(())
    }

    /// Records that the process ended while its computer keeps running: written data is kept.
    pub fn process_died(&self) {
        self.0.borrow_mut().pending.clear();
    }

    /// Simulates a power loss, in one of two ways. Either a prefix of the unsynced data has reached the disk, perhaps
    /// followed by zeros. Or the file has its full length, and some of its unsynced pages are zeros.
    pub fn lose_power(&self, rng: &mut fastrand::Rng) {
        let disk = &mut *self.0.borrow_mut();
        disk.pending.clear();
        let kept = rng.usize(disk.synced..=disk.file.len());
        let full_length = disk.file.len();
        let length = if rng.u8(..4) == 0 && kept < full_length { rng.usize(kept..=full_length) } else { kept };
        // These choices take no numbers from `rng`, so that a recorded seed keeps its other events.
        let mut page_rng = rng.clone().fork();
        if page_rng.bool() {
            disk.recorded_synced = disk.recorded_durably;
        }
        if page_rng.u8(..3) == 0 {
            for page in disk.file[disk.synced..].chunks_mut(PAGE_BYTES) {
                if page_rng.u8(..4) == 0 {
                    page.fill(0);
                }
            }
        } else {
            disk.file.truncate(kept);
            disk.file.resize(length, 0);
        }
    }

    /// Flips a bit of the durable data. Returns `false` if there is none.
    pub fn flip_bit(&self, rng: &mut fastrand::Rng) -> bool {
        let disk = &mut *self.0.borrow_mut();
        if disk.synced == 0 {
            return false;
        }
        // Data decays long after the record of its sync has reached the disk.
        disk.recorded_synced = disk.synced;
        disk.recorded_durably = disk.synced;
        let bit = rng.usize(..disk.synced * 8);
        disk.file[bit / 8] ^= 1 << (bit % 8);
        true
    }

    /// Makes the next operation fail with this error.
    pub fn fail_next(&self, error: IoError) {
        self.0.borrow_mut().next_error = Some(error);
    }

    /// Sets whether the disk is full.
    pub fn set_full(&self, full: bool) {
        let mut disk = self.0.borrow_mut();
        disk.full = full;
        if !full {
            disk.next_error = None;
        }
    }

    /// Whether the next operation will fail.
    pub fn will_fail(&self) -> bool {
        self.0.borrow().next_error.is_some()
    }

    /// Whether writes wait for their sync.
    pub fn is_busy(&self) -> bool {
        !self.0.borrow().pending.is_empty()
    }

    /// Stores a snapshot, durably, to offer it to followers.
    pub fn offer_snapshot(&self, snapshot: Snapshot) {
        self.0.borrow_mut().offered_snapshot = Some(snapshot);
    }

    /// Whether a snapshot was requested but not available since the last call.
    pub fn take_snapshot_request(&self) -> bool {
        self.0.borrow().is_snapshot_wanted.take()
    }

    /// The newest stored snapshot.
    pub fn offered_snapshot(&self) -> Option<Snapshot> {
        self.0.borrow().offered_snapshot.clone()
    }

    /// Stops offering the snapshot at this index. Returns whether it was offered.
    pub fn withdraw_snapshot(&self, index: Index) -> bool {
        self.0.borrow_mut().offered_snapshot.take_if(|snapshot| snapshot.meta.index == index).is_some()
    }

    /// Drops entries up to and including `through` by rewriting the file durably. Must not be called while writes are
    /// pending.
    ///
    /// # Errors
    /// Fails if the log cannot be compacted through this index.
    pub fn compact(&self, through: Index) -> Result<(), LogFault> {
        let disk = &mut *self.0.borrow_mut();
        if disk.poisoned || disk.full || through < disk.view.log.first_index() {
            return Ok(());
        }
        let failed = |error: StorageError| LogFault::new(format!("compaction through {through}")).caused_by(error);
        disk.view.log.compact(through).map_err(failed)?;
        let mut hard_state = disk.view.log.hard_state();
        hard_state.commit = hard_state.commit.max(through);
        disk.view.log.set_hard_state(hard_state);
        let term = disk.view.log.term(through).map_err(failed)?;
        disk.file.clear();
        let write = LogWrite {
            hard_state: Some(hard_state),
            entries: disk.view.log.all_entries().to_vec(),
            conf_state: Some(disk.view.conf.clone()),
            must_sync: true,
            ..LogWrite::default()
        };
        record::append(&mut disk.file, &Record { base: Some((through, term)), write });
        disk.synced = disk.file.len();
        disk.recorded_synced = disk.synced;
        disk.recorded_durably = disk.synced;
        Ok(())
    }

    /// The index of the stored configuration.
    pub fn conf_index(&self) -> Index {
        self.0.borrow().view.conf.index
    }

    /// Whether the entry with this index and term was reported as durable to the running process, or compacted away by
    /// it. For the checkers.
    pub fn holds(&self, index: Index, term: Term) -> bool {
        let disk = self.0.borrow();
        index < disk.view.log.first_index() || disk.view.log.term(index) == Ok(term)
    }

    /// The hard state that was reported as durable to the running process. For the checkers.
    pub fn hard_state(&self) -> HardState {
        self.0.borrow().view.log.hard_state()
    }

    /// Number of syncs.
    pub fn syncs(&self) -> u64 {
        self.0.borrow().syncs
    }

    /// Number of bytes on the disk, and number of durable ones.
    pub fn size(&self) -> (usize, usize) {
        let disk = self.0.borrow();
        (disk.file.len(), disk.synced)
    }
}

impl Disk {
    fn refuse_if_poisoned(&self) -> Result<(), LogFault> {
        if self.poisoned { Err(LogFault::new("it failed before and accepts no more writes")) } else { Ok(()) }
    }
}

impl DurableView {
    /// Applies a record that was read from the file.
    fn replay_record(&mut self, record: &Record) -> Result<(), StorageError> {
        if let Some((index, term)) = record.base {
            let meta = SnapshotMeta { index, term, conf_state: ConfState::default() };
            self.log = MemStorage::with_snapshot(Snapshot { meta, ..Snapshot::default() });
        }
        self.apply_write(&record.write)
    }

    /// Applies one write of the log to this view, both when it is written and when the journal is read again at a
    /// start. The commit index never decreases, and a snapshot raises it to the snapshot's index.
    fn apply_write(&mut self, write: &LogWrite) -> Result<(), StorageError> {
        if let Some(meta) = &write.snapshot {
            self.log.apply_snapshot(Snapshot { meta: meta.clone(), ..Snapshot::default() });
            self.conf = IndexedConfState { index: meta.index, conf_state: meta.conf_state.clone() };
            let hard_state = self.log.hard_state();
            self.log.set_hard_state(HardState { commit: hard_state.commit.max(meta.index), ..hard_state });
        }
        self.log.append(&write.entries)?;
        if let Some(hard_state) = write.hard_state {
            let commit = hard_state.commit.max(self.log.hard_state().commit);
            self.log.set_hard_state(HardState { commit, ..hard_state });
        }
        if let Some(conf) = &write.conf_state {
            self.conf = conf.clone();
        }
        self.log.set_conf_state(self.conf.conf_state.clone());
        Ok(())
    }
}

impl Storage for LogDisk {
    fn initial_state(&self) -> Result<(HardState, ConfState), StorageError> {
        self.0.borrow().view.log.initial_state()
    }

    fn entries(&self, low: Index, high: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageError> {
        self.0.borrow().view.log.entries(low, high, max_bytes)
    }

    fn term(&self, index: Index) -> Result<Term, StorageError> {
        self.0.borrow().view.log.term(index)
    }

    fn first_index(&self) -> Index {
        self.0.borrow().view.log.first_index()
    }

    fn last_index(&self) -> Index {
        self.0.borrow().view.log.last_index()
    }

    fn snapshot(&self) -> Result<Snapshot, StorageError> {
        let disk = self.0.borrow();
        let compacted = disk.view.log.first_index() - 1;
        match &disk.offered_snapshot {
            Some(snapshot) if snapshot.meta.index >= compacted => Ok(snapshot.clone()),
            _ => {
                disk.is_snapshot_wanted.set(true);
                Err(StorageError::SnapshotTemporarilyUnavailable)
            }
        }
    }
}

/// The terms of all entries that a reader sees, by index. For tests and traces.
pub fn terms(disk: &LogDisk) -> BTreeMap<Index, Term> {
    let low = disk.first_index();
    let high = disk.last_index();
    (low..=high).filter_map(|index| Some((index, disk.term(index).ok()?))).collect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use telegraft_raft::EntryKind;

    use super::*;

    fn append(index: Index, term: Term) -> LogWrite {
        let data = Bytes::from(vec![b'x'; 40]);
        let entries = vec![Entry { term, index, kind: EntryKind::Normal, data }];
        let hard_state = Some(HardState { term, vote: 1, commit: index - 1 });
        LogWrite { hard_state, entries, must_sync: true, ..LogWrite::default() }
    }

    fn disk() -> LogDisk {
        LogDisk::new(ConfState { voters: vec![1], ..ConfState::default() })
    }

    #[test]
    fn the_reader_sees_what_is_synced_and_a_power_loss_leaves_at_least_that() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let disk = disk();
            disk.write(&[append(1, 1)]).unwrap();
            assert_eq!(disk.last_index(), 0);
            disk.sync().unwrap();
            assert_eq!(disk.last_index(), 1);
            disk.write(&[append(2, 1), append(3, 1)]).unwrap();
            disk.lose_power(&mut rng);
            disk.open().unwrap();
            let survived = disk.last_index();
            assert!((1..=3).contains(&survived));
            // Data that was found after one power loss survives the next.
            disk.lose_power(&mut rng);
            disk.open().unwrap();
            assert_eq!(disk.last_index(), survived);
        }
    }

    #[test]
    fn a_write_with_a_missing_page_is_dropped_with_the_intact_ones_after_it() {
        let is_such_a_tear = |seed: &u64| {
            let disk = disk();
            disk.write(&[append(1, 1)]).unwrap();
            let second = disk.size().0;
            disk.write(&[append(2, 1)]).unwrap();
            disk.lose_power(&mut fastrand::Rng::with_seed(*seed));
            let file = disk.0.borrow().file.clone();
            let has_hole = record::read(&file, drop) < second;
            let has_second = file.get(second..).is_some_and(|rest| record::read(rest, drop) > 0);
            disk.open().unwrap();
            assert!(!has_hole || disk.last_index() == 0, "seed {seed}");
            has_hole && has_second
        };
        assert!((0..300).filter(is_such_a_tear).count() > 0);
    }

    #[test]
    fn a_killed_process_loses_nothing_it_wrote() {
        let disk = disk();
        disk.write(&[append(1, 1)]).unwrap();
        disk.process_died();
        disk.open().unwrap();
        assert_eq!(disk.last_index(), 1);
    }

    #[test]
    fn a_failed_sync_is_never_repaired() {
        let disk = disk();
        disk.write(&[append(1, 1)]).unwrap();
        disk.fail_next(IoError::Failed);
        assert!(disk.sync().is_err() && disk.sync().is_err() && disk.write(&[append(1, 1)]).is_err());
        disk.open().unwrap();
        assert_eq!(disk.last_index(), 0);
        disk.write(&[append(1, 1)]).unwrap();
        disk.sync().unwrap();
        assert_eq!(disk.last_index(), 1);
    }

    #[test]
    fn a_full_disk_leaves_a_torn_write_that_the_next_start_truncates() {
        let disk = disk();
        disk.set_full(true);
        assert!(disk.write(&[append(1, 1)]).is_err());
        disk.process_died();
        disk.open().unwrap();
        assert_eq!(disk.last_index(), 0);
    }

    #[test]
    fn any_flipped_bit_keeps_the_process_from_starting() {
        for seed in 0..300 {
            let disk = disk();
            disk.write(&[append(1, 1), append(2, 1)]).unwrap();
            disk.sync().unwrap();
            assert!(disk.flip_bit(&mut fastrand::Rng::with_seed(seed)));
            assert!(matches!(disk.open(), Err(OpenError::Damaged { .. })), "seed {seed}");
        }
    }

    #[test]
    fn compaction_keeps_the_rest_and_the_term_before_it() {
        let disk = disk();
        disk.write(&[append(1, 1), append(2, 2), append(3, 2)]).unwrap();
        disk.sync().unwrap();
        disk.compact(2).unwrap();
        disk.open().unwrap();
        assert_eq!((disk.first_index(), disk.last_index(), disk.term(2)), (3, 3, Ok(2)));
        assert_eq!(disk.initial_state().unwrap().1.voters, [1]);
        assert_eq!(disk.initial_state().unwrap().0, HardState { term: 2, vote: 1, commit: 2 });
        assert_eq!(terms(&disk), BTreeMap::from([(3, 2)]));
    }
}
