//! A database that is written at random, with its store.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use fastrand::Rng;
use rusqlite::{Connection, params};
use telegraft_sqlite::Database;
use telegraft_states::{Image, IoThrottle, PinnedCommit, State, Store, WatchedFile};
use tempfile::TempDir;

pub const DATABASE: &str = "machine.db";
pub const WAL: &str = "machine.db-wal";
/// So many rows fill more than one step of an [`IoThrottle`], and some forty chunks.
pub const KEYS: u32 = 200;

pub struct LiveDatabase {
    pub writer: Connection,
    pub file: Arc<WatchedFile>,
    pub store: Arc<Store>,
    pub folder: TempDir,
}

/// A writer without checkpoints of its own, whose transactions spill into the WAL before they commit.
pub fn connect(path: &Path) -> Connection {
    let writer = Connection::open(path).unwrap();
    let pragmas = ["synchronous = OFF", "journal_mode = WAL", "wal_autocheckpoint = 0", "cache_size = 10"];
    pragmas.iter().for_each(|pragma| writer.execute_batch(format!("PRAGMA {pragma}")).unwrap());
    writer.busy_timeout(Duration::ZERO).unwrap();
    writer
}

pub fn noise(rng: &mut Rng, bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    rng.fill(&mut noise);
    noise
}

pub fn put(writer: &Connection, key: u32, value: &[u8]) {
    writer.execute("INSERT OR REPLACE INTO t VALUES (?1, ?2)", params![key, value]).unwrap();
}

/// Runs a transaction of a few rows or of many. It may be rolled back, as a whole or in parts.
pub fn write(writer: &Connection, rng: &mut Rng) {
    writer.execute_batch("BEGIN; SAVEPOINT part").unwrap();
    for _ in 0..rng.choice([1, 1, 3, 40]).unwrap() {
        let key = rng.u32(..KEYS);
        let bytes = rng.usize(..6_000);
        match rng.u8(..20) {
            0 => writer.execute_batch(format!("DELETE FROM t WHERE k BETWEEN {key} AND {key} + 5")).unwrap(),
            1 => writer.execute_batch("ROLLBACK TO part").unwrap(),
            2..6 => put(writer, key, &vec![rng.u8(..); bytes]),
            _ => put(writer, key, &noise(rng, bytes)),
        }
    }
    writer.execute_batch(if rng.u8(..5) == 0 { "ROLLBACK" } else { "COMMIT" }).unwrap();
}

/// Copies as much of the WAL as the pins allow.
pub fn checkpoint(writer: &Connection, mode: &str) {
    writer.query_row(format!("PRAGMA wal_checkpoint({mode})"), [], |_| Ok(())).unwrap();
}

/// The newest commit of the database in a folder, as SQLite recovers it from copies of its files.
pub fn plain_copy(from: &Path) -> Vec<u8> {
    let to = tempfile::tempdir().unwrap();
    for name in [DATABASE, WAL].into_iter().filter(|name| from.join(name).exists()) {
        fs::copy(from.join(name), to.path().join(name)).unwrap();
    }
    checkpoint(&connect(&to.path().join(DATABASE)), "TRUNCATE");
    fs::read(to.path().join(DATABASE)).unwrap()
}

/// Says how an image differs from a copy.
pub fn compare(image: &dyn Image, copy: &[u8]) -> Result<(), String> {
    let mut bytes = vec![0; image.bytes() as usize];
    image.read(0, &mut bytes).map_err(|fault| fault.to_string())?;
    if bytes == copy {
        return Ok(());
    }
    let page = bytes.chunks(4_096).zip(copy.chunks(4_096)).take_while(|(one, other)| one == other).count() + 1;
    Err(format!("page {page} differs from the copy, in {} and {} bytes", bytes.len(), copy.len()))
}

impl LiveDatabase {
    pub fn new(rng: &mut Rng) -> LiveDatabase {
        let folder = tempfile::tempdir().unwrap();
        // This gives its pages checksums.
        Database::open_writer(&folder.path().join(DATABASE)).unwrap().close().unwrap();
        let file = WatchedFile::new(&folder.path().join(DATABASE)).unwrap();
        let live = LiveDatabase::open(folder, file);
        live.writer.execute_batch("BEGIN; CREATE TABLE t (k INTEGER PRIMARY KEY, v)").unwrap();
        (0..KEYS).for_each(|key| put(&live.writer, key, &noise(rng, 3_000)));
        live.writer.execute_batch("COMMIT").unwrap();
        checkpoint(&live.writer, "TRUNCATE");
        live
    }

    pub fn open(folder: TempDir, file: Arc<WatchedFile>) -> LiveDatabase {
        LiveDatabase { writer: connect(file.path()), store: Store::for_machine(folder.path()), file, folder }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn copy(&self) -> Vec<u8> {
        plain_copy(self.folder.path())
    }

    pub fn pin(&self) -> PinnedCommit {
        PinnedCommit::newest(&self.file).unwrap()
    }

    pub fn take(&self, name: &str) -> Arc<State> {
        self.store.take(&self.pin(), Some(&self.path(name)), &mut IoThrottle::unthrottled()).unwrap()
    }

    pub fn sweep(&self) {
        self.store.sweep(&mut IoThrottle::unthrottled()).unwrap();
    }

    /// Works on the file while no connection is open. There must be no pins.
    pub fn while_closed(&mut self, work: impl FnOnce(&Path)) {
        checkpoint(&self.writer, "TRUNCATE");
        self.writer = Connection::open_in_memory().unwrap();
        work(self.file.path());
        self.writer = connect(self.file.path());
    }

    /// A bug: changes a page under another name of the file, which is not watched.
    pub fn write_unseen(&mut self, rng: &mut Rng) {
        self.while_closed(|path| {
            let other = path.with_extension("other");
            fs::rename(path, &other).unwrap();
            put(&connect(&other), KEYS / 2, &noise(rng, 3_000));
            fs::rename(other, path).unwrap();
        });
    }

    /// A bug: sweeps while a list cannot be found.
    pub fn sweep_without(&self, name: &str) {
        fs::rename(self.path(name), self.path("hidden")).unwrap();
        self.sweep();
        fs::rename(self.path("hidden"), self.path(name)).unwrap();
    }
}
