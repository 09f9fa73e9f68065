//! Opens the folders within the data folder, and the log, when a host starts.

use std::sync::Arc;

use anyhow::{Context as _, bail};
use telegraft_config::settings::{LogKind, Settings};
use telegraft_log::KEEP_DATA_ADVICE;
use telegraft_ports::LogWriter;
use telegraft_server_cluster::{machines::Logs, membership::joining::save_identity};
use telegraft_server_member::{
    folder::{
        identity::Identity,
        subfolders::{self, Owner},
    },
    host::state::HostState,
};
use telegraft_server_replica::{
    group::damage::DamageTracker,
    start::{DIRECTORY_FOLDER, LOG_FOLDER, MACHINES_FOLDER},
};

/// Opens the folders of the directory and of the machines. From then on, no other folders can take their place.
pub fn open_subfolders(host: &HostState) -> anyhow::Result<()> {
    for name in [DIRECTORY_FOLDER, MACHINES_FOLDER] {
        subfolders::open(&host.settings.data_dir, name, owner(host))?;
        subfolders::record_owner(&host.settings.data_dir, name, owner(host))?;
    }
    Ok(())
}

/// Opens the log of all groups. If the host has had a log that is now missing, fails instead of creating a new one: the
/// lost log had votes and acknowledged writes.
pub fn open_log(
    host: &HostState,
    damage: Arc<DamageTracker>,
    has_log: bool,
) -> anyhow::Result<(Logs, Box<dyn LogWriter>)> {
    let settings = &host.settings;
    if settings.log == LogKind::Memory {
        let (store, writer) = telegraft_log::memory();
        return Ok((Logs::Memory(store), Box::new(writer)));
    }
    if has_log && subfolders::is_absent(&settings.data_dir, LOG_FOLDER) {
        bail!(
            "{} is missing: this host has lost writes that it acknowledged, and must not vote any more. If the log is on a disk of \
             its own, mount that. {KEEP_DATA_ADVICE}",
            settings.data_dir.join(LOG_FOLDER).display()
        );
    }
    let path = subfolders::open(&settings.data_dir, LOG_FOLDER, owner(host))?;
    let (store, mut writer) = telegraft_log::open(&path, telegraft_log::Options::default())?;
    // Only now, because a new log refuses a folder that has other files.
    subfolders::record_owner(&settings.data_dir, LOG_FOLDER, owner(host))?;
    writer.on_damaged_table(move |found| damage.report_log_table(found));
    if !has_log {
        change_identity(settings, |known| known.has_log = true)?;
    }
    Ok((Logs::Durable(store), Box::new(writer)))
}

/// Changes the file `identity`, which must exist.
pub fn change_identity(settings: &Settings, change: impl FnOnce(&mut Identity)) -> anyhow::Result<()> {
    let mut identity = Identity::read(&settings.data_dir)?.context("the file `identity` is gone")?;
    change(&mut identity);
    save_identity(settings, &identity)
}

fn owner(host: &HostState) -> Owner {
    Owner { folder_id: host.folder_id, host_id: host.id() }
}
