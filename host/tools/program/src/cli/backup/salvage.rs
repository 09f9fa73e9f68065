//! `telegraft machine recover`: continues a machine that has lost its majority. Its best replica is restored as a new
//! machine, which replaces the old one. That has another group, so replicas that come back cannot join it or outvote
//! it.

use std::{
    env,
    io::{self, Write as _},
};

use clap::Args;
use comfy_table::Cell;
use futures::{
    FutureExt as _,
    future::{join_all, ready},
};
use serde_json::{Value, json};
use telegraft_cli_base::{
    cluster::hosts,
    connect::{Connection, Target},
    failure::{Failure, in_one_line},
    output::{Output, format_count, number_cell},
    streams::stderr_line,
};
use telegraft_proto::v1::{GetSurvivor, HostInfo, MachineInfo, SalvageMachine, SurvivingReplica};
use telegraft_restore::file::Backup;
use tempfile::NamedTempFile;
use tonic::Code;

use super::{
    cluster::BACKUP_TIMEOUT,
    failures::restore_failure,
    moment::compare_backup,
    restore_machine::{RestoreTarget, unused_interim_name, upload_backup},
};
use crate::cli::{
    held_machines::{AlarmHold, HeldMachines},
    lifecycle::{self, ask_to_confirm},
};

/// What a recovery costs.
const LOSS_WARNING: &str = "Writes that only the missing replicas have are lost, also if their hosts come back: these then delete them. \
                    Writes that were never acknowledged may take effect. The machine's webhooks are removed.";

/// How to go on if a host may have a better replica than the one that can be used.
const REPAIR_OR_STOP_ADVICE: &str =
    "what to do: mend the cause, or stop that host to give its replica up. Then repeat this command";

/// `telegraft machine recover`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft machine recover orders --dry-run      shows the replicas that are left
  telegraft machine recover orders

The other machines keep serving. The machine gets a new origin, as after a restore. If most hosts of the cluster are lost, see \
`telegraft cluster recover` instead.")]
pub struct RecoverArgs {
    /// Name of the machine
    name: String,
    /// Only show the replicas that are left, and what would be done
    #[arg(long)]
    dry_run: bool,
    /// Leave out the entries that the replica has not applied, if they cannot be. Some of them may have been
    /// acknowledged
    #[arg(long)]
    applied_only: bool,
    /// Do not ask for confirmation
    #[arg(long, conflicts_with = "dry_run")]
    yes: bool,
    #[command(flatten)]
    hold: AlarmHold,
}

/// A replica that is left, and its host.
#[derive(Clone, Debug)]
struct Survivor {
    host: HostInfo,
    replica: SurvivingReplica,
}

/// Shows the replicas that are left, and continues with the best one after a confirmation.
///
/// # Errors
///
/// Fails if the machine has a majority, if its newest replica may be unusable, without a confirmation, or with the
/// cluster's refusal.
pub async fn recover(target: &Target, args: &RecoverArgs, output: Output) -> Result<(), Failure> {
    let name = &args.name;
    let connection = Connection { machine: String::new(), ..target.connect().await? };
    let old = lifecycle::find(&connection, name).await?;
    let old =
        old.ok_or_else(|| Failure::refused(format!("there is no machine {name}: see `telegraft machine list`")))?;
    let survivors = find_survivors(&connection, &old).await?;
    if !output.json && !survivors.is_empty() {
        print(&survivors, output);
    }
    let best = choose_best_survivor(name, &survivors).map_err(Failure::refused)?;
    let id = best.host.host_id;
    let index = if args.applied_only { best.replica.applied_index } else { best.replica.last_index };
    if !output.json {
        output
            .line(&format!("\n{name} would continue from host {id}, at index {}. {LOSS_WARNING}", format_count(index)));
    }
    let mut result =
        json!({ "host_id": id, "index": index, "survivors": as_json(&survivors), "recovered": !args.dry_run });
    if !args.dry_run {
        if !args.yes && !ask_to_confirm(&format!("This cannot be undone.\nType the machine's name ({name})"), name) {
            return Err(Failure::refused("nothing was changed: type the machine's name, or give --yes"));
        }
        // Clients may hold indexes that only the lost replicas had, so the old log is assumed to go beyond every
        // survivor's.
        let replaced_index = survivors.iter().map(|survivor| survivor.replica.last_index + 1).max().unwrap_or(0);
        let hold = AlarmHold { hold_alarms: args.hold.hold_alarms || best.replica.alarms_held };
        let new = replace_with_survivor(&connection, &old, replaced_index, best, index, hold).await?;
        result["machines"] = json!([lifecycle::machine_json(&new)]);
        result = hold.add_to_json(HeldMachines::One(name).add_to_json(result));
        if !output.json {
            output.line("Done. Now replace each lost host with `telegraft cluster replace ID`.");
            HeldMachines::One(name).print(output);
            hold.print(output);
        }
    }
    if output.json { output.json(&result) } else { Ok(()) }
}

/// Asks all hosts for their replicas of a machine. Fails if a host that is up does not answer, because it may have the
/// best replica.
async fn find_survivors(connection: &Connection, machine: &MachineInfo) -> Result<Vec<Survivor>, Failure> {
    let ask = async |host: HostInfo| {
        let answer = async {
            let host_connection = Connection::to(&host.client_address, connection.timeout).await?;
            match host_connection
                .machines()
                .survivor(host_connection.request(GetSurvivor { name: machine.name.clone() }))
                .await
            {
                Ok(replica) if replica.get_ref().group == machine.group => Ok(Some(replica.into_inner())),
                Ok(_) => Err("it knows another machine by that name".to_owned()),
                Err(status) if status.code() == Code::NotFound => Ok(None),
                Err(status) if status.code() == Code::Unimplemented => Err("upgrade it first".to_owned()),
                Err(status) => Err(in_one_line(&status)),
            }
        };
        match answer.await {
            Err(why) if host.connected => Err(Failure::refused(format!(
                "{} was not replaced: host {} is up, but does not say what it has of it: {why}\n  {REPAIR_OR_STOP_ADVICE}",
                machine.name, host.host_id
            ))),
            answer => Ok(answer.ok().flatten().map(|replica| Survivor { host, replica })),
        }
    };
    join_all(hosts(connection).await?.into_iter().map(ask)).await.into_iter().filter_map(Result::transpose).collect()
}

/// The usable replica with the newest log (Raft paper, §5.4.1), or why the machine must not be recovered.
fn choose_best_survivor<'a>(name: &str, survivors: &'a [Survivor]) -> Result<&'a Survivor, String> {
    let usable = || survivors.iter().filter(|survivor| survivor.replica.unusable.is_empty());
    let best =
        usable().max_by_key(|Survivor { replica, .. }| (replica.last_term, replica.last_index, replica.applied_index));
    let has_usable_majority = |voters: &[u64]| {
        let usable_voters = usable().filter(|survivor| voters.contains(&survivor.host.host_id)).count();
        voters.is_empty() || usable_voters > voters.len() / 2
    };
    // During a change of members, an election needs a majority of the former voters too. Otherwise that list is empty.
    let could_elect = |Survivor { replica, .. }: &Survivor| {
        !replica.voters.is_empty()
            && has_usable_majority(&replica.voters)
            && has_usable_majority(&replica.former_voters)
    };
    if survivors.iter().any(|survivor| survivor.replica.has_majority) || best.is_some_and(could_elect) {
        return Err(format!(
            "{name} was not replaced: a majority of its voters is up, so it needs no recovery. See `telegraft status --machine \
             {name}`"
        ));
    }
    let best = best.ok_or_else(|| {
        format!(
            "no usable replica of {name} is left: start a host that has one, or restore a backup with `telegraft restore FILE \
             --into {name} --replace --force`"
        )
    })?;
    // A replica with a newer log than the best usable one is unusable. Its entries must not be given up silently.
    let log_end = |survivor: &Survivor| (survivor.replica.last_term, survivor.replica.last_index);
    let newer = survivors.iter().filter(|survivor| log_end(survivor) > log_end(best));
    let Some(Survivor { host, replica: newest }) = newer.max_by_key(|survivor| log_end(survivor)) else {
        return Ok(best);
    };
    // Logs that end in different terms may differ in all entries that are not committed.
    let last_shared_index =
        if newest.last_term == best.replica.last_term { best.replica.last_index } else { best.replica.applied_index };
    Err(format!(
        "{name} was not replaced: the entries {} to {} may be lost if it continues from host {}. Host {} has them, but its \
         replica cannot be used: {}\n  {REPAIR_OR_STOP_ADVICE}",
        format_count(last_shared_index + 1),
        format_count(newest.last_index),
        best.host.host_id,
        host.host_id,
        newest.unusable
    ))
}

/// Restores the state of the survivor `best` at `index` as a new machine, and lets that replace the `old` one. The new
/// log continues after `replaced_index`.
async fn replace_with_survivor(
    connection: &Connection,
    old: &MachineInfo,
    replaced_index: u64,
    best: &Survivor,
    index: u64,
    hold: AlarmHold,
) -> Result<MachineInfo, Failure> {
    let name = &old.name;
    let new = unused_interim_name(connection, &old.name).await?;
    let backup =
        fetch_survivor_backup(connection, &best.host, SalvageMachine { name: name.clone(), through_index: index })
            .await?;
    compare_backup(connection, backup.content_of(None), name, Some(name), "").await;
    let wanted = RestoreTarget::new(&new, old.replicas, hold);
    upload_backup(connection, backup.content_of(None), wanted, Some(ready(Ok(replaced_index)).boxed())).await?;
    let replace = async {
        // The copy may have taken long, and a lost host may have come back meanwhile.
        let survivors = find_survivors(connection, old).await?;
        let now = &choose_best_survivor(name, &survivors).map_err(Failure::refused)?.replica;
        let then = &best.replica;
        if (now.last_term, now.last_index) != (then.last_term, then.last_index) {
            return Err(Failure::refused(format!("{name} was not replaced: its best replica has changed meanwhile")));
        }
        lifecycle::replace(connection, &new, name, true).await
    };
    replace.await.map_err(|failure| {
        failure.with_note(&format!("if the machine {new} still exists, drop it before you repeat this command"))
    })
}

/// Fetches a survivor's backup into a temporary file.
async fn fetch_survivor_backup(
    connection: &Connection,
    host: &HostInfo,
    request: SalvageMachine,
) -> Result<Backup, Failure> {
    let not_written =
        |e: io::Error| Failure::refused(format!("cannot write the state in {}: {e}", env::temp_dir().display()));
    let failed = |status| Failure::from_read_status("copying the replica", &status);
    let host_connection = Connection::to_any(std::slice::from_ref(&host.client_address), connection.timeout).await?;
    let mut file = NamedTempFile::new().map_err(not_written)?;
    stderr_line(format_args!("copying the replica of host {}", host.host_id));
    let mut parts = host_connection
        .machines()
        .salvage(host_connection.request_within(request, BACKUP_TIMEOUT))
        .await
        .map_err(failed)?
        .into_inner();
    while let Some(part) = parts.message().await.map_err(failed)? {
        file.write_all(&part.data).map_err(not_written)?;
    }
    // The temporary file is unlinked when this function returns, but the backup keeps it open.
    Backup::open(file.path(), false).await.map_err(restore_failure)
}

/// Prints how far the log of each surviving replica reaches, and whether the replica is usable.
fn print(survivors: &[Survivor], output: Output) {
    let mut table = output.table(&["host", "role", "last term", "last entry", "applied", "state"]);
    for Survivor { host, replica } in survivors {
        table.add_row([
            number_cell(host.host_id),
            Cell::new(if replica.voters.contains(&host.host_id) { "voter" } else { "learner" }),
            number_cell(replica.last_term),
            number_cell(replica.last_index),
            number_cell(replica.applied_index),
            if replica.unusable.is_empty() { output.good("ok") } else { output.bad(&replica.unusable) },
        ]);
    }
    output.print_table(&table);
}

/// The surviving replicas for `--json`. `unusable` is the reason why a replica cannot be used, or null if it can.
fn as_json(survivors: &[Survivor]) -> Vec<Value> {
    let one = |Survivor { host, replica }: &Survivor| {
        json!({
            "host_id": host.host_id, "votes": replica.voters.contains(&host.host_id), "last_term": replica.last_term,
            "last_index": replica.last_index, "applied_index": replica.applied_index,
            "unusable": (!replica.unusable.is_empty()).then_some(&replica.unusable),
        })
    };
    survivors.iter().map(one).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survivor(host_id: u64, last_term: u64, last_index: u64) -> Survivor {
        let replica = SurvivingReplica { last_term, last_index, voters: vec![1, 2, 3], ..SurvivingReplica::default() };
        Survivor { host: HostInfo { host_id, ..HostInfo::default() }, replica }
    }

    #[test]
    fn the_newest_usable_log_is_chosen_unless_the_voters_could_elect_a_leader() {
        let chosen = |survivors: &[Survivor]| choose_best_survivor("m", survivors).map(|best| best.host.host_id).ok();
        assert_eq!(chosen(&[survivor(1, 2, 9), survivor(4, 3, 7)]), Some(4), "a learner with a newer term");
        assert_eq!(chosen(&[survivor(1, 3, 9), survivor(4, 3, 7)]), Some(1));
        assert_eq!(chosen(&[survivor(1, 3, 9), survivor(2, 3, 7)]), None);
        let mut halted = survivor(2, 3, 9);
        halted.replica.unusable = "it has halted".to_owned();
        assert_eq!((chosen(&[survivor(1, 3, 9), halted.clone()]), chosen(&[halted])), (Some(1), None));
    }

    #[test]
    fn an_unusable_replica_with_a_newer_log_is_not_given_up() {
        for (last_term, last_index, lost) in [(3, 12, "entries 10 to 12"), (4, 8, "entries 6 to 8")] {
            let mut usable = survivor(1, 3, 9);
            let mut halted = survivor(2, last_term, last_index);
            usable.replica.applied_index = 5;
            halted.replica.unusable = "it has halted".to_owned();
            let why = choose_best_survivor("m", &[usable, halted]).unwrap_err();
            assert!(
                [lost, "Host 2", "it has halted", REPAIR_OR_STOP_ADVICE].iter().all(|part| why.contains(part)),
                "{why}"
            );
        }
    }
}
