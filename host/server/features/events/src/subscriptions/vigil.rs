//! Notices that this host can no longer keep the clients of a machine current, so that they move to another one.

use std::time::Duration;

use telegraft_raft::Index;
use telegraft_server_base::refusal::{Cause, Refusal, ended};
use telegraft_server_member::peers::liveness::Verdict;

use super::stored::Stored;

/// Interval of the checks.
pub const TICK: Duration = Duration::from_secs(1);
/// Number of ticks without a leader, or without applying committed entries, after which subscriptions end. Longer than an
/// election takes.
const STUCK_TICKS_MAX: u32 = 5;

/// What the checks of one machine have seen.
pub struct Vigil<'s> {
    stored: &'s Stored,
    name: String,
    through: Index,
    stuck: u32,
}

impl<'s> Vigil<'s> {
    pub fn new(stored: &'s Stored) -> Self {
        Self { stored, name: stored.host.machine_name(stored.group.id), through: 0, stuck: 0 }
    }

    /// Call it at each [`TICK`], with the newest entry that clients can learn of. Returns the refusal that ends their streams.
    pub fn check(&mut self, through: Index) -> Result<(), Refusal> {
        let Stored { host, group, reads, .. } = self.stored;
        reads.check_member()?;
        // Permissions are for names.
        if host.machine_name(group.id) != self.name {
            return Err(ended(Cause::Resume, "the machine was renamed, replaced or dropped"));
        }
        let has_moved = std::mem::replace(&mut self.through, through) != through;
        let leader = group.leader();
        // Hosts hear from each other regularly, even if all their groups are quiescent.
        let is_led = if leader == host.id() { !group.is_cut_off(host) } else { host.verdict(leader) == Verdict::Up };
        let is_behind = group.positions.commit.get() > through;
        self.stuck = if has_moved || (is_led && !is_behind) { 0 } else { self.stuck + 1 };
        match is_led {
            _ if self.stuck < STUCK_TICKS_MAX => Ok(()),
            true => Err(ended(Cause::NotCaughtUp, "this host does not apply the machine's committed entries")),
            false => Err(ended(Cause::NoLeader, "this host does not hear from a leader of the machine")),
        }
    }
}
