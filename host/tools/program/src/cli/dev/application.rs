//! `telegraft dev` in the folder of an application: deploys it at the start, and again after each change. A failure is
//! reported, and what runs stays.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use serde_json::json;
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    files, machines,
    output::Output,
    streams::stderr_line,
};
use telegraft_config::settings::TEST_USERS_FILE;
use telegraft_project::file::{DEV, DeploymentInput, ProjectFile};
use telegraft_proto::{
    Selector,
    v1::{DeployPlan, DeployProject, DeployedModule},
};
use telegraft_reconciler::DeploymentFiles;

use super::{
    build_inputs::BuildInputs,
    changes::ChangeWatcher,
    page_check, start_over,
    vite::Vite,
    watch::{prune, take_snapshots, wait_until_active},
};
use crate::cli::project::{
    advice::ClusterFlags,
    build::Builder,
    display,
    file::{file_error_failure, load},
    submit::{SubmittedDeployment, submit},
};

/// Writes the grants of the test users, which the hosts read again when they change.
pub fn write_test_users(data: &Path, users: &BTreeMap<&str, Vec<String>>) -> Result<(), Failure> {
    let file = data.join(TEST_USERS_FILE);
    let new = data.join("test-users.new");
    fs::write(&new, json!(users).to_string())
        .and_then(|()| fs::rename(&new, &file))
        .map_err(|error| files::write_failure(&file, &error))
}

/// An application that is kept deployed.
pub struct Application {
    folder: PathBuf,
    data: PathBuf,
    target: Target,
    output: Output,
    changes: ChangeWatcher,
    /// Builds run on another thread.
    builder: Arc<Mutex<Builder>>,
    reads: BuildInputs,
    /// `None` if pages are always built.
    vite: Option<Vite>,
    /// The command that checks the page.
    check: Option<String>,
    /// The notes about what the last deployment has left out of the project's file. Each is printed only when it is
    /// new.
    left_out: Vec<String>,
}

impl Application {
    pub fn new(folder: &Path, data: &Path, target: Target, vite: Option<Vite>, output: Output) -> Self {
        let changes = ChangeWatcher::new(folder, data);
        let builder = Arc::default();
        Self {
            folder: folder.to_owned(),
            data: data.to_owned(),
            target,
            output,
            changes,
            builder,
            reads: BuildInputs::default(),
            vite,
            check: None,
            left_out: Vec::new(),
        }
    }

    /// Deploys the application, and again after each change, forever. With `starts_over`, a machine whose migration was
    /// edited loses its data without a question.
    pub async fn run(&mut self, starts_over: bool) {
        let mut may_start_over = starts_over;
        loop {
            let deployed = self.deploy().await;
            let has_failed = deployed.is_err();
            let edited = match deployed {
                Ok(()) => Vec::new(),
                Err(failure) if may_start_over && start_over::announce_if_edited(&failure, self.output) => {
                    start_over::edited_machines(&failure)
                }
                Err(failure) => self.report(&failure),
            };
            tokio::select! {
                biased;
                () = start_over::wait_for_consent(&edited, may_start_over, self.output) => {
                    // Machines start over by themselves only once for each change, so that a failure cannot loop.
                    may_start_over = false;
                    start_over::run(&self.target, &edited, self.output).await.err().map(|failure| self.report(&failure));
                }
                () = self.wait_until_outdated(has_failed) => may_start_over = starts_over,
            }
        }
    }

    /// Waits for a change that needs a deployment. The page is checked meanwhile, so that no deployment waits for that.
    async fn wait_until_outdated(&mut self, has_failed: bool) {
        loop {
            let folder = &self.folder;
            let command = self.check.as_ref();
            let output = self.output;
            let check = async move {
                if !has_failed && let Some(command) = command {
                    page_check::run(folder, command, output).await;
                }
                std::future::pending::<Vec<PathBuf>>().await
            };
            let changed = tokio::select! {
                never = check => never,
                changed = self.changes.next(&self.reads.generated, output) => changed,
            };
            let is_broken = has_failed || self.vite.as_mut().is_some_and(Vite::has_ended);
            if is_broken || self.changes.needs_build(&changed, &self.reads) {
                return;
            }
        }
    }

    /// Builds the project, and from then on watches what that has read, also if it fails.
    async fn build(
        &mut self,
        file: &Arc<ProjectFile>,
        vite_port: Option<u16>,
    ) -> Result<(DeploymentInput, DeploymentFiles), Failure> {
        let builder = self.builder.clone();
        let file_for_thread = file.clone();
        let output = self.output;
        let build = move || {
            let mut builder = builder.lock().unwrap_or_else(PoisonError::into_inner);
            builder.page.dev_server_port = vite_port;
            (builder.build(&file_for_thread, true, output), builder.page.last_build_time.take())
        };
        let (result, page_build_time) = tokio::task::spawn_blocking(build)
            .await
            .map_err(|error| Failure::refused(format!("the build was aborted: {error}")))?;
        self.reads = BuildInputs::of_project(file, vite_port.is_some());
        self.changes.watch_inputs(&self.reads.watched, result.is_err());
        if let Some(page_build_time) = page_build_time {
            self.changes.skip_outputs(&page_build_time, &self.reads.generated, output);
        }
        result
    }

    /// Loads and builds the project, deploys it to the development cluster, and waits until its modules are active.
    /// Then it prunes the old modules of the machines whose module has changed, and has them take snapshots.
    async fn deploy(&mut self) -> Result<(), Failure> {
        let started_at = Instant::now();
        let output = self.output;
        let file = Arc::new(load(&self.folder, Some(DEV))?);
        write_test_users(&self.data, &file.test_users().map_err(file_error_failure)?)?;
        let name = file.name.clone();
        let vite_port = self.vite.as_ref().and_then(|vite| vite.port_for(&file));
        self.check = file.page.as_ref().and_then(|page| page.get_ref().check.clone());
        let (wanted, files) = self.build(&file, vite_port).await?;
        for note in wanted.left_out.iter().filter(|note| !output.json && !self.left_out.contains(note)) {
            output.line(&format!("note: {note}"));
        }
        self.left_out = wanted.left_out;
        let entries = wanted.manifest.machines.clone();
        let request = DeployProject {
            project: name.clone(),
            manifest: Some(wanted.manifest),
            values: wanted.values,
            environment: DEV.to_owned(),
            // The cluster is this command's own, whatever was deployed to it meanwhile.
            changes_environment: true,
            for_dev: true,
            ..DeployProject::default()
        };
        let mut submitted = match submit(&self.target, request, files, output).await {
            Ok(submitted) => submitted,
            Err(mut failure) => {
                if let Some(edited) = failure.details.edited.as_mut().filter(|edited| !edited.is_empty()) {
                    *edited = start_over::with_linked_machines(&self.target, &entries, edited).await?;
                }
                return Err(failure);
            }
        };
        if !output.json {
            display::print(&submitted.plan, output);
        }
        submitted.finish(&ClusterFlags::default(), output).await?;
        let connection = self.target.connect().await?;
        let swapped = self.wait_until_swapped(&connection, &submitted.plan).await?;
        submitted.plan.notes.extend_from_slice(&self.left_out);
        if let Some(vite) = &mut self.vite {
            vite.serve(&file).await?;
        }
        self.announce(&name, &submitted, started_at)?;
        for name in swapped {
            prune(&connection.to_machine(&name), String::new(), output).await;
            take_snapshots(&self.target, &name).await;
        }
        Ok(())
    }

    /// Waits until all hosts run the modules that a plan has activated. Returns their machines.
    async fn wait_until_swapped(&self, connection: &Connection, plan: &DeployPlan) -> Result<Vec<String>, Failure> {
        let mut swapped = Vec::new();
        let modules =
            plan.revision.iter().filter_map(display::deployment_of).flat_map(|deployment| &deployment.modules);
        for DeployedModule { machines, digest } in modules {
            let selector = Selector(machines);
            if !plan.steps.iter().any(|step| step.action == "module" && selector.covers(&step.target)) {
                continue;
            }
            let all = machines::local_list(connection, selector.stem()).await?.into_iter().map(|machine| machine.name);
            for name in all.filter(|name| selector.covers(name)) {
                wait_until_active(&self.target.hosts, &name, digest).await;
                swapped.push(name);
            }
        }
        Ok(swapped)
    }

    /// Tells the user that the project `name` is deployed, at which URL, and how long that took. With `--json`, this is
    /// the event `deployed`.
    fn announce(&self, name: &str, submitted: &SubmittedDeployment, started_at: Instant) -> Result<(), Failure> {
        let seconds = started_at.elapsed().as_secs_f64();
        if self.output.json {
            let mut event = display::to_json(submitted);
            event["event"] = "deployed".into();
            event["seconds"] = seconds.into();
            return self.output.json(&event);
        }
        let place = display::urls(submitted).first().map(|url| format!(" at {url}")).unwrap_or_default();
        self.output.line(&format!("{name} is up to date{place}, after {seconds:.1} s"));
        Ok(())
    }

    /// Reports a failure. Returns the machines in which it has found an edited migration.
    fn report(&self, failure: &Failure) -> Vec<String> {
        if self.output.json {
            // Printing cannot fail for a value that contains only text and numbers.
            let _ = self.output.json(&json!({ "event": "failed", "error": failure.details.to_json() }));
        } else {
            stderr_line(format_args!("error: {failure}"));
        }
        start_over::edited_machines(failure)
    }
}
