//! Makes a cluster of one host from its data, after a majority of the hosts was permanently lost.
//!
//! All of the host's logs get an entry that removes the other members. The host then elects itself, and commits
//! everything that it has: the cluster may have acknowledged any of its entries. Entries that only the lost hosts had
//! are gone. The cluster gets a new id, so hosts with data of the old one are refused, and all machines are
//! [held](crate::machines::hold). A log that had forked or lost entries is then the only one of its group, so its
//! quarantine ends. That of a damaged log does not.
//!
//! Also sets aside the data of a host whose log is damaged, so that it can join its cluster as a new host.

use std::{
    collections::BTreeSet,
    fs,
    net::{TcpStream, ToSocketAddrs as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use parking_lot::Mutex;
use prost::Message as _;
use telegraft_config::settings::{LogKind, Settings};
use telegraft_directory::{DIRECTORY_GROUP, Directory, State, command};
use telegraft_log::{KEEP_DATA_ADVICE, OpenError, RocksReader, RocksWriter, Store};
use telegraft_machine::MachineOptions;
use telegraft_node::StartContext;
use telegraft_ports::{IndexedConfState, LogReader as _, LogWrite, LogWriter as _, Machine, chain};
use telegraft_proto::internal::{Command, MachineRecord, SetHold, directory_command::Body};
use telegraft_raft::{
    ConfChangeKind, ConfChangeSingle, ConfChangeV2, ConfState, Entry, EntryKind, HardState, Index, NodeId,
    SnapshotMeta, Storage as _, Term,
};
use telegraft_server_access::credentials::now_us;
use telegraft_server_member::folder::{
    advice::RUNBOOK,
    identity::{self, Id, Identity, Membership, Recovery},
    subfolders,
};
use telegraft_server_replica::{
    given_up,
    integrity::{damaged_log, forks},
    start::{DIRECTORY_FOLDER, LOG_FOLDER, MACHINES_FOLDER, module_files, open_machine, prepare_log},
};
use telegraft_wasm::{Compiler, CompilerOptions};
use tokio::sync::watch;

use super::{duplicates, joining::check_folder};
use crate::{machines::directory_data::REBUILDING_FILE, modules::stored::DirectoryModules};

/// The name of the folder with the data of a replaced host, before its id.
pub(super) const ASIDE_FOLDER_PREFIX: &str = "replaced-";
/// How long to try to reach a host that is said to be lost.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Bytes of the log that are read at a time.
const READ_BYTES: u64 = 16 << 20;

/// What a stopped host has, and what a recovery from it would do.
pub struct Survivor {
    /// The host's id.
    pub host_id: NodeId,
    /// The cluster's name.
    pub cluster: String,
    /// The hosts that would be removed.
    pub lost_hosts: Vec<NodeId>,
    /// The machines of the cluster.
    pub machines: Vec<SurvivingGroup>,
    /// The cluster's directory.
    pub directory: SurvivingGroup,
    state: Arc<State>,
    settings: Settings,
    identity: Identity,
    logs: Store,
    writer: RocksWriter,
}

/// A machine, or the directory, as this host has it.
#[derive(Default)]
pub struct SurvivingGroup {
    /// The machine's name.
    pub name: String,
    /// Term and index of the last entry in this host's log. `None` if it has no data of the machine.
    pub last: Option<(Term, Index)>,
    /// Why the machine would not work here, or would lack acknowledged entries.
    pub trouble: Option<String>,
    has_damaged_log: bool,
    record: Arc<MachineRecord>,
    applied: Index,
    restored_from: Option<SnapshotMeta>,
}

impl SurvivingGroup {
    /// How the group's node would start on this host.
    fn beginning(&self) -> StartContext<'_> {
        let first_voters = &*self.record.first_voters;
        let restored_from = self.restored_from.clone();
        StartContext { first_voters, applied: self.applied, restored_from, promises: None }
    }
}

impl Survivor {
    /// Reads a host's data. The host must be stopped, and cannot start as long as the value exists.
    ///
    /// # Errors
    ///
    /// Fails if the data folder is in use, is not that of a member of a cluster, or has a damaged list of machines.
    pub fn inspect(settings: Settings) -> anyhow::Result<Self> {
        let data_dir = &settings.data_dir;
        ensure!(settings.log == LogKind::Rocksdb, "a host that keeps its log in memory has nothing to recover from");
        let identity = Identity::read(data_dir)?;
        let Some((identity, member)) = identity.and_then(|known| Some((known.clone(), known.member?))) else {
            bail!("{} has no data of a cluster's member", data_dir.display());
        };
        check_folder(&settings, &member)?;
        let path = data_dir.join(LOG_FOLDER);
        ensure!(
            !subfolders::is_absent(data_dir, LOG_FOLDER),
            "{} is missing: this host cannot continue the cluster. {KEEP_DATA_ADVICE}",
            path.display()
        );
        let (logs, writer) = telegraft_log::open(&path, telegraft_log::Options::default())?;
        let (state, directory) = read_directory(&settings, &logs)?;
        ensure!(
            state.host(member.host_id).is_some(),
            "this host was removed from its cluster: recover from another one"
        );
        let compiler = Compiler::new(CompilerOptions::new(data_dir.join("modules")))?;
        let modules = DirectoryModules { files: module_files(data_dir), directory: watch::channel(state.clone()).1 };
        let options = MachineOptions { modules: Some(Arc::new(modules)), ..MachineOptions::default() };
        let others = state.machines.values().filter(|record| record.group != DIRECTORY_GROUP);
        let machines = others.map(|record| inspect_machine(&settings, &logs, &compiler, &options, record)).collect();
        let Membership { host_id, cluster, .. } = member;
        let lost_hosts = state.present_hosts().map(|host| host.id).filter(|id| *id != host_id).collect();
        Ok(Self { host_id, cluster, lost_hosts, machines, directory, state, settings, identity, logs, writer })
    }

    /// Makes this host the only member of its cluster. If this is interrupted, it must be repeated before the host can
    /// start. If the data `is_copy`, the original cluster may continue, and is not called.
    ///
    /// # Errors
    ///
    /// Fails if the data is no copy and another host of the cluster can be reached, or if the data cannot be written.
    pub fn recover(&mut self, is_copy: bool) -> anyhow::Result<()> {
        if !is_copy {
            self.refuse_reachable()?;
        }
        let member = self.identity.member.clone().context("the host is no member")?;
        let member = Membership { cluster_id: Id::random(), hosts: Vec::new(), as_of: 0, ..member };
        let recovery = Recovery { is_prepared: false, lost_hosts: self.lost_hosts.clone() };
        self.identity = Identity {
            member: Some(member),
            recovery: Some(recovery.clone()),
            last_address: None,
            damage: None,
            ..self.identity.clone()
        };
        self.identity.write(&self.settings.data_dir)?;
        let mut writes = Vec::new();
        for surviving in
            std::iter::once(&self.directory).chain(&self.machines).filter(|surviving| surviving.last.is_some())
        {
            let group = surviving.record.group;
            let log = self.logs.group(surviving.record.group)?;
            let writer = &mut self.writer;
            let mut write = |write| Ok(writer.write(&[LogWrite { group, ..write }])?);
            if let Err(error) = prepare_log(&log, surviving.beginning(), &mut write) {
                tracing::warn!(machine = surviving.name, error = chain(&*error), "left as it is");
                continue;
            }
            // The host may have begun to give up this replica, which must now stay.
            given_up::forget(&self.settings.data_dir, group);
            let others = other_possible_members(&log, surviving.has_damaged_log, &self.state, self.host_id)?;
            let mut write = LogWrite { group, ..sole_member_write(&log, self.host_id, &others)? };
            if group == DIRECTORY_GROUP {
                // The host starts no machine before its directory has applied this entry.
                let as_of = hold_all(&mut write);
                self.identity.member.iter_mut().for_each(|member| member.as_of = as_of);
            }
            writes.push(write);
        }
        self.writer.write(&writes)?;
        writes.iter().try_for_each(|write| forks::forget(&self.settings.data_dir, write.group))?;
        duplicates::clear_duplicate_mark(&self.settings.data_dir)?;
        self.identity.recovery = Some(Recovery { is_prepared: true, ..recovery });
        self.identity.write(&self.settings.data_dir)
    }

    /// Refuses to continue without hosts that are still there.
    fn refuse_reachable(&self) -> anyhow::Result<()> {
        for host in self.lost_hosts.iter().filter_map(|id| self.state.host(*id)) {
            let addresses = host.peer_address.to_socket_addrs().into_iter().flatten();
            if addresses.into_iter().any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok()) {
                bail!(
                    "host {} answers at {}: start this host again, so that both may be a majority; or stop that one permanently first. \
                     If this data folder is a copy, add --copy",
                    host.id,
                    host.peer_address
                );
            }
        }
        Ok(())
    }
}

/// The data of a stopped host that is to be replaced.
pub struct OldData {
    /// The host's id.
    pub host_id: NodeId,
    /// The id of its cluster.
    pub cluster_id: String,
    /// The peer address with which the host has last run, if the folder says so.
    pub peer_address: Option<String>,
    data_dir: PathBuf,
}

impl OldData {
    /// Finds out whose data a folder has.
    ///
    /// # Errors
    ///
    /// Fails if the host runs, or if the folder is not that of a member of a cluster.
    pub fn inspect(data_dir: &Path) -> anyhow::Result<Self> {
        let Some(Identity { member: Some(member), last_address, .. }) = Identity::read(data_dir)? else {
            bail!("{} has no data of a cluster's member: start the host", data_dir.display());
        };
        for name in [LOG_FOLDER, DIRECTORY_FOLDER, MACHINES_FOLDER] {
            ensure!(
                !subfolders::is_mount_point(data_dir, name),
                "{} is a mount point, which cannot be set aside: unmount it, and repeat this command; see {RUNBOOK}. Nothing was \
                 changed",
                data_dir.join(name).display()
            );
        }
        let log = data_dir.join(LOG_FOLDER);
        if !subfolders::is_absent(data_dir, LOG_FOLDER)
            && let Err(error @ OpenError::Locked { .. }) = telegraft_log::open(&log, telegraft_log::Options::default())
        {
            return Err(error.into());
        }
        Ok(Self { peer_address: last_address, ..Self::for_member(&member, data_dir) })
    }

    /// The data of a member that has not opened it.
    pub(super) fn for_member(member: &Membership, data_dir: &Path) -> Self {
        Self {
            host_id: member.host_id,
            cluster_id: member.cluster_id.to_string(),
            peer_address: None,
            data_dir: data_dir.to_owned(),
        }
    }

    /// Moves everything that belongs to the member into a folder within the data folder, and returns that. The host
    /// then starts as a new one. May be repeated after an interruption.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be moved.
    pub fn set_aside(&self) -> anyhow::Result<PathBuf> {
        let aside = self.data_dir.join(format!("{ASIDE_FOLDER_PREFIX}{}", self.host_id));
        let move_all = || {
            fs::create_dir_all(&aside)?;
            // The log is moved first. After an interruption the host then refuses to start, instead of running on a
            // part of its data.
            if self.data_dir.join(LOG_FOLDER).exists() {
                fs::rename(self.data_dir.join(LOG_FOLDER), aside.join(LOG_FOLDER))?;
            }
            for file in fs::read_dir(&self.data_dir)? {
                let name = file?.file_name().to_string_lossy().into_owned();
                let is_record =
                    [forks::RECORD_PREFIX, damaged_log::RECORD_PREFIX].iter().any(|record| name.starts_with(record));
                if is_record || [LOG_FOLDER, DIRECTORY_FOLDER, MACHINES_FOLDER, given_up::FOLDER].contains(&&*name) {
                    fs::rename(self.data_dir.join(&name), aside.join(&name))?;
                }
            }
            duplicates::clear_duplicate_mark(&self.data_dir)?;
            // The identity is moved last. Until then the host has this file and no log, and so does not start.
            fs::rename(self.data_dir.join(identity::FILE), aside.join(identity::FILE))?;
            [&aside, &self.data_dir].into_iter().try_for_each(|folder| fs::File::open(folder)?.sync_all())
        };
        move_all().with_context(|| format!("cannot move the data to {}", aside.display()))?;
        Ok(aside)
    }
}

/// The directory's state on this host, and where its log ends.
fn read_directory(settings: &Settings, logs: &Store) -> anyhow::Result<(Arc<State>, SurvivingGroup)> {
    let newest_state = Arc::<Mutex<Arc<State>>>::default();
    let published = newest_state.clone();
    let folder = settings.data_dir.join(DIRECTORY_FOLDER);
    let log = logs.group(DIRECTORY_GROUP)?;
    let opened = Directory::open(&folder, move |state| {
        *published.lock() = Arc::new(state.clone());
    });
    let directory = opened.context("cannot read the list of hosts and machines")?;
    if let Err(error) = damaged_log::confirm_record(&settings.data_dir, DIRECTORY_GROUP, &log) {
        bail!(
            "the log of this host's list of hosts and machines is damaged ({}): recover from another host, or start a new cluster \
             from backups. Keep this data folder",
            chain(&error)
        );
    }
    let needed = if folder.join(REBUILDING_FILE).exists() { log.initial_state()?.0.commit } else { 0 };
    ensure!(
        directory.applied_index() >= needed.max(log.first_index().saturating_sub(1)),
        "this host has lost its list of hosts and machines: recover from another one, and keep this data folder"
    );
    directory.recover_modules_from_log(&log)?;
    let state = newest_state.lock().clone();
    let record =
        state.machines.get(&DIRECTORY_GROUP).context("this host has no list of hosts and machines yet")?.clone();
    let surviving = describe_group(&settings.data_dir, &log, record, &directory)?;
    Ok((state, surviving))
}

/// What this host has of a machine.
fn inspect_machine(
    settings: &Settings,
    logs: &Store,
    compiler: &Compiler,
    options: &MachineOptions,
    record: &Arc<MachineRecord>,
) -> SurvivingGroup {
    let data_dir = &settings.data_dir;
    let inspect = || {
        let log = logs.group(record.group)?;
        if log.last_index() == 0 {
            return Ok(None);
        }
        let folder = data_dir.join(MACHINES_FOLDER).join(record.group.to_string());
        let (machine, _) = open_machine(compiler, &folder, options.clone())?;
        let mut found = describe_group(data_dir, &log, record.clone(), &machine)?;
        if let Err(error) = damaged_log::confirm_record(data_dir, record.group, &log) {
            found.has_damaged_log = true;
            found.trouble = Some(format!(
                "its log is damaged ({}), so it stays halted: afterwards, back it up with --machine, and restore it",
                chain(&error)
            ));
        }
        anyhow::Ok(Some(found))
    };
    let without_data = |trouble| SurvivingGroup {
        name: record.name.clone(),
        trouble,
        record: record.clone(),
        ..SurvivingGroup::default()
    };
    match inspect() {
        Ok(found) => found.unwrap_or_else(|| without_data(None)),
        Err(error) => without_data(Some(chain(&*error))),
    }
}

/// Describes a group of which this host has a log and an open machine.
fn describe_group(
    data_dir: &Path,
    log: &RocksReader,
    record: Arc<MachineRecord>,
    machine: &dyn Machine,
) -> anyhow::Result<SurvivingGroup> {
    let last = log.last_index();
    // The record's text has advice for a cluster that has a majority.
    let forked = forks::recorded_fork(data_dir, record.group)?.map(|_| {
        format!(
            "quarantined ({}{}): its log has forked or has lost entries. It would run again, without acknowledged entries that \
             it lacks: prefer another host",
            forks::RECORD_PREFIX,
            record.group
        )
    });
    Ok(SurvivingGroup {
        name: record.name.clone(),
        last: Some((log.term(last)?, last)),
        trouble: machine.halted().into_iter().chain(forked).reduce(|halted, forked| format!("{halted}; {forked}")),
        has_damaged_log: false,
        record,
        applied: machine.applied_index(),
        restored_from: machine.restored_from(),
    })
}

/// All hosts that may be members of a group, now or after the entries of its log, without `own`. A damaged log is not
/// read: its entries are never applied.
fn other_possible_members(
    log: &RocksReader,
    is_damaged: bool,
    state: &State,
    own: NodeId,
) -> anyhow::Result<BTreeSet<NodeId>> {
    let members = log.initial_state()?.1;
    let mut ids: BTreeSet<NodeId> = state.hosts.keys().copied().collect();
    ids.extend(
        [members.voters, members.voters_outgoing, members.learners, members.learners_next].into_iter().flatten(),
    );
    let mut next = (log.conf_index() + 1).max(log.first_index());
    while !is_damaged && next <= log.last_index() {
        let entries = log.entries(next, log.last_index() + 1, READ_BYTES)?;
        next = entries.last().context("the log has a gap")?.index + 1;
        let changes = entries.iter().filter_map(|entry| ConfChangeV2::decode(entry).ok());
        ids.extend(changes.flat_map(|change| change.changes).map(|change| change.node));
    }
    ids.remove(&own);
    Ok(ids)
}

/// Adds an entry to a write of the directory's log, after which all machines are held. Returns its index.
fn hold_all(write: &mut LogWrite) -> Index {
    let (term, index) = write.entries.last().map_or((0, 0), |last| (last.term, last.index + 1));
    let hold = command(Body::SetHold(SetHold { holds_new_machines: true, holds_all: true }));
    let data = Command { time_us: now_us(), ..hold }.encode_to_vec().into();
    write.entries.push(Entry { term, index, kind: EntryKind::Normal, data });
    index
}

/// The write after which `own` is the only member of a group. Besides setting the members, it appends entries with the
/// same change, because hosts that join later compute the members from the log.
fn sole_member_write(log: &RocksReader, own: NodeId, others: &BTreeSet<NodeId>) -> anyhow::Result<LogWrite> {
    let before = log.initial_state()?.0;
    let last = log.last_index();
    let term = before.term + 1;
    let single_change = |kind, node| ConfChangeSingle { kind, node };
    let removed = others.iter().map(|id| single_change(ConfChangeKind::RemoveNode, *id));
    let changes = std::iter::once(single_change(ConfChangeKind::AddNode, own)).chain(removed).collect();
    // An earlier change may have entered a joint configuration, and this one may too. Each is left; where there is none
    // to leave, this has no effect.
    let leave_joint = ConfChangeV2::default;
    let changes = [leave_joint(), ConfChangeV2 { changes, ..ConfChangeV2::default() }, leave_joint()];
    let entry = |(change, index): (ConfChangeV2, Index)| Entry {
        term,
        index,
        kind: EntryKind::ConfChangeV2,
        data: change.encode(),
    };
    let entries: Vec<Entry> = changes.into_iter().zip(last + 1..).map(entry).collect();
    let conf_state = ConfState { voters: vec![own], ..ConfState::default() };
    Ok(LogWrite {
        hard_state: Some(HardState { term, vote: own, commit: before.commit }),
        conf_state: Some(IndexedConfState { index: last + entries.len() as Index, conf_state }),
        entries,
        must_sync: true,
        ..LogWrite::default()
    })
}

#[cfg(test)]
mod tests {
    use telegraft_raft::{Changer, Configuration, ProgressMap};

    use super::*;

    /// The members after the entries, for a host that reads them from the log.
    fn members_after(mut configuration: Configuration, entries: &[Entry]) -> ConfState {
        let mut progress = ProgressMap::default();
        for entry in entries {
            let change = ConfChangeV2::decode(entry).unwrap();
            let changer = Changer { configuration: &configuration, progress: &progress, last_index: entry.index };
            if let Ok(next) = changer.apply(&change) {
                (configuration, progress) = next;
            }
        }
        configuration.to_conf_state()
    }

    #[test]
    fn whoever_reads_the_log_finds_the_survivor_alone() {
        let folder = tempfile::tempdir().unwrap();
        let (logs, mut writer) = telegraft_log::open(folder.path(), telegraft_log::Options::default()).unwrap();
        let log = logs.group(1).unwrap();
        let write = sole_member_write(&log, 2, &[1, 3, 4].into()).unwrap();
        let ids = |ids: &[NodeId]| ids.iter().copied().collect();
        for (voters, voters_outgoing, learners) in [
            (&[1, 2, 3][..], &[][..], &[][..]),
            (&[1, 3, 4], &[1, 2, 3], &[]),
            (&[1], &[], &[2]),
            (&[2], &[], &[]),
            (&[2, 3], &[], &[]),
        ] {
            let before = Configuration {
                voters: ids(voters),
                voters_outgoing: ids(voters_outgoing),
                learners: ids(learners),
                ..Configuration::default()
            };
            let after = members_after(before, &write.entries);
            assert_eq!(after, ConfState { voters: vec![2], ..ConfState::default() }, "{voters:?} {learners:?}");
        }
        writer.write(&[LogWrite { group: 1, ..write }]).unwrap();
        let (hard_state, conf_state) = log.initial_state().unwrap();
        assert_eq!((hard_state.term, log.last_index(), conf_state.voters), (1, 3, vec![2]));
    }
}
