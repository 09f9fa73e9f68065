//! [`CommitPolicy`]: how large and how old the open transaction may become.

use std::time::Duration;

/// When the open transaction is committed although nothing needs its effects yet.
///
/// The log has the transaction's entries, so no limit here decides a result or what survives a crash. Most pages that
/// an entry changes are changed again by the next ones, so the later a commit, the less it costs for each entry. But a
/// read may have to wait for it, and the entries are kept in memory until then, to be applied again if SQLite aborts
/// the transaction.
///
/// The machine enforces the size limits. It has no timer, so its host enforces the age limit.
#[derive(Clone, Copy, Debug)]
pub struct CommitPolicy;

impl CommitPolicy {
    /// The size limit of the commands and replies.
    const BYTES_MAX: usize = 4 << 20;
    /// The size limit for small entries.
    const ENTRIES_MAX: usize = 8_192;

    /// The age limit without load, and under the highest.
    const AGE_MIN: Duration = Duration::from_millis(250);
    const AGE_MAX: Duration = Duration::from_secs(5);
    /// The age that each entry adds to the limit. So above 1,000 writes a second, only a size limit or
    /// [`Self::AGE_MAX`] ends a transaction.
    const AGE_PER_ENTRY: Duration = Duration::from_millis(1);
    /// The age that each open transaction of the host adds to the limit. So all machines together commit at most 200
    /// times a second because of their age. Among many machines, nearly every write would otherwise have a commit of
    /// its own.
    const AGE_PER_TRANSACTION: Duration = Duration::from_millis(5);

    /// Whether a transaction has reached a size limit with so many entries, whose commands and replies have `bytes`.
    #[must_use]
    pub fn is_full(entries: usize, bytes: usize) -> bool {
        entries >= Self::ENTRIES_MAX || bytes >= Self::BYTES_MAX
    }

    /// The age limit of a transaction with so many entries, on a host with so many open transactions. It grows with
    /// both.
    #[must_use]
    pub fn age_max(entries: u64, transactions: u32) -> Duration {
        let own = Self::AGE_PER_ENTRY * u32::try_from(entries).unwrap_or(u32::MAX);
        own.max(Self::AGE_PER_TRANSACTION * transactions).clamp(Self::AGE_MIN, Self::AGE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_is_full_with_few_large_entries_or_many_small_ones() {
        for (each, full_at) in [(0, 8_192), (400, 8_192), (1 << 10, 4_096), (1 << 20, 4), (4 << 20, 1)] {
            let is_full = |entries| CommitPolicy::is_full(entries, entries * each);
            assert_eq!([full_at - 1, full_at].map(is_full), [false, true], "entries of {each} bytes");
        }
    }

    #[test]
    fn the_age_limit_grows_only_under_load_and_has_a_maximum() {
        let cases = [(1, 1, 250), (250, 50, 250), (2_000, 1, 2_000), (1, 400, 2_000), (u64::MAX, u32::MAX, 5_000)];
        for (entries, transactions, ms) in cases {
            assert_eq!(CommitPolicy::age_max(entries, transactions), Duration::from_millis(ms));
        }
    }
}
