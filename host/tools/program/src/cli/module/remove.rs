//! `telegraft module remove` and `prune`: remove uploaded modules that the machine does not need from all hosts.

use std::time::Duration;

use clap::{Args, builder::NonEmptyStringValueParser};
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::{Output, counted, format_count, short_digest},
};
use telegraft_proto::v1::{PruneModules, RemoveModule, RemovedModule, RemovedModules};

use crate::cli::many::{self, MachineReport};

/// Default deadline of a removal. It reads every page of the removed data, and other writes wait meanwhile.
const TIMEOUT: Duration = Duration::from_secs(60);

/// `telegraft module remove`
#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// Digest of an uploaded module (at least 8 digits), or its name, with the version if several
    /// have the name
    #[arg(value_name = "DIGEST|NAME[@VERSION]")]
    module: String,
}

/// `telegraft module prune`
#[derive(Args, Debug)]
pub struct PruneArgs {
    /// Remove only modules of this name
    #[arg(value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Keep the N newest uploads even if they are not needed: one may be about to be activated
    #[arg(long, value_name = "N", default_value_t = 1)]
    keep: u32,
    /// First give up all rollbacks but the N newest, and delete the states that were kept for them
    #[arg(long, value_name = "N")]
    rollbacks: Option<u32>,
    /// Change nothing: show what would be removed
    #[arg(long)]
    dry_run: bool,
}

/// Removes one module.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn remove(target: &Target, args: &RemoveArgs, output: Output) -> Result<(), Failure> {
    let remove = async |connection: Connection| {
        let message = RemoveModule { machine: connection.machine.clone(), module: args.module.clone() };
        let operation = Operation::in_machine(&connection.machine, "removing the module", "module list");
        Ok(describe_removal(
            &operation.run(connection.modules().remove(connection.request_within(message, TIMEOUT))).await?,
            false,
        ))
    };
    many::run_or_one(target, "removing the module", output, remove).await
}

/// Removes all modules that are not needed, or lists them with `--dry-run`.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn prune(target: &Target, args: &PruneArgs, output: Output) -> Result<(), Failure> {
    let PruneArgs { name, keep, rollbacks, dry_run } = args;
    let prune = async |connection: Connection| {
        let message = PruneModules {
            machine: connection.machine.clone(),
            keep: *keep,
            rollbacks: *rollbacks,
            name: name.clone().unwrap_or_default(),
            dry_run: *dry_run,
        };
        Ok(describe_removal(&prune_modules(&connection, message).await?, *dry_run))
    };
    many::run_or_one(target, "pruning modules", output, prune).await
}

/// Sends a request to remove the modules that are not needed.
///
/// # Errors
///
/// Returns the cluster's refusal.
pub async fn prune_modules(connection: &Connection, message: PruneModules) -> Result<RemovedModules, Failure> {
    let is_dry_run = message.dry_run;
    let request = connection.request_within(message, TIMEOUT);
    if is_dry_run {
        let listed = connection.modules().prune(request).await;
        return Ok(listed
            .map_err(|status| Failure::from_read_status("listing the unneeded modules", &status))?
            .into_inner());
    }
    let operation = Operation::in_machine(&connection.machine, "removing the modules", "module list");
    operation.run(connection.modules().prune(request)).await
}

/// The report, as text and JSON, of the modules that one machine has removed and the rollbacks that it has given up.
/// With `dry_run`, it says what would happen.
fn describe_removal(removed: &RemovedModules, dry_run: bool) -> MachineReport {
    let RemovedModules { modules, rollbacks, index } = removed;
    let bytes: u64 = modules.iter().map(|module| module.size).sum();
    let mut lines = Vec::new();
    let mut objects = Vec::<Value>::new();
    for RemovedModule { digest, name, version, size } in modules {
        lines.push(format!("{name} {version} ({}), {} bytes", short_digest(digest), format_count(*size)));
        objects.push(json!({ "digest": digest, "name": name, "version": version, "size": size }));
    }
    let [removed, gave_up] = if dry_run { ["would remove", "would give up"] } else { ["removed", "gave up"] };
    if *rollbacks > 0 {
        lines.push(format!("{gave_up} {}", counted(u64::from(*rollbacks), "rollback")));
    }
    lines.push(match modules.len() as u64 {
        0 => "no module to remove: all are active, needed for a rollback, or among the newest uploads".to_owned(),
        count => format!("{removed} {}, {} bytes", counted(count, "module"), format_count(bytes)),
    });
    let json =
        json!({ "modules": objects, "bytes": bytes, "rollbacks": rollbacks, "index": index, "dry_run": dry_run });
    MachineReport::new(lines.join("\n"), json)
}
