//! When an object may be removed from the storage. That no row names it is never a reason, because this cluster may be
//! an old copy. An object is *free* if the first two of these rules hold, and is removed if all three do:
//!
//! 1. The machine that it was uploaded to is done with it. Either that machine is not held, has deleted the file
//!    `keep_deleted` ago, and no scheduled backup leads to a state with it. Or the machine and all its backups have
//!    been gone for `keep_deleted`. A file that no state can attach any more waits for no backup.
//! 2. No restored machine has a [claim](crate::claims) on it. A claimant gives up its claim by the first rule.
//! 3. The previous round has also found it free. A backup or a restore that was under way then is visible now.
//!
//! None of these becomes false again, so a deposed leader that is still removing objects does no harm.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use telegraft_directory::{DIRECTORY_GROUP, State};
use telegraft_object_store::{Location, streams::is_missing};
use telegraft_proto::{
    internal::{
        BackupSpan, FileRow, FileTask, ForgetFiles, HostState, MachineRecord, change_files::Change, file_task::Task,
    },
    v1::FileStorage,
};
use telegraft_server_cluster::machines::Machines;
use telegraft_site::files::FileId;

use crate::{
    claims::Claims,
    storage::{self, DRAFT_SUFFIX, list_names, put, split_location, split_origin, with_step_timeout},
    tasks::{self, ROWS_MAX, may_have_inherited_files},
};

/// Maximum number of a machine's files that one round removes.
const REMOVALS_MAX: usize = 100_000;
/// Number of objects that are removed at a time.
const CONCURRENT_REMOVALS_MAX: usize = 8;

/// Files by an origin, each list sorted.
pub type IdsByOrigin = BTreeMap<String, Vec<FileId>>;
/// The backups of all hosts, by origin.
type Spans = BTreeMap<String, Vec<BackupSpan>>;

/// What a machine has of a project's objects.
#[derive(Default)]
struct MachineSurvey {
    /// The files that were uploaded to other machines, by the origins of those.
    inherited: IdsByOrigin,
    /// The files that the machine is done with, and for each whether it was uploaded to this machine.
    unneeded: Vec<(FileId, bool)>,
}

/// One look at a project's storage.
pub struct RemovalRound<'r> {
    pub machines: &'r Machines,
    /// Current when the round began. So if a machine was replaced by a restored one, this state has the claimant.
    pub directory: &'r State,
    pub project: &'r str,
    pub storage: &'r FileStorage,
    /// The project's part of the storage.
    pub location: Location,
    pub now_us: u64,
}

impl RemovalRound<'_> {
    /// Records the claims of the restored machines whose groups are above `after`. If one does not answer, this goes on
    /// with the others, but then fails, because that machine may need any object.
    pub async fn update_claims(&self, after: u64) -> Result<Claims> {
        let mut claims = Claims::read(&self.location, after).await?;
        let mut outcome = Ok(());
        // Each existing claim begins as an empty list, so that it is removed unless the survey still finds such rows.
        let mut emptied: BTreeMap<String, IdsByOrigin> = BTreeMap::new();
        for (uploader, claimant) in claims.pairs() {
            emptied.entry(claimant).or_default().insert(uploader, Vec::new());
        }
        for record in self.records(|record| record.group > after && may_have_inherited_files(record)) {
            let claimant = self.origin(record);
            match self.survey(record, None).await {
                Ok(rows) => {
                    let mut needed = emptied.remove(&claimant).unwrap_or_default();
                    needed.extend(rows.inherited);
                    for (uploader, ids) in needed {
                        claims.set(&uploader, &claimant, &ids).await?;
                    }
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome.map(|()| claims)
    }

    /// Removes the files that are free now, and were free in the previous round too. Returns the files that are free
    /// for the first time, which the next round gets as `previously_free`. Adds to the count `removed` even if it fails
    /// later.
    pub async fn remove(
        &self,
        mut claims: Claims,
        previously_free: &IdsByOrigin,
        removed: &mut u64,
    ) -> Result<IdsByOrigin> {
        let mut free = IdsByOrigin::new();
        if self.directory.holds_new_machines || with_step_timeout(is_missing(&self.location)).await? {
            return Ok(free);
        }
        let spans = self.backup_spans().await?;
        let was_free =
            |origin: &str, id: FileId| previously_free.get(origin).is_some_and(|ids| ids.binary_search(&id).is_ok());
        // First the objects of machines that no longer exist, which only a listing of the storage finds.
        for origin in self.expired_origins(&mut claims, &spans).await? {
            let unclaimed = |name: String| {
                FileId::parse(name.trim_end_matches(DRAFT_SUFFIX)).filter(|id| !claims.is_claimed(&origin, *id))
            };
            let mut ids = list_names(&self.location.within(&origin), REMOVALS_MAX, unclaimed).await?;
            ids.sort_unstable();
            ids.dedup();
            let (due, new): (Vec<_>, Vec<_>) = ids.into_iter().partition(|id| was_free(&origin, *id));
            self.remove_objects(&origin, &due, removed).await?;
            free.insert(origin, new);
        }
        // Then those of existing machines. A row is forgotten only after its object is gone, or belongs to another
        // machine.
        for record in self.records(|_| true) {
            let origin = self.origin(record);
            let own_spans = spans.get(&origin).map_or(&[][..], Vec::as_slice);
            // A machine without a majority keeps only its own objects, and `status` shows it already.
            let Ok(MachineSurvey { unneeded: mut done, .. }) = self.survey(record, Some(own_spans)).await else {
                continue;
            };
            done.retain(|(id, _)| !claims.is_claimed(&origin, *id));
            let (due, new): (Vec<_>, Vec<_>) =
                done.into_iter().take(REMOVALS_MAX).partition(|(id, _)| was_free(&origin, *id));
            for chunk in due.chunks(ROWS_MAX) {
                let own_ids: Vec<_> = chunk.iter().filter(|(_, is_own)| *is_own).map(|(id, _)| *id).collect();
                self.remove_objects(&origin, &own_ids, removed).await?;
                let ids = chunk.iter().map(|(id, _)| id.to_string()).collect();
                tasks::change(self.machines, record, Change::Forget(ForgetFiles { ids })).await?;
            }
            free.insert(origin, new.into_iter().map(|(id, _)| id).collect());
        }
        free.retain(|_, ids| !ids.is_empty());
        Ok(free)
    }

    /// Machines of the whole cluster: one that was renamed or restored may be outside the project.
    fn records(&self, is_wanted: impl Fn(&MachineRecord) -> bool) -> Vec<&MachineRecord> {
        let all = self.directory.machines.values().map(|record| &**record);
        all.filter(|record| record.group != DIRECTORY_GROUP && is_wanted(record)).collect()
    }

    fn origin(&self, record: &MachineRecord) -> String {
        self.machines.shared().host.origin(record.group)
    }

    /// Reads a machine's rows. Without the spans of its backups, it is done with none.
    async fn survey(&self, record: &MachineRecord, spans: Option<&[BackupSpan]>) -> Result<MachineSurvey> {
        let own_origin = self.origin(record);
        let mut rows = MachineSurvey::default();
        let mut after = String::new();
        loop {
            let reply = tasks::run_on_voter(self.machines, record, Task::SurveyAfter(after)).await;
            let reply = reply.with_context(|| format!("the machine {} does not say which it needs", record.name))?;
            for row in &reply.rows {
                let place = split_location(&row.location).filter(|(project, _)| *project == self.project);
                let (Some((_, uploader)), Some(id)) = (place, FileId::parse(&row.id)) else { continue };
                if uploader != own_origin {
                    rows.inherited.entry(uploader.to_owned()).or_default().push(id);
                }
                if !reply.is_held && spans.is_some_and(|spans| is_unneeded(row, self.storage, self.now_us, spans)) {
                    rows.unneeded.push((id, uploader == own_origin));
                }
            }
            if reply.next.is_empty() {
                return Ok(rows);
            }
            after = reply.next;
        }
    }

    /// Asks every host, because each may have a place of its own for backups.
    async fn backup_spans(&self) -> Result<Spans> {
        let hosts: Vec<_> = self
            .directory
            .present_hosts()
            .filter(|host| host.state() != HostState::Invited)
            .map(|host| host.id)
            .collect();
        let mut spans = Spans::new();
        for id in hosts {
            let task = FileTask { task: Some(Task::Backups(true)), ..FileTask::default() };
            let reply = tasks::run_on_host(self.machines, id, task).await;
            for span in reply.with_context(|| format!("the backups of host {id} are not known"))?.backups {
                spans.entry(span.origin.clone()).or_default().push(span);
            }
        }
        Ok(spans)
    }

    /// The origins of the machines that have been gone for `keep_deleted`, with all their backups. Also ends their
    /// claims.
    ///
    /// The storage has a mark with the time since which each was found gone. This creates the missing marks, and
    /// removes those of machines that have a backup again, or have left nothing behind.
    async fn expired_origins(&self, claims: &mut Claims, spans: &Spans) -> Result<BTreeSet<String>> {
        let marks = self.location.within("_dropped");
        let pairs = claims.pairs();
        let cluster = self.machines.shared().host.cluster_prefix();
        let is_gone = |origin: &str| is_dropped(origin, &cluster, self.directory, &self.storage.former_clusters);
        let mut gone: BTreeSet<String> = with_step_timeout(self.location.list_children()).await?.into_iter().collect();
        gone.extend(pairs.iter().map(|(_, claimant)| claimant.clone()));
        gone.retain(|origin| is_gone(origin) && !spans.contains_key(origin));
        let mut unmarked = gone.clone();
        let mut ended = BTreeSet::new();
        for name in list_names(&marks, usize::MAX, Some).await? {
            let Some((origin, since)) = name.split_once('-').filter(|(origin, _)| is_gone(origin)) else { continue };
            unmarked.remove(origin);
            if !gone.contains(origin) {
                with_step_timeout(marks.remove(&name)).await?;
            } else if since.parse().is_ok_and(|since: u64| has_passed(self.storage.keep_deleted_ms, since, self.now_us))
            {
                ended.insert(origin.to_owned());
            }
        }
        for origin in unmarked {
            put(&marks, &format!("{origin}-{}", self.now_us), Vec::new()).await?;
        }
        for (uploader, claimant) in pairs {
            if ended.contains(&claimant) {
                claims.set(&uploader, &claimant, &[]).await?;
            }
        }
        Ok(ended)
    }

    async fn remove_objects(&self, origin: &str, ids: &[FileId], removed: &mut u64) -> Result<()> {
        let place = &self.location.within(origin);
        for chunk in ids.chunks(CONCURRENT_REMOVALS_MAX) {
            let chunk: Vec<String> = chunk.iter().map(FileId::to_string).collect();
            let removals: Vec<_> = chunk.iter().map(|id| storage::remove(place, id)).collect();
            *removed += futures::future::try_join_all(removals).await?.len() as u64;
        }
        Ok(())
    }
}

/// Whether so many milliseconds have passed since a time.
fn has_passed(time_ms: u64, since_us: u64, now_us: u64) -> bool {
    now_us.saturating_sub(since_us) / 1_000 >= time_ms
}

/// Whether no state of a machine needs a file any more.
fn is_unneeded(row: &FileRow, storage: &FileStorage, now_us: u64, spans: &[BackupSpan]) -> bool {
    let has_it = |span: &BackupSpan| span.first < row.deleted_index && span.last >= row.reserved_index;
    let has_waited = |time_ms: u64| has_passed(time_ms, row.deleted_us, now_us);
    // A module may delete a complete upload early. A restored state could attach that until it expires.
    let is_useless = !row.was_attached && (row.sha256.is_empty() || has_waited(storage.attach_within_ms));
    row.deleted_index != 0 && (is_useless || (has_waited(storage.keep_deleted_ms) && !spans.iter().any(has_it)))
}

/// Whether a machine certainly no longer exists.
fn is_dropped(origin: &str, own_cluster: &str, directory: &State, former: &[String]) -> bool {
    split_origin(origin).is_some_and(|(cluster, group)| {
        if cluster == own_cluster {
            group <= directory.last_group && !directory.machines.contains_key(&group)
        } else {
            former.iter().any(|one| one == cluster)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_file_stays_while_a_backup_or_its_archive_leads_to_it() {
        let row = FileRow {
            reserved_index: 10,
            was_attached: true,
            deleted_index: 20,
            deleted_us: 500,
            ..FileRow::default()
        };
        let span = |first, last| [BackupSpan { origin: String::new(), first, last }];
        let storage = FileStorage { keep_deleted_ms: 7, attach_within_ms: 1, ..FileStorage::default() };
        let done = |row: &FileRow, after_ms: u64, spans: &[BackupSpan]| {
            is_unneeded(row, &storage, 500 + after_ms * 1_000, spans)
        };
        assert!(done(&row, 7, &[]) && !done(&row, 6, &[]));
        assert!(!done(&row, 7, &span(5, u64::MAX)), "an earlier backup and the archive");
        assert!(!done(&row, 7, &span(19, 19)) && !done(&row, 7, &span(1, 10)));
        assert!(done(&row, 7, &span(20, u64::MAX)));
        assert!(done(&row, 7, &span(1, 9)), "those of a former name end before the upload");
        assert!(!done(&FileRow::default(), 7, &[]), "it is not deleted");
        let broken = FileRow { was_attached: false, ..row };
        assert!(done(&broken, 0, &span(5, 30)));
        let unattached = FileRow { sha256: "ab".to_owned(), ..broken };
        assert!(!done(&unattached, 0, &span(5, 30)) && done(&unattached, 1, &span(5, 30)));
    }

    #[test]
    fn a_machine_that_is_only_unknown_is_not_dropped() {
        let former = ["aaaaaaaa".to_owned(), "cccccccc".to_owned()];
        let dropped = |origin: &str| is_dropped(origin, "aaaaaaaa", &State::default(), &former);
        assert!(!dropped("aaaaaaaa.9") && !dropped("bbbbbbbb.1") && !dropped("_claims"));
        assert!(dropped("cccccccc.9"));
    }
}
