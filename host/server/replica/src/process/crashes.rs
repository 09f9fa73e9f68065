//! The crashes of this host's earlier processes, and which machines they halt. [`blame`](super::blame) writes them.
//!
//! The file `crashes` in the data folder has a line for each, with five fields separated by spaces: the time in seconds since
//! the Unix epoch, the machine's group, how often the machine had been resumed, the work (`apply`, `read` or `open`), and the
//! index of the entry that was being applied, or 0. Other lines are ignored.

use std::{
    fmt,
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use telegraft_machine::Stop;
use telegraft_raft::Index;

/// The file's name in the data folder.
pub const FILE: &str = "crashes";

/// Two crashes for one machine halt it if they are at the same entry, or at most so many seconds apart.
const REPEATED_WITHIN_S: u64 = 3_600;

/// What a thread does for a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// It applies entries, or commits them.
    Apply,
    /// It answers a read.
    Read,
    /// It opens the machine's database and loads its module.
    Open,
}

impl Work {
    fn name(self) -> &'static str {
        match self {
            Self::Apply => "apply",
            Self::Read => "read",
            Self::Open => "open",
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
    fn parse(line: &str) -> Option<Self> {
        let [time_s, group, resumed, work, entry] = line.split(' ').collect::<Vec<_>>().try_into().ok()?;
        Some(Self {
            time_s: time_s.parse().ok()?,
            group: group.parse().ok()?,
            resumed: resumed.parse().ok()?,
            work: [Work::Apply, Work::Read, Work::Open].into_iter().find(|known| known.name() == work)?,
            entry: entry.parse().ok()?,
        })
    }

    fn is_in_commit(&self) -> bool {
        self.work == Work::Apply && self.entry == 0
    }

    /// Where the machine with this name halts because of a repeated crash, and what to do.
    pub fn stop(&self, name: &str) -> Stop {
        let Self { entry, work, .. } = *self;
        let report = "This is a bug in Telegraft: please report it";
        let why = if entry > 0 {
            format!(
                "this host has crashed twice while it applied entry {entry} of the machine {name}. {report}. `telegraft \
                 machine resume {name} --skip {entry}` records that entry as failed on all hosts, and continues after it. \
                 Its write is then lost, even if a host answered it just before the crash. Without --skip, hosts try it again"
            )
        } else {
            let doing = match work {
                Work::Apply => "wrote to",
                Work::Read => "answered a read of",
                Work::Open => "opened",
            };
            format!(
                "this host has crashed twice, the second time while it {doing} the machine {name}. {report}. Stop the clients \
                 that cause it, run `telegraft machine resume {name}`, and activate a module that avoids it"
            )
        };
        Stop { before: (entry > 0).then_some(entry), why }
    }
}

/// The crashes before this process, the oldest first.
#[derive(Debug, Default)]
pub struct Crashes(Vec<Crash>);

impl Crashes {
    /// Reads the file, and creates it if it is missing. Also returns it, open for appending.
    pub fn open(data_dir: &Path) -> io::Result<(Self, File)> {
        let mut file = File::options().read(true).append(true).create(true).open(data_dir.join(FILE))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok((Self::parse(&String::from_utf8_lossy(&bytes)), file))
    }

    fn parse(text: &str) -> Self {
        Self(text.lines().filter_map(Crash::parse).collect())
    }

    /// Whether the newest crash for the machine of a group, or the one before it, was in a commit, which has many entries.
    pub fn was_in_commit(&self, group: u64) -> bool {
        self.0.iter().rev().filter(|crash| crash.group == group).take(2).any(Crash::is_in_commit)
    }

    /// The crash that halts the machine of a group, which has been `resumed` so many times. Crashes from before the newest
    /// resumption do not count. It names an entry only if the crash before it was at the same one, or in a commit.
    pub fn repeated(&self, group: u64, resumed: u64) -> Option<Crash> {
        let mut own = self.0.iter().rev().filter(|crash| crash.group == group && crash.resumed >= resumed);
        let (newest, before) = (*own.next()?, own.next()?);
        if newest.entry > 0 && (newest.entry == before.entry || before.is_in_commit()) {
            return Some(newest);
        }
        (newest.time_s.abs_diff(before.time_s) <= REPEATED_WITHIN_S).then_some(Crash { entry: 0, ..newest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_repeated_crash_since_the_last_resumption_halts_its_machine() {
        let halts = |text: &str, resumed| Crashes::parse(text).repeated(2, resumed).map(|it| (it.work, it.entry));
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
}
