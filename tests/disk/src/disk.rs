//! The disk of one host: what a test orders, and what then happens to the host's calls. Its state is in the folder
//! `DATA.disk`:
//!
//! | file | content |
//! |---|---|
//! | `failpoint` | the call, the failure, and the number of such calls that still succeed: `log-wal/sync EIO 2` |
//! | `hit` | exists when the failure has happened |
//! | `delay-sync`, `delay-write` | the milliseconds that such a call waits, and a text that its path must contain: `400 log/` |
//! | `capacity` | the size of the disk in bytes, if it has one |
//! | `refused` | exists when a write has not fitted into that size |
//! | `unsynced/INODE-BIRTH` | the unsynced changes of a file, whatever its name is by now |

use std::{
    fs::{self, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use fastrand::Rng;

use crate::{
    failpoint::{Call, Failpoint, Failure, FileKind},
    space,
    unsynced::{Loss, Unsynced},
};

/// Name of the environment variable that gives the preloaded library the host's data folder.
pub const DATA_VARIABLE: &str = "SIMULATED_DISK";

const FAILPOINT_FILE: &str = "failpoint";
const HIT_FILE: &str = "hit";
const CAPACITY_FILE: &str = "capacity";
const REFUSED_FILE: &str = "refused";
const UNSYNCED_FOLDER: &str = "unsynced";

/// What happens to a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Proceed,
    KillBefore,
    KillAfter,
    /// Only half of the bytes are written.
    Shorten,
    /// It fails with this `errno`.
    Fail(i32),
    /// It does nothing, and reports success.
    Ignore,
}

/// The disk under one data folder. All errors are those of the real disk.
#[derive(Debug)]
pub struct Disk {
    data: PathBuf,
    state: PathBuf,
}

impl Disk {
    /// The disk of a data folder, whose parent must exist.
    pub fn of(data: &Path) -> io::Result<Self> {
        let state = data.with_extension("disk");
        fs::create_dir_all(state.join(UNSYNCED_FOLDER))?;
        // The kernel names open files without symbolic links.
        let state = state.canonicalize()?;
        Ok(Self { data: state.with_file_name(data.file_name().unwrap_or_default()), state })
    }

    /// Sets a failpoint, which lets `spared` calls succeed first. The host may be running.
    pub fn set(&self, failpoint: Failpoint, spared: u32) -> io::Result<()> {
        // The host must not read a part of it.
        let new = self.state.join("failpoint.new");
        fs::write(&new, format!("{} {} {spared}", failpoint.call.on(failpoint.file), failpoint.failure.name()))?;
        fs::rename(new, self.state.join(FAILPOINT_FILE))
    }

    /// Whether the host has reached the failpoint.
    pub fn is_hit(&self) -> bool {
        self.state.join(HIT_FILE).exists()
    }

    /// Removes the failpoint, if there is one. The host must not be running.
    pub fn repair(&self) -> io::Result<()> {
        let files = [FAILPOINT_FILE, HIT_FILE].map(|name| self.state.join(name));
        files.iter().filter(|file| file.exists()).try_for_each(fs::remove_file)
    }

    /// Makes each sync, or each write, take `time` longer. This applies to the files whose paths within the data folder
    /// contain `only`: `""` for all, `"log/"` for the log, `"machine.db"` for machines' databases. The host may be
    /// running.
    pub fn slow(&self, call: Call, time: Duration, only: &str) -> io::Result<()> {
        let new = self.state.join("delay.new");
        fs::write(&new, format!("{} {only}", u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))?;
        fs::rename(new, self.delay_file(call))
    }

    /// Like [`slow`](Self::slow), but the calls do not return before [`resume`](Self::resume).
    pub fn stall(&self, call: Call, only: &str) -> io::Result<()> {
        self.slow(call, Duration::MAX, only)
    }

    /// Ends all stalls and delays, also for the calls that are waiting.
    pub fn resume(&self) -> io::Result<()> {
        let files = [Call::Sync, Call::Write].map(|call| self.delay_file(call));
        files.iter().filter(|file| file.exists()).try_for_each(fs::remove_file)
    }

    /// How long a call of the host must wait, as things stand. `path` is canonical.
    pub fn delay(&self, call: Call, path: &Path) -> io::Result<Duration> {
        let text = match fs::read_to_string(self.delay_file(call)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Duration::ZERO),
            text => text?,
        };
        let (ms, only) = text.split_once(' ').unwrap_or((&text, ""));
        let applies = path.strip_prefix(&self.data).is_ok_and(|path| path.to_string_lossy().contains(only));
        Ok(Duration::from_millis(if applies { ms.parse().map_err(io::Error::other)? } else { 0 }))
    }

    fn delay_file(&self, call: Call) -> PathBuf {
        self.state.join(format!("delay-{call:?}").to_lowercase())
    }

    /// Gives the disk a size. From then on, the host's free space is that size minus what its files take, and a write
    /// that needs more fails with ENOSPC. The host may be running.
    pub fn set_capacity(&self, bytes: u64) -> io::Result<()> {
        let new = self.state.join("capacity.new");
        fs::write(&new, bytes.to_string())?;
        fs::rename(new, self.state.join(CAPACITY_FILE))
    }

    /// Gives the disk the size at which so many bytes are free now.
    pub fn leave_free(&self, bytes: u64) -> io::Result<()> {
        self.set_capacity(self.used_bytes() + bytes)
    }

    /// Lets the host see the real disk again.
    pub fn remove_capacity(&self) -> io::Result<()> {
        let files = [CAPACITY_FILE, REFUSED_FILE].map(|name| self.state.join(name));
        files.iter().filter(|file| file.exists()).try_for_each(fs::remove_file)
    }

    /// The size of the disk in bytes, if it has one.
    pub fn capacity(&self) -> io::Result<Option<u64>> {
        match fs::read_to_string(self.state.join(CAPACITY_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            text => text?.parse().map(Some).map_err(io::Error::other),
        }
    }

    /// The space that the host's files take. Only the host itself also counts the removed files that it has open.
    pub fn used_bytes(&self) -> u64 {
        space::folder_bytes(&self.data) + space::removed_bytes(&self.data)
    }

    /// The free space, if the disk has a size.
    pub fn free_bytes(&self) -> io::Result<Option<u64>> {
        Ok(self.capacity()?.map(|capacity| capacity.saturating_sub(self.used_bytes())))
    }

    /// Whether the file with this canonical path counts toward the disk's size.
    pub fn takes_space(&self, path: &Path) -> bool {
        path.strip_prefix(&self.data).is_ok_and(space::takes_space)
    }

    /// Records that a write of the host has not fitted.
    pub fn note_refused_write(&self) -> io::Result<()> {
        fs::write(self.state.join(REFUSED_FILE), "")
    }

    /// Whether a write has failed with ENOSPC because of the disk's size.
    pub fn has_refused_write(&self) -> bool {
        self.state.join(REFUSED_FILE).exists()
    }

    /// Drops unsynced changes; what remains is durable. The host must not be running.
    pub fn lose_power(&self, loss: Loss, rng: &mut Rng) -> io::Result<()> {
        for (_, path) in self.files()? {
            // What one file loses must not depend on the length of another one, such as RocksDB's own log with its
            // process ids.
            self.unsynced(&path.metadata()?)?.lose(&path, loss, &mut rng.fork())?;
        }
        Ok(())
    }

    /// All files in the data folder, in the order of their kinds and paths. The host must not be running.
    pub fn files(&self) -> io::Result<Vec<(FileKind, PathBuf)>> {
        let mut folders = vec![self.data.clone()];
        let mut files = Vec::new();
        // A new host may have been killed before it has created its folder.
        folders.retain(|folder| folder.exists());
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder)? {
                let path = entry?.path();
                match self.kind(&path) {
                    Some(_) if path.is_dir() => folders.push(path),
                    Some(kind) => files.push((kind, path)),
                    None => {}
                }
            }
        }
        files.sort();
        Ok(files)
    }

    /// The kind of the regular file with this canonical path; `None` if it is not on this disk.
    pub fn kind(&self, path: &Path) -> Option<FileKind> {
        FileKind::of(path.strip_prefix(&self.data).ok()?)
    }

    /// The unsynced changes of a file.
    pub fn unsynced(&self, file: &Metadata) -> io::Result<Unsynced> {
        // The number of an inode is used again after its file was removed.
        let birth = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        Unsynced::open(&self.state.join(UNSYNCED_FOLDER).join(format!("{}-{}", file.ino(), birth.as_nanos())))
    }

    /// Decides what happens to a call of the host. Only one thread at a time may ask.
    pub fn judge(&self, file: FileKind, call: Call) -> io::Result<Verdict> {
        let text = match fs::read_to_string(self.state.join(FAILPOINT_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Verdict::Proceed),
            text => text?,
        };
        let (name, failure, spared) = parse(&text).ok_or_else(|| io::Error::other(format!("no failpoint: {text}")))?;
        if failure == Failure::NoSpace && call == Call::Write && self.is_hit() {
            return Ok(Verdict::Fail(libc::ENOSPC));
        }
        if name != call.on(file) {
            return Ok(Verdict::Proceed);
        }
        if spared > 0 {
            self.set(Failpoint { file, call, failure }, spared - 1)?;
            return Ok(Verdict::Proceed);
        }
        fs::write(self.state.join(HIT_FILE), "")?;
        Ok(match failure {
            Failure::KillBefore => Verdict::KillBefore,
            Failure::KillAfter => Verdict::KillAfter,
            Failure::IoError => Verdict::Fail(libc::EIO),
            Failure::NoSpace => Verdict::Shorten,
            Failure::Ignored => Verdict::Ignore,
        })
    }
}

fn parse(text: &str) -> Option<(&str, Failure, u32)> {
    let (name, rest) = text.split_once(' ')?;
    let (failure, spared) = rest.split_once(' ')?;
    Some((name, Failure::ALL.into_iter().find(|known| known.name() == failure)?, spared.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_applies_to_its_call_and_its_paths_until_the_disk_resumes() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let disk = Disk::of(&folder.path().join("catalog"))?;
        let delay_ms = |call, path| disk.delay(call, &disk.data.join(path)).map(|time| time.as_millis());
        disk.slow(Call::Sync, Duration::from_millis(400), "log/")?;
        assert_eq!(delay_ms(Call::Sync, "log/1.log")?, 400);
        assert_eq!([delay_ms(Call::Write, "log/1.log")?, delay_ms(Call::Sync, "identity")?], [0, 0]);
        disk.stall(Call::Write, "")?;
        assert_eq!(delay_ms(Call::Write, "identity")?, u128::from(u64::MAX));
        disk.resume()?;
        assert_eq!([delay_ms(Call::Sync, "log/1.log")?, delay_ms(Call::Write, "identity")?], [0, 0]);
        Ok(())
    }

    #[test]
    fn a_disk_is_full_from_its_failpoint_until_it_is_repaired() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let disk = Disk::of(&folder.path().join("data"))?;
        disk.set(Failpoint { file: FileKind::LogWal, call: Call::Write, failure: Failure::NoSpace }, 1)?;
        for (file, call, verdict, is_hit) in [
            (FileKind::LogWal, Call::Write, Verdict::Proceed, false),
            (FileKind::LogWal, Call::Sync, Verdict::Proceed, false),
            (FileKind::Database, Call::Write, Verdict::Proceed, false),
            (FileKind::LogWal, Call::Write, Verdict::Shorten, true),
            (FileKind::Database, Call::Write, Verdict::Fail(libc::ENOSPC), true),
            (FileKind::Database, Call::Remove, Verdict::Proceed, true),
        ] {
            assert_eq!((disk.judge(file, call)?, disk.is_hit()), (verdict, is_hit), "{}", call.on(file));
        }
        disk.repair()?;
        assert_eq!((disk.judge(FileKind::LogWal, Call::Write)?, disk.is_hit()), (Verdict::Proceed, false));
        Ok(())
    }
}
