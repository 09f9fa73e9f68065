//! The task of a hub, which runs while the machine has subscribers. It has them report their progress, and ends their
//! subscriptions if this host no longer gets the machine's entries, so that they move to another one.

use std::{sync::Arc, time::Duration};

use telegraft_server_base::refusal::{Cause, Refusal, ended};
use telegraft_server_member::peers::liveness::Verdict;

use super::{hub::Hub, stored::Stored};

/// Interval of the checks.
const TICK: Duration = Duration::from_secs(1);
/// Number of ticks between two reports of a subscriber's progress. Each tick has its share of the subscribers.
const PROGRESS_TICKS: usize = 8;
/// Number of ticks without a leader, or without applying committed entries, after which subscriptions end. Longer than an
/// election takes.
const STUCK_TICKS_MAX: u32 = 5;

/// Runs until the hub is closed.
pub async fn run(hub: Arc<Hub>) {
    tokio::select! {
        why = hub.stored.group.status.until_halted() => hub.close(Refusal::halted(&why)),
        ended = tick(&hub) => if let Err(why) = ended {
            hub.close(why);
        }
    }
}

async fn tick(hub: &Hub) -> Result<(), Refusal> {
    let Stored { host, group, reader, reads, .. } = &*hub.stored;
    let name = host.machine_name(group.id);
    let (mut through, mut generation, mut stuck, mut turn) = (0, reader.generation(), 0, 0);
    loop {
        tokio::time::sleep(TICK).await;
        if hub.close_if_unused() {
            return Ok(());
        }
        reads.check_member()?;
        // Permissions are for names.
        if host.machine_name(group.id) != name {
            return Err(ended(Cause::Resume, "the machine was renamed, replaced or dropped"));
        }
        let has_moved = std::mem::replace(&mut through, hub.look_for_gap()) != through;
        let leader = group.leader();
        // Hosts hear from each other regularly, even if all their groups are quiescent.
        let is_led = if leader == host.id() { !group.is_cut_off(host) } else { host.verdict(leader) == Verdict::Up };
        let is_behind = group.positions.commit.get() > through;
        stuck = if has_moved || (is_led && !is_behind) { 0 } else { stuck + 1 };
        if stuck >= STUCK_TICKS_MAX {
            return Err(match is_led {
                true => ended(Cause::NotCaughtUp, "this host does not apply the machine's committed entries"),
                false => ended(Cause::NoLeader, "this host does not hear from a leader of the machine"),
            });
        }
        let is_other_module = std::mem::replace(&mut generation, reader.generation()) != generation;
        turn = (turn + 1) % PROGRESS_TICKS;
        hub.sweep(|id| is_other_module || id % PROGRESS_TICKS == turn);
    }
}
