//! The controller that reads all backups and segments of the machines that this host [owns](crate::owners), stores its
//! verdict in the location, and has damage repaired.
//!
//! A repair takes up to three checks. The first finds the damage, and asks for a backup that does without the damaged
//! packs. The second copies the lost chunks from that backup into the old packs. The third confirms that.

use std::{sync::Arc, time::SystemTime};

use anyhow::Context as _;
use telegraft_directory::{DIRECTORY_GROUP, ModuleFiles};
use telegraft_object_store::{Location, verdict::Verdict};
use telegraft_proto::internal::MachineRecord;
use telegraft_restore::{
    check::{Checker, Findings, ModuleFindings},
    points::unix_micros,
};
use telegraft_server_controllers::{Controller, MachineKey, Next, Progress, Spec};
use telegraft_server_member::host::state::HostState;

use crate::{
    check_rules::CheckRules,
    place::MachineLocation,
    repair::Repair,
    sources::Sources,
    state::Backups,
    verdict_files::{log_new_damage, store_verdict},
    verdicts::{CheckState, NextCheck},
};

/// Number of machines that are checked at a time, so that a large one does not hold up all others.
const MACHINES_AT_ONCE: usize = 2;
/// Maximum number of checks in a row that do not wait for the interval. It ends the repairs in a location that keeps
/// damaging what it gets.
const REPEATS_MAX: u32 = 4;

/// Checks the machines that are due.
pub(crate) struct Checks {
    backups: Arc<Backups>,
    host: Arc<HostState>,
    sources: Sources,
    module_files: ModuleFiles,
    rules: Arc<CheckRules>,
}

impl Controller for Checks {
    type Key = MachineKey;

    fn spec(&self) -> Spec {
        self.rules.spec("backup_checks", &self.backups.verdicts.trigger).concurrency(MACHINES_AT_ONCE)
    }

    fn keys(&self) -> Vec<MachineKey> {
        let directory = self.host.directory.current();
        let division = self.backups.owners.division(&self.host);
        let own = directory.machines.values().filter(|it| it.group != DIRECTORY_GROUP && division.is_own(it));
        let due = self.backups.verdicts.set_machines(own.map(|record| &**record), self.backups.branch());
        due.into_iter().map(MachineKey).collect()
    }

    async fn reconcile(&self, &MachineKey(group): &MachineKey, progress: &Progress) -> anyhow::Result<Next> {
        let record = self.host.directory.current().machines.get(&group).cloned();
        let (Some(record), Some(begun)) = (record, self.backups.verdicts.state_of(group)) else {
            return Ok(Next::AtNextScan);
        };
        let Some(root) = self.backups.location_of_branch(begun.branch) else { return Ok(Next::AtNextScan) };
        if record.name != begun.name {
            return Ok(Next::AtNextScan);
        }
        let next = self.check_if_due(&root, &record, &begun, progress).await;
        let next = next.inspect_err(|_| self.backups.owners.note_failure());
        let next = next.with_context(|| format!("the backups of the machine {} could not be checked", record.name))?;
        self.backups.verdicts.plan(&begun, &next);
        Ok(Next::AtNextScan)
    }
}

impl Checks {
    pub(crate) fn new(
        backups: Arc<Backups>,
        host: Arc<HostState>,
        sources: Sources,
        module_files: ModuleFiles,
        rules: Arc<CheckRules>,
    ) -> Self {
        Self { backups, host, sources, module_files, rules }
    }

    /// Checks and repairs the files of a machine, unless the location has a recent verdict that this host has not read.
    async fn check_if_due(
        &self,
        root: &Location,
        record: &MachineRecord,
        begun: &CheckState,
        progress: &Progress,
    ) -> anyhow::Result<NextCheck> {
        let verdicts = &self.backups.verdicts;
        let place = MachineLocation::of_machine(root, &self.host, record);
        if !begun.is_loaded {
            let stored = Verdict::read(root, &place.origin, &record.name).await?.map(Arc::new);
            verdicts.set_verdict(begun, stored.clone());
            let due_at = stored.filter(|it| it.needs_backup_from.is_none()).map(|stored| self.rules.due_after(&stored));
            if begun.suspicion_count == 0 && due_at.is_some_and(|due_at| due_at > SystemTime::now()) {
                return Ok(NextCheck { due_at, awaits_backup: false, repeats: 0 });
            }
        }

        let is_regular = begun.due_at.is_some() || !begun.is_loaded;
        let mut modules = self.rules.known_modules();
        let findings = self.check(&place, record, &mut modules, progress).await?;
        self.rules.remember_modules(&modules);
        let verdict = Arc::new(findings.verdict.clone());
        let has_backups = !findings.backups.is_empty();
        verdicts.set_verdict(begun, has_backups.then(|| verdict.clone()));
        let repeats = if is_regular { 0 } else { begun.repeats + 1 };
        let may_repeat = repeats < REPEATS_MAX;
        if has_backups {
            log_new_damage(begun.verdict.as_deref(), &verdict);
            let stored = store_verdict(root, &self.host, &place.origin, &verdict).await;
            let repair =
                Repair { backups: &self.backups, host: &self.host, place: &place, pace: self.rules.pace(progress) };
            let has_mended = repair.run(&findings, &modules, &self.module_files).await;
            if verdict.needs_backup_from.is_some() && !matches!(has_mended, Ok(true)) {
                self.backups.request_backup(record);
            }
            stored?;
            if has_mended? && may_repeat {
                return Ok(NextCheck { due_at: None, awaits_backup: false, repeats });
            }
        }
        // The scheduler does not look at the files of an idle machine. Its newest backup may have been removed, or a copy
        // of the cluster may have written a later one.
        if let Some(known) = self.backups.timetable.newest_name(record.group)
            && findings.backups.last().is_none_or(|newest| newest.name() != known)
        {
            self.backups.request_backup(record);
        }
        let awaits_backup = !has_backups || (may_repeat && verdict.needs_backup_from.is_some());
        Ok(NextCheck { due_at: Some(self.rules.due_after(&verdict)), awaits_backup, repeats })
    }

    /// Reads all files of a machine.
    async fn check(
        &self,
        place: &MachineLocation,
        record: &MachineRecord,
        modules: &mut ModuleFindings,
        progress: &Progress,
    ) -> anyhow::Result<Findings> {
        let checked_us = unix_micros(SystemTime::now());
        // The files are checked also if the machine does not answer.
        let newest_change = self.sources.newest_change(record).await.ok();
        let archived_through = crate::archive::restorable_through(&self.backups, record);
        place.location.create().await?;
        let mut findings =
            Checker::new(&place.location, &place.origin, modules, self.rules.pace(progress)).run().await?;
        let earlier = self.backups.verdicts.verdict_on(record, self.backups.branch());
        let verdict = &mut findings.verdict;
        verdict.machine.clone_from(&record.name);
        verdict.checked_us = checked_us;
        // The newest segment leaves no gap when it is lost, and the archiver does not look at older files again.
        if verdict.needs_backup_from.is_none() && verdict.restorable.is_some_and(|it| it.index < archived_through) {
            tracing::warn!(
                machine = record.name,
                index = archived_through,
                "files are gone from backups.folder that led to an archived entry, so a backup is written early"
            );
            verdict.needs_backup_from = Some(archived_through);
        }
        if let Some(state) = &mut verdict.restorable
            && newest_change.is_some_and(|index| index <= state.index)
        {
            state.until_us = state.until_us.max(checked_us);
        }
        // A machine may seem changed after a restart, but what an earlier check has shown of these entries still holds.
        if let Some(state) = &mut verdict.restorable
            && let Some(earlier) = earlier.and_then(|earlier| earlier.restorable)
            && earlier.index <= state.index
        {
            state.until_us = state.until_us.max(earlier.until_us);
        }
        Ok(findings)
    }
}
