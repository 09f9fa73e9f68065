//! `telegraft new` and `deploy`: an application in one folder (docs/modules/projects.md). `telegraft dev` deploys in
//! the same way.
//!
//! | module | content |
//! |---|---|
//! | `access_warnings` | whom the cluster admits, if that may surprise the author |
//! | `file` | reading `telegraft.toml` |
//! | `build`, `page`, `esbuild` | building the modules, the clients and the page |
//! | `submit` | the uploads, and the call that begins a deployment |
//! | `revisions` | following a revision to its end |
//! | `cancel` | ending a revision early |
//! | `display`, `status` | printing plans and revisions |
//! | `advice` | naming the project's cluster in the commands that messages advise |

mod access_warnings;
pub mod advice;
pub mod build;
mod cancel;
pub mod display;
pub mod esbuild;
pub mod file;
pub mod page;
mod revisions;
mod status;
pub mod submit;

use std::{io::IsTerminal as _, path::PathBuf};

use clap::{Args, ValueEnum};
use serde_json::json;
use telegraft_cli_base::{
    cluster_options::{ClusterOptions, CommandCluster},
    connect::Target,
    failure::Failure,
    output::{Output, counted, quoted},
    signals::StopSignals,
    streams::stderr_line,
};
use telegraft_directory::ClusterFeature;
use telegraft_project::{
    file::{BuildOutput, ProjectFile},
    list_names,
    losses::BREAKING_CHANGES,
};
use telegraft_proto::v1::DeployProject;
use telegraft_reconciler::DeploymentFiles;

use self::{
    advice::ClusterFlags,
    build::Builder,
    revisions::RevisionClient,
    submit::{SubmittedDeployment, feature_level},
};
use super::{lifecycle::ask_to_confirm, module::author};
use crate::cli::pending_upgrade::needs_upgrade;

/// `telegraft new`
#[derive(Args, Debug)]
#[command(after_help = "For a module alone, and for Rust or Python, see `telegraft module new`.")]
pub struct NewArgs {
    /// Name of the application: lowercase letters, digits and hyphens
    name: String,
    /// Its folder; must be empty or not exist yet [default: the name]
    #[arg(value_name = "DIR")]
    folder: Option<PathBuf>,
    /// The application to start from
    #[arg(long, value_enum, default_value = "polls")]
    template: Starter,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Starter {
    /// One machine with a live list
    Polls,
    /// Sign-in, a machine for each team, invitations and attachments
    Teams,
}

/// `telegraft deploy`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft deploy --dry-run --host 10.0.0.1:7400
  telegraft deploy --env production --json
  telegraft deploy --status
  telegraft deploy --rollback
  telegraft deploy --rollback --defer team/7,team/12
  telegraft deploy --cancel

The cluster finishes a deployment even if this command ends. It drops no machine, and changes only what the project \
owns. It needs the permissions `access` and `inspect` for the cluster, and `modules` and `machines` for the project's machines. \
docs/modules/projects.md has the keys of telegraft.toml.")]
pub struct DeployArgs {
    /// Folder of the project, or its telegraft.toml
    #[arg(value_name = "DIR", default_value = ".")]
    project: PathBuf,
    /// Use the values of this table of `[environments]`
    #[arg(long = "env", value_name = "NAME")]
    environment: Option<String>,
    /// Change nothing: build, and show the plan with the dry runs of migrations
    #[arg(long)]
    dry_run: bool,
    /// Only check the file and build, as for tests and type checks; needs no cluster
    #[arg(long, conflicts_with_all = ["dry_run", "rollback", "revision", "change_environment"])]
    build_only: bool,
    /// Return to the modules, routes and page of the deployment before. Runs downgrades
    #[arg(long)]
    rollback: bool,
    /// Return to all of this revision, with its settings; with --status, show only this one
    #[arg(long, value_name = "N", conflicts_with = "rollback", value_parser = clap::value_parser!(u64).range(1..))]
    revision: Option<u64>,
    /// Change nothing: show the revisions, their differences and progress, and what has drifted
    #[arg(long, conflicts_with_all = ["dry_run", "build_only", "rollback", "change_environment", "allow_edited_migrations"])]
    status: bool,
    /// Leave these machines for later, as when they do not answer. The cluster brings them to the revision when they
    /// are back
    #[arg(long, value_name = "MACHINE", value_delimiter = ',', conflicts_with_all = ["status", "build_only"])]
    defer: Vec<String>,
    /// End the revision that is being deployed, and show what it has changed. If it is done, give up its deferred
    /// machines
    #[arg(long, conflicts_with_all = [
        "dry_run", "build_only", "rollback", "revision", "status", "defer", "change_environment", "allow_edited_migrations",
        "allow_breaking_changes",
    ])]
    cancel: bool,
    /// Deploy although the cluster has another environment of the project, which this replaces
    #[arg(long)]
    change_environment: bool,
    /// Deploy although a migration was edited after it ran. The machines that have run it do not get the change
    #[arg(long, conflicts_with = "rollback")]
    allow_edited_migrations: bool,
    /// Deploy although that loses rows of this table, or values of this column. `pending-work` lets a module of another
    /// name take over alarms and results of calls. `not-tried` accepts a change that cannot be tried on a copy. May be
    /// repeated
    #[arg(long, value_name = "TABLE[.COLUMN]", conflicts_with_all = ["status", "build_only", "cancel"])]
    allow_data_loss: Vec<String>,
    /// Deploy although a new version of a module breaks deployed clients
    #[arg(long, conflicts_with_all = ["status", "build_only"])]
    allow_breaking_changes: bool,
    /// Deploy although the users of a sign-in provider get other ids, and so lose what modules have stored for them
    #[arg(long, conflicts_with_all = ["status", "build_only", "cancel"])]
    allow_new_identities: bool,
    /// Deploy although that gives back access which was taken away, such as a closed method or a role's permission
    #[arg(long, conflicts_with_all = ["status", "build_only", "cancel"])]
    allow_wider_access: bool,
    /// Do not try a changed sign-in provider or bucket first, as when it is down for a while
    #[arg(long, conflicts_with_all = ["status", "build_only", "cancel"])]
    skip_probes: bool,
    /// Replace the bucket's key and the secrets of sign-in by the values of their variables, as after a rotation
    #[arg(long, conflicts_with_all = ["status", "build_only", "cancel", "rollback", "revision"])]
    replace_credentials: bool,
}

/// Creates an application.
pub fn new(args: &NewArgs, output: Output) -> Result<(), Failure> {
    let folder = args.folder.clone().unwrap_or_else(|| PathBuf::from(&args.name));
    let made = match args.template {
        Starter::Polls => telegraft_author::new_application(&args.name, &folder),
        Starter::Teams => telegraft_author::new_teams(&args.name, &folder),
    };
    let made = made.map_err(|error| author::build_failure(error, false))?;
    let next = [format!("cd {}", quoted(&folder)), "telegraft dev".to_owned()];
    let folder = std::path::absolute(&folder).unwrap_or(folder);
    if output.json {
        return output.json(&json!({ "name": args.name, "folder": folder, "files": made.files, "next": next }));
    }
    output.line(&format!(
        "{}: an application in {}\n\nnext:\n  {}\n\nsee README.md for more",
        args.name,
        folder.display(),
        next.join("\n  ")
    ));
    Ok(())
}

/// Deploys a project. `target` has no hosts yet: the `options` and the project's file choose them.
pub async fn deploy(
    target: &Target,
    options: &ClusterOptions,
    args: &DeployArgs,
    output: Output,
) -> Result<(), Failure> {
    let file = file::load(&args.project, args.environment.as_deref())?;
    if args.build_only {
        return build_only(&file, output);
    }
    if args.environment.is_none() && !output.json {
        note_environments(&file);
    }
    let named_cluster = cluster_of(&file, options)?;
    let target = Target { hosts: options.apply(&named_cluster)?, ..target.clone() };
    let flags = match &named_cluster.project_profile {
        Some(profile) => ClusterFlags::for_profile(profile, args.environment.as_deref()),
        None if named_cluster.project_hosts.is_empty() => ClusterFlags::default(),
        None => ClusterFlags::new(&target.hosts, args.environment.as_deref()),
    };
    let with_cluster_flags = |failure: Failure| Failure { message: flags.add_to(&failure.message), ..failure };
    // The cluster is checked before the build, which may take minutes.
    let level =
        feature_level(&target.connect().await.map_err(with_cluster_flags)?).await.map_err(with_cluster_flags)?;
    check_level(args, level)?;
    let has_revisions = ClusterFeature::Revisions.is_enabled_at(level);
    if args.cancel {
        return cancel::run(&target, &file.name, &flags, output).await.map_err(with_cluster_flags);
    }
    if args.status {
        return status::run(&target, &file.name, args.revision, &flags, output).await.map_err(with_cluster_flags);
    }
    let mut request = DeployProject {
        project: file.name.clone(),
        rollback: args.rollback,
        revision: args.revision.unwrap_or(0),
        environment: args.environment.clone().unwrap_or_default(),
        changes_environment: args.change_environment,
        dry_run: args.dry_run,
        allow_edited_migrations: args.allow_edited_migrations,
        strict_checks: true,
        refuse_breaking_changes: !args.allow_breaking_changes && !args.rollback && args.revision.is_none(),
        allowed_losses: args.allow_data_loss.clone(),
        defer: args.defer.clone(),
        list_unreachable: true,
        skip_probes: args.skip_probes,
        allow_new_identities: args.allow_new_identities,
        allow_wider_access: args.allow_wider_access,
        replace_credentials: args.replace_credentials,
        ..DeployProject::default()
    };
    if args.allow_breaking_changes {
        request.allowed_losses.push(BREAKING_CHANGES.to_owned());
    }
    let mut files = DeploymentFiles::default();
    if args.revision.is_some() {
        // The revision has its modules and its page already. Only the hidden values, such as secrets, are sent again.
        request.values = file::desired_state(&file, BuildOutput::default(), false)?.values;
    } else if !args.rollback {
        let can_ask_user = !output.json && std::io::stdin().is_terminal();
        if has_revisions && !args.change_environment && !args.dry_run && can_ask_user {
            request.changes_environment = confirm_environment(&target, &request).await?;
        }
        let (wanted, built) = Builder::default().build(&file, false, output)?;
        access_warnings::print(&target, &file).await;
        request.manifest = Some(wanted.manifest);
        request.values = wanted.values;
        files = built;
    }
    let (submitted, steps) =
        submit_and_follow(&target, request, files, has_revisions, &flags, output).await.map_err(with_cluster_flags)?;
    report(&file.name, args, &submitted, steps, output)
}

/// The cluster that the project's file names, as far as no flag overrides it.
fn cluster_of(file: &ProjectFile, options: &ClusterOptions) -> Result<CommandCluster, Failure> {
    let mut cluster = CommandCluster::default();
    if !options.has_profile_flag() {
        cluster.project_profile = file::profile(file)?;
        if options.hosts_to_try.is_empty() {
            cluster.project_hosts = file::hosts(file)?;
        }
    }
    Ok(cluster)
}

/// Refuses the flags that the cluster's feature level lacks. An older host would ignore some of them.
fn check_level(args: &DeployArgs, level: u32) -> Result<(), Failure> {
    let flags = [
        ("--status", args.status, ClusterFeature::Revisions),
        ("--revision", args.revision.is_some(), ClusterFeature::Revisions),
        ("--defer", !args.defer.is_empty(), ClusterFeature::Deferrals),
        ("--cancel", args.cancel, ClusterFeature::Deferrals),
        ("--replace-credentials", args.replace_credentials, ClusterFeature::ProjectCredentials),
    ];
    for (flag, is_given, feature) in flags {
        if is_given && !feature.is_enabled_at(level) {
            return Err(needs_upgrade(flag));
        }
    }
    Ok(())
}

/// Names the environments that a command without `--env` leaves out.
fn note_environments(file: &ProjectFile) {
    let names = file.environments().join(", ");
    if !names.is_empty() {
        stderr_line(format_args!("note: without --env, no environment of telegraft.toml applies. It has: {names}"));
    }
}

/// Builds the project without deploying it. With `--json`, it prints the digests of the modules and of the page.
fn build_only(file: &ProjectFile, output: Output) -> Result<(), Failure> {
    let built = Builder::default().build(file, false, output)?.0.manifest.deployment.unwrap_or_default();
    if output.json {
        let modules: serde_json::Map<_, _> =
            built.modules.into_iter().map(|one| (one.machines, one.digest.into())).collect();
        return output.json(&json!({ "name": file.name, "modules": modules, "page": built.page }));
    }
    output.line(&format!("{} is built", file.name));
    Ok(())
}

/// If the cluster has another environment of the project, asks at the terminal whether to replace it. Returns true if
/// the user agrees, and false if there is no other environment. Fails if the user declines.
async fn confirm_environment(target: &Target, request: &DeployProject) -> Result<bool, Failure> {
    let newest = RevisionClient::connect(target, &request.project).await?.list().await?.revisions.into_iter().next();
    let Some(has) = newest.and_then(|newest| newest.environment).filter(|has| *has != request.environment) else {
        return Ok(false);
    };
    let [has, gets] = [&has, &request.environment]
        .map(|name| if name.is_empty() { "without --env".to_owned() } else { format!("with --env {name}") });
    let question = format!(
        "This cluster has {} as deployed {has}. Deploying it {gets} replaces that, on the same data.\nType `yes`",
        request.project
    );
    if ask_to_confirm(&question, "yes") {
        return Ok(true);
    }
    Err(Failure::refused("nothing was changed: type `yes`, or give --change-environment"))
}

/// Submits a deployment, prints its plan, and waits for its end or a signal. Also returns the number of its steps.
async fn submit_and_follow(
    target: &Target,
    request: DeployProject,
    files: DeploymentFiles,
    has_revisions: bool,
    flags: &ClusterFlags,
    output: Output,
) -> Result<(SubmittedDeployment, u64), Failure> {
    let mut signals = StopSignals::without_hangup()?;
    let is_dry_run = request.dry_run;
    let stopped = |consequence: &str| Failure::refused(format!("stopped by a signal; {consequence}"));
    let if_interrupted = if is_dry_run {
        "nothing was changed"
    } else if !has_revisions {
        "run the command again, which is safe"
    } else {
        "the cluster continues if it has accepted the deployment: `telegraft deploy --status` shows that"
    };
    let mut submitted = tokio::select! {
        submitted = submit::submit(target, request, files, output) => submitted?,
        () = signals.wait() => return Err(stopped(if_interrupted)),
    };
    submitted.plan.notes.iter_mut().for_each(|note| *note = flags.add_to(note));
    if !output.json {
        display::print(&submitted.plan, output);
    }
    let mut steps = submitted.plan.steps.len() as u64;
    let if_interrupted = submitted.interruption_note();
    if !is_dry_run {
        steps = tokio::select! {
            steps = submitted.finish(flags, output) => steps?,
            () = signals.wait() => return Err(stopped(&if_interrupted)),
        };
    }
    Ok((submitted, steps))
}

/// Prints the last lines of `telegraft deploy` for the project `name`: the revision that runs, the machines that are
/// still owed a change, and the URLs. `steps` is the number of steps that were made, or that a dry run would make.
fn report(
    name: &str,
    args: &DeployArgs,
    submitted: &SubmittedDeployment,
    steps: u64,
    output: Output,
) -> Result<(), Failure> {
    if output.json {
        let mut shown = display::to_json(submitted);
        shown["dry_run"] = args.dry_run.into();
        if args.dry_run && submitted.is_new {
            shown["revision"] = serde_json::Value::Null;
        }
        return output.json(&shown);
    }
    let has_changed_revision = !args.dry_run && (submitted.is_new || args.revision.is_some());
    if has_changed_revision && let Some(number) = submitted.number() {
        output.line(&format!("the cluster runs revision {number}"));
    }
    let verb = if args.rollback { "rolled back" } else { "deployed" };
    output.line(&match (steps, args.dry_run) {
        (_, false) if !submitted.owed.is_empty() => format!(
            "{name} is {verb} except for {}, after {}. The cluster does the rest by itself when it can",
            list_names(&submitted.owed),
            counted(steps, "step")
        ),
        (0, _) => format!("{name} is up to date"),
        (_, true) => format!("{}; nothing was changed", counted(steps, "step")),
        (_, false) => format!("{name} is {verb}, after {}", counted(steps, "step")),
    });
    if !args.dry_run {
        for url in display::urls(submitted) {
            output.line(&format!("it is at {url}"));
        }
    }
    Ok(())
}
