//! The open logs. Each group has at most one, and nothing writes to it while it is being read for the first time.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{
    database::Database,
    load::{VerifyScope, load},
    reader::{GroupLog, RocksReader},
};
use crate::OpenError;

/// The logs of all groups in one database; clones share it.
#[derive(Clone)]
pub struct Store {
    pub(super) database: Arc<Database>,
    open: Arc<OpenLogs>,
}

/// The open logs by group. `None` means that one thread is using the group exclusively, to read or to remove it.
type Logs = BTreeMap<u64, Option<Arc<GroupLog>>>;

#[derive(Default)]
struct OpenLogs {
    logs: Mutex<Logs>,
    /// Signaled when a thread returns a group.
    released: Condvar,
}

impl OpenLogs {
    fn lock(&self) -> MutexGuard<'_, Logs> {
        self.logs.lock()
    }

    /// Locks the map when no other thread is using `group` exclusively.
    fn lock_for(&self, group: u64) -> MutexGuard<'_, Logs> {
        let taken = |logs: &mut Logs| matches!(logs.get(&group), Some(None));
        let mut logs = self.lock();
        self.released.wait_while(&mut logs, taken);
        logs
    }
}

/// Exclusive use of a group by one thread. When it ends, the group is closed, unless a log was stored for it.
pub(super) struct ExclusiveGroup<'a> {
    open: &'a OpenLogs,
    group: u64,
}

impl ExclusiveGroup<'_> {
    /// Ends the exclusive use, and leaves the group open with this log.
    fn finish_opening(self, log: Arc<GroupLog>) {
        self.open.lock().insert(self.group, Some(log));
    }
}

impl Drop for ExclusiveGroup<'_> {
    fn drop(&mut self) {
        let mut logs = self.open.lock();
        if let Some(None) = logs.get(&self.group) {
            logs.remove(&self.group);
        }
        self.open.released.notify_all();
    }
}

impl Store {
    pub(super) fn new(database: Arc<Database>) -> Self {
        Self { database, open: Arc::default() }
    }

    /// Opens a group's log. Reads and verifies all of it, unless it is open already. Meanwhile other groups can be
    /// written and opened.
    ///
    /// A group without stored data has a new log, with a zero hard state, an empty configuration and no entries.
    ///
    /// # Errors
    ///
    /// [`OpenError::Corrupt`] if this group's log is damaged, [`OpenError::Store`] if it cannot be read. Neither
    /// concerns other groups.
    pub fn group(&self, id: u64) -> Result<RocksReader, OpenError> {
        self.open_group(id, VerifyScope::All)
    }

    /// Like [`Store::group`], but reads only the last entry, so that the time does not depend on the log's length.
    /// Damage to other entries is found when they are read.
    ///
    /// # Errors
    ///
    /// As for [`Store::group`].
    pub fn group_lazily(&self, id: u64) -> Result<RocksReader, OpenError> {
        self.open_group(id, VerifyScope::Last)
    }

    /// Returns a reader of a group's log. If the log is not open yet, reads it from the database first, and verifies
    /// the entries in `scope`. Meanwhile the group's entry in the map is `None`, which makes other threads that want
    /// this group wait. The map itself is not locked while the log is read.
    fn open_group(&self, id: u64, scope: VerifyScope) -> Result<RocksReader, OpenError> {
        let exclusive = {
            let mut logs = self.open.lock_for(id);
            if let Some(Some(log)) = logs.get(&id) {
                return Ok(RocksReader { log: Arc::clone(log) });
            }
            logs.insert(id, None);
            ExclusiveGroup { open: &self.open, group: id }
        };
        let log = Arc::new(GroupLog::new(Arc::clone(&self.database), id, load(&self.database, id, scope)?));
        exclusive.finish_opening(Arc::clone(&log));
        Ok(RocksReader { log })
    }

    /// The groups that have stored data, in order. Reads no entries.
    ///
    /// # Errors
    ///
    /// If the database cannot be read.
    pub fn groups(&self) -> Result<Vec<u64>, OpenError> {
        self.database.groups()
    }

    /// Frees the memory of a group's log, unless it still has a reader. Must be called after the group's last write has
    /// returned: later writes are refused.
    pub fn close(&self, id: u64) {
        let unused = |log: &Option<Arc<GroupLog>>| log.as_ref().is_some_and(|log| Arc::strong_count(log) == 1);
        let mut logs = self.open.lock();
        let closed = logs.get(&id).is_some_and(unused).then(|| logs.remove(&id));
        // Every write takes this lock, so free the memory after releasing it.
        drop(logs);
        drop(closed);
    }

    /// The log of a group, for the writer; `None` if it is not open.
    pub(super) fn get_open(&self, group: u64) -> Option<Arc<GroupLog>> {
        self.open.lock().get(&group)?.clone()
    }

    /// Takes exclusive use of a group, so that the writer can remove it. Waits if a thread is opening the group. Also
    /// returns the group's log, if it was open. The group is closed when the exclusive use ends.
    pub(super) fn take_exclusively(&self, group: u64) -> (Option<Arc<GroupLog>>, ExclusiveGroup<'_>) {
        let log = self.open.lock_for(group).insert(group, None).flatten();
        (log, ExclusiveGroup { open: &self.open, group })
    }
}
