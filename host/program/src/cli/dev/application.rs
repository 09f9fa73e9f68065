//! `telegraft dev` in the folder of an application: deploys it at the start, and again after each change. A failure is reported, and
//! what runs stays.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use serde_json::json;
use telegraft_author::MANIFEST_FILE;
use telegraft_cli_base::{connect::Target, failure::Failure, files, machines, output::Output, streams::stderr_line};
use telegraft_config::settings::TEST_USERS_FILE;
use telegraft_proto::Selector;

use super::{
    changes::Changes,
    start_over,
    watch::{prune, take_snapshots, wait_until_active},
};
use crate::cli::project::{
    build::{Builder, clients, plain},
    file::{DEV, ProjectFile},
    plan::{self, Options, Plan},
    steps::Change,
};

/// Writes the grants of the test users, which the hosts read again when they change.
pub fn write_test_users(data: &Path, users: &BTreeMap<&str, Vec<String>>) -> Result<(), Failure> {
    let (file, new) = (data.join(TEST_USERS_FILE), data.join("test-users.new"));
    fs::write(&new, json!(users).to_string())
        .and_then(|()| fs::rename(&new, &file))
        .map_err(|error| files::not_written(&file, &error))
}

/// An application that is kept deployed.
pub struct Application {
    folder: PathBuf,
    data: PathBuf,
    target: Target,
    output: Output,
    changes: Changes,
    /// Builds run on another thread.
    builder: Arc<Mutex<Builder>>,
    /// The folders that builds write.
    generated: Vec<PathBuf>,
    /// Whether the file has changed since the last deployment. A cluster does not tell the values of its secrets.
    sets_secrets: bool,
}

impl Application {
    pub fn new(folder: &Path, data: &Path, target: Target, output: Output) -> Self {
        let (changes, builder) = (Changes::of(folder, data), Arc::default());
        Self {
            folder: folder.to_owned(),
            data: data.to_owned(),
            target,
            output,
            changes,
            builder,
            generated: Vec::new(),

            sets_secrets: true,
        }
    }

    /// Deploys forever. With `starts_over`, a machine whose migration was edited loses its data without a question.
    pub async fn run(&mut self, starts_over: bool) {
        let mut may_start_over = starts_over;
        loop {
            let edited = self.deploy().await.err().map(|failure| self.report(&failure)).unwrap_or_default();
            tokio::select! {
                biased;
                () = start_over::accepted(&edited, may_start_over, self.output) => {
                    may_start_over = false;
                    start_over::run(&self.target, &edited, self.output).await.err().map(|failure| self.report(&failure));
                }
                changed = self.changes.next(&self.generated, self.output) => {
                    may_start_over = starts_over;
                    self.sets_secrets |= changed.iter().any(|path| path == Path::new(MANIFEST_FILE));
                }
            }
        }
    }

    async fn deploy(&mut self) -> Result<(), Failure> {
        let (begun, output) = (Instant::now(), self.output);
        let file = ProjectFile::load(&self.folder, Some(DEV))?;
        write_test_users(&self.data, &file.test_users()?)?;
        let modules = file.machines.values().filter_map(|machines| Some(plain(machines.module.as_ref()?.get_ref())));
        self.changes.include(modules.filter(|module| !self.folder.join(module).is_dir()).collect());
        let page =
            file.page.iter().map(toml::Spanned::get_ref).filter(|page| page.build.is_some()).map(|page| &page.folder);
        self.generated = clients(&file)
            .map(|(_, folder)| folder)
            .chain(page)
            .map(|folder| plain(folder))
            .filter(|folder| !folder.as_os_str().is_empty())
            .collect();
        let builder = self.builder.clone();
        let build = move || {
            builder.lock().unwrap_or_else(PoisonError::into_inner).build(&file, output).map(|built| (file, built))
        };
        let (file, built) = tokio::task::spawn_blocking(build)
            .await
            .map_err(|error| Failure::refused(format!("the build was aborted: {error}")))??;
        let options = Options { sets_secrets: self.sets_secrets, is_dev: true, ..Options::default() };
        let plan = plan::make(&self.target, &file, &built, options).await?;
        if !output.json {
            plan.print(output);
        }
        plan::carry_out(&self.target, &plan, output).await?;
        self.sets_secrets = false;
        let (connection, mut swapped) = (self.target.connect().await?, Vec::new());
        for step in plan.steps.iter().filter(|step| matches!(step.change, Change::Module(_))) {
            let (prefix, digest) = (
                Selector(&step.machines).prefix(),
                built.modules.get(&step.machines).map_or("", |module| &module.digest),
            );
            let all = machines::all(&connection, prefix.unwrap_or(&step.machines))
                .await?
                .into_iter()
                .map(|machine| machine.name);
            for name in all.filter(|name| prefix.is_some() || *name == step.machines) {
                wait_until_active(&self.target.hosts, &name, digest).await;
                swapped.push(name);
            }
        }
        self.announce(&file, &plan, begun)?;
        for name in swapped {
            prune(&connection.to_machine(&name), String::new(), output).await;
            take_snapshots(&self.target, &name).await;
        }
        Ok(())
    }

    fn announce(&self, file: &ProjectFile, plan: &Plan, begun: Instant) -> Result<(), Failure> {
        let seconds = begun.elapsed().as_secs_f64();
        if self.output.json {
            let mut event = plan.to_json();
            (event["event"], event["seconds"]) = ("deployed".into(), seconds.into());
            return self.output.json(&event);
        }
        let place = plan.urls.first().map(|url| format!(" at {url}")).unwrap_or_default();
        self.output.line(&format!("{} is up to date{place}, after {seconds:.1} s", file.name));
        Ok(())
    }

    /// Reports a failure. Returns the machines in which it has found an edited migration.
    fn report(&self, failure: &Failure) -> Vec<String> {
        if self.output.json {
            // Printing cannot fail for a value that contains only text and numbers.
            let _ = self.output.json(&json!({ "event": "failed", "error": failure.details }));
        } else {
            stderr_line(format_args!("error: {failure}"));
        }
        start_over::edited_in(failure)
    }
}
