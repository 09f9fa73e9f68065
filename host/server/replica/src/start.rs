//! Prepares a group's node: opens the machine, gives a new log its configuration or reconciles an existing one with the
//! machine, and derives the settings of the Raft core and the node.

use std::{fs, path::Path};

use anyhow::{Context as _, bail};
use telegraft_config::settings::Settings;
use telegraft_directory::ModuleFiles;
use telegraft_log::KEEP_DATA_ADVICE;
use telegraft_machine::{MachineOptions, MachineReader, SqliteMachine};
use telegraft_node::{NodeConfig, StartContext, UnusableLog};
use telegraft_ports::{LogReader, LogWrite, anchor};
use telegraft_raft::{Config, Index, NodeId, ReadOnly};
pub use telegraft_server_base::disk::{LOG_FOLDER, MACHINES_FOLDER};
use telegraft_server_member::folder::identity::Identity;
use telegraft_wasm::Compiler;

use crate::{
    given_up,
    process::{crashes, large},
};

/// Folder of the directory's state, in the data folder.
pub const DIRECTORY_FOLDER: &str = "directory";

/// The size of the file of a machine's database on this host.
pub fn database_bytes(settings: &Settings, group: u64) -> u64 {
    let path = settings.data_dir.join(MACHINES_FOLDER).join(group.to_string()).join("machine.db");
    tokio::task::block_in_place(|| std::fs::metadata(path)).map_or(0, |file| file.len())
}

/// Removes the data that an earlier run with an in-memory log has left: no state may outlive the log it came from.
///
/// # Errors
///
/// Fails if the folder has or had a durable log, or has data that no such run has left. Then nothing is removed.
pub fn remove_volatile_data(data_dir: &Path) -> anyhow::Result<()> {
    if data_dir.join(LOG_FOLDER).exists() {
        bail!(
            "{} holds a durable log, which a host with its log in memory would ignore: it would forget what it has \
             acknowledged. Set `log` to \"rocksdb\", or name another data folder",
            data_dir.display()
        );
    }
    match Identity::read(data_dir)? {
        None => return refuse_unidentified_data(data_dir),
        Some(identity) if identity.has_log => bail!(
            "{} has the data of a host with a durable log, which a host with its log in memory would delete. Name another \
             data folder. Nothing was changed",
            data_dir.display()
        ),
        Some(_) => {}
    }
    // It may not exist.
    let _ = fs::remove_file(data_dir.join(crashes::FILE));
    let _ = fs::remove_file(data_dir.join(large::FILE));
    for folder in [DIRECTORY_FOLDER, MACHINES_FOLDER, given_up::FOLDER] {
        let path = data_dir.join(folder);
        if path.exists() {
            fs::remove_dir_all(&path).with_context(|| format!("cannot empty {}", path.display()))?;
        }
    }
    // Last, because it shows that the rest may be removed.
    Identity::remove_file(data_dir)
}

/// Refuses a data folder that has data but no file `identity`: a new member would use the data as its own.
///
/// # Errors
///
/// Fails if the folder has such data.
pub fn refuse_unidentified_data(data_dir: &Path) -> anyhow::Result<()> {
    if let Some(data_folder) =
        [LOG_FOLDER, DIRECTORY_FOLDER, MACHINES_FOLDER].iter().find(|name| data_dir.join(name).exists())
    {
        bail!(
            "{} has data (`{data_folder}`), but not the file `identity`, which says which host owns it: restore that file. To start as a \
             new host, set another data folder. Nothing was changed",
            data_dir.display()
        );
    }
    Ok(())
}

/// The files of the directory's modules in a data folder.
pub fn module_files(data_dir: &Path) -> ModuleFiles {
    ModuleFiles::in_folder(&anchor::resolve(&data_dir.join(DIRECTORY_FOLDER)))
}

/// Opens the machine in the folder `path`, which is created if it does not exist.
pub fn open_machine(
    compiler: &Compiler,
    path: &Path,
    options: MachineOptions,
) -> anyhow::Result<(SqliteMachine, MachineReader)> {
    fs::create_dir_all(path).with_context(|| format!("cannot create the machine's folder {}", path.display()))?;
    telegraft_machine::open_with(compiler.clone(), path, options)
        .with_context(|| format!("cannot open the machine in {}", path.display()))
}

/// Prepares a group's log; see [`telegraft_node::prepare_log`].
///
/// # Errors
///
/// Fails if log and machine do not belong together, or if `write` fails.
pub fn prepare_log(
    reader: &impl LogReader,
    beginning: StartContext<'_>,
    write: &mut dyn FnMut(LogWrite) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let writes = match telegraft_node::prepare_log(reader, beginning) {
        Err(behind @ UnusableLog::Behind { .. }) => bail!(
            "{behind}: the log lost entries, or log and machine are not of the same host (then put those together that are). \
             {KEEP_DATA_ADVICE}"
        ),
        writes => writes?,
    };
    for meta in writes.iter().filter_map(|write| write.snapshot.as_ref()) {
        tracing::info!(index = meta.index, "the log is truncated to the snapshot that the machine was restored from");
    }
    writes.into_iter().try_for_each(write)
}

/// The settings of the Raft core.
pub fn raft_config(settings: &Settings, host_id: NodeId, applied: Index) -> Config {
    let raft = &settings.raft;
    Config {
        election_ticks: raft.election_ticks(),
        heartbeat_ticks: raft.heartbeat_ticks(),
        pre_vote: raft.pre_vote,
        check_quorum: raft.check_quorum,
        message_bytes_max: raft.message_bytes_max,
        inflight_messages_max: raft.inflight_messages_max,
        inflight_bytes_max: raft.inflight_bytes_max,
        uncommitted_bytes_max: raft.uncommitted_bytes_max,
        committed_bytes_per_ready_max: raft.apply_bytes_max,
        async_storage_writes: true,
        // The node implements leases: it has a clock, and knows when a lease begins.
        read_only: ReadOnly::Safe,
        // The API forwards writes and relays their answers, so the core refuses to forward.
        proposal_forwarding: false,
        applied,
        ..Config::new(host_id, rand::random())
    }
}

/// The settings of the node.
pub fn node_config(settings: &Settings) -> NodeConfig {
    NodeConfig {
        pending_writes_max: settings.requests.pending_max,
        pending_reads_max: settings.requests.pending_max,
        // A leader that has not answered within this time is about to lose its followers.
        read_again_ticks: settings.raft.election_ticks(),
        lease: settings.raft.lease(),
        election_ticks: settings.raft.election_ticks(),
        quiesce_after_ticks: Some(crate::ticks::quiesce_after_ticks(&settings.raft)),
        incarnation: rand::random(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use telegraft_node::ReplicaPromises;
    use telegraft_ports::{LogWriter as _, chain};
    use telegraft_raft::{ConfState, Entry, EntryKind, HardState, SnapshotMeta, Storage};
    use telegraft_wasm::CompilerOptions;

    use super::*;

    fn meta(index: Index, term: u64) -> SnapshotMeta {
        SnapshotMeta { conf_state: ConfState { voters: vec![1], ..ConfState::default() }, index, term }
    }

    fn new_group() -> StartContext<'static> {
        StartContext { first_voters: &[1], ..StartContext::default() }
    }

    fn entries(indexes: std::ops::RangeInclusive<Index>, term: u64) -> Vec<Entry> {
        indexes.map(|index| Entry { term, index, kind: EntryKind::Normal, data: Bytes::new() }).collect()
    }

    /// The log after [`prepare_log`]: it had these entries of term 2, and the machine had applied `applied`.
    fn prepared(
        held: std::ops::RangeInclusive<Index>,
        applied: Index,
        restored_from: Option<SnapshotMeta>,
    ) -> anyhow::Result<(HardState, Index, Index)> {
        let (store, mut writer) = telegraft_log::memory();
        let reader = store.group(0);
        prepare_log(&reader, new_group(), &mut |write| Ok(writer.write(&[write])?))?;
        let hard_state = Some(HardState { term: 2, vote: 3, commit: 1 });
        writer.write(&[LogWrite { hard_state, entries: entries(held, 2), must_sync: true, ..LogWrite::default() }])?;
        prepare_log(&reader, StartContext { applied, restored_from, ..new_group() }, &mut |write| {
            Ok(writer.write(&[write])?)
        })?;
        let (hard_state, conf_state) = reader.initial_state()?;
        assert_eq!(conf_state.voters, [1]);
        Ok((hard_state, reader.first_index(), reader.last_index()))
    }

    #[test]
    fn machines_are_removed_only_where_their_log_was_in_memory() {
        let folder = tempfile::tempdir().unwrap();
        let machines = folder.path().join(MACHINES_FOLDER);
        let log = folder.path().join(LOG_FOLDER);
        fs::create_dir(&machines).unwrap();
        fs::create_dir(&log).unwrap();
        assert!(remove_volatile_data(folder.path()).is_err() && machines.exists());
        fs::remove_dir(&log).unwrap();
        assert!(remove_volatile_data(folder.path()).is_err() && machines.exists(), "it is unknown whose they are");
        let mut identity = Identity::new();
        identity.has_log = true;
        identity.write(folder.path()).unwrap();
        assert!(
            remove_volatile_data(folder.path()).is_err() && machines.exists(),
            "they may be all that is left of a host"
        );
        Identity::new().write(folder.path()).unwrap();
        remove_volatile_data(folder.path()).unwrap();
        assert!(!machines.exists());
    }

    #[test]
    fn a_fault_of_the_machine_is_told_once() {
        let folder = tempfile::tempdir().unwrap();
        let compiler = Compiler::new(CompilerOptions::new(folder.path().join("modules"))).unwrap();
        let machine = folder.path().join("machine");
        fs::create_dir(&machine).unwrap();
        fs::write(machine.join("machine.db"), "not a database ".repeat(1000)).unwrap();
        let Err(error) = open_machine(&compiler, &machine, MachineOptions::default()) else { panic!("it opened") };
        let said = chain(&*error);
        for part in ["cannot open the machine in", "file is not a database", "The database is damaged"] {
            assert_eq!(said.matches(part).count(), 1, "{said}");
        }
    }

    #[test]
    fn a_log_that_missed_the_restoration_catches_up() {
        let (hard_state, first, last) = prepared(1..=5, 9, Some(meta(9, 4))).unwrap();
        assert_eq!((hard_state, first, last), (HardState { term: 4, vote: 0, commit: 9 }, 10, 9));
        // The log has another entry at the snapshot's index. The snapshot's entry is the committed one.
        let (hard_state, first, last) = prepared(1..=12, 9, Some(meta(9, 4))).unwrap();
        assert_eq!((hard_state, first, last), (HardState { term: 4, vote: 0, commit: 9 }, 10, 9));
    }

    #[test]
    fn a_replica_that_returns_votes_in_none_of_its_earlier_terms() {
        let (store, mut writer) = telegraft_log::memory();
        let reader = store.group(0);
        prepare_log(&reader, new_group(), &mut |write| Ok(writer.write(&[write])?)).unwrap();
        for (promised_term, term) in [(7, 8), (7, 8), (8, 9)] {
            let promised = Some(ReplicaPromises { term: promised_term, last_entry: (6, 9) });
            prepare_log(&reader, StartContext { promises: promised, ..new_group() }, &mut |write| {
                Ok(writer.write(&[write])?)
            })
            .unwrap();
            assert_eq!(reader.initial_state().unwrap().0, HardState { term, vote: 0, commit: 0 });
        }
    }

    #[test]
    fn a_log_that_knows_or_that_the_snapshot_does_not_cover_is_left_alone() {
        let (hard_state, first, last) = prepared(1..=12, 9, Some(meta(9, 2))).unwrap();
        assert_eq!((hard_state, first, last), (HardState { term: 2, vote: 3, commit: 9 }, 1, 12));
        let (_, first, last) = prepared(1..=12, 11, Some(meta(9, 4))).unwrap();
        assert_eq!((first, last), (1, 12));
        for restored_from in [None, Some(meta(7, 2))] {
            let lost = prepared(1..=5, 9, restored_from).unwrap_err().to_string();
            assert!(lost.contains("applied entry 9") && lost.contains("ends at 5"), "{lost}");
        }
    }
}
