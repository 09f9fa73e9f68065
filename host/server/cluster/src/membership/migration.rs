//! Migrates a data folder of the release 21d23c1 when its host starts. Such a folder has `log/` in format 2 and
//! `machine/`, but neither an identity nor a directory: the settings listed the members.
//!
//! No data is copied, removed or computed again. The log and the database become those of the machine `main`, with all
//! entries and votes, so each host migrates by itself, and the group continues as after any restart.
//!
//! 1. Log, database and active module are checked, without a change of their files.
//! 2. The host's identity is written to `PENDING`. The release can still run on the folder.
//! 3. The log gets the current format. From here on the release refuses the folder.
//! 4. The directory gets its first state, as a snapshot.
//! 5. `machine/` is renamed to `machines/1/`.
//! 6. `PENDING` is renamed to `identity`.
//!
//! Each step is durable before the next one, and may be repeated.
//!
//! The hosts do not talk to each other meanwhile, and may have different versions when they migrate. So the ids and the
//! directory's first state depend only on the cluster's name and its hosts' ids, and how they are derived must never
//! change.

use std::{
    error::Error,
    fs::{self, File},
    io,
    iter::successors,
    path::Path,
    sync::Arc,
};

use anyhow::{Context as _, anyhow, ensure};
use prost::Message as _;
use telegraft_config::settings::{LogKind, Settings};
use telegraft_directory::{DIRECTORY_GROUP, Directory, MAIN_GROUP, MAIN_NAME};
use telegraft_log::{OpenError, format_2};
use telegraft_ports::{ErrorWithAdvice, FaultKind, LogWrite, LogWriter as _, Machine as _, MachineFault};
use telegraft_proto::internal::{DirectoryState, HostRecord, HostState, MachineRecord};
use telegraft_raft::{ConfState, HardState, Index, NodeId, Snapshot, SnapshotMeta, Storage as _};
use telegraft_server_base::disk::files::replace_file;
use telegraft_server_member::folder::identity::{self, Id, Identity, Membership};
use telegraft_server_replica::start::{DIRECTORY_FOLDER, LOG_FOLDER, MACHINES_FOLDER, module_files};
use telegraft_wasm::{Compiler, CompilerOptions, CompilerProcess};
use tokio::sync::watch;

use super::joining::own_address;
use crate::modules::stored::DirectoryModules;

/// The file with the identity of a host whose migration has begun.
const PENDING: &str = "identity.migrating";
/// The folder in which the old files are checked.
const CHECK_FOLDER: &str = "migration-check";
/// The release's folder of its only machine.
const OLD_MACHINE_FOLDER: &str = "machine";
/// A file that every log has, in the data folder.
const LOG_FILE: &str = "log/CURRENT";
const DATABASE_FILE: &str = "machine.db";

/// The index and the term of the directory's first state.
const FIRST_INDEX: Index = 1;
/// The feature level of that state: that of the first version that migrates.
const MIGRATED_FEATURE_LEVEL: u32 = 10;
/// Maximum number of voters of the directory and of `main` after the next change of the hosts, as in a new cluster.
const REPLICAS: u32 = 5;

const _: () = assert!(format_2::GROUP == MAIN_GROUP);

/// Migrates the data folder if the release 21d23c1 wrote it, or finishes a migration. The folder must be locked.
///
/// # Errors
///
/// Fails if the old data is damaged, is in use, or does not fit the settings. Then nothing was changed. Also fails if a
/// file cannot be written.
pub fn migrate(settings: &Settings) -> anyhow::Result<()> {
    let data_dir = &*settings.data_dir;
    let has = |name| data_dir.join(name).exists();
    let may_be_old = (has(LOG_FILE) || has(OLD_MACHINE_FOLDER)) && !has(DIRECTORY_FOLDER) && !has(MACHINES_FOLDER);
    if settings.log == LogKind::Memory || has(identity::FILE) || !(may_be_old || has(PENDING)) {
        return Ok(());
    }
    telegraft_machine::keep_temporary_files_in(data_dir);
    let cannot = || format!("cannot migrate the data folder {} of the release 21d23c1", data_dir.display());
    if let Some(voters) = check_old_data(settings).with_context(cannot)? {
        replace_file(data_dir, PENDING, &identity_of(settings, &voters)?).with_context(cannot)?;
    }
    let Some(member) = Identity::read_file(&data_dir.join(PENDING))?.and_then(|pending| pending.member) else {
        // The log is not the release's.
        return Ok(());
    };
    let advice = "Remove the cause and start this host again: the migration continues";
    convert(data_dir, &member).map_err(|error| ErrorWithAdvice::new(error, advice)).with_context(cannot)?;
    tracing::info!(host = member.host_id, "the data folder of the release 21d23c1 was migrated");
    Ok(())
}

/// Checks the old data, and returns the ids of the cluster's hosts. `None` if the log has the current format.
fn check_old_data(settings: &Settings) -> anyhow::Result<Option<Vec<NodeId>>> {
    let folder = settings.data_dir.join(CHECK_FOLDER);
    create_empty(&folder)?;
    let checked = check_old_data_in(settings, &folder);
    let removed = fs::remove_dir_all(&folder).with_context(|| format!("cannot remove {}", folder.display()));
    checked.and_then(|voters| removed.map(|()| voters))
}

/// Creates a folder, in place of the remains of an interrupted attempt.
fn create_empty(folder: &Path) -> anyhow::Result<()> {
    if folder.exists() {
        fs::remove_dir_all(folder).with_context(|| format!("cannot remove {}", folder.display()))?;
    }
    fs::create_dir(folder).with_context(|| format!("cannot create {}", folder.display()))
}

/// Does the work of [`check_old_data`], with `folder` as scratch space.
fn check_old_data_in(settings: &Settings, folder: &Path) -> anyhow::Result<Option<Vec<NodeId>>> {
    let path = settings.data_dir.join(LOG_FOLDER);
    let file = settings.data_dir.join(LOG_FILE);
    if !file.exists() {
        let missing = format!("{} is missing", file.display());
        return Err(damage_error(settings, &*anyhow!(missing), ""));
    }
    let log = match format_2::read(&path, &folder.join(LOG_FOLDER)) {
        Ok(Some(log)) => log,
        Ok(None) => return Ok(None),
        Err(error @ (OpenError::Corrupt { .. } | OpenError::Store { .. })) => {
            return Err(damage_error(settings, &error, ""));
        }
        Err(error) => return Err(error.into()),
    };
    let mut listed: Vec<NodeId> = settings.hosts.iter().map(|host| host.id).collect();
    listed.sort_unstable();
    if listed.is_empty() {
        listed.push(own_id(settings));
    }
    let voters = log.initial_state()?.1.voters;
    ensure!(
        voters == listed || voters.is_empty(),
        "its cluster has the hosts {voters:?}, but the settings have {listed:?}: start this host with the `hosts` and the \
         `host_id` that it had. Nothing was changed"
    );
    let applied = check_machine(settings, folder, log.last_index() > 0)?;
    if applied > log.last_index() {
        let behind = format!("the machine has applied entry {applied}, but the log ends at {}", log.last_index());
        return Err(damage_error(settings, &*anyhow!(behind), ""));
    }
    Ok(Some(listed))
}

/// Checks that this version can run the machine, and returns its applied index.
fn check_machine(settings: &Settings, folder: &Path, must_exist: bool) -> anyhow::Result<Index> {
    const REBUILD: &str = "Move machine.db, machine.db-wal and machine.db-shm out of the folder `machine`, and start this host \
                           with the release 21d23c1, which rebuilds them from the log; then migrate it again. ";
    let old = settings.data_dir.join(OLD_MACHINE_FOLDER);
    if !fs::metadata(old.join(DATABASE_FILE)).is_ok_and(|file| file.len() > 0) {
        let missing = anyhow!("{} is missing or empty", old.join(DATABASE_FILE).display());
        return if must_exist { Err(damage_error(settings, &*missing, REBUILD)) } else { Ok(0) };
    }
    // Even a reader writes files beside the database.
    for name in [DATABASE_FILE, "machine.db-wal"].into_iter().filter(|name| old.join(name).exists()) {
        let file = old.join(name);
        let link = folder.join(name);
        let linked = fs::hard_link(&file, &link).or_else(|_| fs::copy(&file, &link).map(drop));
        linked.with_context(|| format!("cannot copy {} for a check", file.display()))?;
    }
    let refuse = |fault: MachineFault| match fault.kind {
        FaultKind::Damaged => damage_error(settings, &fault, REBUILD),
        _ => anyhow::Error::from(fault),
    };
    let applied = telegraft_machine::check_database(folder).map_err(refuse)?;
    if applied > 0 {
        let process =
            CompilerProcess::of_this_program(settings.machine.compile_memory_max, settings.machine.compile_time_max)
                .context("cannot find this program, which compiles modules")?;
        let options = CompilerOptions::new(settings.data_dir.join("modules"));
        let compiler = Compiler::new(CompilerOptions { process: Some(process), ..options })?;
        let files = module_files(&settings.data_dir);
        let directory = watch::channel(Default::default()).1;
        telegraft_machine::check_restored_folder(&compiler, &DirectoryModules { files, directory }, folder)
            .map_err(refuse)?;
    }
    Ok(applied)
}

/// The refusal of damaged data. The advice in `error` is left out, because its commands need a migrated folder.
fn damage_error(settings: &Settings, error: &(dyn Error + 'static), first_advice: &str) -> anyhow::Error {
    let is_advice = |link: &(dyn Error + 'static)| {
        // A source that is shared is a link of its own type.
        link.is::<ErrorWithAdvice>()
            || link.downcast_ref::<Arc<dyn Error + Send + Sync>>().is_some_and(|it| it.is::<ErrorWithAdvice>())
    };
    let causes = successors(Some(error), |&link| link.source()).filter(|link| !is_advice(*link));
    let causes: Vec<String> = causes.map(ToString::to_string).collect();
    let mut advice = format!("Nothing was changed. {first_advice}");
    if settings.hosts.len() > 2 {
        advice.push_str(&format!(
            "If a majority of the hosts is intact, you can replace this one: migrate the others, move this folder away and keep \
             it, start this host with an empty one, and run `telegraft cluster replace {}`",
            settings.host_id
        ));
    } else {
        advice.push_str(
            "If you have a copy of the whole data folder, you can keep this one, and put the copy in its place",
        );
    }
    ErrorWithAdvice::new(causes.join(": "), advice).into()
}

/// This host's id in the old cluster. The release's default for `host_id` was 1.
fn own_id(settings: &Settings) -> NodeId {
    settings.host_id.max(1)
}

/// The identity of this host in the cluster of the hosts `voters`, which are sorted.
fn identity_of(settings: &Settings, voters: &[NodeId]) -> anyhow::Result<Identity> {
    let host_id = own_id(settings);
    let name = &settings.cluster;
    let ids: Vec<String> = voters.iter().map(ToString::to_string).collect();
    let cluster_id =
        if voters == [host_id] { Id::random() } else { Id::derived_from(&format!("cluster {name} {}", ids.join(","))) };
    let mut hosts = settings.hosts.clone();
    hosts.retain(|host| host.id != host_id);
    hosts.push(own_address(settings, host_id)?);
    hosts.sort_by_key(|host| host.id);
    let member = Membership {
        cluster_id,
        cluster: name.clone(),
        host_id,
        listed_id: settings.host_id,
        listed_cluster: name.clone(),
        founder: voters.first().copied().unwrap_or(host_id),
        hosts,
        as_of: FIRST_INDEX,
        certificate_names: Default::default(),
    };
    Ok(Identity { folder_id: folder_id(cluster_id, host_id), member: Some(member), has_log: true, ..Identity::new() })
}

/// The id of a host's data folder. Each host can derive those of all others, so all write the same first directory.
fn folder_id(cluster_id: Id, host_id: NodeId) -> Id {
    Id::derived_from(&format!("folder {cluster_id} {host_id}"))
}

/// The directory's first state. It has no addresses, because the hosts' settings may differ in them: each host reports
/// its own.
fn first_directory(member: &Membership) -> Snapshot {
    let voters: Vec<NodeId> = member.hosts.iter().map(|host| host.id).collect();
    let host = |id: &NodeId| HostRecord {
        id: *id,
        folder_id: folder_id(member.cluster_id, *id).to_string(),
        state: HostState::Active.into(),
        level: MIGRATED_FEATURE_LEVEL,
        ..HostRecord::default()
    };
    let machine = |(group, name): (u64, &str)| MachineRecord {
        group,
        name: name.to_owned(),
        replicas: REPLICAS,
        first_voters: voters.clone(),
        voters: voters.clone(),
        ..MachineRecord::default()
    };
    let state = DirectoryState {
        cluster_id: member.cluster_id.to_string(),
        name: member.cluster.clone(),
        level: MIGRATED_FEATURE_LEVEL,
        last_group: MAIN_GROUP,
        hosts: voters.iter().map(host).collect(),
        machines: [(DIRECTORY_GROUP, ""), (MAIN_GROUP, MAIN_NAME)].map(machine).into(),
        ..DirectoryState::default()
    };
    let meta = SnapshotMeta {
        conf_state: ConfState { voters, ..ConfState::default() },
        index: FIRST_INDEX,
        term: FIRST_INDEX,
    };
    Snapshot { meta, data: state.encode_to_vec().into() }
}

/// Carries out the steps after the identity was written.
fn convert(data_dir: &Path, member: &Membership) -> anyhow::Result<()> {
    let path = data_dir.join(LOG_FOLDER);
    let first = first_directory(member);
    format_2::convert(&path)?;
    let (logs, mut writer) = telegraft_log::open(&path, telegraft_log::Options::default())?;
    if logs.group(DIRECTORY_GROUP)?.last_index() == 0 {
        writer.write(&[LogWrite {
            group: DIRECTORY_GROUP,
            hard_state: Some(HardState { term: FIRST_INDEX, vote: 0, commit: FIRST_INDEX }),
            snapshot: Some(first.meta.clone()),
            must_sync: true,
            ..LogWrite::default()
        }])?;
    }
    let folder = data_dir.join(DIRECTORY_FOLDER);
    create_empty(&folder)?;
    Directory::open(&folder, |_| ())?.restore(&first)?;
    move_files(data_dir).context("cannot rename its files")
}

/// Carries out the last two steps: renames the machine's folder, and then the file with the identity.
fn move_files(data_dir: &Path) -> io::Result<()> {
    let sync = |folder: &Path| File::open(folder)?.sync_all();
    let old = data_dir.join(OLD_MACHINE_FOLDER);
    let machines = data_dir.join(MACHINES_FOLDER);
    fs::create_dir_all(&machines)?;
    sync(&data_dir.join(DIRECTORY_FOLDER))?;
    sync(data_dir)?;
    if old.exists() {
        fs::rename(old, machines.join(MAIN_GROUP.to_string()))?;
    }
    sync(&machines)?;
    sync(data_dir)?;
    fs::rename(data_dir.join(PENDING), data_dir.join(identity::FILE))?;
    sync(data_dir)
}

#[cfg(test)]
mod tests {
    use telegraft_config::settings::HostAddress;

    use super::*;

    fn identity(host_id: NodeId, listed: [NodeId; 3], network: &str) -> Identity {
        let address = |id| HostAddress { id, client: format!("{network}{id}:1"), peer: format!("{network}{id}:2") };
        let settings =
            Settings { cluster: "prod".into(), host_id, hosts: listed.map(address).into(), ..Settings::default() };
        identity_of(&settings, &[1, 2, 7]).unwrap()
    }

    /// The constants must never change: hosts that migrate with different versions must agree.
    #[test]
    fn all_hosts_derive_the_same_cluster_whatever_addresses_they_list() {
        let one = identity(1, [1, 2, 7], "inner");
        let other = identity(7, [7, 2, 1], "outer");
        assert_eq!(other.folder_id.to_string(), "cea1383d0479ce76dc4a74be1c534c5e");
        let [one, other] = [one, other].map(|identity| identity.member.unwrap());
        assert_eq!((one.cluster_id, one.founder), (other.cluster_id, other.founder));
        assert_eq!(one.cluster_id.to_string(), "ee2f9933041936f2bf498104cc9198af");
        assert_eq!(first_directory(&one), first_directory(&other));
        let digest = telegraft_ports::Digest::of(&first_directory(&one).data);
        assert_eq!(digest.to_string(), "8a255d21728e7aeb120a7f753bd5e92e327b65c2290f226b72bce44e949977fa");
    }
}
