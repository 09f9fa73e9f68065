//! The factor by which the time limits of a connection between hosts are longer than usual.
//!
//! Short limits notice a dead connection soon, and end an attempt to connect before TCP begins to wait for seconds
//! between its packets. But no connection survives them on a link whose round trip is longer. So the host that connects
//! multiplies all limits by the link's [`Slowness`], and tells that factor to the host that accepts.

use std::time::Duration;

/// The longest round trip for which the usual limits have a safe margin. The shortest of them is 900 ms.
const FAST_ROUND_TRIP_MAX: Duration = Duration::from_millis(600);
/// Precedes the factor in the `user-agent`, which is the only header that tonic adds to all calls of a connection.
const USER_AGENT_PREFIX: &str = "telegraft-slowness/";

/// The factor for the time limits of one link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slowness(u32);

impl Slowness {
    /// The usual limits.
    pub const NONE: Self = Self(1);
    /// The longest limits, which allow a round trip of 28 s. Raft's election timeout does not grow much further either.
    pub const MAX: Self = Self(32);

    /// The time limit on this link, given the one on a fast link.
    pub const fn scale(self, limit: Duration) -> Duration {
        limit.saturating_mul(self.0)
    }

    /// The factor that a link should have after this measurement. It falls only if half of the margin would remain
    /// unused, because each change needs new connections.
    pub fn adapted_to(self, round_trip: Duration) -> Self {
        self.clamp(Self::needed_for(round_trip), Self::needed_for(round_trip.saturating_mul(2)))
    }

    /// The smallest power of two whose limits have a safe margin for this round trip, up to [`Self::MAX`].
    fn needed_for(round_trip: Duration) -> Self {
        let mut slowness = Self::NONE;
        while slowness < Self::MAX && slowness.scale(FAST_ROUND_TRIP_MAX) < round_trip {
            slowness.0 *= 2;
        }
        slowness
    }

    /// The `user-agent` of a connection with this factor.
    pub fn user_agent(self) -> String {
        format!("{USER_AGENT_PREFIX}{}", self.0)
    }

    /// The factor that a `user-agent` names. The last one counts, because a relayed call begins with the text of its
    /// client. Older hosts name none.
    pub fn from_user_agent(user_agent: &str) -> Self {
        let factor = user_agent.rsplit(' ').find_map(|word| word.strip_prefix(USER_AGENT_PREFIX)?.parse().ok());
        factor.map_or(Self::NONE, Self).clamp(Self::NONE, Self::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_factor_follows_the_round_trip_but_not_its_small_changes() {
        let mut slowness = Slowness::NONE;
        for (round_trip_ms, factor) in [(600, 1), (601, 2), (500, 2), (4_000, 8), (2_000, 8), (90_000, 32), (1, 1)] {
            slowness = slowness.adapted_to(Duration::from_millis(round_trip_ms));
            assert_eq!(slowness, Slowness(factor), "after {round_trip_ms} ms");
        }
    }

    #[test]
    fn only_the_host_that_connects_decides_the_factor() {
        let relayed = format!("{} {} tonic/0.14", Slowness::MAX.user_agent(), Slowness(4).user_agent());
        assert_eq!(Slowness::from_user_agent(&relayed), Slowness(4));
        assert_eq!(Slowness::from_user_agent("tonic/0.14"), Slowness::NONE);
        assert_eq!(Slowness::from_user_agent("telegraft-slowness/0"), Slowness::NONE);
        assert_eq!(Slowness::from_user_agent("telegraft-slowness/999"), Slowness::MAX);
    }
}
