//! Finds the replicas that have halted for lack of disk space, and have enough now. `follow` starts them again.

use std::{io, path::Path, sync::Arc, time::Duration};

use telegraft_server_base::process::{beat, simulated::Simulated};
use tokio::task::spawn_blocking;

use super::{Machine, Machines};

/// Interval at which to look for such replicas.
const INTERVAL: Duration = Duration::from_secs(2);

/// The free space for a machine's folder, in bytes.
pub(super) fn free_bytes(folder: &Path) -> io::Result<u64> {
    Simulated::now().free_bytes.map_or_else(|| telegraft_ports::free_bytes(folder), Ok)
}

impl Machines {
    /// Waits until halted replicas have the space that they need, and returns their groups.
    pub(super) async fn until_room(self: Arc<Self>) -> Vec<u64> {
        // A replica that is also damaged must not begin again with its data.
        let need = |machine: &Arc<Machine>| {
            Some((machine.reader.needed_bytes().filter(|_| !machine.group.status.has_ended())?, machine.group.id))
        };
        loop {
            beat::wait(self.scan_interval(INTERVAL)).await;
            let needs: Vec<_> = self.all().iter().filter_map(need).collect();
            let machines = self.clone();
            if !needs.is_empty()
                && let Ok(groups) = spawn_blocking(move || machines.fitting(needs)).await
                && !groups.is_empty()
            {
                return groups;
            }
        }
    }

    /// The groups whose needs fit on the disk together, beginning with the smallest.
    fn fitting(&self, mut needs: Vec<(u64, u64)>) -> Vec<u64> {
        needs.sort_unstable();
        let mut total = 0_u64;
        let fitting = needs.into_iter().take_while(|(bytes, group)| {
            total = total.saturating_add(*bytes);
            free_bytes(&self.machine_folder(*group)).is_ok_and(|free| free >= total)
        });
        fitting.map(|(_, group)| group).collect()
    }
}
