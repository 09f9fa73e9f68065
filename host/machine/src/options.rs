//! The settings of a host's machines, and the name of its engine.

use std::{
    fmt, io,
    ops::RangeInclusive,
    path::Path,
    sync::{Arc, OnceLock},
};

use telegraft_ports::ModuleStore;
use telegraft_raft::Index;
use telegraft_sqlite::SpaceLimit;
use telegraft_wasm::Context;

use crate::crashes::{CrashHalt, Failpoint};

/// Version of this crate's results. Raised with every change that could change a result; see [`engine_name`].
const SETTINGS: u32 = 7;

/// Number of entries after which a session forgets its answer to a request.
pub const SESSION_ENTRIES: u64 = 65_536;

/// Default maximum number of idle connections that a machine keeps open for reads.
const IDLE_READERS_MAX: usize = 8;

/// The name of the engine that computes results on this host. Hosts with equal names compute equal results. The name
/// contains the versions of Wasmtime and SQLite, the processor that modules are compiled for, and a number that rises
/// with our own changes that could change a result.
#[must_use]
pub fn engine_name() -> &'static str {
    NAME.get_or_init(real_engine_name)
}

/// The engine's name. Set when it is first needed.
static NAME: OnceLock<String> = OnceLock::new();

/// Adds `suffix` to the engine's name, so that tests can move a cluster to another engine and back with one program.
/// Results stay the same. Must be called before the first machine of the process is opened; later calls have no effect.
pub fn rename_engine(suffix: &str) {
    let _ = NAME.set(format!("{}, {suffix}", real_engine_name()));
}

fn real_engine_name() -> String {
    let wasmtime = telegraft_wasm::WASMTIME;
    let sqlite = telegraft_sqlite::version();
    // Each number only ever rises, so no two versions have the same sum.
    let settings = telegraft_wasm::SETTINGS + telegraft_sqlite::SETTINGS + SETTINGS;
    format!("wasmtime {wasmtime}, sqlite {sqlite}, {}, settings {settings}", telegraft_wasm::PROCESSOR)
}

/// What a machine must know of a running host, which changes over time.
pub trait HostEnvironment: fmt::Debug + Send + Sync {
    /// Whether all hosts of the cluster know states that share chunks. Until then, each is a whole database.
    fn shares_chunks(&self) -> bool;

    /// The disk space that a trial must leave free, in bytes.
    fn trial_reserve_bytes(&self) -> u64;
}

/// Tells reads the present time, in microseconds since the Unix epoch.
#[derive(Clone)]
pub struct ReadClock(pub Arc<dyn Fn() -> u64 + Send + Sync>);

impl fmt::Debug for ReadClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReadClock")
    }
}

/// Settings of this host's machines. They may differ between hosts, so none of them may decide a result.
#[derive(Clone, Debug)]
pub struct MachineOptions {
    /// The engine's name that activations record: [`engine_name`], except in tests with differing hosts.
    pub engine: String,
    /// Returns how many bytes this user can still write on the disk that holds a path: as the system reports it, except
    /// in tests of full disks.
    pub free_bytes: fn(&Path) -> io::Result<u64>,
    /// The disk space that the machine's large transactions must leave free for the log, in bytes. With 0, only a full
    /// disk stops them.
    pub reserve_bytes: u64,
    /// The free disk space that the host needs in order to take clients' writes, in bytes. A machine that waits for
    /// space does not continue if that would take the disk below this, and so stop the writes of the other machines.
    pub writable_bytes: u64,
    /// Whether the compiler forgets the modules that this machine removes. False for a copy, which may apply old
    /// entries with the compiler of the live machine.
    pub forgets_modules: bool,
    /// Maximum number of idle database connections that are kept open for reads. Each has an open file or two.
    pub idle_readers_max: usize,
    /// Growth of the database's write-ahead log at which a thread of its own copies it into the database file; on a
    /// host, [`CHECKPOINT_BYTES`](crate::CHECKPOINT_BYTES). With `None`, the applying thread does that now and then
    /// after a commit.
    pub checkpoint_bytes: Option<u64>,
    /// The modules that the cluster keeps for all machines. `None` if the machine is alone, as in tests.
    pub modules: Option<Arc<dyn ModuleStore>>,
    /// The host. Without one, an activation waits until its kept state is written, and no
    /// [outcomes](crate::outcomes) are recorded.
    pub host: Option<Arc<dyn HostEnvironment>>,
    /// The clock of reads. Without one, a read has the time of the newest entry.
    pub read_clock: Option<ReadClock>,
    /// Draws the entropy of a read. Without it, as in simulations that must repeat, a read gets a hash of the newest
    /// entry's entropy.
    pub read_entropy: Option<fn() -> (u64, u64)>,
    /// Where the machine halts, because the host has crashed there.
    pub crash_halt: Option<CrashHalt>,
    /// The entries that this replica applies as a stand-in, although they were written for an engine that no host has
    /// any more. No other replica may apply them: the others continue from this replica's state.
    pub stands_in: Option<RangeInclusive<Index>>,
    /// Each entry up to this one gets a transaction of its own, so that a crash in a commit can be blamed on its entry.
    pub commits_singly_through: Index,
    /// Number of entries for which a retry gets the earlier answer. Only tests lower it, on all replicas alike.
    pub session_entries: u64,
    /// Crashes the process in tests.
    pub failpoint: Option<Failpoint>,
}

impl MachineOptions {
    /// The context of a read in a state whose newest entry has this one. Its time is never earlier than that entry's.
    pub(crate) fn read_context(&self, entry: Context) -> Context {
        let now_us = self.read_clock.as_ref().map_or(0, |clock| (clock.0)());
        Context { time_us: entry.time_us.max(now_us), entropy: self.entropy_of_read(entry.entropy), ..entry }
    }

    /// The entropy of one read. It is never `of_newest_entry`, from which a read could compute that write's secrets.
    pub(crate) fn entropy_of_read(&self, of_newest_entry: (u64, u64)) -> (u64, u64) {
        if let Some(draw) = self.read_entropy {
            return draw();
        }
        let (high, low) = of_newest_entry;
        let mut hasher = blake3::Hasher::new_derive_key("telegraft entropy of reads");
        let mut hash = [0; 16];
        hasher.update(&high.to_le_bytes()).update(&low.to_le_bytes()).finalize_xof().fill(&mut hash);
        let bits = u128::from_le_bytes(hash);
        ((bits >> 64) as u64, bits as u64)
    }

    pub(crate) fn shares_chunks(&self) -> bool {
        self.host.as_ref().is_none_or(|host| host.shares_chunks())
    }

    /// The limit of the machine's live database. Small transactions may use most of the reserve: a host whose disk is
    /// that full takes no clients' writes, and must still apply the entries that free space.
    pub(crate) fn space_limit(&self) -> SpaceLimit {
        SpaceLimit {
            reserve_for_large_bytes: self.reserve_bytes,
            reserve_for_small_bytes: self.reserve_bytes / 4,
            free_bytes: self.free_bytes,
        }
    }
}

impl Default for MachineOptions {
    /// The real engine's name, and free space as the system reports it.
    fn default() -> Self {
        MachineOptions {
            engine: engine_name().to_owned(),
            free_bytes: telegraft_ports::free_bytes,
            reserve_bytes: 0,
            writable_bytes: 0,
            forgets_modules: true,
            idle_readers_max: IDLE_READERS_MAX,
            checkpoint_bytes: None,
            modules: None,
            host: None,
            read_clock: None,
            read_entropy: None,
            crash_halt: None,
            stands_in: None,
            commits_singly_through: 0,
            session_entries: SESSION_ENTRIES,
            failpoint: None,
        }
    }
}

/// Makes SQLite put its temporary files (sorts, mostly) into `folder`, unless the environment variable `SQLITE_TMPDIR`
/// names another. Must be called before the first machine of the process is opened; later calls have no effect.
pub fn keep_temporary_files_in(folder: &Path) {
    telegraft_sqlite::keep_temporary_files_in(folder);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Activations record the name, and a host with another name halts, so it must not change by accident.
    #[test]
    fn the_engine_s_name_has_all_of_its_parts() {
        let sqlite = rusqlite::version();
        let processor = telegraft_wasm::PROCESSOR;
        assert_eq!(engine_name(), format!("wasmtime 52.0.1, sqlite {sqlite}, {processor}, settings 24"));
    }
}
