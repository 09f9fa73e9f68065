//! The crashes of this host's earlier processes, and which machines they halt. [`blame`](super::blame) writes them.
//!
//! The file `crashes` in the data folder has a line for each, with five fields separated by spaces: the time in seconds
//! since the Unix epoch, the machine's group, how often the machine had been resumed, the work (`apply`, `read`,
//! `open`, `large`, `oversized` or `failed`), and the index of the entry that was being applied, or 0. Other lines are
//! ignored.

use std::{
    fmt,
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use parking_lot::RwLock;
use telegraft_machine::CrashHalt;
use telegraft_raft::Index;

/// The file's name in the data folder.
pub const FILE: &str = "crashes";

/// Two crashes for one machine halt it if they are at the same entry, or at most so many seconds apart.
const REPEATED_WITHIN_S: u64 = 3_600;
/// Number of kills in one large entry that halt its machine. An operator or a power loss may cause one or two.
const KILLS_MAX: usize = 3;

/// What a thread does for a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// It applies entries, or commits them.
    Apply,
    /// It answers a read.
    Read,
    /// It opens the machine's database and loads its module.
    Open,
    /// It applies an entry that has taken much memory, and the process is killed ([`large`](super::large)).
    Large,
    /// It applies an entry that needs more memory than the host has. The process goes on.
    Oversized,
    /// It applies an entry that fails although the machine's files are sound. The process goes on.
    Failed,
}

impl Work {
    fn name(self) -> &'static str {
        match self {
            Self::Apply => "apply",
            Self::Read => "read",
            Self::Open => "open",
            Self::Large => "large",
            Self::Oversized => "oversized",
            Self::Failed => "failed",
        }
    }
}

/// One end of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Crash {
    /// Seconds since the Unix epoch.
    pub time_s: u64,
    /// The machine's group.
    pub group: u64,
    /// How often the machine had been resumed.
    pub resumed: u64,
    /// What the thread did.
    pub work: Work,
    /// The entry that it was applying, or 0.
    pub entry: Index,
}

impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} {} {}", self.time_s, self.group, self.resumed, self.work.name(), self.entry)
    }
}

impl Crash {
    /// Parses one line of the record of crashes, which has five fields separated by spaces. `None` if the line is
    /// malformed.
    pub(super) fn parse(line: &str) -> Option<Self> {
        let [time_s, group, resumed, work, entry] = line.split(' ').collect::<Vec<_>>().try_into().ok()?;
        Some(Self {
            time_s: time_s.parse().ok()?,
            group: group.parse().ok()?,
            resumed: resumed.parse().ok()?,
            work: [Work::Apply, Work::Read, Work::Open, Work::Large, Work::Oversized, Work::Failed]
                .into_iter()
                .find(|known| known.name() == work)?,
            entry: entry.parse().ok()?,
        })
    }

    /// Whether the crash happened while the machine wrote, but outside any entry, as in a commit.
    fn is_in_commit(&self) -> bool {
        self.work == Work::Apply && self.entry == 0
    }

    /// Where the machine with this name halts because of a repeated crash, and what to do.
    pub fn stop(&self, name: &str) -> CrashHalt {
        let Self { entry, work, .. } = *self;
        if work == Work::Failed {
            return CrashHalt::failed(entry);
        } else if work == Work::Oversized {
            return CrashHalt::oversized(entry, name);
        } else if work == Work::Large {
            let oversized = CrashHalt::oversized(entry, name);
            let why =
                format!("this host was killed {KILLS_MAX} times in one entry, so it seems that {}", oversized.why);
            return CrashHalt { why, ..oversized };
        }
        let report = "This is a bug in Telegraft: please report it";
        let why = if entry > 0 {
            format!(
                "this host has crashed twice while it applied entry {entry} of the machine {name}. {report}. `telegraft \
                 machine resume {name} --skip {entry}` records that entry as failed on all hosts, and continues after it. \
                 Its write is then lost, even if a host answered it just before the crash. Without --skip, hosts try it again; see \
                 docs/operating/repair/crashing-hosts.md"
            )
        } else {
            let doing = match work {
                Work::Apply | Work::Large | Work::Oversized | Work::Failed => "wrote to",
                Work::Read => "answered a read of",
                Work::Open => "opened",
            };
            format!(
                "this host has crashed twice, the second time while it {doing} the machine {name}. {report}. Stop the clients \
                 that cause it, run `telegraft machine resume {name}`, and activate a module that avoids it; see \
                 docs/operating/repair/crashing-hosts.md"
            )
        };
        CrashHalt { before: (entry > 0).then_some(entry), why, waits_for: None }
    }
}

/// The crashes before this process and its oversized entries, the oldest first.
#[derive(Debug, Default)]
pub struct Crashes(RwLock<Vec<Crash>>);

impl Crashes {
    /// Reads the file, and creates it if it is missing. Also returns it, open for appending.
    pub fn open(data_dir: &Path) -> io::Result<(Self, File)> {
        let mut file = File::options().read(true).append(true).create(true).open(data_dir.join(FILE))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok((Self::parse(&String::from_utf8_lossy(&bytes)), file))
    }

    fn parse(text: &str) -> Self {
        Self(RwLock::new(text.lines().filter_map(Crash::parse).collect()))
    }

    /// Adds a crash that the file has got since it was read.
    pub(super) fn add(&self, crash: Crash) {
        self.0.write().push(crash);
    }

    /// Whether the newest crash for the machine of a group, or the one before it, was in a commit, which has many
    /// entries.
    pub fn was_in_commit(&self, group: u64) -> bool {
        self.0.read().iter().rev().filter(|crash| crash.group == group).take(2).any(Crash::is_in_commit)
    }

    /// The crash that halts the machine of a group, which has been `resumed` so many times; `None` if the machine may
    /// run. Crashes from before the newest resumption do not count. The machine halts after:
    ///
    /// - one oversized or failed entry;
    /// - `KILLS_MAX` kills in the same large entry;
    /// - a crash at an entry, if the crash before it was at the same entry or in a commit;
    /// - any other two crashes within `REPEATED_WITHIN_S`. No entry is to blame then, so the result names none.
    pub fn halting_crash(&self, group: u64, resumed: u64) -> Option<Crash> {
        let all = self.0.read();
        let newest_first = || all.iter().rev().filter(|crash| crash.group == group && crash.resumed >= resumed);
        let newest = *newest_first().next()?;
        let kills = newest_first().filter(|crash| (crash.work, crash.entry) == (Work::Large, newest.entry));
        match newest.work {
            Work::Oversized | Work::Failed => return Some(newest),
            Work::Large => return (kills.count() >= KILLS_MAX).then_some(newest),
            Work::Apply | Work::Read | Work::Open => {}
        }
        let previous = newest_first().filter(|crash| !matches!(crash.work, Work::Large | Work::Failed)).nth(1)?;
        if newest.entry > 0 && (newest.entry == previous.entry || previous.is_in_commit()) {
            return Some(newest);
        }
        (newest.time_s.abs_diff(previous.time_s) <= REPEATED_WITHIN_S).then_some(Crash { entry: 0, ..newest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repeated_crash_since_the_last_resumption_halts_its_machine() {
        let halts = |text: &str, resumed| Crashes::parse(text).halting_crash(2, resumed).map(|it| (it.work, it.entry));
        assert_eq!(halts("10 2 0 apply 7\n", 0), None);
        assert_eq!(halts("10 2 0 apply 7\n11 3 0 apply 7\n", 0), None);
        assert_eq!(halts("10 2 0 apply 7\n11 2 0 app\n\n99999 2 0 apply 7\n", 0), Some((Work::Apply, 7)));
        assert_eq!(halts("10 2 0 apply 7\n11 2 0 apply 7\n12 2 1 apply 7\n", 1), None);
        assert_eq!(halts("10 2 0 apply 7\n11 2 0 apply 9\n", 0), Some((Work::Apply, 0)), "neither is to blame");
        assert_eq!(halts("10 2 0 apply 0\n11 2 0 apply 9\n", 0), Some((Work::Apply, 9)));
        assert_eq!(halts("10 2 0 read 0\n3610 2 0 read 0\n", 0), Some((Work::Read, 0)));
        assert_eq!(halts("10 2 0 read 0\n3611 2 0 read 0\n", 0), None);
    }

    #[test]
    fn a_crash_is_read_as_it_was_written() {
        let crash = Crash { time_s: u64::MAX, group: 3, resumed: 4, work: Work::Open, entry: 5 };
        assert_eq!(Crash::parse(&crash.to_string()), Some(crash));
    }

    #[test]
    fn only_the_third_kill_in_one_large_entry_halts_its_machine() {
        let halts_at = |text: &str| Crashes::parse(text).halting_crash(2, 0).map(|crash| crash.entry);
        assert_eq!(halts_at("1 2 0 large 7\n2 2 0 large 7"), None);
        assert_eq!(halts_at("1 2 0 large 7\n2 2 0 large 8\n3 2 0 large 9\n4 3 0 large 9\n5 2 0 large 9"), None);
        assert_eq!(halts_at("1 2 0 large 7\n2 2 0 apply 7"), None);
        assert_eq!(halts_at("1 2 0 large 7\n2 2 0 large 7\n9999 2 0 large 7"), Some(7));
        assert_eq!(halts_at("1 2 0 oversized 7"), Some(7));
        assert_eq!(halts_at("1 2 0 failed 7"), Some(7));
    }
}
