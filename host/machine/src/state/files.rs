//! What a machine keeps in memory of its [stored files](stored_files), and how they follow its kept states.

use rusqlite::Connection;
use telegraft_ports::MachineFault;
use telegraft_raft::Index;
use telegraft_sqlite::stored_files::{self, FileState, StoredFile};

use super::schema::host_sql;

/// What the row of a file counts for the machine's data, in any state. Decides results.
pub(crate) const ROW_BYTES: u64 = 512;

/// Number of rows that are in memory at once.
const PAGE_ROWS: usize = 1_000;

/// The index and the time of an entry, which a file's row gets when its state changes.
#[derive(Clone, Copy)]
pub(crate) struct EntryStamp {
    pub index: Index,
    pub time_us: u64,
}

impl EntryStamp {
    /// The stamp of a row that expires `lasts_us` after this entry. The time in such a row is that of its expiry.
    pub(crate) fn expiring_after(self, lasts_us: u64) -> Self {
        Self { time_us: self.time_us.saturating_add(lasts_us), ..self }
    }

    /// The row of `file` in another state, with this stamp.
    pub(crate) fn move_file(self, file: StoredFile, state: FileState) -> StoredFile {
        file.with_state(state, self.index, self.time_us)
    }
}

/// A summary of a machine's files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileTotals {
    /// When the first file expires that is not attached; `None` if there is no such file.
    pub expires_us: Option<u64>,
    pub(crate) has_tables: bool,
    /// The number and the bytes of the files of each state.
    by_state: [(u64, u64); FileState::ALL.len()],
}

impl FileTotals {
    /// Reads the totals of the stored files in each state, and the earliest time at which a reserved or uploaded file
    /// expires. Returns the defaults if the machine has no tables of files yet.
    pub(crate) fn read(conn: &Connection) -> Result<Self, MachineFault> {
        host_sql("the totals of files", || {
            if !stored_files::has_tables(conn)? {
                return Ok(Self::default());
            }
            let first = |state| stored_files::list(conn, state, 0, "", 1).map(|all| all.first().map(|it| it.time_us));
            let expires_us = first(FileState::Reserved)?.into_iter().chain(first(FileState::Uploaded)?).min();
            let mut totals = Self { expires_us, has_tables: true, ..Self::default() };
            for state in FileState::ALL {
                totals.by_state[state as usize] = stored_files::total(conn, state)?;
            }
            Ok(totals)
        })
    }

    /// The number of files in a state.
    #[must_use]
    pub fn count(&self, state: FileState) -> u64 {
        self.by_state[state as usize].0
    }

    /// The size of the files in a state.
    #[must_use]
    pub fn bytes(&self, state: FileState) -> u64 {
        self.by_state[state as usize].1
    }

    /// The number of files in all states.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.by_state.iter().fold(0, |sum, (count, _)| count.saturating_add(sum))
    }

    /// The size of the files that count for the quota.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        let states = [FileState::Reserved, FileState::Uploaded, FileState::Attached];
        states.into_iter().fold(0, |sum, state| self.bytes(state).saturating_add(sum))
    }

    /// The size of the deleted files whose bytes may still be stored, with those that a rollback would attach again.
    #[must_use]
    pub fn deleted_bytes(&self) -> u64 {
        self.bytes(FileState::Deleted).saturating_add(self.bytes(FileState::Kept))
    }

    /// The logical bytes by which the rows have grown since `before`.
    pub(crate) fn grown_since(&self, before: &Self) -> i64 {
        self.rows().wrapping_sub(before.rows()).cast_signed().saturating_mul(ROW_BYTES.cast_signed())
    }
}

/// For a rollback to the state kept at the activation `at`: attaches exactly the files that were attached before that
/// activation. No row is removed, because the rows are the only record of which stored bytes exist.
pub(crate) fn restore_attachments(conn: &Connection, at: Index, entry: EntryStamp) -> Result<(), MachineFault> {
    move_all(conn, FileState::Attached, FileState::Deleted, entry, |file| file.attached_index >= at)?;
    move_all(conn, FileState::Kept, FileState::Attached, entry, |file| file.was_attached_before(&[at]))
}

/// Deletes the files that no state of the activations `kept` needs. They get the time of `entry`, because a backup from
/// before it can still be rolled back.
pub(crate) fn delete_unneeded(conn: &Connection, kept: &[Index], entry: EntryStamp) -> Result<(), MachineFault> {
    move_all(conn, FileState::Kept, FileState::Deleted, entry, |file| !file.was_attached_before(kept))
}

/// Moves those files of the state `from` to the state `to` for which `moves` is true.
fn move_all(
    conn: &Connection,
    from: FileState,
    to: FileState,
    entry: EntryStamp,
    moves: impl Fn(&StoredFile) -> bool,
) -> Result<(), MachineFault> {
    host_sql("the files", || {
        let mut page = stored_files::list(conn, from, 0, "", PAGE_ROWS)?;
        while let Some(last) = page.last() {
            let next = stored_files::list(conn, from, last.time_us, &last.id, PAGE_ROWS)?;
            page.into_iter().filter(&moves).try_for_each(|file| stored_files::put(conn, &entry.move_file(file, to)))?;
            page = next;
        }
        Ok(())
    })
}
