//! `telegraft cluster`: creates a cluster, changes its hosts, its configuration and its credentials, and transfers leadership.

mod authorities;
mod config;
mod init_once;
mod invite;
mod profile;
mod recover;
mod recovery_file;
pub mod repair;

use std::{
    cell::RefCell,
    path::PathBuf,
    time::{Duration, Instant},
};

use clap::{Args, Subcommand, ValueEnum};
use comfy_table::Cell;
use serde_json::{Value, json};
use telegraft_cli_base::{
    cluster::{client, hosts, init},
    connect::{Connection, Target},
    failure::{Failure, in_one_line},
    operation::Operation,
    output::{Output, counted, number_cell},
    signals::unless_stopped,
    streams::stderr_line,
};
use telegraft_proto::v1::{
    AuthorityList, BalanceMachines, ChangeHost, ChangedHost, Healing, HostInfo, HostState, InitializedCluster,
    TransferLeadership, TransferredLeadership, change_host::Change,
};

use self::{
    authorities::RotateArgs,
    config::ConfigArgs,
    init_once::{InitOutcome, init_once},
    invite::InviteArgs,
    profile::ProfileArgs,
    recover::{RecoverArgs, recover},
    recovery_file::RecoveryFileArgs,
};
use crate::cli::{
    backup::{
        init::{FromArgs, InitialRestore},
        reading::with_backups_held,
        unfinished::{self, AbandonArgs},
    },
    moves::{STEP_INTERVAL, is_transient_error, repeat_until_done},
};

/// How long a host may take to start after it has created a cluster.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a replacement or a resumption waits for a host that may be starting.
const HOST_START_GRACE: Duration = Duration::from_secs(5);

/// `telegraft cluster`
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Create a cluster, with one host as its first member
    #[command(after_help = "\
`telegraft serve --create DIR` creates a cluster with TLS and access control, and needs no `cluster init`.

To restore a lost cluster with its recovery file:
  telegraft serve --recovery-file recovery.toml
  telegraft cluster init --from /mnt/backups --profile recovery.toml --host ADDR

To create a cluster without TLS, or with your own certificates:
  telegraft serve --data-dir a                        on the first host
  telegraft cluster init                              once
  telegraft serve --data-dir b --join HOST:7401       on each other host: the peer address of a member

  telegraft cluster init --from cluster.tar           instead of the second line: with the data of a backup
  telegraft cluster init --from /mnt/backups          or with that of scheduled backups, also s3://BUCKET/PREFIX
  telegraft cluster init --once --host A --host B     in a script that runs at every start

If the host's configuration lists the first hosts (`[[hosts]]`), those join automatically when they
start. Create their data folders first.")]
    Init(InitArgs),
    /// Create a token with which new hosts join
    #[command(after_help = "\
Examples:
  telegraft cluster invite                       prints the token
  telegraft serve --join TOKEN                   on each new host; or put it into TELEGRAFT_JOIN

  telegraft cluster invite --expires 7d --out join.token
  telegraft serve --join-token-file join.token

Any number of hosts can join until the token expires. A member no longer needs it. `telegraft token list` shows the \
invitations, and `telegraft token revoke` ends one.")]
    Invite(InviteArgs),
    /// Show the hosts of the cluster, and its CAs
    Hosts,
    /// Write a profile: a file with the hosts' addresses, the client CA and your token
    #[command(after_help = "\
Examples:
  telegraft cluster profile admin --profile admin                              updates it after hosts or the CA have changed
  telegraft cluster profile ada.toml --profile admin --token-file ada.token    for another token
  telegraft cluster profile new.toml --profile recovery.toml --host ADDR       creates a new admin token")]
    Profile(ProfileArgs),
    /// Write the file with which a lost cluster is restored from its backups
    #[command(after_help = "\
Examples:
  telegraft cluster recovery-file recovery-2.toml        after a loss, a leak, or a new key of secrets
  telegraft cluster recovery-file recovery.toml --new    for `telegraft serve --recovery-file`

The file has the keys of secrets, the client CA with its key, and the admin token `recovery`. That token gets a new \
secret once the file is written, so the previous file can no longer call the cluster.")]
    RecoveryFile(RecoveryFileArgs),
    /// Replace the cluster's CAs while it serves; returns when the hosts use the new ones
    #[command(after_help = "\
The cluster rotates its CAs by itself, long before they expire. Use this command if a CA's key may have leaked.

A rotation of the peer CA waits for hosts that are down, and `telegraft cluster hosts` shows its state. If the command is \
interrupted, the cluster completes the rotation by itself, and another one begins only after that. --clients waits for no \
host that is down, and makes a new CA each time.")]
    RotateCa(RotateArgs),
    /// Show or change the keys of the configuration that all hosts share, such as those of backups and access control
    #[command(after_help = config::after_help())]
    Config(ConfigArgs),
    /// Move the votes and the leadership of a host to others; it stays a member
    Drain(HostArgs),
    /// Let a drained host vote and lead again; returns when it has its votes
    Resume(HostArgs),
    /// Drain a host, and remove it from the cluster permanently
    #[command(after_help = "\
When the command has ended, stop the host. To use the computer again, start the host with an empty data folder.")]
    Remove(HostArgs),
    /// Replace a host that is down and has lost its data: removes it, so that a new host can take its place
    #[command(after_help = "\
Example:
  telegraft cluster invite                            prints a token
  telegraft serve --join TOKEN                        start host 2 with an empty data folder: it is refused
  telegraft cluster replace 2                         now it joins, under a new id, and copies its data

In a cluster without managed certificates, --join takes the peer address of a member instead.

A majority of the hosts must be up without it. The command ends when other hosts or the new one have its votes. If a \
host that is needed for that does not run, it says what is left to do; `telegraft status` exits with 0 when that is done.")]
    Replace(HostArgs),
    /// Spread the machines evenly over the hosts, after hosts have joined
    #[command(after_help = "\
A new host gets `main` and new machines, but no replicas of the others. This command moves some of them to it, while the \
machines serve. If it is interrupted, moves that have begun continue; run it again for the rest.")]
    Balance,
    /// Pause or resume the moves of replicas that the cluster begins by itself
    #[command(after_help = "\
The replicas of a host that has been gone for heal.after move to other hosts, and so do those of a host that is low on disk \
space. Pause that for maintenance which takes longer. Moves that have begun continue, and leaders still change. \
`telegraft status` notes a pause.")]
    Healing {
        /// What to do
        #[arg(value_name = "pause|resume")]
        switch: Switch,
    },
    /// Continue with one host if no majority of the hosts can ever start again, or make a separate cluster of a copied
    /// disk
    #[command(after_help = "\
Example:
  telegraft cluster recover --from-survivors --data-dir /var/lib/telegraft --dry-run    on each stopped host that is left
  telegraft cluster recover --from-survivors --data-dir /var/lib/telegraft              on the one with the newest entries
  telegraft serve --data-dir /var/lib/telegraft

  telegraft cluster recover --copy --data-dir /mnt/copy                                 before a copied disk is started

Without --copy, all hosts must be stopped. Without --dry-run, run this on one host only. Writes that only other hosts have are lost. On each \
other host, move the data folder away and keep it, and start the host with an empty one and --join. Never start it with its \
old data again.")]
    Recover(RecoverArgs),
    /// Do without what an unfinished restore has yet to bring back
    #[command(after_help = "\
Examples:
  telegraft cluster abandon-restore              all machines and records that restores await
  telegraft cluster abandon-restore 'trial/*'    only these machines

Until a restore of many machines is complete, `telegraft status` fails, and only restored machines get its names. This \
command ends that. It removes no data, and does not stop a restore that still runs. Afterward a write to a missing name may \
create an empty machine, if a template allows that.")]
    AbandonRestore(AbandonArgs),
    /// Transfer a machine's leadership to another host; returns when that host leads
    #[command(after_help = "\
Examples:
  telegraft cluster transfer-leader              to the voter with the most complete log
  telegraft cluster transfer-leader --to 2       to host 2; does nothing if host 2 leads already

Writes wait during the transfer, usually for a few milliseconds. If the transfer does not finish within an election timeout, \
the leader stays. A host that is stopped (SIGTERM, Ctrl-C) transfers its leadership by itself.")]
    TransferLeader(TransferArgs),
}

/// The argument of `telegraft cluster healing`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    Pause,
    Resume,
}

/// `telegraft cluster init`
#[derive(Args, Debug)]
pub struct InitArgs {
    /// The cluster's name [default: the setting `cluster` of the host]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// What to begin with: the machines and records of a cluster's backup or of its `backups.folder`, or a machine's
    /// backup as `main`
    #[arg(long, value_name = "FILE|FOLDER")]
    from: Option<PathBuf>,
    /// Safe to repeat: name all hosts with --host. Does nothing if one is a member of a cluster; otherwise waits until
    /// all answer (5 minutes, or --timeout), and creates the cluster with the first
    #[arg(long, conflicts_with = "from")]
    once: bool,
    #[command(flatten)]
    restored: FromArgs,
}

/// The argument of commands about one host.
#[derive(Args, Debug)]
pub struct HostArgs {
    /// Id of the host
    #[arg(value_name = "HOST_ID", value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,
}

/// `telegraft cluster transfer-leader`
#[derive(Args, Debug)]
pub struct TransferArgs {
    /// Id of the new leader [default: the voter with the most complete log]
    #[arg(long, value_name = "HOST_ID", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
}

/// Runs a `cluster` command.
pub async fn run(target: &Target, command: &ClusterCommand, output: Output) -> Result<(), Failure> {
    if let ClusterCommand::Recover(args) = command {
        return recover(args, output);
    }
    if let ClusterCommand::RecoveryFile(args) = command {
        return recovery_file::run(target, args, output).await;
    }
    if let ClusterCommand::Init(InitArgs { name, once: true, .. }) = command {
        return print_once(init_once(target, name.as_deref(), output).await?, output);
    }
    let connection = target.connect().await?;
    match command {
        ClusterCommand::Recover(_) | ClusterCommand::RecoveryFile(_) => Ok(()),
        ClusterCommand::Init(InitArgs { name, from: None, .. }) => {
            let created = init(&connection, name.clone()).await?;
            // The next command of a script needs a host that serves. If it does not, that command says why.
            let _ = connect_when_serving(target).await;
            print_init(&created, output)?;
            profile::print_next_steps(&connection.address, output);
            Ok(())
        }
        ClusterCommand::Init(InitArgs { name, from: Some(place), restored, .. }) => {
            let restore = async {
                let initial_restore = InitialRestore::prepare(place, restored).await?;
                let created = match init(&connection, name.clone()).await {
                    Ok(created) => created,
                    Err(failure) => return Err(initial_restore.with_advice_to_continue(failure, &connection).await),
                };
                if !output.json {
                    print_init(&created, output)?;
                }
                initial_restore.fill(connect_when_serving(target).await, init_json(&created), output).await
            };
            let stopped =
                "interrupted: run the command again. If it has created the cluster, it then says how to continue";
            with_backups_held(place, unless_stopped(Box::pin(restore), || Failure::refused(stopped))).await?;
            profile::print_next_steps(&connection.address, output);
            Ok(())
        }
        ClusterCommand::Invite(args) => invite::run(&connection, args, output).await,
        ClusterCommand::Hosts => {
            let hosts = hosts(&connection).await?;
            // Only a cluster with managed certificates has CAs to show.
            let authorities = authorities::fetch(&connection).await.ok();
            print_hosts(&hosts, authorities.as_ref(), output)
        }
        ClusterCommand::Profile(args) => profile::run(&connection, args, output).await,
        ClusterCommand::RotateCa(args) => authorities::rotate(&connection, args, output).await,
        ClusterCommand::Config(args) => config::run(&connection, args, output).await,
        ClusterCommand::Drain(HostArgs { id }) => change_host_and_print(&connection, *id, Change::Drain, output).await,
        ClusterCommand::Resume(HostArgs { id }) => {
            change_host_and_print(&connection, *id, Change::Resume, output).await
        }
        ClusterCommand::Remove(HostArgs { id }) => {
            change_host_and_print(&connection, *id, Change::Remove, output).await
        }
        ClusterCommand::Replace(HostArgs { id }) => {
            change_host_and_print(&connection, *id, Change::Replace, output).await
        }
        ClusterCommand::AbandonRestore(args) => unfinished::abandon(&connection, args, output).await,
        ClusterCommand::Balance => balance(&connection, output).await,
        ClusterCommand::Healing { switch } => set_healing(&connection, *switch == Switch::Pause, output).await,
        ClusterCommand::TransferLeader(args) => {
            let request = TransferLeadership { machine: connection.machine.clone(), to: args.to.unwrap_or(0) };
            let operation = Operation::in_machine(&connection.machine, "transferring the leadership", "status");
            let done = operation.run(client(&connection).transfer_leader(connection.request(request))).await?;
            print_transfer(&done, output)
        }
    }
}

/// Connects to a host that has just created a cluster, as soon as it serves. A new connection is needed, because the
/// host closes its earlier ones when it begins to serve.
async fn connect_when_serving(target: &Target) -> Result<Connection, Failure> {
    let started_at = Instant::now();
    loop {
        let attempt = async {
            let connection = target.connect().await?;
            hosts(&connection).await.map(|_| connection)
        };
        match attempt.await {
            Err(_) if started_at.elapsed() < START_TIMEOUT => tokio::time::sleep(STEP_INTERVAL).await,
            result => return result,
        }
    }
}

/// What an operator must do for a change to continue, and since when that has been so.
struct OperatorAction {
    /// `None` while the change proceeds by itself.
    text: Option<String>,
    since: Instant,
}

/// Drains, resumes, removes or replaces the host `id`, and waits until the votes have moved.
///
/// A replacement or a resumption may need the operator, for example to start a host. If it has needed the same action
/// for the time `grace`, this returns that action. `None` means that the change is complete.
pub async fn change_host(
    connection: &Connection,
    id: u64,
    change: Change,
    grace: Duration,
    output: Output,
) -> Result<Option<String>, Failure> {
    let awaited = RefCell::new(OperatorAction { text: None, since: Instant::now() });
    let step = async |continues: bool| {
        let request = connection.request(ChangeHost { host_id: id, change: change.into(), continues });
        let sent_at = Instant::now();
        let (remaining_work, action) = match client(connection).change_host(request).await {
            Ok(reply) => {
                let remaining_work = describe_remaining_work(id, reply.get_ref());
                (
                    remaining_work,
                    OperatorAction { text: needed_operator_action(id, change, reply.get_ref()), since: Instant::now() },
                )
            }
            // The resumption is committed, and only its progress is unknown.
            Err(status) if change == Change::Resume && continues && is_transient_error(&status) => {
                let text = format!("not every group says whether host {id} votes: see `telegraft status`");
                (Some(in_one_line(&status)), OperatorAction { text: Some(text), since: sent_at })
            }
            Err(status) => return Err(status),
        };
        let mut awaited = awaited.borrow_mut();
        if awaited.text != action.text {
            *awaited = action;
        }
        if awaited.text.is_some() && awaited.since.elapsed() >= grace {
            return Ok(None);
        }
        // The first reply to a resumption does not say whether the host has its votes, so another step must follow.
        if remaining_work.is_none() && change == Change::Resume && !continues {
            return Ok(Some(format!("host {id} is resumed")));
        }
        Ok(remaining_work)
    };
    repeat_until_done(connection, &format!("changing host {id}"), "cluster hosts", step, output).await?;
    Ok(awaited.into_inner().text)
}

/// Describes what is left of a change; `None` if nothing is.
fn describe_remaining_work(id: u64, reply: &ChangedHost) -> Option<String> {
    let groups = |count: u32| counted(count.into(), "group");
    let votes = (reply.votes_left > 0).then(|| format!("host {id} still votes in {}", groups(reply.votes_left)));
    let short = (reply.groups_short > 0).then(|| format!("a replica is catching up in {}", groups(reply.groups_short)));
    let new = reply.awaits_host.then(|| "waiting for a new host to join".to_owned());
    let down = reply.waits_for.iter().map(|other| format!("waiting for host {other}, which is down"));
    let all: Vec<String> = votes.or(short).into_iter().chain(new).chain(down).collect();
    (!all.is_empty()).then(|| all.join("; "))
}

/// What the operator must do for a replacement or a resumption to continue; `None` if the change proceeds by itself.
fn needed_operator_action(id: u64, change: Change, reply: &ChangedHost) -> Option<String> {
    match reply.waits_for.first() {
        Some(other) if change == Change::Resume => Some(format!("host {other} is down: start it")),
        _ if change != Change::Replace => None,
        Some(other) => Some(format!("host {other} is down: start it, or replace it too")),
        None => (reply.awaits_host && reply.votes_left == 0).then(|| {
            format!(
                "no new host has joined in the place of host {id}: start one with an empty data folder and --join (with \
                 managed certificates, `telegraft cluster invite` prints its token)"
            )
        }),
    }
}

/// Like [`change_host`], and prints the result.
async fn change_host_and_print(
    connection: &Connection,
    id: u64,
    change: Change,
    output: Output,
) -> Result<(), Failure> {
    let left_for_operator = change_host(connection, id, change, HOST_START_GRACE, output).await?;
    if let Some(left_for_operator) = &left_for_operator {
        let what = if change == Change::Resume { "resumption" } else { "replacement" };
        stderr_line(format_args!(
            "warning: the {what} is not complete, because {left_for_operator}. The cluster then completes it by itself. Stop no other \
             host until `telegraft status` exits with 0"
        ));
    }
    let may_vote = |host: &&HostInfo| matches!(host.state(), HostState::Active | HostState::Joining);
    let count_voters = |hosts: Vec<HostInfo>| hosts.iter().filter(may_vote).count();
    if matches!(change, Change::Drain | Change::Remove)
        && hosts(connection).await.map(count_voters).is_ok_and(|voters| voters == 2)
    {
        let undo =
            if change == Change::Drain { format!(", or run `telegraft cluster resume {id}`") } else { String::new() };
        stderr_line(format_args!(
            "warning: only two hosts vote now, so the cluster stops if either fails: add a host{undo}"
        ));
    }
    let (state, text) = match change {
        Change::Drain => ("drained", "has no votes any more: it can be stopped for as long as necessary"),
        Change::Resume => ("active", "may vote and lead again"),
        Change::Replace if left_for_operator.is_none() => {
            ("removed", "is no longer a member, and other hosts have its votes")
        }
        Change::Replace => ("removed", "is no longer a member: a host that joins with its address takes its place"),
        Change::Remove | Change::Unspecified => ("removed", "is no longer a member: stop it"),
    };
    if output.json {
        return output.json(&json!({ "host_id": id, "state": state, "left_to_do": left_for_operator }));
    }
    output.line(&format!("host {id} {text}"));
    Ok(())
}

/// Spreads the machines evenly over the hosts, and waits until they have moved.
async fn balance(connection: &Connection, output: Output) -> Result<(), Failure> {
    let step = async |_| {
        let moving = client(connection).balance(connection.request(BalanceMachines {})).await?.into_inner().moving;
        Ok((moving > 0).then(|| format!("{} still moving", counted(moving.into(), "machine"))))
    };
    repeat_until_done(connection, "balancing the machines", "cluster hosts", step, output).await?;
    print_hosts(&hosts(connection).await?, None, output)
}

/// Pauses or resumes healing, by which the cluster replaces the replicas of lost hosts, and prints the new state.
async fn set_healing(connection: &Connection, paused: bool, output: Output) -> Result<(), Failure> {
    let operation = Operation::repeatable(if paused { "pausing healing" } else { "resuming healing" });
    operation.run(client(connection).set_healing(connection.request(Healing { paused }))).await?;
    if output.json {
        return output.json(&json!({ "paused": paused }));
    }
    output.line(if paused {
        "healing is paused until you run `telegraft cluster healing resume`"
    } else {
        "healing is on: the cluster replaces the replicas of lost hosts by itself"
    });
    Ok(())
}

fn print_init(done: &InitializedCluster, output: Output) -> Result<(), Failure> {
    if output.json {
        return output.json(&init_json(done));
    }
    output.line(&format!("created the cluster {}; its first host has the id {}", done.name, done.host_id));
    Ok(())
}

fn init_json(InitializedCluster { cluster_id, name, host_id }: &InitializedCluster) -> serde_json::Value {
    json!({ "cluster_id": cluster_id, "name": name, "host_id": host_id, "created": true })
}

/// Prints the outcome of an initialization that may have happened before: the new cluster, or the one to which the host
/// already belongs.
fn print_once(done: InitOutcome, output: Output) -> Result<(), Failure> {
    let status = match done {
        InitOutcome::Created(created) => return print_init(&created, output),
        InitOutcome::AlreadyMember(status) => status,
    };
    let id = &status.cluster_id;
    let name = &status.cluster;
    let host = status.host_id;
    if output.json {
        return output.json(&json!({ "cluster_id": id, "name": name, "host_id": host, "created": false }));
    }
    output.line(&format!("the cluster {name} exists already: {} is its host {host}", status.client_address));
    Ok(())
}

fn state_name(state: HostState) -> &'static str {
    match state {
        HostState::Invited => "invited",
        HostState::Joining => "joining",
        HostState::Active => "active",
        HostState::Draining => "draining",
        HostState::Unspecified => "?",
    }
}

/// Prints the cluster's hosts and CAs. The table has a column for certificates only if a host has one.
fn print_hosts(hosts: &[HostInfo], authority_list: Option<&AuthorityList>, output: Output) -> Result<(), Failure> {
    if output.json {
        let hosts: Vec<Value> = hosts
            .iter()
            .map(|host| {
                json!({
                    "host_id": host.host_id, "client_address": host.client_address, "peer_address": host.peer_address,
                    "state": state_name(host.state()), "zone": host.zone, "version": host.version,
                    "connected": host.connected, "replicas": host.replicas, "votes": host.votes,
                    "certificate_name": host.certificate_name,
                })
            })
            .collect();
        let mut result = json!({ "hosts": hosts });
        if let Some(list) = authority_list {
            result["authorities"] = authorities::to_json(list);
        }
        return output.json(&result);
    }
    let mut headings =
        vec!["host", "client address", "peer address", "state", "zone", "version", "replicas", "connection"];
    let have_certificates = hosts.iter().any(|host| !host.certificate_name.is_empty());
    headings.extend(have_certificates.then_some("certificate"));
    let mut table = output.table(&headings);
    for host in hosts {
        let up = match (host.state(), host.connected) {
            (HostState::Invited, _) => Cell::new("not joined yet"),
            (_, true) => output.good("up"),
            (_, false) => output.bad("down"),
        };
        let cells = [
            number_cell(host.host_id),
            Cell::new(&host.client_address),
            Cell::new(&host.peer_address),
            Cell::new(state_name(host.state())),
            Cell::new(&host.zone),
            Cell::new(&host.version),
            number_cell(host.replicas),
            up,
        ];
        table.add_row(cells.into_iter().chain(have_certificates.then(|| Cell::new(&host.certificate_name))));
    }
    output.print_table(&table);
    if let Some(list) = authority_list {
        authorities::print(list, output);
    }
    Ok(())
}

/// Prints who leads after a transfer of leadership, and whether that host led already.
fn print_transfer(done: &TransferredLeadership, output: Output) -> Result<(), Failure> {
    let changed = done.leader_id != done.previous_leader_id;
    if output.json {
        return output.json(&json!({
            "changed": changed, "leader_id": done.leader_id, "leader_address": done.leader_address, "term": done.term,
            "previous_leader_id": done.previous_leader_id,
        }));
    }
    let TransferredLeadership { leader_id, leader_address, term, previous_leader_id } = done;
    output.line(&if changed {
        format!("host {leader_id} ({leader_address}) is now the leader, in term {term}; host {previous_leader_id} was the leader before")
    } else {
        format!("host {leader_id} ({leader_address}) is already the leader, in term {term}")
    });
    Ok(())
}
