//! The machine of a real host, with Wasm guest and SQLite, on its own files; and how a power loss affects these files.
//!
//! SQLite commits by appending frames to a write-ahead log and syncs nothing (`synchronous=NORMAL`); a checkpoint syncs
//! the log, copies its frames into the database file, and syncs that. So between calls nothing of the database file can
//! be lost, and of the log everything after the frames that the newest checkpoint has copied: it may be truncated
//! anywhere, or keep some blocks and lack others. SQLite finds the end by the frames' cumulative checksums when it
//! opens the file, and drops a commit with a missing frame. The number of copied frames is in the log's index in shared
//! memory, and is lost when a process opens the log again; so it is recorded here. What is found after one power loss
//! was on the disk, and is not lost by the next.
//! (<https://www.sqlite.org/walformat.html> §2.1; <https://www.sqlite.org/fileformat2.html> §4)

use std::{
    cell::Cell,
    fs::{self, File, OpenOptions},
    io::{self, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use telegraft_machine::{
    EventRange, MachineOptions, MachineReader, ReadClock, SnapshotFolder, SqliteMachine, decode_snapshot_info,
};
use telegraft_ports::{ErrorWithAdvice, Machine, MachineFault, Outcome, Queries, WaitReason};
use telegraft_proto::internal::Caller;
use telegraft_raft::{Entry, Index, Snapshot, SnapshotMeta};
use telegraft_wasm::{Compiler, CompilerError, CompilerOptions};
use tempfile::TempDir;

use super::{MachineDisk, RunningMachine, parcel};

/// A folder whose files are kept in memory on most Linux systems.
const MEMORY_FOLDER: &str = "/dev/shm";

/// Size of the write-ahead log's header, in bytes.
const LOG_HEADER_BYTES: u64 = 32;

/// Size of a frame's header, in bytes.
const FRAME_HEADER_BYTES: u64 = 24;

/// Size of the blocks that a disk writes atomically, in bytes. Each of them may be lost independently.
const BLOCK_BYTES: u64 = 512;

/// The disk of a real machine: its files, in a temporary folder that is removed with this value.
#[derive(Debug)]
pub struct WasmDisk {
    compiler: Compiler,
    folder: TempDir,
    options: MachineOptions,
    /// What the clock of the machine's reads shows, in microseconds since the Unix epoch.
    read_time_us: Arc<AtomicU64>,
    synced: SyncedFrames,
    /// Whether power was lost since a process last opened the files.
    lost_power: bool,
}

/// The frames of a write-ahead log that no power loss removes.
#[derive(Clone, Copy, Debug, Default)]
struct SyncedFrames {
    /// The log's salts, which distinguish it from the previous log in the same file.
    salts: [u8; 8],
    frames: u64,
}

/// A real machine's process.
struct WasmMachine {
    // The fields are dropped in this order. While a reading connection is open, closing the writing one neither runs a
    // checkpoint nor removes the log, and a reading connection cannot. So the files stay as a killed process leaves
    // them.
    machine: SqliteMachine,
    reader: MachineReader,
    published_events: mpsc::Receiver<EventRange>,
    snapshots: SnapshotFolder,
}

impl WasmDisk {
    /// Creates an empty disk. On every second disk, machines do not restore Wasm instances, but create new ones. So the
    /// checkers also compare replicas of both kinds.
    ///
    /// # Errors
    ///
    /// Fails if there is no space for temporary files, or if the Wasm engine does not start.
    pub fn new() -> Result<WasmDisk, MachineFault> {
        let folder = temporary_folder().map_err(disk_fault)?;
        let read_time_us = Arc::new(AtomicU64::new(0));
        let shown_time_us = Arc::clone(&read_time_us);
        let read_clock = ReadClock(Arc::new(move || shown_time_us.load(Ordering::Relaxed)));
        let options = MachineOptions { read_clock: Some(read_clock), ..MachineOptions::default() };
        let shared = shared_compiler()?;
        let compiler = if NEXT_DISK_RESTORES_INSTANCES.replace(!NEXT_DISK_RESTORES_INSTANCES.get()) {
            shared
        } else {
            shared.without_restoring()
        };
        Ok(WasmDisk { compiler, folder, options, read_time_us, synced: SyncedFrames::default(), lost_power: false })
    }

    /// Reads the write-ahead log's index, and remembers how many frames are synced, because the index forgets that when
    /// a process opens the log again. `None` if there is no index.
    fn read_wal_index(&mut self) -> Option<WalIndex> {
        let mut index = WalIndex::read(&self.path("machine.db-shm"))?;
        if index.salts == self.synced.salts {
            index.copied_frames = index.copied_frames.max(self.synced.frames);
        }
        self.synced = SyncedFrames { salts: index.salts, frames: index.copied_frames };
        Some(index)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
}

thread_local! {
    /// Whether the machines of this thread's next disk restore instances. It decides no result, so it is not drawn from
    /// a seed.
    static NEXT_DISK_RESTORES_INSTANCES: Cell<bool> = const { Cell::new(true) };
}

static COMPILER: Mutex<Option<Compiler>> = Mutex::new(None);

/// Makes [`shared_compiler`] store compiled modules in a folder, for later processes. Must be called before the first
/// simulation; later calls have no effect.
///
/// # Errors
///
/// Fails if the folder cannot be used, or if the Wasm engine does not start.
pub fn keep_compiled_in(folder: &Path) -> Result<(), MachineFault> {
    let mut shared = COMPILER.lock();
    if shared.is_none() {
        let compiler = Compiler::new(CompilerOptions::new(folder)).map_err(no_compiler)?;
        *shared = Some(compiler);
    }
    Ok(())
}

/// The only compiler of this process. Its engine reserves much address space, and a module is compiled once for all
/// worlds.
///
/// # Errors
///
/// Fails if there is no space for temporary files, or if the Wasm engine does not start.
pub fn shared_compiler() -> Result<Compiler, MachineFault> {
    let mut shared = COMPILER.lock();
    if let Some(compiler) = &*shared {
        return Ok(compiler.clone());
    }
    // The cache folder is removed when this function returns. The compiler keeps compiled modules in memory, and
    // nothing would remove the folder when the process ends.
    let cache = temporary_folder().map_err(disk_fault)?;
    let options =
        CompilerOptions::new(telegraft_wasm::shared_modules_folder().unwrap_or_else(|| cache.path().to_owned()));
    let compiler = Compiler::new(options).map_err(no_compiler)?;
    Ok(shared.insert(compiler).clone())
}

/// Creates a temporary folder, in memory if possible.
pub(crate) fn temporary_folder() -> io::Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("telegraft-sim-");
    builder.tempdir_in(MEMORY_FOLDER).or_else(|_| builder.tempdir())
}

fn no_compiler(error: CompilerError) -> MachineFault {
    MachineFault::new("modules cannot be compiled").caused_by(error)
}

fn disk_fault(error: io::Error) -> MachineFault {
    let advice = format!("Is there space in {MEMORY_FOLDER} or the temporary folder?");
    MachineFault::new("the simulated disk has no files").caused_by(ErrorWithAdvice::new(error, advice))
}

impl WasmDisk {
    /// Makes a process of a machine that was just opened.
    fn start_process(
        &mut self,
        machine: SqliteMachine,
        reader: MachineReader,
    ) -> Result<Box<dyn RunningMachine>, MachineFault> {
        let (sender, heard) = mpsc::channel();
        reader.listen(Some(Box::new(move |range: &EventRange| drop(sender.send(range.clone())))));
        let machine = WasmMachine {
            machine,
            reader,
            published_events: heard,
            snapshots: SnapshotFolder::new(self.folder.path()),
        };
        machine.hold_read_connection()?;
        // All frames that have survived the power loss are on the disk, so the next power loss must keep them.
        if std::mem::take(&mut self.lost_power)
            && let Some(index) = self.read_wal_index()
        {
            self.synced.frames = index.committed_frames;
        }
        Ok(Box::new(machine))
    }
}

impl MachineDisk for WasmDisk {
    fn open(&mut self) -> Result<Box<dyn RunningMachine>, MachineFault> {
        let _ = self.read_wal_index();
        let (machine, reader) =
            telegraft_machine::open_with(self.compiler.clone(), self.folder.path(), self.options.clone())?;
        self.start_process(machine, reader)
    }

    fn open_or_rebuild(&mut self, first_index: Index) -> Result<(Box<dyn RunningMachine>, bool), MachineFault> {
        let _ = self.read_wal_index();
        let is_missing = !self.path("machine.db").exists();
        let (machine, reader, was_damaged) =
            telegraft_machine::open_or_rebuild(&self.compiler, self.folder.path(), first_index, &self.options)?;
        Ok((self.start_process(machine, reader)?, was_damaged || is_missing))
    }

    fn folder(&self) -> Option<&Path> {
        Some(self.folder.path())
    }

    fn set_engine(&mut self, engine: &str) {
        engine.clone_into(&mut self.options.engine);
    }

    fn set_read_clock(&self, time_us: u64) {
        self.read_time_us.store(time_us, Ordering::Relaxed);
    }

    fn lose_power(&mut self, rng: &mut fastrand::Rng) {
        let log = self.path("machine.db-wal");
        if let Some(unsynced) = self.read_wal_index().and_then(|index| UnsyncedFrames::find(log, &index)) {
            unsynced.lose(rng).expect("the simulated disk's files can be written");
        }
        remove_if_present(&self.path("machine.db-shm"));
        self.lost_power = true;
    }
}

fn remove_if_present(path: &Path) {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            panic!("{} cannot be removed: {error}", path.display())
        }
        _ => {}
    }
}

impl WasmMachine {
    /// Opens a reading connection, which stays open while nothing is read.
    fn hold_read_connection(&self) -> Result<(), MachineFault> {
        self.reader.modules().map(drop)
    }
}

impl Machine for WasmMachine {
    fn applied_index(&self) -> Index {
        self.machine.applied_index()
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
        self.machine.apply(entries)
    }

    fn apply_ahead(&mut self, entries: &[Entry]) -> Result<Vec<Outcome>, MachineFault> {
        self.machine.apply_ahead(entries)
    }

    fn make_visible(&mut self) -> Result<(), MachineFault> {
        self.machine.make_visible()
    }

    fn visible_index(&self) -> Index {
        self.machine.visible_index()
    }

    fn make_durable(&mut self) -> Result<Index, MachineFault> {
        self.machine.make_durable()
    }

    fn restore(&mut self, snapshot: &Snapshot) -> Result<(), MachineFault> {
        let mut snapshot = snapshot.clone();
        if decode_snapshot_info(&snapshot.data).is_none() && snapshot.meta.index > self.applied_index() {
            snapshot.data = parcel::unpack(&self.snapshots, &self.reader, &snapshot.data)?;
        }
        self.machine.restore(&snapshot)?;
        // All reading connections were closed: open one again.
        self.hold_read_connection()
    }

    fn restored_from(&self) -> Option<SnapshotMeta> {
        self.machine.restored_from()
    }

    fn halted(&self) -> Option<String> {
        self.machine.halted()
    }

    fn waits_for(&self) -> Option<WaitReason> {
        self.machine.waits_for()
    }

    fn close(&mut self) -> Result<(), MachineFault> {
        self.machine.close()
    }

    fn take_proposals(&mut self) -> Vec<Bytes> {
        self.machine.take_proposals()
    }
}

impl RunningMachine for WasmMachine {
    fn query(
        &mut self,
        method: &str,
        payload: &[u8],
        caller: Option<&Caller>,
    ) -> Result<(Index, Outcome), MachineFault> {
        // Each read runs twice, as a short read on the writer's connection and as an ordinary one. Both must agree.
        let short = self.machine.query_ahead(method, payload, caller)?;
        self.machine.make_visible()?;
        let answer = self.reader.query_as(method, payload, caller)?;
        match short.filter(|short| *short != answer) {
            Some(short) => Err(MachineFault::new(format!("a short read gave {short:?}, and a reader {answer:?}"))),
            None => Ok(answer),
        }
    }

    fn state_digest(&mut self) -> Result<(Index, String), MachineFault> {
        self.machine.make_visible()?;
        self.reader.state_digest()
    }

    fn pack_snapshot(&mut self) -> Result<Option<Bytes>, MachineFault> {
        self.machine.make_visible()?;
        parcel::pack(&self.snapshots, &self.reader)
    }

    fn effect_digest(&self) -> Option<(Index, [u8; 32])> {
        Some(self.reader.effect_digest())
    }

    fn reader(&self) -> Option<&MachineReader> {
        Some(&self.reader)
    }

    fn take_published_events(&mut self) -> Vec<EventRange> {
        self.published_events.try_iter().collect()
    }
}

/// The content of a write-ahead log's index.
struct WalIndex {
    salts: [u8; 8],
    /// Size of a page, in bytes.
    page_bytes: u64,
    /// Number of frames up to the end of the newest commit.
    committed_frames: u64,
    /// Number of frames that have been copied to the database file.
    copied_frames: u64,
}

impl WalIndex {
    /// Reads the index of a log. It begins with its header (48 bytes, twice), then has the number of frames that a
    /// checkpoint has copied. Integers are in native byte order; the salts are those of the log, byte by byte.
    fn read(path: &Path) -> Option<WalIndex> {
        let index: [u8; 100] = read_head(path)?;
        let word = |at: usize| index.get(at..at + 4).and_then(|w| w.try_into().ok()).map(u32::from_ne_bytes);
        let half = |at: usize| index.get(at..at + 2).and_then(|w| w.try_into().ok()).map(u16::from_ne_bytes);
        let page = match u64::from(half(14)?) {
            1 => 65_536,
            page => page,
        };
        let salts = index.get(32..40)?.try_into().ok()?;
        Some(WalIndex { salts, page_bytes: page, committed_frames: word(16)?.into(), copied_frames: word(96)?.into() })
    }
}

/// The part of a write-ahead log that no sync has covered.
struct UnsyncedFrames {
    log: PathBuf,
    /// Number of bytes in the file before this part.
    from: u64,
    /// Where the newest commit ends in the file.
    to: u64,
}

impl UnsyncedFrames {
    /// Finds the unsynced part of a log. Returns `None` if everything is synced or in the database file.
    fn find(log: PathBuf, index: &WalIndex) -> Option<UnsyncedFrames> {
        // When the log restarts, the index shows it before the file does. In that case all of the file's frames have
        // been copied.
        let header: [u8; 32] = read_head(&log)?;
        if index.committed_frames <= index.copied_frames || header.get(16..24)? != index.salts {
            return None;
        }
        let end = |frames: u64| LOG_HEADER_BYTES + frames * (FRAME_HEADER_BYTES + index.page_bytes);
        Some(UnsyncedFrames { log, from: end(index.copied_frames), to: end(index.committed_frames) })
    }

    /// Loses a part of the unsynced data, in one of the ways in which a disk does.
    fn lose(&self, rng: &mut fastrand::Rng) -> io::Result<()> {
        let mut file = OpenOptions::new().read(true).write(true).open(&self.log)?;
        let cut = rng.u64(self.from..=self.to);
        match rng.u8(..8) {
            // Power was lost after everything had been written back.
            0 => Ok(()),
            // Nothing had been written back.
            1 => file.set_len(self.from),
            // The file's length was written, its blocks were not.
            2 => overwrite(&mut file, cut, self.to, |block| block.fill(0)),
            // Some blocks were written, in any order.
            3 => overwrite(&mut file, self.from, self.to, |block| {
                if rng.bool() {
                    block.fill(0);
                }
            }),
            // The block under the disk's head contains garbage.
            4 => {
                file.set_len(cut)?;
                let from = self.from.max(cut.saturating_sub(BLOCK_BYTES));
                overwrite(&mut file, from, cut, |block| rng.fill(block))
            }
            _ => file.set_len(cut),
        }
    }
}

/// Changes the bytes from `from` to `to`, block by block.
fn overwrite(file: &mut File, from: u64, to: u64, mut change: impl FnMut(&mut [u8])) -> io::Result<()> {
    let mut at = from;
    while at < to {
        let end = to.min((at / BLOCK_BYTES + 1) * BLOCK_BYTES);
        let mut block = vec![0; usize::try_from(end - at).map_err(io::Error::other)?];
        file.seek(SeekFrom::Start(at))?;
        file.read_exact(&mut block)?;
        change(&mut block);
        file.seek(SeekFrom::Start(at))?;
        file.write_all(&block)?;
        at = end;
    }
    Ok(())
}

/// The first bytes of a file, if it has that many.
fn read_head<const N: usize>(path: &Path) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    File::open(path).and_then(|mut file| file.read_exact(&mut bytes)).ok()?;
    Some(bytes)
}
