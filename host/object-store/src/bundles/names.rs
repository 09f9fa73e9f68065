//! The names of bundles and of their keys.

use std::time::{Duration, SystemTime};

use telegraft_raft::Index;

use crate::Location;

/// Maximum number of bundles that one key is used for. It bounds what a reader must look at.
pub const KEY_BUNDLES_MAX: u64 = 4096;

/// A random number that stands for one run of one host. It keeps the names of two writers apart.
pub type WriterId = u64;

/// The location of one cluster's bundles, within that of all machines. No machine's name begins like it.
pub fn bundles_location(location: &Location, cluster: &str) -> Location {
    location.within(&format!("_log-{cluster}"))
}

/// A bundle that a host has written. Those of one writer sort from the oldest to the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BundleFile {
    /// Who has written it.
    pub writer: WriterId,
    /// Its number among the bundles of that writer. A failed attempt uses up a number.
    pub number: u64,
    /// The time after which no later bundle uses one of its keys, in seconds since the Unix epoch.
    pub keys_end_seconds: u32,
    /// The size of everything before its parts, so that one request can read just that.
    pub head_bytes: u32,
}

impl BundleFile {
    /// The name of its file.
    pub fn name(&self) -> String {
        format!("{:016x}-{:010}-{}-{}.bundle", self.writer, self.number, self.keys_end_seconds, self.head_bytes)
    }

    /// The time after which no later bundle uses one of its keys.
    pub fn keys_end(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(self.keys_end_seconds.into())
    }

    /// The bundle with this name; `None` for other files.
    pub fn from_name(name: &str) -> Option<Self> {
        let mut fields = name.strip_suffix(".bundle")?.split('-');
        let bundle = Self {
            writer: WriterId::from_str_radix(fields.next()?, 16).ok()?,
            number: fields.next()?.parse().ok()?,
            keys_end_seconds: fields.next()?.parse().ok()?,
            head_bytes: fields.next()?.parse().ok()?,
        };
        (bundle.name() == name).then_some(bundle)
    }
}

/// The file with the key of one machine's parts in some bundles of one writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyFile {
    /// The first entry that the key may have encrypted.
    pub first: Index,
    /// Who uses the key.
    pub writer: WriterId,
    /// The parts are in the [`KEY_BUNDLES_MAX`] bundles from this number on.
    pub number: u64,
}

impl KeyFile {
    /// The name of its file. It sorts after all segments, so each listing of the newer segments has it too.
    pub fn name(&self) -> String {
        format!("key-{}-{:016x}-{}", self.first, self.writer, self.number)
    }

    /// Whether a bundle may have a part with this key.
    pub fn may_be_used_by(&self, bundle: &BundleFile) -> bool {
        bundle.writer == self.writer && bundle.number.checked_sub(self.number).is_some_and(|at| at < KEY_BUNDLES_MAX)
    }

    /// The key with this name; `None` for other files.
    pub fn from_name(name: &str) -> Option<Self> {
        let mut fields = name.strip_prefix("key-")?.split('-');
        let key = Self {
            first: fields.next()?.parse().ok()?,
            writer: WriterId::from_str_radix(fields.next()?, 16).ok()?,
            number: fields.next()?.parse().ok()?,
        };
        (key.name() == name).then_some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_names_are_bundles_and_keys() {
        let bundle = BundleFile { writer: 0xab, number: 7, keys_end_seconds: 9, head_bytes: 80 };
        assert_eq!(BundleFile::from_name("00000000000000ab-0000000007-9-80.bundle"), Some(bundle));
        assert_eq!(BundleFile::from_name("ab-7-9-80.bundle"), None);
        assert_eq!(KeyFile::from_name("key-5-00000000000000ab-7"), Some(KeyFile { first: 5, writer: 0xab, number: 7 }));
        assert_eq!(KeyFile::from_name("key-5-00000000000000ab-7-copy"), None);
    }
}
