//! The free disk space of this host, as a level.
//!
//! A write of the log that finds the disk full stops the host. So clients' writes are refused before that happens, and
//! the remaining space is for work that frees some: snapshots, after which logs are compacted, and the removal of
//! machines and modules. `member::host::condition` measures the space, and decides for each group.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed};

use telegraft_config::settings::{DiskSettings, format_size};

/// The reserve for the host's own small writes is this part of `disk.free_min`: a quarter. Neither clients' writes nor
/// snapshots use it.
const RESERVE_DIVISOR: u64 = 4;
/// Maximum size of this reserve, in bytes. The host's own writes do not grow with the machines' data.
const RESERVE_MAX: u64 = 1 << 30;
/// A level ends only when the free space exceeds its limit by a tenth. Otherwise a host near a limit would change its
/// level all the time.
const HYSTERESIS_DIVISOR: u64 = 10;

/// How much disk space is free. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Enough.
    #[default]
    Enough,
    /// Less than `disk.free_alarm`.
    Low,
    /// Less than `disk.free_min`: this host does not count toward the majority with free space that clients' writes
    /// need.
    Full,
    /// Only the reserve: this host takes no clients' writes into its log.
    Reserve,
}

impl Level {
    const ALL: [Self; 4] = [Self::Enough, Self::Low, Self::Full, Self::Reserve];

    /// The free space below which this level begins, in bytes.
    fn limit(self, settings: &DiskSettings) -> u64 {
        match self {
            Self::Enough => u64::MAX,
            Self::Low => settings.free_alarm,
            Self::Full => settings.free_min,
            Self::Reserve => (settings.free_min / RESERVE_DIVISOR).min(RESERVE_MAX),
        }
    }

    /// The level for `free` bytes of free space, if the level was `previous` until now. A level that has begun lasts
    /// until the space exceeds its limit by a margin.
    fn from_free_bytes(free: u64, previous: Self, settings: &DiskSettings) -> Self {
        let applies = |level: &Self| {
            let limit = level.limit(settings);
            let has_begun = previous >= *level;
            let threshold = if has_begun { limit.saturating_add(limit / HYSTERESIS_DIVISOR) } else { limit };
            free < threshold
        };
        Self::ALL.into_iter().rev().find(applies).unwrap_or_default()
    }
}

/// The free disk space when it was last measured.
#[derive(Debug, Default)]
pub struct Space {
    free_bytes: AtomicU64,
    level: AtomicU8,
    /// Whether this host or another one is [`Level::Full`].
    any_is_full: AtomicBool,
}

impl Space {
    /// Records a measurement. Returns the new level if it has changed.
    pub fn record_measurement(&self, free_bytes: u64, settings: &DiskSettings) -> Option<Level> {
        let before = self.level();
        let level = Level::from_free_bytes(free_bytes, before, settings);
        self.free_bytes.store(free_bytes, Relaxed);
        self.level.store(level as u8, Relaxed);
        (level != before).then_some(level)
    }

    /// The free space, in bytes.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Relaxed)
    }

    /// The number of bytes that can still be used before `level` begins. If the level has begun, the result is
    /// negative, and says how many bytes must be freed to end the level.
    pub fn headroom_bytes(&self, level: Level, settings: &DiskSettings) -> i64 {
        let limit = level.limit(settings);
        let signed = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        let margin = if self.level() >= level { limit / HYSTERESIS_DIVISOR } else { 0 };
        signed(self.free_bytes()) - signed(limit.saturating_add(margin))
    }

    /// The current level.
    pub fn level(&self) -> Level {
        Level::ALL.get(usize::from(self.level.load(Relaxed))).copied().unwrap_or_default()
    }

    /// Whether this host has too little space for clients' writes.
    pub fn is_full(&self) -> bool {
        self.level() >= Level::Full
    }

    /// Whether any host of the cluster has too little space for clients' writes, as this one knows.
    pub fn any_is_full(&self) -> bool {
        self.any_is_full.load(Relaxed)
    }

    /// Records whether any host has too little space.
    pub fn set_any_is_full(&self, any: bool) {
        self.any_is_full.store(any, Relaxed);
    }

    /// The free space that a copy of a machine's data must leave, in bytes. While clients' writes are accepted, a copy
    /// must not use so much that they are refused. Once they are refused, a snapshot may use all but the reserve,
    /// because it lets the log be compacted.
    pub fn reserve_bytes_for_copies(&self, settings: &DiskSettings) -> u64 {
        if self.is_full() { Level::Reserve.limit(settings) } else { settings.free_min }
    }

    /// The free space that a snapshot from another host must leave, in bytes. It may use all but the reserve, because
    /// this host cannot catch up without the snapshot, and because the old state is removed afterwards.
    pub fn reserve_bytes_for_received_snapshots(settings: &DiskSettings) -> u64 {
        Level::Reserve.limit(settings)
    }

    /// The free space that a machine's large transactions must leave, in bytes, so that the log always has room.
    pub fn reserve_bytes_for_transactions(settings: &DiskSettings) -> u64 {
        Level::Reserve.limit(settings)
    }

    /// The free space with which a host takes clients' writes, even if it has refused them before, in bytes.
    pub fn bytes_needed_for_writes(settings: &DiskSettings) -> u64 {
        settings.free_min.saturating_add(settings.free_min / HYSTERESIS_DIVISOR)
    }

    /// Describes the level and what follows from it, with what to do. `None` if there is enough space.
    pub fn describe(&self, settings: &DiskSettings) -> Option<String> {
        let alarm = format_size(settings.free_alarm);
        let min = format_size(settings.free_min);
        let limit = match self.level() {
            Level::Enough => return None,
            Level::Low => format!(
                "less than disk.free_alarm ({alarm}). Free some: with less than disk.free_min ({min}), clients' writes may be \
                 refused"
            ),
            Level::Full => format!(
                "less than disk.free_min ({min}). Free some: clients' writes are refused unless a majority of a machine's \
                 hosts has more"
            ),
            Level::Reserve => format!(
                "less than a quarter of disk.free_min ({min}). Free some: until then, this host takes no clients' writes into \
                 its logs, and falls behind the others"
            ),
        };
        Some(format!(
            "{} MiB of disk space are free, {limit}; see docs/operating/repair/full-disk.md",
            self.free_bytes() >> 20
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const SETTINGS: DiskSettings = DiskSettings { free_alarm: 2000 * MIB, free_min: 1000 * MIB };

    #[test]
    fn a_level_begins_at_its_limit_and_ends_a_tenth_above_it() {
        let space = Space::default();
        for (free, changed) in [
            (5000, None),
            (2000, None),
            (1999, Some(Level::Low)),
            (2100, None),
            (999, Some(Level::Full)),
            (1001, None),
            (1099, None),
            (249, Some(Level::Reserve)),
            (274, None),
            (275, Some(Level::Full)),
            (1100, Some(Level::Low)),
            (2199, None),
            (2200, Some(Level::Enough)),
            (0, Some(Level::Reserve)),
            (9000, Some(Level::Enough)),
        ] {
            assert_eq!(space.record_measurement(free * MIB, &SETTINGS), changed, "{free} MiB");
        }
    }

    #[test]
    fn copies_may_use_the_reserve_for_them_only_when_writes_are_refused() {
        let space = Space::default();
        space.record_measurement(1500 * MIB, &SETTINGS);
        assert_eq!(space.reserve_bytes_for_copies(&SETTINGS), 1000 * MIB);
        space.record_measurement(900 * MIB, &SETTINGS);
        assert_eq!(space.reserve_bytes_for_copies(&SETTINGS), 250 * MIB);
    }

    #[test]
    fn each_level_says_how_much_is_free_and_what_follows() {
        let space = Space::default();
        let said = |free| {
            space.record_measurement(free * MIB, &SETTINGS);
            space.describe(&SETTINGS)
        };
        assert_eq!(said(5000), None);
        for (free, part) in [(1500, "disk.free_alarm (2000MiB)"), (700, "writes are refused"), (100, "falls behind")] {
            let text = said(free).unwrap_or_default();
            assert!(text.starts_with(&format!("{free} MiB of disk space are free")) && text.contains(part), "{text}");
        }
    }
}
