//! Writes the backup of a whole cluster, from those of its machines.

use std::{
    collections::BTreeMap,
    io::Write,
    time::{Duration, Instant, SystemTime},
};

use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use telegraft_cli_base::{
    connect::Connection,
    failure::{Failure, in_one_line},
    machines,
    streams::stderr_line,
};
use telegraft_directory::MAIN_NAME;
use telegraft_machine::{ClusterInfo, ClusterWriter, SavedMachine};
use telegraft_proto::v1::{BackupMachine, BackupPart, MachineInfo};
use tonic::{Code, Streaming};
use tonic_types::StatusExt as _;

use super::file::{lacking_in, not_written};
use crate::cli::machine::lifecycle;

/// Deadline of a machine's backup and of its restoration, unless `--timeout` sets another.
pub const TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How often to save the machines that have appeared meanwhile. A cluster may never stop creating them.
const ROUNDS_MAX: usize = 3;
/// How long to wait for a machine that has no leader, or for a host that makes another backup, unless `--timeout` sets
/// another time.
const PATIENCE: Duration = Duration::from_secs(300);
/// Pause between two such attempts.
const PAUSE: Duration = Duration::from_millis(250);

/// The notes of a backup that could not begin, and of one that could not be completed.
const NEEDS: &str = "a backup of all machines needs a majority of the hosts, and permissions for the whole cluster. \
                     `--machine NAME` backs up a single machine";
const INCOMPLETE: &str = "the backup is incomplete and cannot be used. `--machine NAME` backs up a single machine";

/// Receives the backups of all machines, one after the other. The file lists those that exist at the end, under the names
/// that they have then. A machine is recognized by its group. Returns what the backup lacks.
///
/// # Errors
///
/// If a machine cannot be saved. What was written is then no usable backup.
pub async fn receive(connection: &Connection, to: impl Write) -> Result<Vec<String>, Failure> {
    let began = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let first = machines::confirmed_list(connection).await.map_err(|failure| failure.after(NEEDS))?;
    // A host of an earlier version does not refuse such a caller.
    if !first.iter().any(|machine| machine.name == MAIN_NAME) {
        return Err(Failure::refused("you may not list all machines").after(NEEDS));
    }
    let bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template("backing up {wide_bar} {pos}/{len} machines, {msg}") {
        bar.set_style(style);
    }
    let writer = ClusterWriter::begin(to).map_err(not_written)?;
    let mut saving = Saving { connection, writer, bar, bytes: 0, cluster: String::new(), saved: BTreeMap::new() };
    let mut listed = first.clone();
    for _ in 0..ROUNDS_MAX {
        let missing: Vec<_> = listed.iter().filter(|machine| !saving.saved.contains_key(&machine.group)).collect();
        if missing.is_empty() {
            break;
        }
        saving.bar.inc_length(missing.len() as u64);
        for machine in missing {
            saving.save(machine).await.map_err(|failure| failure.after(INCOMPLETE))?;
            saving.bar.inc(1);
        }
        listed = machines::confirmed_list(connection).await.map_err(|failure| failure.after(INCOMPLETE))?;
    }
    let Saving { writer, bar, cluster, mut saved, .. } = saving;
    bar.finish_and_clear();
    let (mut machines, mut lacking) = (Vec::new(), Vec::new());
    for MachineInfo { name, group, replicas, .. } in listed {
        match saved.remove(&group) {
            Some((machine, lacks)) => {
                machines.push(SavedMachine { name, replicas, ..machine });
                lacking.extend(lacks);
            }
            None if first.iter().any(|old| old.group == group || old.name == name) => {
                let why = format!("the machine {name} was renamed or replaced again and again: repeat the backup");
                return Err(Failure::refused(why));
            }
            None => lacking.push(format!(
                "the machine {name} was created too late during the backup. Save it with --machine {name}"
            )),
        }
    }
    let time_us = u64::try_from(began.as_micros()).unwrap_or(u64::MAX);
    writer.finish(&ClusterInfo { cluster, time_us, machines }).map(|()| lacking).map_err(not_written)
}

/// A backup that is being written.
struct Saving<'a, W> {
    connection: &'a Connection,
    writer: ClusterWriter<W>,
    bar: ProgressBar,
    bytes: u64,
    cluster: String,
    /// The machines in the file, by their groups, each with what its backup lacks.
    saved: BTreeMap<u64, (SavedMachine, Vec<String>)>,
}

impl<W: Write> Saving<'_, W> {
    /// Adds a machine to the file, unless it no longer has this name.
    async fn save(&mut self, machine: &MachineInfo) -> Result<(), Failure> {
        let doing = format!("the backup of {}", machine.name);
        let Some(mut parts) = self.begin(machine, &doing).await? else { return Ok(()) };
        let mut next = parts.message().await;
        // A host copies the state before it sends anything. That fails if the machine is dropped meanwhile.
        if next.is_err() && !self.has_its_name(machine).await? {
            return Ok(());
        }
        while let Some(part) = next.map_err(|status| Failure::of_read(&doing, &status))? {
            self.writer.write_part(&part.data).map_err(not_written)?;
            self.bytes += part.data.len() as u64;
            self.bar.set_message(HumanBytes(self.bytes).to_string());
            next = parts.message().await;
        }
        let (info, saved) = self.writer.end_machine(machine.replicas).map_err(not_written)?;
        self.cluster.clone_from(&info.cluster);
        // Otherwise, this may be the data of another machine that has got the name.
        if info.machine == machine.name && self.has_its_name(machine).await? {
            self.saved.insert(machine.group, (saved, lacking_in(&info)));
        }
        Ok(())
    }

    /// Asks for a machine's backup. `None` if the machine no longer has this name.
    async fn begin(&self, machine: &MachineInfo, doing: &str) -> Result<Option<Streaming<BackupPart>>, Failure> {
        // With the machine's name in the metadata, a host without a replica forwards the call.
        let Connection { address, channel, timeout, .. } = self.connection;
        let own = Connection {
            address: address.clone(),
            channel: channel.clone(),
            timeout: *timeout,
            machine: machine.name.clone(),
        };
        let (begun, mut is_reported) = (Instant::now(), false);
        loop {
            let request = own.request_within(BackupMachine { machine: machine.name.clone() }, TIMEOUT);
            let status = match own.machines().backup(request).await {
                Ok(parts) => return Ok(Some(parts.into_inner())),
                Err(status) => status,
            };
            if !self.has_its_name(machine).await? {
                return Ok(None);
            }
            // NOT_FOUND: the host with the replica has not heard of a new machine yet.
            let may_pass = matches!(status.code(), Code::Unavailable | Code::ResourceExhausted | Code::NotFound);
            // A halted replica usually waits for an operator.
            let is_halted = status.get_details_error_info().is_some_and(|info| info.reason == "HALTED");
            if !may_pass || is_halted || begun.elapsed() >= timeout.or(PATIENCE) {
                return Err(Failure::of_read(doing, &status));
            }
            if !std::mem::replace(&mut is_reported, true) {
                self.bar.suspend(|| stderr_line(format_args!("waiting for {doing}: {}", in_one_line(&status))));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn has_its_name(&self, machine: &MachineInfo) -> Result<bool, Failure> {
        Ok(lifecycle::find(self.connection, &machine.name).await?.is_some_and(|now| now.group == machine.group))
    }
}
