//! `telegraft machine shrink`: has the hosts of a machine give its free pages back to their disks, one host after the
//! other.

use std::collections::BTreeMap;

use clap::{Args, builder::NonEmptyStringValueParser};
use indicatif::HumanBytes;
use serde_json::{Value, json};
use telegraft_cli_base::{
    advice::machine_flag,
    connect::{Connection, Target},
    failure::{Failure, FailureKind},
    machines,
    operation::Operation,
    output::{Output, counted, format_elapsed},
};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::{
    Selector,
    v1::{MachineFiles, ShrinkMachine, ShrunkMachine},
};

use crate::cli::{
    lifecycle::{COPY_TIMEOUT, machine_argument},
    many::{self, MachineReport, Selection},
    monitor::each_host,
};

/// `telegraft machine shrink`
#[derive(Args, Debug)]
pub struct ShrinkArgs {
    /// Name of the machine, or a prefix with `*`, like --machine
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// Shrink only the replica of the host that is called
    #[arg(long)]
    here: bool,
}

/// Where the replicas are.
struct ReplicaLocations {
    /// The client addresses of the hosts, by id.
    addresses: BTreeMap<u64, String>,
    /// The hosts of each selected machine.
    hosts: BTreeMap<String, Vec<u64>>,
}

/// Shrinks every replica of the selected machines.
///
/// # Errors
///
/// Names each replica that was not shrunk.
pub async fn run(target: &Target, args: &ShrinkArgs, output: Output) -> Result<(), Failure> {
    let selector =
        Some(machine_argument(target, args.name.as_ref())).filter(|name| !name.is_empty()).unwrap_or(MAIN_NAME);
    // A host shrinks one machine at a time.
    let selection = Selection::resolve(target, selector).await?.at_once(1);
    let places = if args.here { None } else { Some(ReplicaLocations::fetch(&selection).await?) };
    let work = async |connection: Connection| shrink(&connection, places.as_ref()).await;
    if many::is_prefix(selector) {
        return selection.run_each("shrinking", work).await.report(output);
    }
    work(selection.connection.to_machine(selector)).await?.print(output)?;
    if !output.json {
        output.line(&format!("the machine {selector} is shrunk{}", if args.here { " on this host" } else { "" }));
    }
    Ok(())
}

impl ReplicaLocations {
    /// Asks the cluster for its hosts' client addresses, and for the voters of the machines whose names start like the
    /// selector. `main` counts as being on all hosts.
    async fn fetch(Selection { connection, selector, .. }: &Selection) -> Result<Self, Failure> {
        let listed = each_host::list_hosts(connection).await;
        let listed = listed.map_err(|status| Failure::from_read_status("listing the hosts", &status))?.hosts;
        let addresses: BTreeMap<_, _> = listed.into_iter().map(|host| (host.host_id, host.client_address)).collect();
        let machines =
            machines::freshest_list(connection, Selector(selector).stem()).await?.into_iter().map(|machine| {
                let hosts =
                    if machine.name == MAIN_NAME { addresses.keys().copied().collect() } else { machine.voters };
                (machine.name, hosts)
            });
        Ok(Self { hosts: machines.collect(), addresses })
    }
}

/// Shrinks the replicas of the connection's machine, one after the other. Without `places`, shrinks only the replica of
/// the connected host. A host that fails does not stop the others.
async fn shrink(connection: &Connection, places: Option<&ReplicaLocations>) -> Result<MachineReport, Failure> {
    let mut done = Vec::new();
    let mut failed = Vec::new();
    // In two further cases only the connected host is asked. If the machine is unknown, that host's refusal says so.
    // And the only host of a cluster may list itself under an address that this command cannot reach.
    match places
        .filter(|places| places.addresses.len() > 1)
        .and_then(|all| Some((all, all.hosts.get(&connection.machine)?)))
    {
        None => done.push(shrink_replica(connection).await?),
        Some((places, hosts)) => {
            for id in hosts {
                match shrink_at(places.addresses.get(id).map_or("", String::as_str), connection).await {
                    Ok(shrunk) => done.push(shrunk),
                    Err(failure) => failed.push((*id, failure)),
                }
            }
        }
    }
    let (mut lines, replicas): (Vec<String>, Vec<Value>) =
        done.iter().map(|one| (describe_shrink(one), to_json(one))).unzip();
    if failed.is_empty() {
        if done.iter().any(|one| one.after.is_some_and(|files| files.kept_bytes > 0)) {
            let prune = format!("telegraft module prune --rollbacks 0{}", machine_flag(&connection.machine));
            lines.push(format!("the kept states have the rows from before activations; `{prune}` gives them up"));
        }
        return Ok(MachineReport::new(
            lines.join("\n"),
            json!({ "machine": connection.machine, "replicas": replicas }),
        ));
    }
    lines.extend(failed.iter().map(|(id, failure)| format!("host {id}: {}", failure.message.replace('\n', "\n  "))));
    let all = counted((done.len() + failed.len()) as u64, "replica");
    let mut failure =
        Failure::refused(format!("shrinking failed on {} of {all}\n  {}", failed.len(), lines.join("\n  ")));
    failure.details.add("replicas", replicas);
    failure.details.add("failed_hosts", failed.iter().map(|(id, _)| *id).collect::<Vec<_>>());
    Err(failure)
}

async fn shrink_at(address: &str, like: &Connection) -> Result<ShrunkMachine, Failure> {
    let connection = Connection::to(address, like.timeout).await.map_err(|why| {
        let advice = "when the host can be reached, run the command again with --here and --host ADDR";
        Failure::new(FailureKind::Unreachable, format!("cannot reach {address}: {why}\n  what to do: {advice}"))
    })?;
    shrink_replica(&connection.to_machine(&like.machine)).await
}

async fn shrink_replica(connection: &Connection) -> Result<ShrunkMachine, Failure> {
    let request = connection.request_within(ShrinkMachine { machine: connection.machine.clone() }, COPY_TIMEOUT);
    Operation::repeatable("shrinking the machine").run(connection.machines().shrink(request)).await
}

/// One line about a shrunk replica: its sizes before and after, except those that were and are 0, and its pause.
fn describe_shrink(shrunk: &ShrunkMachine) -> String {
    let before = shrunk.before.unwrap_or_default();
    let after = shrunk.after.unwrap_or_default();
    let sizes = [
        ("database", before.database_bytes, after.database_bytes),
        ("snapshots", before.snapshot_bytes, after.snapshot_bytes),
        ("kept states", before.kept_bytes, after.kept_bytes),
    ];
    let sizes = sizes.into_iter().filter(|(_, before, after)| *before > 0 || *after > 0);
    let sizes: Vec<_> = sizes
        .map(|(what, before, after)| format!("{what} from {} to {}", HumanBytes(before), HumanBytes(after)))
        .collect();
    format!(
        "host {}: {}; paused for {}",
        shrunk.host_id,
        sizes.join(", "),
        format_elapsed(shrunk.pause_us.saturating_mul(1_000))
    )
}

/// A shrunk replica for `--json`. Sizes that the host has not reported are 0.
fn to_json(shrunk: &ShrunkMachine) -> Value {
    let files = |files: Option<MachineFiles>| {
        let MachineFiles { database_bytes, kept_bytes, snapshot_bytes } = files.unwrap_or_default();
        json!({ "database_bytes": database_bytes, "kept_bytes": kept_bytes, "snapshot_bytes": snapshot_bytes })
    };
    json!({
        "host_id": shrunk.host_id, "index": shrunk.index, "before": files(shrunk.before), "after": files(shrunk.after),
        "pause_us": shrunk.pause_us, "duration_ms": shrunk.duration_ms,
    })
}
