//! Writes the backup of a whole cluster or of a prefix, from those of its machines.

use std::{
    collections::BTreeMap,
    io::Write,
    time::{Duration, Instant, SystemTime},
};

use bytes::{Bytes, BytesMut};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use telegraft_cli_base::{
    connect::Connection,
    error_details::{Reason, Refusal},
    failure::{Failure, in_one_line},
    machines,
    operation::Operation,
    streams::stderr_line,
};
use telegraft_directory::{ClusterFeature, MAIN_NAME, records::counts};
use telegraft_machine::{BackupInfo, ClusterInfo, ClusterWriter, SavedMachine, Segment};
use telegraft_proto::{
    Selector,
    v1::{BackupMachine, BackupPart, GetDefaultLimits, MachineInfo},
};
use tonic::{Code, Streaming};

use super::{
    failures::{backup_write_failure, escape_line},
    records,
    show::{describe_gaps, note_kept_states},
    unfinished,
};
use crate::cli::lifecycle;

/// Deadline of a machine's backup and of its restoration, unless `--timeout` sets another.
pub const BACKUP_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How often to save the machines that have appeared meanwhile. A cluster may never stop creating them.
const ROUNDS_MAX: usize = 3;
/// How long to wait for a machine that has no leader, or for a host that makes another backup, unless `--timeout` sets
/// another time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// Pause between two such attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// Maximum number of modules that a request names as known, so that requests stay small. A host may send others again.
const KNOWN_MODULES_MAX: usize = 1_000;

/// The note of a backup that could not begin.
const PRECONDITIONS_NOTE: &str = "a backup of all machines needs a majority of the hosts, and permissions for the whole cluster. \
                     `--machine NAME` backs up a single machine, if that has its own majority";
/// The note of a backup that could not be completed.
const INCOMPLETE_NOTE: &str = "the backup is incomplete and cannot be used. `--machine NAME` backs up a single machine";

/// The machines to save: those whose names begin with `prefix`. With `--survivor`, no majority confirms the list.
async fn list_machines(connection: &Connection, prefix: &str, survivor: bool) -> Result<Vec<MachineInfo>, Failure> {
    match (prefix, survivor) {
        ("", false) => machines::confirmed_list(connection).await,
        (_, false) => machines::freshest_list(connection, prefix).await,
        (_, true) => machines::local_list(connection, prefix).await,
    }
}

/// Like [`list_machines`], for the beginning of a backup. Fails if a prefix matches no machine, or if the backup is of
/// the whole cluster and the caller may see only a part of it.
async fn first_list(connection: &Connection, prefix: &str, survivor: bool) -> Result<Vec<MachineInfo>, Failure> {
    if !prefix.is_empty() {
        let machines = list_machines(connection, prefix, survivor).await?;
        if machines.is_empty() {
            return Err(Failure::refused(format!("no machine matches {prefix}*: see `telegraft machine list`")));
        }
        return Ok(machines);
    }
    if survivor {
        // A host's own list silently leaves out the machines that the caller may not see. This call is made only as a
        // check, because it needs the permission for the whole cluster.
        let probe = connection.machines().default_limits(connection.request(GetDefaultLimits {})).await;
        probe.map_err(|status| Failure::from_read_status("listing the machines", &status))?;
    }
    let first =
        list_machines(connection, prefix, survivor).await.map_err(|failure| failure.with_note(PRECONDITIONS_NOTE))?;
    // A host of an earlier release returns a partial list instead of refusing such a caller. Every cluster has `main`.
    if !first.iter().any(|machine| machine.name == MAIN_NAME) {
        return Err(Failure::refused("you may not list all machines").with_note(PRECONDITIONS_NOTE));
    }
    Ok(first)
}

/// Writes the cluster's records and the backups of all machines to `to`, one after the other. With a `selector`, writes
/// only the machines of that prefix. Returns a sentence for each thing that the backup lacks.
///
/// Machines may be created, renamed and dropped meanwhile. So a machine is recognized by its group, and the file lists
/// the machines that exist at the end, under the names that they have then.
///
/// # Errors
///
/// If a machine cannot be saved, unless this is the backup of a `survivor`. What was written is then no usable backup.
pub async fn receive(
    connection: &Connection,
    selector: &str,
    survivor: bool,
    to: impl Write,
) -> Result<Vec<String>, Failure> {
    let started_since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let prefix = Selector(selector).stem();
    let initial_list = first_list(connection, prefix, survivor).await?;
    if !survivor {
        unfinished::refuse_backup_if_incomplete(connection, prefix).await?;
    }
    let (records_file, records) =
        if prefix.is_empty() { records::fetch(connection, survivor).await? } else { None }.unzip();
    let adds_logs =
        !survivor && ClusterFeature::BackupLogs.is_enabled_at(machines::cluster_facts(connection).await?.feature_level);
    let writer = ClusterWriter::begin(to, records_file.as_deref()).map_err(backup_write_failure)?;
    let bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template("backing up {wide_bar} {pos}/{len} machines, {msg}") {
        bar.set_style(style);
    }
    let mut backup = ClusterBackup {
        connection,
        prefix,
        survivor,
        adds_logs,
        writer,
        bar,
        bytes: 0,
        cluster: String::new(),
        saved: BTreeMap::new(),
        last_log_indexes: BTreeMap::new(),
        unreached: BTreeMap::new(),
    };
    let operation = Operation::repeatable("backing up").with_bar(backup.bar.clone()).counting("machines");
    let (listed, missing_logs) = operation
        .wait(Box::pin(backup.save_machines_and_logs(initial_list.clone())))
        .await
        .map_err(|failure| failure.with_note(INCOMPLETE_NOTE))?;
    let ClusterBackup { writer, cluster, mut saved, unreached, .. } = backup;
    let with_kept_states = saved.values().filter(|(_, info)| info.has_kept_state());
    note_kept_states(&with_kept_states.map(|(_, info)| &*info.machine).collect::<Vec<_>>());
    let has_one_moment = adds_logs && missing_logs.is_empty();
    let describe_missing_log = |MissingLog { machine, why }| {
        format!("the log of {machine} is missing, so a restore may not reach one moment. Repeat the backup: {why}")
    };
    let mut machines = Vec::new();
    let mut lacking = missing_logs.into_values().map(describe_missing_log).collect::<Vec<_>>();
    for MachineInfo { name, group, replicas, .. } in listed {
        match saved.remove(&group) {
            Some((machine, info)) => {
                machines.push(SavedMachine { name, group, replicas, ..machine });
                lacking.extend(describe_gaps(&info));
            }
            None if unreached.contains_key(&group) => lacking.push(format!(
                "the machine {name} is missing. Try another surviving host with --host: {}",
                unreached[&group]
            )),
            // A machine that existed at the beginning must not be left out.
            None if initial_list.iter().any(|old| old.group == group || old.name == name) => {
                let why = format!("the machine {name} was renamed or replaced again and again: repeat the backup");
                return Err(Failure::refused(why));
            }
            None => lacking.push(format!(
                "the machine {name} was created too late during the backup. Save it with --machine {name}"
            )),
        }
    }
    if machines.is_empty() {
        return Err(Failure::refused(format!("no machine could be saved:\n  {}", lacking.join("\n  "))));
    }
    let info = ClusterInfo {
        cluster,
        time_us: u64::try_from(started_since_epoch.as_micros()).unwrap_or(u64::MAX),
        machines,
        selector: (!prefix.is_empty()).then(|| selector.to_owned()),
        possibly_old: survivor,
        has_one_moment,
        records: records.as_ref().map(counts),
        ..ClusterInfo::default()
    };
    writer.finish(info).map(|()| lacking).map_err(backup_write_failure)
}

/// The machines whose logs could not be saved, by their groups.
type MissingLogs = BTreeMap<u64, MissingLog>;

struct MissingLog {
    machine: String,
    why: String,
}

/// Removes the first segment from the bytes that a host has sent, and returns its file. `None` if the segment is not
/// complete yet. Each segment follows its size, which has four bytes.
fn next_segment(received: &mut BytesMut) -> Option<BytesMut> {
    let (size, rest) = received.split_first_chunk::<4>()?;
    let bytes = u32::from_be_bytes(*size) as usize;
    (rest.len() >= bytes).then(|| received.split_to(4 + bytes).split_off(4))
}

/// A backup that is being written.
struct ClusterBackup<'a, W> {
    connection: &'a Connection,
    prefix: &'a str,
    survivor: bool,
    /// Whether the hosts can send logs, with which the machines reach one moment.
    adds_logs: bool,
    writer: ClusterWriter<W>,
    bar: ProgressBar,
    /// The number of bytes of machines' backups that have been received.
    bytes: u64,
    /// The cluster, as the backups of its machines name it.
    cluster: String,
    /// The machines in the file, by their groups, each with the description of its backup.
    saved: BTreeMap<u64, (SavedMachine, BackupInfo)>,
    /// The newest entry in the segments of a machine, by its group.
    last_log_indexes: BTreeMap<u64, u64>,
    /// With `--survivor`: the machines that this host could not back up, by their groups, each with the reason.
    unreached: BTreeMap<u64, String>,
}

impl<W: Write> ClusterBackup<'_, W> {
    /// Saves the machines, and then each machine's log since its backup. Every log thus reaches the moment at which the
    /// last machine was saved, so that a restore can take all machines to that moment. A machine whose log could not be
    /// saved is saved again in the next round.
    ///
    /// Returns the machines that exist at the end, and those whose logs are still missing.
    async fn save_machines_and_logs(
        &mut self,
        mut listed: Vec<MachineInfo>,
    ) -> Result<(Vec<MachineInfo>, MissingLogs), Failure> {
        let mut missing_logs = MissingLogs::new();
        for _ in 0..ROUNDS_MAX {
            for group in std::mem::take(&mut missing_logs).keys() {
                self.saved.remove(group);
                self.last_log_indexes.remove(group);
            }
            listed = self.save_missing_machines(listed).await?;
            // If no machine had exchanged calls when it was saved, none depends on another, and no log is needed.
            if !self.adds_logs || self.saved.values().all(|(_, info)| info.exchanges_calls == Some(false)) {
                break;
            }
            for machine in &listed {
                if let Err(why) = self.save_log(machine).await? {
                    missing_logs.insert(machine.group, MissingLog { machine: machine.name.clone(), why });
                }
            }
            // A log is requested by name. If the machine has lost its name, another machine may have answered.
            let current = list_machines(self.connection, self.prefix, false).await?;
            let names: BTreeMap<u64, &String> = current.iter().map(|machine| (machine.group, &machine.name)).collect();
            for MachineInfo { name, group, .. } in &listed {
                if names.get(group) != Some(&name) {
                    let why = "it was renamed or dropped".to_owned();
                    missing_logs.insert(*group, MissingLog { machine: name.clone(), why });
                }
            }
            if missing_logs.is_empty() {
                break;
            }
            listed = current;
        }
        Ok((listed, missing_logs))
    }

    /// Saves the machines that are missing, and those that appear meanwhile. Returns the newest list.
    async fn save_missing_machines(&mut self, mut listed: Vec<MachineInfo>) -> Result<Vec<MachineInfo>, Failure> {
        for _ in 0..ROUNDS_MAX {
            let missing: Vec<_> = listed.iter().filter(|machine| !self.has_tried(machine)).collect();
            if missing.is_empty() {
                break;
            }
            self.bar.inc_length(missing.len() as u64);
            for machine in missing {
                self.save_machine(machine).await?;
                self.bar.inc(1);
            }
            listed = list_machines(self.connection, self.prefix, self.survivor).await?;
        }
        Ok(listed)
    }

    /// Adds the part of a machine's log that follows what the file already has. The inner error says why the host has
    /// not sent it, and does not end the backup.
    async fn save_log(&mut self, machine: &MachineInfo) -> Result<Result<(), String>, Failure> {
        let Some((saved, _)) = self.saved.get(&machine.group) else { return Ok(Ok(())) };
        let mut after = self.last_log_indexes.get(&machine.group).copied().unwrap_or(saved.index);
        let origin = saved.origin.clone();
        let doing = format!("the log of {}", machine.name);
        let Some(mut parts) = self.open_stream(machine, Some(after), &doing).await? else { return Ok(Ok(())) };
        let mut received = BytesMut::new();
        loop {
            match parts.message().await {
                Ok(Some(part)) => received.extend_from_slice(&part.data),
                Ok(None) => return Ok(Ok(())),
                Err(status) => return Ok(Err(in_one_line(&status))),
            }
            while let Some(file) = next_segment(&mut received) {
                let read = Segment::read(&*file, &origin).map(|segment| segment.indexes());
                let Some(indexes) = read.ok().filter(|indexes| *indexes.start() == after + 1) else {
                    return Ok(Err("the host has sent another log".to_owned()));
                };
                let number = self.writer.write_log(&file).map_err(backup_write_failure)?;
                self.saved.entry(machine.group).and_modify(|(saved, _)| saved.logs.push(number));
                after = *indexes.end();
                self.last_log_indexes.insert(machine.group, after);
            }
        }
    }

    fn has_tried(&self, machine: &MachineInfo) -> bool {
        self.saved.contains_key(&machine.group) || self.unreached.contains_key(&machine.group)
    }

    /// Adds a machine to the file, unless it no longer has this name, or a survivor has no usable replica of it.
    async fn save_machine(&mut self, machine: &MachineInfo) -> Result<(), Failure> {
        let doing = format!("the backup of {}", machine.name);
        let mut parts = match self.open_stream(machine, None, &doing).await {
            Ok(Some(parts)) => parts,
            Ok(None) => return Ok(()),
            Err(failure) if self.survivor => {
                self.unreached.insert(machine.group, escape_line(failure.message.lines().next().unwrap_or_default()));
                return Ok(());
            }
            Err(failure) => return Err(failure),
        };
        let mut next = parts.message().await;
        if let (Err(status), true) = (&next, self.survivor) {
            self.unreached.insert(machine.group, in_one_line(status));
            return Ok(());
        }
        // A host copies the state before it sends anything. That fails if the machine is dropped meanwhile.
        if next.is_err() && !self.still_has_its_name(machine).await? {
            return Ok(());
        }
        while let Some(part) = next.map_err(|status| Failure::from_read_status(&doing, &status))? {
            self.writer.write_part(&part.data).map_err(backup_write_failure)?;
            self.bytes += part.data.len() as u64;
            self.bar.set_message(HumanBytes(self.bytes).to_string());
            next = parts.message().await;
        }
        let (info, saved) = self.writer.end_machine(machine.replicas).map_err(backup_write_failure)?;
        self.cluster.clone_from(&info.cluster);
        // If the machine has lost its name meanwhile, this may be the data of another machine that has got the name.
        if info.machine == machine.name && self.still_has_its_name(machine).await? {
            self.saved.insert(machine.group, (saved, info));
        }
        Ok(())
    }

    /// Requests a machine's backup, or with `log_after` its log after that index. Retries while the refusal may be
    /// temporary. `None` if the machine no longer has its name.
    async fn open_stream(
        &self,
        machine: &MachineInfo,
        log_after: Option<u64>,
        doing: &str,
    ) -> Result<Option<Streaming<BackupPart>>, Failure> {
        // With the machine's name in the metadata, a host without a replica forwards the call.
        let machine_connection = self.connection.to_machine(&machine.name);
        let message = BackupMachine {
            machine: machine.name.clone(),
            survivor: self.survivor,
            keeps_log: self.adds_logs,
            log_after,
            keeps_pages: false,
            known_modules: if log_after.is_none() { self.known_modules() } else { Vec::new() },
        };
        let started_at = Instant::now();
        let mut is_reported = false;
        loop {
            let request = machine_connection.request_within(message.clone(), BACKUP_TIMEOUT);
            let status = match machine_connection.machines().backup(request).await {
                Ok(parts) => return Ok(Some(parts.into_inner())),
                Err(status) => status,
            };
            if !self.still_has_its_name(machine).await? {
                return Ok(None);
            }
            // NOT_FOUND is temporary too: the host with the replica may not have heard of a new machine yet.
            let is_transient = status.code() == Code::ResourceExhausted
                || (!self.survivor && matches!(status.code(), Code::Unavailable | Code::NotFound));
            // A halted replica usually waits for an operator.
            let is_halted = Refusal::from_status(&status).is_some_and(|refusal| refusal.reason == Reason::Halted);
            if !is_transient || is_halted || started_at.elapsed() >= machine_connection.timeout.or(RETRY_TIMEOUT) {
                return Err(Failure::from_read_status(doing, &status));
            }
            if !std::mem::replace(&mut is_reported, true) {
                self.bar.suspend(|| stderr_line(format_args!("waiting for {doing}: {}", in_one_line(&status))));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// The digests of the newest modules in the file, which hosts need not send again.
    fn known_modules(&self) -> Vec<Bytes> {
        let newest = self.writer.modules().iter().rev().take(KNOWN_MODULES_MAX);
        newest.map(|digest| Bytes::copy_from_slice(&digest.0)).collect()
    }

    async fn still_has_its_name(&self, machine: &MachineInfo) -> Result<bool, Failure> {
        Ok(lifecycle::find(self.connection, &machine.name).await?.is_some_and(|now| now.group == machine.group))
    }
}
