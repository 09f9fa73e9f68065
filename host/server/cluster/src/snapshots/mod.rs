//! Snapshots of machines, and the logs and stored states that depend on them.
//!
//! | file | owns |
//! |---|---|
//! | `schedule`, `due` | the controller that takes snapshots; when one is due |
//! | `take` | how a snapshot is taken, and the log compacted behind it |
//! | `cleanup` | the controllers that free the space of old entries, old states and abandoned transfers |
//! | `scrubber`, `scrub` | the controller that checks stored states; how one machine is checked |
//! | `index_check` | how the indexes of a machine are compared with their tables; the controller that does it after a failed read |
//! | `send` | how the files of snapshots leave |
//! | `folder` | the threads on which a machine's snapshots are worked on |

mod cleanup;
mod due;
mod folder;
mod index_check;
mod schedule;
pub mod scrub;
mod scrubber;
pub mod send;
pub mod take;

use self::{
    cleanup::{AbandonedTransfers, LogCompaction, StateSweeper},
    index_check::SuspectChecks,
    schedule::SnapshotSchedule,
    scrubber::Scrubber,
    take::SnapshotTaker,
};
use crate::machines::Machines;

/// Starts the controllers of snapshots.
pub fn start_controllers(machines: &Machines) {
    let Machines { host, running, controllers, .. } = machines;
    let taker = SnapshotTaker::new(machines);
    controllers.start(SnapshotSchedule::new(taker.clone()));
    controllers.start(LogCompaction { taker });
    controllers.start(StateSweeper { running: running.clone() });
    controllers.start(AbandonedTransfers { host: host.clone(), running: running.clone() });
    controllers.start(Scrubber::new(host.clone(), running.clone()));
    controllers.start(SuspectChecks { running: running.clone(), damage: machines.shared.damage.clone() });
}
