//! Notices the entries for whose memory the system may kill this process. A kill cannot be handled, so the file
//! `large-entries` lists such entries while they run, in the form of [crashes](super::crashes). What the next process
//! finds there becomes a crash. Entries that take little memory are never listed, so a kill among them counts for
//! nothing.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use telegraft_ports::memory::{HOST, LargeEntryEvent};

use super::{
    blame,
    crashes::{Crash, Crashes, Work},
};

/// The file's name in the data folder.
pub const FILE: &str = "large-entries";

struct LargeEntryWatch {
    file: File,
    crashes: Arc<Crashes>,
    /// By their groups.
    running: Mutex<BTreeMap<u64, Crash>>,
}

static WATCH: OnceLock<LargeEntryWatch> = OnceLock::new();

/// Records the entries in which the previous process was killed, and lists large entries from now on.
pub fn watch(data_dir: &Path, crashes: Arc<Crashes>) -> io::Result<()> {
    let path = data_dir.join(FILE);
    let listed = fs::read_to_string(&path).unwrap_or_default();
    let file = File::create(&path)?;
    for crash in listed.lines().filter_map(Crash::parse) {
        tracing::warn!(
            group = crash.group,
            entry = crash.entry,
            "this host was killed in an entry that took much memory"
        );
        blame::append(crash);
        crashes.add(crash);
    }
    WATCH.get_or_init(|| LargeEntryWatch { file, crashes, running: Mutex::default() });
    HOST.watch_entries(record_growth);
    Ok(())
}

/// Empties the list, because the process ends by itself.
pub fn forget() {
    WATCH.get().inspect(|watch| drop(watch.file.set_len(0)));
}

/// Called on the thread that applies an entry, when the entry has become large, has ended, or was refused more memory.
/// Rewrites the file with the large entries that run now.
fn record_growth(growth: LargeEntryEvent) {
    let Some((watch, suspect)) = WATCH.get().zip(blame::suspect()) else { return };
    if suspect.work != Work::Apply || suspect.entry == 0 {
        return;
    }
    let mut running = watch.running.lock();
    match growth {
        LargeEntryEvent::Large => drop(running.insert(suspect.group, Crash { work: Work::Large, ..suspect })),
        LargeEntryEvent::Ended => drop(running.remove(&suspect.group)),
        LargeEntryEvent::Refused => {
            let crash = Crash { work: Work::Oversized, ..suspect };
            if watch.crashes.halting_crash(crash.group, crash.resumed).is_none_or(|known| known.entry != crash.entry) {
                blame::append(crash);
                watch.crashes.add(crash);
            }
        }
    }
    let lines: String = running.values().map(|crash| crash.to_string() + "\n").collect();
    // On a full disk, kills are not counted. The system keeps what was written when it kills a process, so nothing is
    // synced.
    let _ = watch.file.set_len(0).and_then(|()| watch.file.write_all_at(lines.as_bytes(), 0));
}
