//! The module of `telegraft dev`: a component's file, or a project that is built. With `--watch`, its files are polled
//! while the cluster runs, and the module is replaced when they change: in `main`, and then in every other machine that runs
//! a module of its name.
//!
//! A failure, such as sources that do not compile or a refusal by the cluster, is reported, and the active module
//! stays. The next change starts another attempt.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::join_all;
use serde_json::json;
use telegraft_author::{Sources, project_of};
use telegraft_cli_base::{
    connect::{Connection, Timeout},
    failure::{Failure, Kind},
    machines,
    modules::{digest_of, info_json, list, read, upload},
    output::{Output, short_digest},
    streams::stderr_line,
    switch::activate,
};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::v1::{Consistency, HostStatus, ModuleInfo, PruneModules, SelectRows, TakeSnapshot};

use crate::cli::module::{author::build_with_progress, remove::prune_modules};

/// Interval at which the sources are checked for changes.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// Time without a change after which the sources count as completely written. Editors and checkouts write many files in
/// a row.
const SETTLE_TIME: Duration = Duration::from_millis(150);

/// Time limit for the followers to switch to the module. Each of them compiles it, which takes a while for a large one.
const SWITCH_LIMIT: Duration = Duration::from_secs(120);

/// Interval at which the followers are polled.
const ASK_INTERVAL: Duration = Duration::from_millis(50);

/// Deadline of one poll.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);

/// Number of rollbacks that stay possible after a change. Modules that only older rollbacks need are removed. A module
/// in an interpreted language takes about 60 MB on each host.
const ROLLBACKS_KEPT: u32 = 2;

/// The source of a module.
#[derive(Clone, Debug)]
pub enum Source {
    /// A component's file.
    Component(PathBuf),
    /// The folder of a project.
    Project(PathBuf),
}

impl Source {
    /// Interprets the value of `--module`.
    pub fn of(path: &Path) -> Self {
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
    /// Fails if the file cannot be read or the project cannot be built. The kind is [`Kind::Refused`] if the sources
    /// are the problem.
    pub async fn bytes(&self, output: Output) -> Result<Bytes, Failure> {
        match self {
            Self::Component(file) => read(file),
            Self::Project(folder) => {
                let folder = folder.clone();
                let built = tokio::task::spawn_blocking(move || build_with_progress(&folder, output)).await;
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
    if let Some(active) = active(connection).await?.filter(|module| module.digest == digest && module.reuse == reuse) {
        return Ok(active);
    }
    let uploaded = upload(connection, bytes, !output.json).await?;
    let activated = activate(connection, &uploaded.digest, reuse).await?;
    let module = activated.module.ok_or_else(|| Failure::refused("the host did not say which module it activated"))?;
    let (name, rollbacks) = (module.name.clone(), Some(ROLLBACKS_KEPT));
    let prune =
        PruneModules { machine: connection.machine.clone(), name, keep: 1, rollbacks, ..PruneModules::default() };
    if let Err(failure) = prune_modules(connection, prune).await {
        // Report the failure only: the next change removes the older modules.
        failure.report(output.json);
    }
    Ok(module)
}

/// Waits until no host's machine `main` is moving to another engine, as after the first start of a new version on older data.
pub async fn wait_for_engine(hosts: &[String]) {
    let begin = Instant::now();
    for host in hosts {
        let Ok(connection) = Connection::to(host, Timeout(Some(ANSWER_LIMIT))).await else { continue };
        // A host may start its replica again on the way, and lists none meanwhile.
        let moves = |status: HostStatus| status.machines.first().is_none_or(|main| main.changes_engine);
        while begin.elapsed() < SWITCH_LIMIT && connection.status(false).await.is_ok_and(moves) {
            tokio::time::sleep(ASK_INTERVAL).await;
        }
    }
}

/// Waits until all reachable hosts have switched a machine to the module, so that the next call uses it on any host. Gives
/// up after [`SWITCH_LIMIT`]; `telegraft status` shows which hosts are behind.
pub async fn wait_until_active(hosts: &[String], machine: &str, digest: &str) {
    let begin = Instant::now();
    for host in hosts {
        while begin.elapsed() < SWITCH_LIMIT {
            // Skip a host that cannot be reached: it may have been killed on purpose.
            let Ok(connection) = Connection::to(host, Timeout(Some(ANSWER_LIMIT))).await else { break };
            let connection = Connection { machine: machine.to_owned(), ..connection };
            if active(&connection).await.is_ok_and(|module| module.is_some_and(|module| module.digest == digest)) {
                break;
            }
            tokio::time::sleep(ASK_INTERVAL).await;
        }
    }
}

/// Returns the active module, or `None`.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn active(connection: &Connection) -> Result<Option<ModuleInfo>, Failure> {
    Ok(list(connection).await?.into_iter().find(|module| module.active))
}

/// Watches a source, and replaces the module when it changes.
pub struct Watcher {
    source: Source,
    /// The hosts' data folder, which is ignored because it may be inside the project.
    data: PathBuf,
    /// The state of the sources at the last build.
    seen: Sources,
    /// Addresses of the hosts. Requests go to any of them.
    hosts: Vec<String>,
    timeout: Timeout,
    reuse: bool,
    output: Output,
}

impl Watcher {
    /// Records the sources before the first build, so that a change during that build is noticed.
    pub fn new(
        source: Source,
        data: PathBuf,
        hosts: Vec<String>,
        timeout: Timeout,
        reuse: bool,
        output: Output,
    ) -> Self {
        let seen = Sources::look(source.path(), Some(&data));
        Self { source, data, seen, hosts, timeout, reuse, output }
    }

    /// Watches the source forever. `running` is the module that `main` got at the start, with its bytes.
    pub async fn run(&mut self, mut running: Option<(ModuleInfo, Bytes)>) {
        loop {
            if let Some((module, bytes)) = running.take() {
                self.update_others(&module, &bytes).await;
            }
            let changed = self.change().await;
            self.report_change(&changed);
            let begin = Instant::now();
            match self.swap().await {
                Ok((module, bytes, is_new)) => {
                    if is_new {
                        self.report_swap(&module, begin.elapsed());
                        self.take_snapshots("").await;
                    } else {
                        self.report_unchanged();
                    }
                    running = Some((module, bytes));
                }
                Err(failure) => self.report_failure(&failure).await,
            }
        }
    }

    fn look(&self) -> Sources {
        Sources::look(self.source.path(), Some(&self.data))
    }

    /// Waits until a file has changed and no more changes follow. Returns the changed paths.
    async fn change(&mut self) -> Vec<PathBuf> {
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let mut now = self.look();
            // If files are missing, they are about to be rewritten, or there is nothing to build.
            if now == self.seen || now.is_empty() {
                continue;
            }
            loop {
                tokio::time::sleep(SETTLE_TIME).await;
                let later = self.look();
                if later == now {
                    break;
                }
                now = later;
            }
            let changed = now.changed_since(&self.seen);
            self.seen = now;
            if !changed.is_empty() && !self.seen.is_empty() {
                return changed;
            }
        }
    }

    /// Builds the module, and activates it in `main`. Also returns its bytes, and whether it is another one than before.
    async fn swap(&self) -> Result<(ModuleInfo, Bytes, bool), Failure> {
        let bytes = self.source.bytes(self.output).await?;
        let connection = Connection::to_any(&self.hosts, self.timeout).await?;
        let before = active(&connection).await?;
        let now = ensure_active(&connection, bytes.clone(), self.reuse, self.output).await?;
        wait_until_active(&self.hosts, "", &now.digest).await;
        let is_new = before.is_none_or(|before| before.digest != now.digest);
        Ok((now, bytes, is_new))
    }

    /// Activates the module of `main` in the machines that run another one of its name. One that refuses it keeps its own.
    async fn update_others(&self, module: &ModuleInfo, bytes: &Bytes) {
        let listed = async {
            let connection = Connection::to_any(&self.hosts, self.timeout).await?;
            Ok((machines::all(&connection, "").await?, connection))
        };
        let (all, mut connection) = match listed.await {
            Ok(listed) => listed,
            Err(failure) => return self.report_failure(&failure).await,
        };
        let mut updated = Vec::new();
        for name in all.into_iter().map(|machine| machine.name).filter(|name| name != MAIN_NAME) {
            connection.machine.clone_from(&name);
            match self.update(&connection, module, bytes).await {
                Ok(is_updated) => updated.extend(is_updated.then_some(name)),
                Err(failure) if self.output.json => {
                    self.report_json(json!({ "event": "failed", "machine": name, "error": failure.details }));
                }
                Err(failure) => stderr_line(format_args!("error: the machine {name} keeps its module: {failure}")),
            }
        }
        if updated.is_empty() {
            return;
        }
        if self.output.json {
            return self.report_json(json!({ "event": "updated", "machines": updated, "digest": module.digest }));
        }
        self.output.line(&format!("{} {} is also active in {}", module.name, module.version, some_of(&updated)));
    }

    /// Updates the machine of a connection, if it runs another module of this name. Returns whether it did.
    async fn update(&self, connection: &Connection, module: &ModuleInfo, bytes: &Bytes) -> Result<bool, Failure> {
        let is_older =
            active(connection).await?.is_some_and(|own| own.name == module.name && own.digest != module.digest);
        if is_older {
            ensure_active(connection, bytes.clone(), self.reuse, self.output).await?;
            wait_until_active(&self.hosts, &connection.machine, &module.digest).await;
            self.take_snapshots(&connection.machine).await;
        }
        Ok(is_older)
    }

    /// Has each host take a snapshot of a machine whose module was just swapped, so that later entries can be explained without
    /// compiling older modules. Otherwise a host soon takes one by itself, to get rid of the removed modules, and gives up all
    /// entries before that. Nothing else depends on it, so a failure is ignored.
    async fn take_snapshots(&self, machine: &str) {
        let take = async |host: &String| {
            let connection = Connection::to(host, self.timeout).await.ok()?;
            let (machine, sql, consistency) =
                (machine.to_owned(), "SELECT 1".to_owned(), Consistency::Linearizable.into());
            // After this read the host has applied the removal.
            let read = SelectRows { machine: machine.clone(), sql, consistency, ..SelectRows::default() };
            connection.machines().select(connection.request(read)).await.ok()?;
            connection.machines().snapshot(connection.request(TakeSnapshot { machine })).await.ok()
        };
        join_all(self.hosts.iter().map(take)).await;
    }

    fn report_change(&self, changed: &[PathBuf]) {
        let names: Vec<String> = changed.iter().map(|path| path.display().to_string()).collect();
        if self.output.json {
            return self.report_json(json!({ "event": "changed", "files": names }));
        }
        self.output.line(&format!("\n{} changed", some_of(&names)));
    }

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
            return self.report_json(json!({ "event": "failed", "error": failure.details }));
        }
        stderr_line(format_args!("error: {failure}"));
        let connection = Connection::to_any(&self.hosts, self.timeout).await.ok();
        let active = match &connection {
            Some(connection) => active(connection).await.ok().flatten(),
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

/// The first three names, and the number of the others.
fn some_of(names: &[String]) -> String {
    let more = if names.len() > 3 { format!(" and {} more", names.len() - 3) } else { String::new() };
    format!("{}{more}", names.get(..3).unwrap_or(names).join(", "))
}

/// Whether to continue watching after a failed first attempt. The next change may fix the sources, but not a missing
/// tool.
pub fn is_worth_watching(failure: &Failure) -> bool {
    failure.kind == Kind::Refused
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_and_a_manifest_are_projects_and_a_file_is_a_component() {
        let folder = tempfile::tempdir().unwrap();
        let manifest = folder.path().join("telegraft.toml");
        assert!(matches!(Source::of(folder.path()), Source::Project(_)));
        assert!(matches!(Source::of(&manifest), Source::Project(path) if path == folder.path()));
        assert!(matches!(Source::of(&folder.path().join("a.wasm")), Source::Component(_)));
    }

    #[tokio::test]
    async fn a_change_is_reported_once_it_has_settled() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("a.wasm");
        std::fs::write(&file, "one").unwrap();
        let output = Output { json: true, color: false };
        let mut watcher =
            Watcher::new(Source::of(&file), PathBuf::new(), Vec::new(), Timeout::default(), false, output);
        std::fs::remove_file(&file).unwrap();
        let write = async {
            tokio::time::sleep(LOOK_INTERVAL * 2).await;
            std::fs::write(&file, "two").unwrap();
            tokio::time::sleep(SETTLE_TIME / 2).await;
            std::fs::write(&file, "two, whole").unwrap();
        };
        let (changed, ()) = tokio::join!(watcher.change(), write);
        assert_eq!(watcher.seen, Sources::look(&file, None));
        let again = tokio::time::timeout(LOOK_INTERVAL * 3, watcher.change()).await;
        assert!(again.is_err(), "nothing has changed since: {again:?}");
        assert_eq!(changed, [file]);
    }
}
