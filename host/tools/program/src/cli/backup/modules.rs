//! `telegraft backup verify --modules`: says whether this program runs every module in a backup.
//!
//! Hosts of earlier releases hand out their modules only in backups, so this is the check before an upgrade.

use std::{
    collections::BTreeMap,
    io::{self, Read, Seek},
    path::Path,
};

use anyhow::Context as _;
use bytes::Bytes;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use telegraft_cli_base::{
    failure::Failure,
    operation::Operation,
    output::{Output, counted, short_digest},
};
use telegraft_machine::{SavedMachine, engine_name, inspect_backup, module_entry};
use telegraft_ports::{Digest, MachineFault, chain};
use telegraft_restore::{
    contents::{Contents, unusable_backup},
    file::Backup,
};
use telegraft_wasm::{BadModule, Compiler, Description, InstanceLimits, check_preamble, describe};
use tokio::task::spawn_blocking;

use super::failures::{escape_line, restore_failure, unusable_backup_failure};
use crate::cli::{many::abbreviate_names, module::compiler::temporary_compiler};

const ADVICE: &str = "before the upgrade, build each of them that is active again, and activate it. The others do not hinder \
                      the upgrade, but you can no longer activate them or roll back to them";

/// A module in a backup.
struct StoredModule<'b> {
    place: Place<'b>,
    /// Its name and version. A backup says them only for an active module, and the others must run to tell them.
    label: Option<String>,
    /// The machines that store it.
    machines: Vec<String>,
    /// Those of them in which it is active.
    active_in: Vec<String>,
    /// Whether a template or a revision of a project has it.
    is_in_records: bool,
    /// Why this program does not run it.
    problem: Option<String>,
}

/// Where a backup has the bytes of a module.
enum Place<'b> {
    /// In the backup of this machine; `None` if the file has only one.
    Machine(Option<&'b SavedMachine>),
    Records(Bytes),
}

impl<'b> StoredModule<'b> {
    fn at(place: Place<'b>) -> Self {
        Self { place, label: None, machines: Vec::new(), active_in: Vec::new(), is_in_records: false, problem: None }
    }
}

type StoredModules<'b> = BTreeMap<Digest, StoredModule<'b>>;

/// Compiles and starts each module of the backup in `file`.
///
/// # Errors
///
/// If the backup is damaged, or if a module does not run.
pub async fn run(file: &Path, output: Output) -> Result<(), Failure> {
    if file.is_dir() {
        return Err(Failure::usage("--modules takes one backup, not a folder: make one with `telegraft backup FILE`"));
    }
    let opening = Backup::open(file, /* verify */ true);
    let backup = Operation::repeatable("checking the backup").wait(opening).await.map_err(restore_failure)?;
    let mut modules = list_modules(&backup).await?;
    let bar = ProgressBar::new(modules.len() as u64);
    if let Ok(style) = ProgressStyle::with_template("compiling {wide_bar} {pos}/{len} modules, {elapsed}") {
        bar.set_style(style);
    }
    let operation = Operation::repeatable("compiling the modules").with_bar(bar.clone()).counting("modules");
    operation.wait(try_modules(&backup, &mut modules, &bar)).await?;
    report(&modules, output)
}

/// The modules of the backup's machines and records, each one once.
async fn list_modules(backup: &Backup) -> Result<StoredModules<'_>, Failure> {
    let machines = match &backup.contents {
        Contents::Machine(_) => vec![None],
        Contents::Cluster(cluster) => cluster.machines.iter().map(Some).collect(),
    };
    let mut modules = StoredModules::new();
    for machine in machines {
        let info = backup.content_of(machine).read_blocking(inspect_backup).await;
        let info = info.map_err(|why| unusable_backup_failure(&why))?;
        let info = info.map_err(|bad| restore_failure(unusable_backup(&backup.file, &bad)))?;
        let name = machine.map_or(&info.machine, |machine| &machine.name);
        let active_digest = info.state.as_ref().and_then(|state| state.module_digest.as_ref());
        for digest in info.modules() {
            let module = modules.entry(digest).or_insert_with(|| StoredModule::at(Place::Machine(machine)));
            module.machines.push(name.clone());
            if active_digest == Some(&digest.to_string()) {
                module.active_in.push(name.clone());
                module.label = Some(info.module.clone());
            }
        }
    }
    let records = backup.records().await.map_err(restore_failure)?.unwrap_or_default();
    // The same list has the pages of projects.
    for bytes in records.modules.into_iter().filter(|bytes| check_preamble(bytes).is_ok()) {
        let module = modules.entry(Digest::of(&bytes)).or_insert_with(|| StoredModule::at(Place::Records(bytes)));
        module.is_in_records = true;
    }
    Ok(modules)
}

/// Fills in the label or the problem of each module.
async fn try_modules(backup: &Backup, modules: &mut StoredModules<'_>, bar: &ProgressBar) -> Result<(), Failure> {
    let (_cache, compiler) = temporary_compiler()?;
    for (&digest, module) in modules {
        let bytes = match &module.place {
            Place::Records(bytes) => bytes.to_vec(),
            Place::Machine(machine) => {
                let read = backup.content_of(*machine).read_blocking(move |from| read_module(from, &digest)).await;
                read.and_then(|bytes| Ok(bytes?)).map_err(|why| unusable_backup_failure(&why))?
            }
        };
        let compiler = compiler.clone();
        let started = spawn_blocking(move || start_module(&compiler, &digest, bytes)).await;
        let not_checked = || format!("module {digest} cannot be checked on this computer");
        match started.with_context(not_checked)?.with_context(not_checked)? {
            Ok(Description { name, version, .. }) => module.label = Some(format!("{name} {version}")),
            Err(bad) => module.problem = Some(chain(&bad)),
        }
        bar.inc(1);
    }
    Ok(())
}

/// Reads a module's entry from the backup of a machine, which has been verified.
fn read_module(backup: impl Read + Seek, digest: &Digest) -> io::Result<Vec<u8>> {
    let name = module_entry(digest);
    let mut archive = tar::Archive::new(backup);
    for entry in archive.entries_with_seek()?.raw(true) {
        let mut entry = entry?;
        if &*entry.path_bytes() == name.as_bytes() {
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            return Ok(bytes);
        }
    }
    Err(io::Error::other(format!("{name} is missing")))
}

/// Compiles a module and lets it describe itself, as its activation does. Unlike an upload, that has no limit on its size.
fn start_module(
    compiler: &Compiler,
    digest: &Digest,
    bytes: Vec<u8>,
) -> Result<Result<Description, BadModule>, MachineFault> {
    let prepared = compiler.prepare(digest, || Ok(bytes))?;
    // Hundreds of compiled modules would fill the memory and the disk.
    compiler.forget(digest);
    match prepared {
        Ok(prepared) => Ok(describe(&prepared, InstanceLimits::DEFAULT)?.map(|(description, _)| description)),
        Err(bad) => Ok(Err(bad)),
    }
}

/// Prints the verdict. Fails unless all modules run.
fn report(modules: &StoredModules<'_>, output: Output) -> Result<(), Failure> {
    let objects: Vec<Value> = modules.iter().map(|(digest, module)| module_json(digest, module)).collect();
    let problems: Vec<String> = modules.iter().filter_map(|(digest, module)| problem_line(digest, module)).collect();
    let count = counted(modules.len() as u64, "module");
    if !problems.is_empty() {
        let mut failure = Failure::refused(format!(
            "this program does not run {} of the backup's {count}:\n  {}\n  what to do: {ADVICE}",
            problems.len(),
            problems.join("\n  ")
        ));
        failure.details.add("engine", engine_name());
        failure.details.add("modules", objects);
        return Err(failure);
    }
    if output.json {
        return output.json(&json!({ "engine": engine_name(), "modules": objects }));
    }
    output.line(&format!("this program runs all modules of the backup ({count})"));
    Ok(())
}

fn module_json(digest: &Digest, module: &StoredModule<'_>) -> Value {
    json!({
        "digest": digest.to_string(), "module": module.label, "machines": module.machines, "active_in": module.active_in,
        "in_records": module.is_in_records, "problem": module.problem,
    })
}

/// Says which module does not run, where it is used, and why; `None` if it runs.
fn problem_line(digest: &Digest, module: &StoredModule<'_>) -> Option<String> {
    let problem = module.problem.as_ref()?;
    let label = module.label.as_deref().unwrap_or("a module");
    let usage = match (&module.active_in[..], &module.machines[..]) {
        ([], []) => "of a template or a project's revision".to_owned(),
        ([], machines) => format!("stored in {}", abbreviate_names(machines.iter().map(String::as_str))),
        (machines, _) => format!("active in {}", abbreviate_names(machines.iter().map(String::as_str))),
    };
    Some(escape_line(format_args!("{label} ({}), {usage}: {problem}", short_digest(&digest.to_string()))))
}
