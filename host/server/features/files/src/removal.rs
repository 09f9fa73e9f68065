//! When an object may be removed from the storage. That no row names it is never a reason, because this cluster may be
//! an old copy. An object is *free* if the first two of these rules hold, and is removed if all three do:
//!
//! 1. The machine that it was uploaded to is done with it. Either that machine is not held, has deleted the file
//!    `keep_deleted` ago, and no scheduled backup leads to a state with it. Or the machine and all its backups have
//!    been gone for `keep_deleted`. A file that no state can attach any more waits for no backup.
//! 2. No restored machine has a [claim](crate::claims) on it. A claimant gives up its claim by the first rule, and
//!    another cluster loses its claims when its [lease](crate::leases) ends.
//! 3. The previous round has also found it free. A backup or a restore that was under way then is visible now.
//!
//! None of these becomes false again, unless a cluster returns after its lease has ended. So a deposed leader that is
//! still removing objects does no harm.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use anyhow::{Context as _, Result};
use telegraft_directory::{DIRECTORY_GROUP, State};
use telegraft_object_store::{Location, streams::is_missing};
use telegraft_ports::chain;
use telegraft_proto::{
    Selector,
    internal::{BackupSpan, FileRow, ForgetFiles, MachineRecord, change_files::Change, file_task::Task},
    v1::{FileStorage, Project},
};
use telegraft_server_controllers::Progress;
use telegraft_site::files::{FileId, is_name};

use crate::{
    backup_lookup::BackupLookup,
    claims::{Claims, IdsByOrigin},
    leases::{HELD_TERM, RELEASED_TERM},
    storage::{self, DRAFT_SUFFIX, list_names, put, split_location, split_origin, with_step_timeout},
    tasks::{ROWS_MAX, TaskRunner, may_have_inherited_files},
    waiting::{Reason, WaitingBytes},
};

/// Maximum number of a machine's files that one round removes.
const REMOVALS_MAX: usize = 100_000;
/// Number of objects that are removed at a time.
const CONCURRENT_REMOVALS_MAX: usize = 8;

/// What machines need of one project's objects, by the origins of those machines.
type Needs = BTreeMap<String, IdsByOrigin>;

/// What a machine has of the objects in the storage.
#[derive(Default)]
struct MachineSurvey {
    /// The files that were uploaded to other machines, by the projects and the origins of those.
    inherited: BTreeMap<String, IdsByOrigin>,
    deleted: Vec<DeletedFile>,
    /// The size of the deleted files that a rollback would attach again.
    kept_bytes: u64,
}

/// A deleted file whose row a machine still has.
struct DeletedFile {
    id: FileId,
    size: u64,
    /// Whether it was uploaded to this machine.
    is_own: bool,
    /// Why the machine is not done with it.
    reason_to_keep: Option<Reason>,
}

/// The claims that concern a project.
pub struct ProjectClaims {
    /// Those on the project's objects.
    own: Claims,
    /// Those in the other projects whose objects the project's machines serve.
    borrowed: Vec<Claims>,
    /// Why the claims in another project could not be recorded. The project's own objects can be removed all the same.
    pub borrowing_failure: Option<anyhow::Error>,
}

/// What a round of removal has found.
#[derive(Default)]
pub struct Findings {
    /// The files that are free for the first time.
    pub free: IdsByOrigin,
    pub waiting: WaitingBytes,
}

/// What the steps of one round of removal share.
struct Sweep<'s> {
    backups: BackupLookup<'s>,
    /// What the previous round has found free.
    previously_free: &'s IdsByOrigin,
    /// Counts the removed objects.
    removed: &'s AtomicU64,
    findings: Findings,
}

impl Sweep<'_> {
    fn was_free(&self, origin: &str, id: FileId) -> bool {
        self.previously_free.get(origin).is_some_and(|ids| ids.binary_search(&id).is_ok())
    }
}

/// An object in the storage which says since when a dropped machine has had no backup.
struct DropMark {
    name: String,
    origin: String,
    /// Whether `keep_deleted` has passed since then.
    is_expired: bool,
}

/// One look at a project's storage.
pub struct RemovalRound<'r> {
    pub tasks: &'r TaskRunner,
    /// Current when the round began. So if a machine was replaced by a restored one, this state has the claimant.
    pub directory: &'r State,
    pub project: &'r Project,
    pub storage: &'r FileStorage,
    /// The whole storage, which other projects may share.
    pub root: Location,
    pub now_us: u64,
    /// Advances with each answer of a host, and with each batch of the storage's.
    pub progress: &'r Progress,
}

impl RemovalRound<'_> {
    /// Records the claims of the restored machines whose groups are above `after`. If one does not answer, this goes on
    /// with the others, but then fails, because that machine may need any object.
    pub async fn update_claims(&self, after: u64) -> Result<ProjectClaims> {
        let mut outcome = Ok(());
        let mut surveys = Vec::new();
        for record in self.records(|record| record.group > after && may_have_inherited_files(record)) {
            match self.survey(record, &[]).await {
                Ok(survey) => surveys.push((record, survey.inherited)),
                Err(error) => outcome = Err(error),
            }
        }
        let needs_in = |project: &str| -> Needs {
            let concerned = surveys.iter().filter(|(record, _)| project == self.project.name || self.serves(record));
            concerned
                .map(|(record, all)| (self.origin(record), all.get(project).cloned().unwrap_or_default()))
                .collect()
        };
        let own = self.update_claims_in(&self.project.name, after, &needs_in(&self.project.name)).await?;
        let mut claims = ProjectClaims { own, borrowed: Vec::new(), borrowing_failure: None };
        let named: BTreeSet<String> = surveys.iter().flat_map(|(_, all)| all.keys().cloned()).collect();
        for project in self.borrowed_projects(named).await? {
            match self.update_claims_in(&project, after, &needs_in(&project)).await {
                Ok(borrowed) => claims.borrowed.push(borrowed),
                Err(error) => {
                    let why = format!("its machines have files of the project {project}, and cannot protect them");
                    claims.borrowing_failure = Some(error.context(why));
                }
            }
        }
        outcome.map(|()| claims)
    }

    async fn update_claims_in(&self, project: &str, after: u64, needs: &Needs) -> Result<Claims> {
        let mut claims = Claims::read(&self.root.within(project), self.tasks.host.cluster_prefix(), after).await?;
        self.progress.advance();
        let term = if self.directory.holds_new_machines { HELD_TERM } else { RELEASED_TERM };
        claims.update(needs, self.now_us, term).await?;
        self.progress.advance();
        Ok(claims)
    }

    /// The other projects in which this one's machines may have claims: those that their rows have `named` now, and at
    /// any earlier time. The storage remembers them, because a dropped machine's backups still need its claims.
    async fn borrowed_projects(&self, named: BTreeSet<String>) -> Result<BTreeSet<String>> {
        let marks = self.location().within("_borrowed");
        let is_project = |name: &String| is_name(name) && !name.ends_with(DRAFT_SUFFIX);
        let marked = list_names(&marks, usize::MAX, Some).await?;
        let mut projects: BTreeSet<String> = marked.into_iter().filter(is_project).collect();
        for project in named {
            if project != self.project.name && !projects.contains(&project) {
                put(&marks, &project, Vec::new()).await?;
                projects.insert(project);
            }
        }
        Ok(projects)
    }

    /// Removes the files that are free now, and were `previously_free` too. Adds to the count `removed` even if it
    /// fails later.
    pub async fn remove(
        &self,
        claims: &mut ProjectClaims,
        backups: BackupLookup<'_>,
        previously_free: &IdsByOrigin,
        removed: &AtomicU64,
    ) -> Result<Findings> {
        if self.directory.holds_new_machines || with_step_timeout(is_missing(&self.location())).await? {
            return Ok(Findings::default());
        }
        claims.own.end_expired(self.now_us).await?;
        let mut sweep = Sweep { backups, previously_free, removed, findings: Findings::default() };
        self.sweep_dropped_machines(claims, &mut sweep).await?;
        self.sweep_existing_machines(&claims.own, &mut sweep).await?;
        sweep.findings.free.retain(|_, ids| !ids.is_empty());
        Ok(sweep.findings)
    }

    /// Removes the objects and the claims of the machines that have been gone for `keep_deleted`, with all their
    /// backups. Only a listing of the storage finds those.
    ///
    /// A machine that is found without backups gets a [`DropMark`]. Its backups are then not looked for again until
    /// something of it is about to be removed.
    async fn sweep_dropped_machines(&self, claims: &mut ProjectClaims, sweep: &mut Sweep<'_>) -> Result<()> {
        let mut uploaders = with_step_timeout(self.location().list_children()).await?;
        uploaders.retain(|origin| self.is_gone(origin));
        let pairs = claims.borrowed.iter().chain([&claims.own]).flat_map(Claims::pairs);
        let mut claimants: BTreeSet<String> = pairs.map(|(_, claimant)| claimant).collect();
        claimants.retain(|origin| self.is_gone(origin));
        let gone: BTreeSet<String> = uploaders.iter().chain(&claimants).cloned().collect();

        let marks = self.drop_marks().await?;
        let marked: BTreeSet<&String> = marks.iter().map(|mark| &mark.origin).collect();
        let expired: BTreeSet<&String> = marks.iter().filter(|mark| mark.is_expired).map(|mark| &mark.origin).collect();
        let unmarked: Vec<String> = gone.iter().filter(|origin| !marked.contains(origin)).cloned().collect();
        sweep.backups.find_dropped(&unmarked).await?;
        for origin in &unmarked {
            if !sweep.backups.has_found(origin) {
                put(&self.marks_location(), &format!("{origin}-{}", self.now_us), Vec::new()).await?;
            }
        }

        claimants.retain(|origin| expired.contains(origin));
        if !claimants.is_empty() {
            sweep.backups.list_all().await?;
            claimants.retain(|origin| !sweep.backups.has_found(origin));
            for project_claims in &mut claims.borrowed {
                project_claims.end(&claimants).await?;
            }
            claims.own.end(&claimants).await?;
        }
        for origin in &uploaders {
            let is_expired = expired.contains(origin);
            if is_expired {
                self.remove_unclaimed(origin, &claims.own, sweep).await?;
            }
            let reason = if sweep.backups.has_found(origin) {
                Some(Reason::DroppedMachine)
            } else if is_expired {
                None
            } else {
                Some(Reason::KeepDeleted)
            };
            if reason.is_some() || claims.own.is_claimed_by_other_cluster(origin) {
                self.count_dropped(origin, reason, &claims.own, &mut sweep.findings.waiting).await;
            }
        }
        // These machines have left nothing behind, or have a backup again.
        for mark in &marks {
            if !gone.contains(&mark.origin) || sweep.backups.has_found(&mark.origin) {
                with_step_timeout(self.marks_location().remove(&mark.name)).await?;
            }
        }
        Ok(())
    }

    /// Removes the unclaimed objects of a machine whose [`DropMark`] has expired, unless it has a backup again.
    async fn remove_unclaimed(&self, origin: &str, claims: &Claims, sweep: &mut Sweep<'_>) -> Result<()> {
        let unclaimed = |name: String| {
            FileId::parse(name.trim_end_matches(DRAFT_SUFFIX)).filter(|id| !claims.is_claimed(origin, *id))
        };
        let mut ids = list_names(&self.location().within(origin), REMOVALS_MAX, unclaimed).await?;
        self.progress.advance();
        ids.sort_unstable();
        ids.dedup();
        let (due, new): (Vec<_>, Vec<_>) = ids.into_iter().partition(|id| sweep.was_free(origin, *id));
        if !due.is_empty() {
            sweep.backups.list_all().await?;
        }
        if !sweep.backups.has_found(origin) {
            self.remove_objects(origin, &due, sweep.removed).await?;
            sweep.findings.free.insert(origin.to_owned(), new);
        }
        Ok(())
    }

    /// Removes the deleted files of the machines that exist. A machine without a majority is skipped: it keeps only its
    /// own objects, and `status` shows it already.
    async fn sweep_existing_machines(&self, claims: &Claims, sweep: &mut Sweep<'_>) -> Result<()> {
        // A survey with this span shows whether backups matter, before any is listed.
        let every_state = [BackupSpan { first: 0, last: u64::MAX, ..BackupSpan::default() }];
        let mut undecided = Vec::new();
        for record in self.records(|_| true) {
            let Ok(survey) = self.survey(record, &every_state).await else { continue };
            if survey.deleted.iter().any(|file| file.reason_to_keep == Some(Reason::Backup)) {
                undecided.push(record);
            } else {
                self.remove_deleted(record, survey, claims, sweep).await?;
            }
        }
        sweep.backups.list_machines(&undecided).await?;
        // These are surveyed again, so that only one machine's rows are in memory at a time.
        for record in undecided {
            let origin = self.origin(record);
            let is_free = |file: &DeletedFile| file.reason_to_keep.is_none() && !claims.is_claimed(&origin, file.id);
            let mut survey = self.survey(record, sweep.backups.spans_of(&origin)).await.ok();
            let has_free_files = survey.as_ref().is_some_and(|survey| survey.deleted.iter().any(is_free));
            if has_free_files && sweep.backups.may_have_missed(record) {
                sweep.backups.list_all().await?;
                survey = self.survey(record, sweep.backups.spans_of(&origin)).await.ok();
            }
            if let Some(survey) = survey {
                self.remove_deleted(record, survey, claims, sweep).await?;
            }
        }
        Ok(())
    }

    /// Removes those of a machine's deleted files that are due. A row is forgotten only after its object is gone, or
    /// belongs to another machine.
    async fn remove_deleted(
        &self,
        record: &MachineRecord,
        survey: MachineSurvey,
        claims: &Claims,
        sweep: &mut Sweep<'_>,
    ) -> Result<()> {
        let origin = self.origin(record);
        let free = self.free_files(record, survey, claims, &mut sweep.findings.waiting);
        let (due, new): (Vec<_>, Vec<_>) = free.into_iter().partition(|file| sweep.was_free(&origin, file.id));
        for chunk in due.chunks(ROWS_MAX) {
            let own_ids: Vec<_> = chunk.iter().filter(|file| file.is_own).map(|file| file.id).collect();
            self.remove_objects(&origin, &own_ids, sweep.removed).await?;
            let ids = chunk.iter().map(|file| file.id.to_string()).collect();
            self.tasks.change(record, Change::Forget(ForgetFiles { ids })).await?;
        }
        sweep.findings.free.insert(origin, new.into_iter().map(|file| file.id).collect());
        Ok(())
    }

    /// Those of a machine's deleted files that are free. The others count as `waiting`, unless they are another
    /// machine's objects.
    fn free_files(
        &self,
        record: &MachineRecord,
        survey: MachineSurvey,
        claims: &Claims,
        waiting: &mut WaitingBytes,
    ) -> Vec<DeletedFile> {
        let origin = self.origin(record);
        if self.serves(record) {
            waiting.add(Reason::Rollback, survey.kept_bytes);
        }
        let mut free = Vec::new();
        for file in survey.deleted {
            match file.reason_to_keep.clone().or_else(|| claims.reason_to_keep(&origin, file.id)) {
                Some(reason) if file.is_own => waiting.add(reason, file.size),
                None if free.len() < REMOVALS_MAX => free.push(file),
                Some(_) | None => {}
            }
        }
        free
    }

    /// Counts the objects of a dropped machine as `waiting`: for this `reason`, or else for other clusters' claims. Those
    /// that a machine of this cluster claims are in use. A failure only makes the count too low.
    async fn count_dropped(&self, origin: &str, reason: Option<Reason>, claims: &Claims, waiting: &mut WaitingBytes) {
        let listed = with_step_timeout(self.location().within(origin).list()).await;
        self.progress.advance();
        let objects =
            listed.inspect_err(|error| tracing::debug!(origin, "files were not counted: {}", chain(&**error)));
        for object in objects.unwrap_or_default() {
            let claim = FileId::parse(&object.name).and_then(|id| claims.reason_to_keep(origin, id));
            if claim != Some(Reason::RestoredMachine)
                && let Some(reason) = reason.clone().or(claim)
            {
                waiting.add(reason, object.bytes);
            }
        }
    }

    /// The project's part of the storage.
    fn location(&self) -> Location {
        self.root.within(&self.project.name)
    }

    /// Whether the project's links lead to a machine's files, whichever project their rows name.
    fn serves(&self, record: &MachineRecord) -> bool {
        self.project.machines.iter().any(|selector| Selector(selector).covers(&record.name))
    }

    fn is_gone(&self, origin: &str) -> bool {
        is_dropped(origin, &self.tasks.host.cluster_prefix(), self.directory, &self.storage.former_clusters)
    }

    /// Machines of the whole cluster: one that was renamed or restored may be outside the project.
    fn records(&self, is_wanted: impl Fn(&MachineRecord) -> bool) -> Vec<&MachineRecord> {
        let all = self.directory.machines.values().map(|record| &**record);
        all.filter(|record| record.group != DIRECTORY_GROUP && is_wanted(record)).collect()
    }

    fn origin(&self, record: &MachineRecord) -> String {
        self.tasks.host.origin(record.group)
    }

    /// Reads those of a machine's rows that concern this project. `spans` are those of the machine's backups.
    async fn survey(&self, record: &MachineRecord, spans: &[BackupSpan]) -> Result<MachineSurvey> {
        let own_origin = self.origin(record);
        let is_served = self.serves(record);
        let mut survey = MachineSurvey::default();
        let mut after = String::new();
        loop {
            let reply = self.tasks.run_on_voter(record, Task::SurveyAfter(after)).await;
            self.progress.advance();
            let reply = reply.with_context(|| format!("the machine {} does not say which it needs", record.name))?;
            survey.kept_bytes = reply.kept_bytes;
            for row in &reply.rows {
                let Some((project, uploader)) = split_location(&row.location) else { continue };
                let Some(id) = FileId::parse(&row.id) else { continue };
                let is_own = uploader == own_origin;
                // Only the project that has an object removes it. The project that serves it must protect it too.
                if project != self.project.name && (is_own || !is_served) {
                    continue;
                }
                if !is_own {
                    let by_uploader = survey.inherited.entry(project.to_owned()).or_default();
                    by_uploader.entry(uploader.to_owned()).or_default().push(id);
                }
                if row.deleted_index != 0 {
                    let held = reply.is_held.then_some(Reason::HeldMachine);
                    let reason_to_keep = held.or_else(|| reason_to_keep(row, self.storage, self.now_us, spans));
                    survey.deleted.push(DeletedFile { id, size: row.size, is_own, reason_to_keep });
                }
            }
            if reply.next.is_empty() {
                return Ok(survey);
            }
            after = reply.next;
        }
    }

    fn marks_location(&self) -> Location {
        self.location().within("_dropped")
    }

    /// The marks of the machines that this cluster knows to be gone.
    async fn drop_marks(&self) -> Result<Vec<DropMark>> {
        let mut marks = Vec::new();
        for name in list_names(&self.marks_location(), usize::MAX, Some).await? {
            let Some((origin, since)) = name.split_once('-').filter(|(origin, _)| self.is_gone(origin)) else {
                continue;
            };
            let is_expired =
                since.parse().is_ok_and(|since_us| has_passed(self.storage.keep_deleted_ms, since_us, self.now_us));
            marks.push(DropMark { origin: origin.to_owned(), is_expired, name });
        }
        Ok(marks)
    }

    async fn remove_objects(&self, origin: &str, ids: &[FileId], removed: &AtomicU64) -> Result<()> {
        let place = &self.location().within(origin);
        for chunk in ids.chunks(CONCURRENT_REMOVALS_MAX) {
            let chunk: Vec<String> = chunk.iter().map(FileId::to_string).collect();
            let removals: Vec<_> = chunk.iter().map(|id| storage::remove(place, id)).collect();
            removed.fetch_add(futures::future::try_join_all(removals).await?.len() as u64, Relaxed);
            self.progress.advance();
        }
        Ok(())
    }
}

/// Whether so many milliseconds have passed since a time.
fn has_passed(time_ms: u64, since_us: u64, now_us: u64) -> bool {
    now_us.saturating_sub(since_us) / 1_000 >= time_ms
}

/// Why a state of a machine may still need a deleted file; `None` if none does.
fn reason_to_keep(row: &FileRow, storage: &FileStorage, now_us: u64, spans: &[BackupSpan]) -> Option<Reason> {
    let has_it = |span: &BackupSpan| span.first < row.deleted_index && span.last >= row.reserved_index;
    let has_waited = |time_ms: u64| has_passed(time_ms, row.deleted_us, now_us);
    // A module may delete a complete upload early. A restored state could attach that until it expires.
    let is_useless = !row.was_attached && (row.sha256.is_empty() || has_waited(storage.attach_within_ms));
    if is_useless {
        None
    } else if has_waited(storage.keep_deleted_ms) {
        spans.iter().any(has_it).then_some(Reason::Backup)
    } else {
        Some(Reason::KeepDeleted)
    }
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
        let span = |first, last| [BackupSpan { first, last, ..BackupSpan::default() }];
        let storage = FileStorage { keep_deleted_ms: 7, attach_within_ms: 1, ..FileStorage::default() };
        let done = |row: &FileRow, after_ms: u64, spans: &[BackupSpan]| {
            reason_to_keep(row, &storage, 500 + after_ms * 1_000, spans).is_none()
        };
        assert!(done(&row, 7, &[]) && !done(&row, 6, &[]));
        assert!(!done(&row, 7, &span(5, u64::MAX)), "an earlier backup and the archive");
        assert!(!done(&row, 7, &span(19, 19)) && !done(&row, 7, &span(1, 10)));
        assert!(done(&row, 7, &span(20, u64::MAX)));
        assert!(done(&row, 7, &span(1, 9)), "those of a former name end before the upload");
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
