//! The controller that reads the files in `backups.folder` that belong to no present machine: the cluster's records, and
//! the backups of former machines. Of the hosts that share the location, [one](crate::owners) does so.
//!
//! A former machine gets no new backup, so a repair has only its other backups and the directory's modules to draw on.

use std::{collections::BTreeSet, sync::Arc, time::SystemTime};

use anyhow::Context as _;
use telegraft_directory::{DIRECTORY_GROUP, ModuleFiles, State, machine_name_mistake};
use telegraft_object_store::{
    FailureKind, Location,
    names::{RECORDS_FOLDER, StoredBackup, machine_location, machine_of_location},
    verdict::{CHECKS_FOLDER, Verdict},
};
use telegraft_restore::{
    check::{Checker, REQUEST_BYTES, check_records},
    points::unix_micros,
};
use telegraft_server_cluster::machines::{DirectoryHandle, Machines};
use telegraft_server_controllers::{Controller, Next, Progress, Spec};
use telegraft_server_member::host::state::HostState;

use crate::{
    check_rules::CheckRules,
    cluster_verdicts::{FileSet, Generation, LastCheck, MachineName, Task},
    expiry::has_expired_marker,
    losses::note_losses,
    place::{MachineLocation, own_group_of},
    recorder::RecordsWriter,
    removal::later,
    repair::{Repair, mend_modules},
    state::Backups,
    verdict_files::{log_new_damage, remove_verdicts, store_verdict},
};

/// Finds and checks the files that belong to no present machine.
pub(crate) struct ClusterChecks {
    backups: Arc<Backups>,
    host: Arc<HostState>,
    directory: DirectoryHandle,
    module_files: ModuleFiles,
    records_writer: RecordsWriter,
    rules: Arc<CheckRules>,
}

/// What one step works with.
struct Step<'a> {
    generation: Generation,
    /// The location of all machines.
    root: Location,
    progress: &'a Progress,
}

/// The result of reading a [`FileSet`] once, and of trying to repair it.
struct Reading {
    verdict: Verdict,
    /// Whether the repair has written any file, or why it has failed. The verdict counts in either case.
    has_mended: anyhow::Result<bool>,
}

impl Controller for ClusterChecks {
    type Key = Task;

    fn spec(&self) -> Spec {
        self.rules.spec("backup_cluster_checks", &self.backups.cluster_verdicts.trigger)
    }

    fn keys(&self) -> Vec<Task> {
        let verdicts = &self.backups.cluster_verdicts;
        let has_forked = self.directory.replica.group.status.has_forked();
        if has_forked || !self.backups.owners.division(&self.host).has_cluster_files() {
            verdicts.clear();
            return Vec::new();
        }
        let state = self.host.directory.current();
        let records = state.machines.values().filter(|record| record.group != DIRECTORY_GROUP);
        let present = records.map(|record| MachineName { group: record.group, name: record.name.clone() });
        verdicts.set_machines(present.collect(), self.backups.branch())
    }

    async fn reconcile(&self, task: &Task, progress: &Progress) -> anyhow::Result<Next> {
        let generation = self.backups.cluster_verdicts.generation();
        let Some(root) = self.backups.location() else { return Ok(Next::AtNextScan) };
        let step = Step { generation, root, progress };
        let outcome = match task {
            Task::Search => self.search(&step).await.context("the backups of former machines could not be listed"),
            Task::Check(files) => self.check_if_due(&step, files).await.with_context(|| match files {
                FileSet::Records => "the backups of the cluster's records could not be checked".to_owned(),
                FileSet::FormerMachine(machine) => {
                    format!("the backups of the former machine {} could not be checked", machine.name)
                }
            }),
        };
        outcome.inspect_err(|_| self.backups.owners.note_failure())?;
        Ok(Next::AtNextScan)
    }
}

impl ClusterChecks {
    pub(crate) fn new(
        backups: Arc<Backups>,
        machines: &Machines,
        records_writer: RecordsWriter,
        rules: Arc<CheckRules>,
    ) -> Self {
        Self {
            backups,
            host: machines.host.clone(),
            directory: machines.directory.clone(),
            module_files: machines.modules.files.clone(),
            records_writer,
            rules,
        }
    }

    /// Lists the folders of all machines. That of a present machine may have the backups of one that it has replaced.
    async fn search(&self, step: &Step<'_>) -> anyhow::Result<()> {
        let started_at = SystemTime::now();
        let verdicts = &self.backups.cluster_verdicts;
        let state = self.host.directory.current();
        let pace = self.rules.pace(step.progress);
        let mut first_error = None;
        for folder in step.root.list_children().await? {
            // Other folders, such as the trash of a file server, may be unreadable.
            let is_of_machine = machine_name_mistake(&machine_of_location(&folder)).is_none() && folder != "lost+found";
            if !is_of_machine || verdicts.has_searched(&folder) {
                continue;
            }
            // A failing folder must not hide the others.
            match self.former_machines_in(&step.root, &folder, &state).await {
                Ok(machines) => verdicts.add_folder(step.generation, folder, machines),
                Err(error) if FailureKind::of(&error) == FailureKind::Missing => {}
                Err(error) => first_error = first_error.or(Some(error)),
            }
            tokio::time::sleep(pace(REQUEST_BYTES)).await;
        }
        // A machine that has lost all of its backups is known only by its verdict.
        let checked = self.former_machines_with_verdicts(&step.root, &state).await?;
        verdicts.add_folder(step.generation, CHECKS_FOLDER.to_owned(), checked);
        first_error.map_or(Ok(()), Err)?;
        verdicts.plan_search(step.generation, later(started_at, self.rules.interval));
        Ok(())
    }

    /// The machines of this cluster that have backups in a folder, but no longer its name.
    async fn former_machines_in(
        &self,
        root: &Location,
        folder: &str,
        state: &State,
    ) -> anyhow::Result<Vec<MachineName>> {
        let name = machine_of_location(folder);
        let listed = root.within(folder).list().await?;
        let backups = listed.iter().filter_map(|file| StoredBackup::from_name(&file.name));
        let mut groups: BTreeSet<u64> =
            backups.filter_map(|backup| own_group_of(&backup.origin, &self.host, state)).collect();
        groups.retain(|group| state.machines.get(group).is_none_or(|record| record.name != name));
        Ok(groups.into_iter().map(|group| MachineName { group, name: name.clone() }).collect())
    }

    /// The machines of this cluster that have a verdict under a name that they no longer have.
    async fn former_machines_with_verdicts(&self, root: &Location, state: &State) -> anyhow::Result<Vec<MachineName>> {
        let folders = match root.within(CHECKS_FOLDER).list_children().await {
            Err(error) if FailureKind::of(&error) == FailureKind::Missing => Vec::new(),
            listed => listed?,
        };
        let former_machine = |folder: &String| {
            let (origin, name) = Verdict::subject_of_location(folder)?;
            let group = own_group_of(origin, &self.host, state)?;
            state.machines.get(&group).is_none_or(|record| record.name != name).then_some(MachineName { group, name })
        };
        Ok(folders.iter().filter_map(former_machine).collect())
    }

    /// Checks and repairs the files, unless the location has a recent verdict that this host has not read.
    async fn check_if_due(&self, step: &Step<'_>, files: &FileSet) -> anyhow::Result<()> {
        let verdicts = &self.backups.cluster_verdicts;
        let earlier = match verdicts.last_check(files) {
            Some(last) => last,
            None => self.load_last_check(step, files).await?,
        };
        if earlier.due_at > SystemTime::now() {
            return Ok(());
        }
        let Some(mut reading) = self.read_and_repair(step, files).await? else {
            return self.forget(step, files).await;
        };
        log_new_damage(earlier.verdict.as_deref(), &reading.verdict);
        if matches!(reading.has_mended, Ok(true)) {
            reading = self.read_and_repair(step, files).await?.unwrap_or(reading);
        }
        let verdict = Arc::new(reading.verdict);
        // The damage is reported also if the rest of this step fails. The check then stays due.
        let mut check = LastCheck { due_at: earlier.due_at, verdict: Some(verdict.clone()) };
        verdicts.set_last_check(step.generation, files, check.clone());
        store_verdict(&step.root, &self.host, &self.origin_of(files), &verdict).await?;
        reading.has_mended?;
        check.due_at = self.rules.due_after(&verdict);
        verdicts.set_last_check(step.generation, files, check);
        Ok(())
    }

    /// Reads the verdict that the location has, which may be that of another host.
    async fn load_last_check(&self, step: &Step<'_>, files: &FileSet) -> anyhow::Result<LastCheck> {
        tokio::time::sleep(self.rules.pace(step.progress)(REQUEST_BYTES)).await;
        let verdict = Verdict::read(&step.root, &self.origin_of(files), folder_name_of(files)).await?;
        let due_at = match &verdict {
            // The newest records may have a successor by now.
            Some(verdict) if *files == FileSet::Records && verdict.is_newest_damaged => SystemTime::now(),
            Some(verdict) => self.rules.due_after(verdict),
            None => SystemTime::now(),
        };
        let check = LastCheck { due_at, verdict: verdict.map(Arc::new) };
        self.backups.cluster_verdicts.set_last_check(step.generation, files, check.clone());
        Ok(check)
    }

    /// Ends the check of files of which the location has none.
    async fn forget(&self, step: &Step<'_>, files: &FileSet) -> anyhow::Result<()> {
        let verdicts = &self.backups.cluster_verdicts;
        let place = Verdict::location(&step.root, &self.origin_of(files), folder_name_of(files));
        remove_verdicts(&place, None).await?;
        place.remove_if_empty().await;
        match files {
            FileSet::Records => {
                let due_at = later(SystemTime::now(), self.rules.interval);
                verdicts.set_last_check(step.generation, files, LastCheck { due_at, verdict: None });
            }
            FileSet::FormerMachine(_) => verdicts.remove(step.generation, files),
        }
        Ok(())
    }

    /// `None` if the location has no such files, and has lost none.
    async fn read_and_repair(&self, step: &Step<'_>, files: &FileSet) -> anyhow::Result<Option<Reading>> {
        let checked_us = unix_micros(SystemTime::now());
        let mut reading = match files {
            FileSet::Records => self.read_records(step).await?,
            FileSet::FormerMachine(machine) => self.read_former_machine(step, machine).await?,
        };
        if let Some(Reading { verdict, .. }) = &mut reading {
            folder_name_of(files).clone_into(&mut verdict.machine);
            verdict.checked_us = checked_us;
        }
        Ok(reading)
    }

    async fn read_records(&self, step: &Step<'_>) -> anyhow::Result<Option<Reading>> {
        let mut modules = self.rules.known_modules();
        let pace = self.rules.pace(step.progress);
        let verdict = check_records(&step.root, &self.host.cluster_prefix(), &mut modules, pace).await?;
        self.rules.remember_modules(&modules);
        let repair = async {
            // Also without damage, because the loss of the newest file leaves no trace.
            let has_written = self.records_writer.write_now(&self.backups, step.progress).await?;
            anyhow::Ok(
                mend_modules(&self.backups, &self.host, &step.root, &modules, &self.module_files).await? || has_written,
            )
        };
        match (verdict, repair.await) {
            (None, Ok(false)) => Ok(None),
            (verdict, has_mended) => Ok(Some(Reading { verdict: verdict.unwrap_or_default(), has_mended })),
        }
    }

    async fn read_former_machine(&self, step: &Step<'_>, machine: &MachineName) -> anyhow::Result<Option<Reading>> {
        let location = machine_location(&step.root, &machine.name);
        let place = MachineLocation { location, origin: self.host.origin(machine.group) };
        let files = match place.location.list().await {
            Err(error) if FailureKind::of(&error) == FailureKind::Missing => Vec::new(),
            listed => listed?,
        };
        let backups = files.iter().filter_map(|file| StoredBackup::from_name(&file.name));
        let backup_names: BTreeSet<String> =
            backups.filter(|backup| backup.origin == place.origin).map(|backup| backup.name()).collect();
        // The stored verdict counts, because an operator accepts a loss by removing it. It is read after the listing,
        // because the expiry removes it before its marker.
        let earlier = if has_expired_marker(&files, &place.origin, self.backups.settings.expire_after) {
            Verdict::default()
        } else {
            Verdict::read(&step.root, &place.origin, &machine.name).await?.unwrap_or_default()
        };
        if backup_names.is_empty() {
            let mut verdict = Verdict::default();
            note_losses(&mut verdict, &earlier, &backup_names);
            return Ok(verdict.has_harm().then_some(Reading { verdict, has_mended: Ok(false) }));
        }
        let mut modules = self.rules.known_modules();
        let pace = self.rules.pace(step.progress);
        let mut findings = Checker::new(&place.location, &place.origin, &mut modules, pace.clone()).run().await?;
        self.rules.remember_modules(&modules);
        note_losses(&mut findings.verdict, &earlier, &backup_names);
        let repair = Repair { backups: &self.backups, host: &self.host, place: &place, pace };
        let has_mended = repair.run(&findings, &modules, &self.module_files).await;
        Ok(Some(Reading { verdict: findings.verdict, has_mended }))
    }

    /// The origin under which the verdict on the files is stored.
    fn origin_of(&self, files: &FileSet) -> String {
        match files {
            FileSet::Records => self.host.cluster_prefix(),
            FileSet::FormerMachine(machine) => self.host.origin(machine.group),
        }
    }
}

/// The name under which the verdict on the files is stored.
fn folder_name_of(files: &FileSet) -> &str {
    match files {
        FileSet::Records => RECORDS_FOLDER,
        FileSet::FormerMachine(machine) => &machine.name,
    }
}
