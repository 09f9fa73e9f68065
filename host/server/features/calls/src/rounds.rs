//! [`ProposalLimiter`]: the bound on a machine's deliveries and results that are proposed and not yet applied. It holds for all
//! senders together, so a client's write never waits behind more than these, whatever machines do to each other.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use bytes::Bytes;
use futures::future::join_all;
use telegraft_proto::internal::Command;
use telegraft_raft::Index;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_replica::{group::state::GroupState, routing::writes::WriteRouter};
use tokio::sync::Semaphore;

/// Maximum number of such entries.
const ENTRIES_MAX: u32 = 256;
/// How long applying one round should take at most, in microseconds. Slow entries get smaller rounds.
const ROUND_TIME_MAX_US: u64 = 50_000;
/// The weight before anything is measured.
const INITIAL_WEIGHT: u32 = 32;

/// Admits a machine's entries of calls in *rounds*: batches that are proposed together. Senders are served in the order
/// in which they ask.
pub struct ProposalLimiter {
    permits: Semaphore,
    /// How many of the [`ENTRIES_MAX`] permits one entry takes. It follows the time for applying the newest entries.
    weight: AtomicU32,
}

impl Default for ProposalLimiter {
    fn default() -> Self {
        Self { permits: Semaphore::new(ENTRIES_MAX as usize), weight: INITIAL_WEIGHT.into() }
    }
}

impl ProposalLimiter {
    /// Proposes the first commands in their order, at least one and as many as fit into a round. Returns their answers.
    /// An answer is `None` if this host does not lead.
    pub async fn propose(
        &self,
        group: &GroupState,
        writes: &WriteRouter,
        commands: impl ExactSizeIterator<Item = Command>,
    ) -> Vec<Option<Result<(Index, Bytes), Refusal>>> {
        let weight = self.weight.load(Relaxed);
        let count = u32::try_from(commands.len()).unwrap_or(u32::MAX).min(ENTRIES_MAX / weight);
        let Ok(_permits) = self.permits.acquire_many(count * weight).await else { return vec![None] };
        let before_us = group.positions.apply_us.get();
        let deadline = writes.deadline(None);
        let answers =
            join_all(commands.take(count as usize).map(|command| writes.submit_if_leader(command, deadline))).await;
        // The rounds of other senders were applied in the same time.
        let concurrent_entries = (u64::from(ENTRIES_MAX) - self.permits.available_permits() as u64) / u64::from(weight);
        let time_us = group.positions.apply_us.get().saturating_sub(before_us);
        if time_us > 0 {
            self.weight.store(next_weight(time_us / concurrent_entries.max(1), weight), Relaxed);
        }
        answers
    }
}

/// The weight of entries that take `each_us` each. It rises at once, but falls to no less than a quarter of the
/// `previous` one: repeated deliveries take almost no time, and must not make the next round huge.
fn next_weight(each_us: u64, previous: u32) -> u32 {
    let weight = each_us.saturating_mul(ENTRIES_MAX.into()).div_ceil(ROUND_TIME_MAX_US);
    u32::try_from(weight).unwrap_or(u32::MAX).clamp(previous.div_ceil(4), ENTRIES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_has_fewer_entries_the_longer_they_take() {
        let entries = |each_us, before| ENTRIES_MAX / next_weight(each_us, before);
        assert_eq!([0, 100, 5_000, 50_000, u64::MAX].map(|each_us| entries(each_us, 1)), [256, 256, 9, 1, 1]);
        assert_eq!(entries(0, ENTRIES_MAX), 4);
    }
}
