//! `telegraft new` and `deploy`: an application in one folder (docs/modules/projects.md). `telegraft dev` deploys in the same way.
//!
//! | file | owns |
//! |---|---|
//! | `file` | the keys of `telegraft.toml`, its environments, and the lines of its errors |
//! | `check` | the rules of that file which need no cluster |
//! | `build` | the modules, the clients and the page |
//! | `plan`, `plan_rules`, `plan_modules` | what differs between the project and the cluster, and what stops a deployment |
//! | `rollback` | the plan that returns to the deployment before |
//! | `steps` | the changes, and how each is made |

pub mod build;
mod check;
pub mod file;
pub mod plan;
mod plan_modules;
mod plan_rules;
mod rollback;
pub mod steps;

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use telegraft_cli_base::{
    connect::Target,
    failure::Failure,
    output::{Output, counted, quoted},
};

use self::{build::Builder, file::ProjectFile, plan::Options};
use super::module::author;

/// `telegraft new`
#[derive(Args, Debug)]
#[command(after_help = "For a module alone, and for Rust or Python, see `telegraft module new`.")]
pub struct NewArgs {
    /// Name of the application: lowercase letters, digits and hyphens
    name: String,
    /// Its folder; must be empty or not exist yet [default: the name]
    #[arg(value_name = "DIR")]
    folder: Option<PathBuf>,
}

/// `telegraft deploy`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft deploy --dry-run --host 10.0.0.1:7400
  telegraft deploy --env production --json
  telegraft deploy --rollback

It is safe to repeat and to interrupt, drops no machine and no data, and changes only what the project owns. It needs the role \
admin. docs/modules/projects.md has the keys of telegraft.toml.")]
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
    #[arg(long, conflicts_with_all = ["dry_run", "rollback"])]
    build_only: bool,
    /// Return to the modules, routes and page of the deployment before. Refused where that would lose data
    #[arg(long)]
    rollback: bool,
    /// Deploy although a migration was edited after it ran. The machines that have run it do not get the change
    #[arg(long, conflicts_with = "rollback")]
    allow_edited_migrations: bool,
}

/// Creates an application.
pub fn new(args: &NewArgs, output: Output) -> Result<(), Failure> {
    let folder = args.folder.clone().unwrap_or_else(|| PathBuf::from(&args.name));
    let made = telegraft_author::new_application(&args.name, &folder).map_err(|error| author::failure(error, false))?;
    let (next, folder) = (
        [format!("cd {}", quoted(&folder)), "telegraft dev".to_owned()],
        std::path::absolute(&folder).unwrap_or(folder),
    );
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

/// Deploys a project.
pub async fn deploy(target: &Target, args: &DeployArgs, output: Output) -> Result<(), Failure> {
    if !target.machine.is_empty() {
        return Err(Failure::usage("telegraft.toml names the machines of a deployment: leave --machine out"));
    }
    let file = ProjectFile::load(&args.project, args.environment.as_deref())?;
    if args.build_only {
        let built = Builder::default().build(&file, output)?;
        if output.json {
            let modules: serde_json::Map<_, _> =
                built.modules.into_iter().map(|(machines, module)| (machines, module.digest.into())).collect();
            return output.json(&json!({ "name": file.name, "modules": modules, "page": built.deployment.page }));
        }
        output.line(&format!("{} is built", file.name));
        return Ok(());
    }
    // Before the build, which may take minutes.
    plan::projects(&target.connect().await?).await?;
    let plan = if args.rollback {
        rollback::plan(target, &file.name).await?
    } else {
        let built = Builder::default().build(&file, output)?;
        let options = Options { allows_edits: args.allow_edited_migrations, ..Options::default() };
        plan::make(target, &file, &built, options).await?
    };
    if !output.json {
        plan.print(output);
    }
    if !args.dry_run {
        plan::carry_out(target, &plan, output).await?;
    }
    if output.json {
        let mut shown = plan.to_json();
        shown["dry_run"] = args.dry_run.into();
        return output.json(&shown);
    }
    output.line(&match (plan.steps.len() as u64, args.dry_run) {
        (0, _) => format!("{} is up to date", file.name),
        (count, true) => format!("{}; nothing was changed", counted(count, "step")),
        (count, false) => format!(
            "{} is {}, after {}",
            file.name,
            if args.rollback { "rolled back" } else { "deployed" },
            counted(count, "step")
        ),
    });
    plan.urls.iter().filter(|_| !args.dry_run).for_each(|url| output.line(&format!("it is at {url}")));
    Ok(())
}
