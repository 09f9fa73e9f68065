//! Draws the configuration and the steps of a history from a seed.

use std::time::Duration;

use fastrand::Rng;

/// The setting `backups.check_interval`. No shorter one is allowed.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of different keys. There are few, so that writes replace each other, and chunks fall out of use.
const KEYS: u8 = 6;
/// The largest value that the key-value module accepts.
const VALUE_BYTES_MAX: usize = 64 << 10;

/// The hosts, and their table `backups`.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub hosts: u64,
    /// Whether a backup is due each second. Otherwise none is due during the test, and only repairs write one.
    pub has_regular_backups: bool,
    /// 0 if the log is not archived.
    pub log_interval_ms: u64,
    pub kept: usize,
    pub whole_files: bool,
}

impl Setup {
    pub fn draw(random: &mut Rng) -> Self {
        let log_interval_ms = [0, 200, 200, 2_000][random.usize(..4)];
        let archives_log = log_interval_ms > 0;
        Self {
            hosts: if random.bool() { 1 } else { 3 },
            has_regular_backups: !archives_log || random.u8(..3) > 0,
            log_interval_ms,
            kept: random.usize(1..=3),
            // Only segments tell the whole files of a copy from the original's.
            whole_files: archives_log && random.u8(..5) == 0,
        }
    }

    pub fn archives_log(self) -> bool {
        self.log_interval_ms > 0
    }

    /// The keys of the table `backups`, except for `folder`.
    pub fn keys(self) -> String {
        let Self { log_interval_ms, kept, whole_files, .. } = self;
        let interval = if self.has_regular_backups { "1s" } else { "1 day" };
        let check_interval_ms = CHECK_INTERVAL.as_millis();
        format!(
            "interval = \"{interval}\"\nlog_interval = \"{log_interval_ms}ms\"\ncheck_interval = \"{check_interval_ms}ms\"\n\
             kept = {kept}\nwhole_files = {whole_files}\n"
        )
    }
}

/// One change of a row.
#[derive(Clone, Copy, Debug)]
pub enum Write {
    /// Sets a key to a value of this size, which no other write has.
    Put {
        key: u8,
        bytes: usize,
    },
    Delete {
        key: u8,
    },
}

impl Write {
    pub fn draw(random: &mut Rng) -> Self {
        let key = random.u8(..KEYS);
        match random.u8(..6) {
            0 => Self::Delete { key },
            1 | 2 => Self::Put { key, bytes: random.usize(16..200) },
            // A few such values are too large for a backup's own file, and so go into packs.
            _ => Self::Put { key, bytes: random.usize(50_000..=VALUE_BYTES_MAX) },
        }
    }

    fn draw_some(random: &mut Rng, count_max: usize) -> Vec<Self> {
        (0..random.usize(1..=count_max)).map(|_| Self::draw(random)).collect()
    }
}

/// The files that a restore of a machine reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    Backup,
    Pack,
    Segment,
    Module,
}

/// What happens to a file. A place is in thousandths of the file's size.
#[derive(Clone, Copy, Debug)]
pub enum Harm {
    FlipBit { place: usize, bit: u8 },
    Truncate { place: usize },
    Remove,
}

/// Harm to one file.
#[derive(Clone, Copy, Debug)]
pub struct Damage {
    /// If there is no file of this kind, a backup is harmed.
    pub kind: FileKind,
    /// The number of newer files of that kind. It wraps around.
    pub age: usize,
    pub harm: Harm,
}

impl Damage {
    fn draw(random: &mut Rng) -> Self {
        use FileKind::{Backup, Module, Pack, Segment};
        let place = random.usize(..1_000);
        let harm = match random.u8(..4) {
            0 => Harm::Remove,
            1 => Harm::Truncate { place },
            _ => Harm::FlipBit { place, bit: random.u8(..8) },
        };
        let kind = [Backup, Backup, Pack, Pack, Pack, Segment, Segment, Module][random.usize(..8)];
        Self { kind, age: if random.bool() { 0 } else { random.usize(1..5) }, harm }
    }
}

/// Hosts run on a copy of all disks, and write to the same folder. Then the original disks come back.
#[derive(Clone, Debug)]
pub struct Fork {
    pub copy_writes: Vec<Write>,
    /// Whether the copy runs until it has a backup. Otherwise it ends as soon as any file has its writes.
    pub awaits_backup: bool,
    pub original_writes: Vec<Write>,
    /// Whether the original makes its writes before it looks into the folder again. Its log may then be the longer one.
    pub writes_unseen: bool,
}

#[derive(Clone, Debug)]
pub enum Step {
    Write(Vec<Write>),
    /// Waits until a backup has all writes, or a segment if no backup is due.
    Save,
    /// Writes until the oldest backup is removed.
    Prune,
    /// Kills a host, and starts it again.
    Restart {
        host: u64,
    },
    Damage(Vec<Damage>),
    Fork(Fork),
    /// Waits until all writes can be restored, and restores some points.
    Drill,
}

/// Draws a history. Each has every kind of step that its setup allows, in an order of its own.
pub fn draw_steps(random: &mut Rng, setup: Setup) -> Vec<Step> {
    let mut events = vec![Step::Save, Step::Restart { host: random.u64(1..=setup.hosts) }, Step::Drill];
    events.extend(setup.has_regular_backups.then_some(Step::Prune));
    for _ in 0..3 {
        events.push(Step::Damage((0..random.usize(1..=2)).map(|_| Damage::draw(random)).collect()));
    }
    events.push(Step::Fork(Fork {
        copy_writes: Write::draw_some(random, 6),
        awaits_backup: random.bool(),
        original_writes: Write::draw_some(random, 8),
        writes_unseen: random.bool(),
    }));
    random.shuffle(&mut events);

    let enough_for_pack = (0..3).map(|key| Write::Put { key, bytes: VALUE_BYTES_MAX }).collect();
    let mut steps = vec![Step::Write(enough_for_pack), Step::Save];
    for event in events {
        // Some events meet an idle machine, and some meet writes that are not saved yet.
        if random.u8(..3) > 0 {
            steps.push(Step::Write(Write::draw_some(random, 4)));
            steps.extend(random.bool().then_some(Step::Save));
        }
        steps.push(event);
    }
    steps.push(Step::Drill);
    steps
}
