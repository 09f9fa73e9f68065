//! Elections on slow disks. A vote must be synced before it counts, so slow syncs can outlast every election. Owns the
//! check that a majority still finds a leader, and takes writes at the pace of its disks.

use std::time::Duration;

use anyhow::{Context as _, Result};
use telegraft_proto::v1::Role;

use super::{
    episode::Episode,
    idlers::{IDLERS, Idlers, Patience, new_mark, write_main},
    operator::{Operator, replicas_at},
};
use crate::plan::Feature;

/// The times of a sync from which an episode draws. The long ones are rare, because they make it long.
const SYNC_TIMES_MS: [u64; 7] = [200, 200, 500, 500, 500, 1_000, 2_000];
/// A host needs dozens of syncs to start. With longer ones, nothing is asked of it after the episode's fault.
const RESTART_SYNC_TIME_MAX: Duration = Duration::from_millis(500);

struct Election<'a> {
    episode: &'a Episode<'a>,
    idlers: &'a Idlers,
    machine: &'static str,
    patience: Patience,
}

/// Slows one disk or all, and kills a leader. The episode's fault follows while both of these last.
pub async fn play(episode: &Episode<'_>, operator: &Operator, idlers: &Idlers) -> Result<()> {
    let Episode { stage, hosts, .. } = episode;
    idlers.create(episode, operator).await?;
    let sync_time = Duration::from_millis(stage.pick(&SYNC_TIMES_MS));
    let election =
        Election { episode, idlers, machine: stage.pick(&IDLERS), patience: Patience::with_sync_time(sync_time) };

    let mut followers = operator.hosts_of(election.machine).await?;
    let first_leader = election.leader().await?;
    followers.retain(|host| *host != first_leader);
    let slow_hosts = if stage.one_in(2) { hosts.members() } else { vec![stage.pick(&followers)] };
    hosts.slow_disks(&slow_hosts, sync_time)?;
    // Without these writes, the election is the first work of the slow disks.
    if stage.one_in(2) {
        election.write().await.context("slow disks stop the writes")?;
    }
    stage.pause(0..2_000).await;

    let leader = election.leader().await?;
    hosts.take_out(leader)?;
    let killed_at = stage.now();
    election.write().await.context("no leader emerges on slow disks")?;
    stage.note(format_args!("the writes go on {:.1?} after the leader's death", stage.now() - killed_at));
    stage.occurs(Feature::ElectedSlowly);
    let status_fails = async || operator.sees_trouble(stage.pick(&hosts.members())).await;
    stage.within(election.patience.recovery, "`status` does not report a fault", status_fails).await?;

    episode.during_fault(stage.pause(0..1_000)).await?;
    if sync_time <= RESTART_SYNC_TIME_MAX {
        election.write().await.context("slow disks stop the writes after a further fault")?;
    }
    hosts.slow_disks(&slow_hosts, Duration::ZERO)?;
    hosts.bring_back(leader)?;
    idlers.check(episode).await
}

impl Election<'_> {
    /// Writes to the machine, and to `main`, whose voters are those of the directory.
    async fn write(&self) -> Result<()> {
        let Episode { stage, hosts, .. } = self.episode;
        let members = hosts.members();
        let mark = new_mark(stage);
        tokio::try_join!(
            self.idlers.write(stage, &members, self.machine, &mark, self.patience),
            write_main(stage, &members, self.patience)
        )?;
        Ok(())
    }

    /// The host that leads the machine.
    async fn leader(&self) -> Result<u8> {
        let Episode { stage, hosts, .. } = self.episode;
        let find_leader = async || {
            let mut leader = None;
            for host in hosts.members() {
                let replicas = replicas_at(host).await.unwrap_or_default();
                if replicas.iter().any(|replica| replica.machine == self.machine && replica.role() == Role::Leader) {
                    leader = Some(host);
                }
            }
            leader.with_context(|| format!("no host leads {}", self.machine))
        };
        stage.within(self.patience.recovery, "a machine with all its voters has no leader", find_leader).await
    }
}
