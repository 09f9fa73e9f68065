//! [`BackupLookup`]: asks the hosts for the [spans](crate::spans) of as few machines as a round of removal needs.
//!
//! Backups are stored under the names of machines, and each name costs a listing on each host. One backup is enough to
//! keep a file, so it is looked for where it was found before. That no backup has a file is certain only after all names
//! of its machine were listed. If the directory does not have those, that takes a listing of all machines.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use telegraft_directory::{FORMER_NAMES_MAX, State};
use telegraft_proto::internal::{BackupSpan, FileTask, HostState, MachineRecord, file_task::Task};
use telegraft_server_controllers::Progress;

use crate::tasks::TaskRunner;

/// What earlier lookups have learned. It only saves requests.
#[derive(Default)]
pub struct LookupHints {
    /// The names under which the last listing of all machines has found backups, by origin.
    names: BTreeMap<String, BTreeSet<String>>,
    /// The host that has failed last. It is asked first, so that the others do not repeat their listings in vain.
    failed_host: Option<u64>,
}

/// What one round knows of the scheduled backups.
pub struct BackupLookup<'r> {
    tasks: &'r TaskRunner,
    directory: &'r State,
    progress: &'r Progress,
    hints: &'r Mutex<LookupHints>,
    /// The result of the last listing, by origin.
    spans: BTreeMap<String, Vec<BackupSpan>>,
    /// Whether that was a listing of all machines.
    is_complete: bool,
}

impl<'r> BackupLookup<'r> {
    /// Sends no request.
    pub fn new(
        tasks: &'r TaskRunner,
        directory: &'r State,
        progress: &'r Progress,
        hints: &'r Mutex<LookupHints>,
    ) -> Self {
        Self { tasks, directory, progress, hints, spans: BTreeMap::new(), is_complete: false }
    }

    /// The spans that the last listing has found of a machine.
    pub fn spans_of(&self, origin: &str) -> &[BackupSpan] {
        self.spans.get(origin).map_or(&[], Vec::as_slice)
    }

    /// Whether the last listing has found a backup of a machine.
    pub fn has_found(&self, origin: &str) -> bool {
        self.spans.contains_key(origin)
    }

    /// Whether [`Self::list_machines`] may have missed backups of a machine, because its record has lost a name.
    ///
    /// Records lack the names from before feature level 11 too, but no backup from that time has files.
    pub fn may_have_missed(&self, record: &MachineRecord) -> bool {
        !self.is_complete && record.former_names.len() >= FORMER_NAMES_MAX
    }

    /// Lists the backups under the known names of existing machines.
    pub async fn list_machines(&mut self, records: &[&MachineRecord]) -> Result<()> {
        let mut names = BTreeSet::new();
        for record in records {
            names.insert(record.name.clone());
            names.extend(record.former_names.iter().cloned());
            names.extend(self.hinted_names(&self.tasks.host.origin(record.group)));
        }
        self.list_names(names).await
    }

    /// Finds a backup of each of these dropped machines that has one.
    pub async fn find_dropped(&mut self, origins: &[String]) -> Result<()> {
        let names = origins.iter().flat_map(|origin| self.hinted_names(origin)).collect();
        self.list_names(names).await?;
        if origins.iter().all(|origin| self.has_found(origin)) { Ok(()) } else { self.list_all().await }
    }

    /// Lists the backups of all machines, at most once.
    pub async fn list_all(&mut self) -> Result<()> {
        if self.is_complete {
            return Ok(());
        }
        self.ask_hosts(Vec::new()).await?;
        self.is_complete = true;
        let names_of = |spans: &[BackupSpan]| spans.iter().map(|span| span.name.clone()).collect();
        self.hints.lock().names = self.spans.iter().map(|(origin, spans)| (origin.clone(), names_of(spans))).collect();
        Ok(())
    }

    fn hinted_names(&self, origin: &str) -> BTreeSet<String> {
        self.hints.lock().names.get(origin).cloned().unwrap_or_default()
    }

    async fn list_names(&mut self, names: BTreeSet<String>) -> Result<()> {
        if self.is_complete || names.is_empty() {
            return Ok(());
        }
        self.ask_hosts(names.into_iter().collect()).await
    }

    /// Asks every host, because each may have a place of its own for backups. No `backup_names` means all.
    async fn ask_hosts(&mut self, backup_names: Vec<String>) -> Result<()> {
        let members = self.directory.present_hosts().filter(|host| host.state() != HostState::Invited);
        let mut hosts: Vec<u64> = members.map(|host| host.id).collect();
        let failed_host = self.hints.lock().failed_host;
        hosts.sort_by_key(|id| Some(*id) != failed_host);
        let task = FileTask { task: Some(Task::Backups(true)), backup_names, ..FileTask::default() };
        self.spans.clear();
        for id in hosts {
            let reply = self.tasks.run_on_host(id, task.clone()).await;
            self.progress.advance();
            if reply.is_err() {
                self.hints.lock().failed_host = Some(id);
            }
            for span in reply.with_context(|| format!("the backups of host {id} are not known"))?.backups {
                self.spans.entry(span.origin.clone()).or_default().push(span);
            }
        }
        Ok(())
    }
}
