//! The module of `telegraft dev`: a component's file, or a project that is built. With `--watch`, its files are polled
//! while the cluster runs, and the module is replaced when they change: in `main`, and then in every other machine and
//! template with a module of its name.
//!
//! A failure, such as sources that do not compile or a refusal by the cluster, is reported, and the active module
//! stays. The next change starts another attempt.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::join_all;
use serde_json::json;
use telegraft_author::{Tools, project_of, read_by};
use telegraft_cli_base::{
    connect::{Connection, Target, Timeout},
    failure::{Failure, FailureKind},
    machines,
    modules::{UPLOAD_TIMEOUT, digest_of, info_json, list, read, upload},
    operation::Operation,
    output::{Output, short_digest},
    streams::stderr_line,
    switch::activate,
};
use telegraft_directory::MAIN_NAME;
use telegraft_project::{describe_edited_migration, describe_loss, describe_newer_data, losses};
use telegraft_proto::v1::{
    Consistency, DryRunReport, HostStatus, ListTemplates, ModuleInfo, PruneModules, SelectRows, SetTemplate,
    TakeSnapshot, Template,
};

use super::{build_inputs::BuildInputs, changes::ChangeWatcher, start_over};
use crate::cli::{
    many::abbreviate_names,
    module::pending_work,
    module::{author::build_with_progress, dry_runs, remove::prune_modules},
};

/// Time limit for the followers to switch to the module. Each of them compiles it, which takes a while for a large one.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(120);

/// Interval at which the followers are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Deadline of one poll.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of rollbacks that stay possible after a change. Modules that only older rollbacks need are removed. A module
/// in an interpreted language takes about 60 MB on each host.
const ROLLBACKS_KEPT: u32 = 2;

/// The tools of a project, whose builds run on another thread.
pub type SharedTools = Arc<Mutex<Tools>>;

/// The source of a module.
#[derive(Clone, Debug)]
pub enum ModuleSource {
    /// A component's file.
    Component(PathBuf),
    /// The folder of a project.
    Project(PathBuf),
}

impl ModuleSource {
    /// Interprets the value of `--module`.
    pub fn from_path(path: &Path) -> Self {
        project_of(path).map_or_else(|| Self::Component(path.to_owned()), Self::Project)
    }

    /// The path that is watched for changes.
    pub fn path(&self) -> &Path {
        match self {
            Self::Component(path) | Self::Project(path) => path,
        }
    }

    /// Returns the component's bytes. Builds a project first.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or the project cannot be built. The kind is [`FailureKind::Refused`] if the
    /// sources are the problem.
    pub async fn build_or_read(&self, tools: &SharedTools, output: Output) -> Result<Bytes, Failure> {
        match self {
            Self::Component(file) => read(file),
            Self::Project(folder) => {
                let folder = folder.clone();
                let tools = tools.clone();
                let built = tokio::task::spawn_blocking(move || {
                    build_with_progress(&folder, &mut tools.lock().unwrap_or_else(PoisonError::into_inner), output)
                })
                .await;
                let built = built.map_err(|error| Failure::refused(format!("the build was aborted: {error}")))??;
                read(&built.file)
            }
        }
    }
}

/// Uploads and activates a module, unless it is active already. Then removes older modules, except for those that the
/// newest rollbacks return to.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn ensure_active(
    connection: &Connection,
    bytes: Bytes,
    reuse: bool,
    output: Output,
) -> Result<ModuleInfo, Failure> {
    let digest = digest_of(&bytes);
    if let Some(active) =
        active_module(connection).await?.filter(|module| module.digest == digest && module.reuse == reuse)
    {
        return Ok(active);
    }
    let uploaded = upload(connection, bytes, !output.json).await?;
    // The data is only for development.
    let activated = activate(connection, &uploaded.digest, reuse, vec![losses::ALL_LOSSES.to_owned()]).await?;
    pending_work::warn(activated.module.as_ref(), activated.pending_work.as_ref());
    let module = activated.module.ok_or_else(|| Failure::refused("the host did not say which module it activated"))?;
    prune(connection, module.name.clone(), output).await;
    Ok(module)
}

/// Removes a machine's older modules with a name, or with any if that is empty.
pub async fn prune(connection: &Connection, name: String, output: Output) {
    let prune = PruneModules {
        machine: connection.machine.clone(),
        name,
        keep: 1,
        rollbacks: Some(ROLLBACKS_KEPT),
        ..PruneModules::default()
    };
    if let Err(failure) = prune_modules(connection, prune).await {
        // Report the failure only: the next change removes the older modules.
        failure.print(output.json);
    }
}

/// Has each host take a snapshot of a machine whose module was just swapped, so that later entries can be explained
/// without compiling older modules. Without this, a host would soon take a snapshot by itself to get rid of the removed
/// modules, and the entries before that one could no longer be explained. Nothing else depends on the snapshots, so
/// failures are ignored.
pub async fn take_snapshots(target: &Target, machine: &str) {
    let take = async |host: &String| {
        let connection = Connection::to(host, target.timeout).await.ok()?;
        let machine = machine.to_owned();
        let sql = "SELECT 1".to_owned();
        let consistency = Consistency::Linearizable.into();
        // After this linearizable read, the host has applied the removal of the older modules.
        let read = SelectRows { machine: machine.clone(), sql, consistency, ..SelectRows::default() };
        connection.machines().select(connection.request(read)).await.ok()?;
        connection.machines().snapshot(connection.request(TakeSnapshot { machine })).await.ok()
    };
    join_all(target.hosts.iter().map(take)).await;
}

/// Waits until no host's machine `main` is moving to another engine, as after the first start of a new version on older
/// data.
pub async fn wait_for_engine(hosts: &[String]) {
    let started_at = Instant::now();
    for host in hosts {
        let Ok(connection) = Connection::to(host, Timeout(Some(POLL_TIMEOUT))).await else { continue };
        // A host may restart its replica during the change, and lists no machine meanwhile.
        let is_changing_engine = |status: HostStatus| status.machines.first().is_none_or(|main| main.changes_engine);
        while started_at.elapsed() < SWITCH_TIMEOUT && connection.status(false).await.is_ok_and(is_changing_engine) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until all reachable hosts have switched a machine to the module, so that the next call uses it on any host.
/// Gives up after [`SWITCH_TIMEOUT`]; `telegraft status` shows which hosts are behind.
pub async fn wait_until_active(hosts: &[String], machine: &str, digest: &str) {
    let started_at = Instant::now();
    for host in hosts {
        while started_at.elapsed() < SWITCH_TIMEOUT {
            // Skip a host that cannot be reached: it may have been killed on purpose.
            let Ok(connection) = Connection::to(host, Timeout(Some(POLL_TIMEOUT))).await else { break };
            let connection = Connection { machine: machine.to_owned(), ..connection };
            if active_module(&connection).await.is_ok_and(|module| module.is_some_and(|module| module.digest == digest))
            {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns the active module, or `None`.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn active_module(connection: &Connection) -> Result<Option<ModuleInfo>, Failure> {
    Ok(list(connection).await?.into_iter().find(|module| module.active))
}

/// How a [`Watcher`] activates modules.
#[derive(Clone, Copy)]
pub struct WatchOptions {
    /// Whether one guest instance serves many entries.
    pub reuse: bool,
    /// Whether machines lose their data without a question after a migration was edited.
    pub starts_over: bool,
}

/// The module that `main` runs after a build.
struct SwapResult {
    module: ModuleInfo,
    bytes: Bytes,
    /// Whether it differs from the module that was active before.
    is_new: bool,
}

/// Watches a source, and replaces the module when it changes.
pub struct Watcher {
    source: ModuleSource,
    tools: SharedTools,
    changes: ChangeWatcher,
    /// Requests go to any of its hosts.
    target: Target,
    reuse: bool,
    /// Whether machines lose their data without a question after a migration was edited.
    starts_over: bool,
    /// The machines in which the newest attempt has found an edited migration.
    edited: Vec<String>,
    output: Output,
}

impl Watcher {
    /// Watches a source. `data` is the hosts' folder.
    pub fn new(
        source: ModuleSource,
        tools: SharedTools,
        data: &Path,
        target: Target,
        WatchOptions { reuse, starts_over }: WatchOptions,
        output: Output,
    ) -> Self {
        Self {
            changes: ChangeWatcher::new(source.path(), data),
            source,
            tools,
            target,
            reuse,
            starts_over,
            edited: Vec::new(),
            output,
        }
    }

    /// Watches the source forever. `running` is the module that `main` got at the start, with its bytes.
    pub async fn run(&mut self, mut running: Option<(ModuleInfo, Bytes)>) {
        // The machines that have started over, and so have no module until the next swap succeeds.
        let mut emptied = Vec::new();
        loop {
            let has_failed = running.is_none();
            if let Some((module, bytes)) = running.take() {
                self.update_others(&module, &bytes, &std::mem::take(&mut emptied)).await;
            }
            let reads = BuildInputs::from_paths(self.source.path(), &read_by(self.source.path()));
            self.changes.watch_inputs(&reads.watched, has_failed);
            let edited = std::mem::take(&mut self.edited);
            tokio::select! {
                biased;
                () = start_over::wait_for_consent(&edited, self.starts_over, self.output) => match start_over::run(&self.target, &edited, self.output).await {
                    Ok(()) => emptied = edited,
                    Err(failure) => {
                        self.report_failure(&failure).await;
                        continue;
                    }
                },
                () = self.wait_until_outdated(&reads, has_failed) => {}
            }
            let started_at = Instant::now();
            match self.swap().await {
                Ok(SwapResult { module, bytes, is_new }) => {
                    if is_new {
                        self.report_swap(&module, started_at.elapsed());
                        take_snapshots(&self.target, "").await;
                    } else {
                        self.report_unchanged();
                    }
                    running = Some((module, bytes));
                }
                Err(failure) => self.report_failure(&failure).await,
            }
        }
    }

    /// Waits for a change that needs a build.
    async fn wait_until_outdated(&mut self, reads: &BuildInputs, has_failed: bool) {
        loop {
            let changed = self.changes.next(&[], self.output).await;
            if has_failed || self.changes.needs_build(&changed, reads) {
                return;
            }
            self.report_unchanged();
        }
    }

    /// Activates a module in `main`. If one of its migrations was edited after it ran there, fails instead, and records
    /// all machines that run a module of the same name in `self.edited`.
    pub async fn activate(&mut self, connection: &Connection, bytes: &Bytes) -> Result<ModuleInfo, Failure> {
        if let Some(running) = active_module(connection).await?.filter(|running| running.digest != digest_of(bytes)) {
            // A failed dry run is ignored: if the module is refused, its activation says why.
            let tried = dry_runs::CandidateModule::new(bytes.clone(), self.reuse).try_on(connection).await;
            if let Some(edited) = Self::judge_migrations(&tried.unwrap_or_default()) {
                for machine in machines::local_list(connection, "").await? {
                    let has_it = active_module(&connection.to_machine(&machine.name))
                        .await?
                        .is_some_and(|other| other.name == running.name);
                    self.edited.extend(has_it.then_some(machine.name));
                }
                let mut failure = Failure::refused(edited);
                failure.details.edited = Some(self.edited.clone());
                return Err(failure);
            }
        }
        ensure_active(connection, bytes.clone(), self.reuse, self.output).await
    }

    /// Says why the machine of a dry run cannot keep its data, if so. Otherwise prints the dry run's warnings.
    fn judge_migrations(report: &DryRunReport) -> Option<String> {
        let divergence = describe_newer_data(report).or_else(|| describe_edited_migration(report));
        if divergence.is_none() {
            for loss in &report.data_losses {
                stderr_line(format_args!("warning: the migrations lose {}", describe_loss(loss)));
            }
        }
        divergence
    }

    /// Builds the module, and activates it in `main`.
    async fn swap(&mut self) -> Result<SwapResult, Failure> {
        let bytes = self.source.build_or_read(&self.tools, self.output).await?;
        let connection = self.target.connect().await?;
        let before = active_module(&connection).await?;
        let now = self.activate(&connection, &bytes).await?;
        wait_until_active(&self.target.hosts, "", &now.digest).await;
        let is_new = before.is_none_or(|before| before.digest != now.digest);
        Ok(SwapResult { module: now, bytes, is_new })
    }

    /// Activates the module of `main` in the machines that run another module of the same name, and in those that were
    /// `emptied`. A machine that refuses the module keeps its own.
    async fn update_others(&self, module: &ModuleInfo, bytes: &Bytes, emptied: &[String]) {
        let listed = async {
            let connection = self.target.connect().await?;
            // The templates come first, so that no machine is created with the older module meanwhile.
            let templates = self.update_templates(&connection, module, bytes).await?;
            Ok((machines::local_list(&connection, "").await?, templates, connection))
        };
        let (all, templates, mut connection) = match listed.await {
            Ok(listed) => listed,
            Err(failure) => return self.report_failure(&failure).await,
        };
        let mut updated = Vec::new();
        for name in all.into_iter().map(|machine| machine.name).filter(|name| name != MAIN_NAME) {
            connection.machine.clone_from(&name);
            match self.update(&connection, module, bytes, emptied.contains(&name)).await {
                Ok(is_updated) => updated.extend(is_updated.then_some(name)),
                Err(failure) if self.output.json => {
                    self.report_json(json!({ "event": "failed", "machine": name, "error": failure.details.to_json() }));
                }
                Err(failure) => stderr_line(format_args!("error: the machine {name} keeps its module: {failure}")),
            }
        }
        updated.extend(templates);
        if updated.is_empty() {
            return;
        }
        if self.output.json {
            return self.report_json(json!({ "event": "updated", "machines": updated, "digest": module.digest }));
        }
        self.output.line(&format!(
            "{} {} is also active in {}",
            module.name,
            module.version,
            abbreviate_names(updated.iter().map(String::as_str))
        ));
    }

    /// Activates the module in the machine of a connection, if that machine `is_empty` or runs another module of the
    /// same name. Returns whether it did.
    async fn update(
        &self,
        connection: &Connection,
        module: &ModuleInfo,
        bytes: &Bytes,
        is_empty: bool,
    ) -> Result<bool, Failure> {
        let is_older = is_empty
            || active_module(connection)
                .await?
                .is_some_and(|running| running.name == module.name && running.digest != module.digest);
        if is_older {
            ensure_active(connection, bytes.clone(), self.reuse, self.output).await?;
            wait_until_active(&self.target.hosts, &connection.machine, &module.digest).await;
            take_snapshots(&self.target, &connection.machine).await;
        }
        Ok(is_older)
    }

    /// Gives the module of `main` to the templates that have another one of its name. Returns their prefixes.
    async fn update_templates(
        &self,
        connection: &Connection,
        module: &ModuleInfo,
        bytes: &Bytes,
    ) -> Result<Vec<String>, Failure> {
        let all = connection.templates().list(connection.request(ListTemplates {})).await;
        let mut all =
            all.map_err(|status| Failure::from_read_status("listing the templates", &status))?.into_inner().templates;
        all.retain(|template| {
            template.module.as_ref().is_some_and(|module_of_template| {
                module_of_template.name == module.name && module_of_template.digest != module.digest
            })
        });
        for Template { machines, .. } in &all {
            let module = upload(&connection.to_machine(machines), bytes.clone(), false).await?.digest;
            let set = connection.request_within(
                SetTemplate { machines: machines.clone(), module, reuse: self.reuse, ..SetTemplate::default() },
                UPLOAD_TIMEOUT,
            );
            Operation::repeatable("setting the template").run(connection.templates().set(set)).await?;
        }
        Ok(all.into_iter().map(|template| template.machines).collect())
    }

    /// Tells the user that `module` is now active. With `--json`, this is the event `swapped`.
    fn report_swap(&self, module: &ModuleInfo, took: Duration) {
        if self.output.json {
            let seconds = took.as_secs_f64();
            return self.report_json(json!({ "event": "swapped", "module": info_json(module), "seconds": seconds }));
        }
        self.output.line(&format!(
            "{} {} ({}) is active since log index {}, after {:.1} s",
            module.name,
            module.version,
            short_digest(&module.digest),
            module.activated_index,
            took.as_secs_f64()
        ));
    }

    fn report_unchanged(&self) {
        if self.output.json {
            return self.report_json(json!({ "event": "same" }));
        }
        self.output.line("the module is the same as before");
    }

    /// Reports why the module was not replaced, and which one stays active.
    async fn report_failure(&self, failure: &Failure) {
        if self.output.json {
            return self.report_json(json!({ "event": "failed", "error": failure.details.to_json() }));
        }
        if self.starts_over && start_over::announce_if_edited(failure, self.output) {
            return;
        }
        stderr_line(format_args!("error: {failure}"));
        let connection = self.target.connect().await.ok();
        let active = match &connection {
            Some(connection) => active_module(connection).await.ok().flatten(),
            None => None,
        };
        if let Some(module) = active {
            let digest = short_digest(&module.digest);
            self.output.line(&format!("{} {} ({digest}) stays active", module.name, module.version));
        }
    }

    fn report_json(&self, event: serde_json::Value) {
        // Printing cannot fail for a value that contains only text and numbers.
        let _ = self.output.json(&event);
    }
}

/// Whether to continue watching after a failed first attempt. The next change may fix the sources, but not a missing
/// tool.
pub fn is_worth_watching(failure: &Failure) -> bool {
    failure.kind == FailureKind::Refused
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_and_a_manifest_are_projects_and_a_file_is_a_component() {
        let folder = tempfile::tempdir().unwrap();
        let manifest = folder.path().join("telegraft.toml");
        assert!(matches!(ModuleSource::from_path(folder.path()), ModuleSource::Project(_)));
        assert!(matches!(ModuleSource::from_path(&manifest), ModuleSource::Project(path) if path == folder.path()));
        assert!(matches!(ModuleSource::from_path(&folder.path().join("a.wasm")), ModuleSource::Component(_)));
    }
}
