//! `telegraft host repair`: rebuilds the halted replicas of a running host, or replaces a stopped host whose log is
//! damaged.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
use telegraft_cli_base::{
    cluster::hosts,
    connect::Target,
    failure::Failure,
    operation::Operation,
    output::{Output, format_count},
};
use telegraft_ports::chain;
use telegraft_proto::v1::{HostInfo, MachineStatus, RebuildMachine, change_host::Change};
use telegraft_server::recovery::OldData;

use super::{authorities, change_host};
use crate::cli::{
    lifecycle::{COPY_TIMEOUT, ask_to_confirm},
    serve::SettingArgs,
};

/// `telegraft host`
#[derive(Subcommand, Debug)]
pub enum HostCommand {
    /// Rebuild a host's halted replicas, or with --replace all of its data
    #[command(after_help = "\
Examples:
  telegraft host repair --host 10.0.0.2:7400                           the halted machines of this running host
  telegraft host repair --replace --config host.toml --host OTHER      on a stopped host whose log is damaged

A damaged database is rebuilt from a snapshot and the log, or from another host; a host does that by itself the first two \
times. A log has the host's votes and what it has acknowledged, so a host whose log is damaged must become another member: \
--replace removes it from the cluster, and sets its data aside. At its next start it joins, and copies all data.")]
    Repair(Box<RepairArgs>),
}

/// `telegraft host repair`
#[derive(Args, Debug)]
pub struct RepairArgs {
    /// Replace the stopped host that has this configuration. --host names another host of its cluster
    #[arg(long)]
    replace: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "replace")]
    yes: bool,
    #[command(flatten)]
    settings: SettingArgs,
}

/// Runs a `host` command.
pub async fn run(target: &Target, HostCommand::Repair(args): &HostCommand, output: Output) -> Result<(), Failure> {
    if args.replace { replace(target, args, output).await } else { rebuild_halted(target, output).await }
}

/// Rebuilds the data of the machines that have halted on a host, or of the one that `--machine` names.
async fn rebuild_halted(target: &Target, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let status =
        connection.status(false).await.map_err(|status| Failure::from_read_status("asking the host", &status))?;
    if !status.waiting.is_empty() {
        return Err(Failure::refused(status.waiting));
    }
    let is_meant = |machine: &&MachineStatus| target.machine.is_empty() || machine.machine == target.machine;
    let halted = status.machines.iter().filter(|machine| !machine.halted.is_empty() && !machine.changes_engine);
    let host_id = status.host_id;
    let mut rebuilt = Vec::new();
    let mut failures = Vec::new();
    for MachineStatus { machine, .. } in halted.filter(is_meant) {
        let request = connection.request_within(RebuildMachine { name: machine.clone() }, COPY_TIMEOUT);
        let operation = Operation::in_machine(machine, &format!("rebuilding {machine}"), "status");
        match operation.run(connection.machines().rebuild(request)).await {
            Ok(done) => {
                let index = done.applied_index;
                if !output.json {
                    output.line(&format!("host {host_id} has rebuilt {machine} up to index {}", format_count(index)));
                }
                rebuilt.push(json!({ "machine": machine, "applied_index": index }));
            }
            Err(failure) => failures.push(failure.message),
        }
    }
    if !failures.is_empty() {
        return Err(Failure::refused(failures.join("\n")));
    }
    if output.json {
        return output.json(&json!({ "host_id": host_id, "rebuilt": rebuilt, "alarms": status.alarms }));
    }
    if rebuilt.is_empty() {
        output.line(&format!("host {host_id} has no halted machine to rebuild"));
    }
    status.alarms.iter().for_each(|alarm| output.line(&format!("warning: {alarm}")));
    Ok(())
}

/// Removes a stopped host from its cluster, and only then sets its data aside. This order is safe, because the cluster
/// refuses the removal if it still needs that data.
async fn replace(target: &Target, args: &RepairArgs, output: Output) -> Result<(), Failure> {
    let failed = |error: anyhow::Error| Failure::refused(chain(&*error));
    let old = OldData::inspect(&args.settings.load()?.settings.data_dir).map_err(failed)?;
    let id = old.host_id;
    let connection = target.connect().await?;
    let status =
        connection.status(false).await.map_err(|status| Failure::from_read_status("asking the host", &status))?;
    if status.cluster_id != old.cluster_id || status.host_id == id {
        return Err(Failure::usage(format!("name another host of the cluster of host {id} with --host")));
    }
    let hosts = hosts(&connection).await?;
    // Only a cluster with managed certificates has CAs.
    let needs_join_token = authorities::fetch(&connection).await.is_ok();
    let leaving = member_to_remove(&old, &hosts);
    let leaving_id = leaving.unwrap_or(id);
    let mut question =
        format!("Host {leaving_id} leaves the cluster {}, and joins again as a new host.\nType its id", status.cluster);
    if leaving_id != id {
        question.insert_str(
            0,
            &format!("This folder has the data of host {id}, whose place host {leaving_id} has taken.\n"),
        );
    }
    if !args.yes && !ask_to_confirm(&question, &leaving_id.to_string()) {
        return Err(Failure::refused("nothing was changed: type the host's id, or give --yes"));
    }
    if let Some(leaving) = leaving {
        // There is no point in waiting for the new host, which the operator can start only after this command.
        change_host(&connection, leaving, Change::Replace, Duration::ZERO, output).await?;
    }
    let old_data_folder = old.set_aside().map_err(failed)?;
    let join = hosts.iter().find(|host| host.host_id == status.host_id).map_or("", |host| &host.peer_address);
    if output.json {
        return output.json(&json!({
            "host_id": id, "old_data": old_data_folder, "join": join, "needs_join_token": needs_join_token,
        }));
    }
    let how_to_join = if needs_join_token {
        "`--join` and a token from `telegraft cluster invite`".to_owned()
    } else {
        format!("`--join {join}` unless its configuration names other hosts")
    };
    output.line(&format!(
        "Host {id} is no longer a member, and its data is in {}: remove that when everything works.\nStart the host, with \
         {how_to_join}. It joins under a new id, and copies the data.",
        old_data_folder.display()
    ));
    if leaving_id != id {
        output.line(&format!(
            "Host {leaving_id}, which ran at the same address without this data, is no longer a member either."
        ));
    }
    Ok(())
}

/// The member that must be removed so that the host can join again. Usually that is the owner of the old data. But if
/// the host has run without its disk meanwhile, it has joined as another member at the same address, and that member is
/// the one. `None` if an earlier attempt has already removed the member.
fn member_to_remove(old: &OldData, hosts: &[HostInfo]) -> Option<u64> {
    let is_stopped_successor =
        |host: &&HostInfo| !host.connected && old.peer_address.as_ref() == Some(&host.peer_address);
    let owner = hosts.iter().find(|host| host.host_id == old.host_id);
    owner.or_else(|| hosts.iter().find(is_stopped_successor)).map(|host| host.host_id)
}
