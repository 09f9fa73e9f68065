//! Begins and ends faults.

use std::{thread, time::Duration};

use anyhow::{Result, bail};
use fastrand::Rng;
use nix::sys::signal::Signal;
use telegraft_disk::{Call, Failpoint, Failure, FileKind, Loss};
use telegraft_tests::cluster::Cluster;

use crate::plan::Fault;

/// How often a host is killed while it starts.
const KILLS_AT_START: u64 = 3;
/// Conditions of a host whose disk is full.
const FULL_DISK: &str = "free_bytes = 1000000";
/// Seconds by which a wrong clock is ahead: less than `telegraft status` reports later.
const WRONG_CLOCK_S: i64 = 30;
/// How long the logs' syncs are ignored. Clients must write meanwhile, but hosts should make no database durable: a
/// host whose database is ahead of its log refuses to start.
const SYNCS_IGNORED: Duration = Duration::from_millis(150);

/// A fault that has begun.
pub struct Struck {
    fault: Fault,
    /// The hosts that it affects. Operations must leave their processes alone.
    pub hosts: Vec<u64>,
}

impl Struck {
    /// Begins a fault. `order` has all hosts, the leader first.
    ///
    /// # Errors
    ///
    /// If a host is not running.
    pub fn begin(cluster: &mut Cluster, fault: Fault, order: &[u64], rng: &mut Rng) -> Result<Self> {
        let majority = order.len() / 2 + 1;
        let hosts = match fault {
            Fault::KillFollower | Fault::KillStarting => &order[1..2],
            Fault::KillMajority | Fault::PauseMajority | Fault::FullDisks => &order[..majority],
            Fault::KillAll | Fault::PowerOffAll | Fault::IgnoreLogSyncs => order,
            Fault::Split => &order[..majority - 1],
            _ => &order[..1],
        };
        if fault == Fault::IgnoreLogSyncs {
            let ignored = Failpoint { file: FileKind::LogWal, call: Call::Sync, failure: Failure::Ignored };
            for id in hosts {
                cluster.host(*id)?.disk()?.set(ignored, 0)?;
            }
            thread::sleep(SYNCS_IGNORED);
        }
        if matches!(fault, Fault::PowerOffAll | Fault::IgnoreLogSyncs) {
            // No host may complete a sync while this waits for the end of another one.
            hosts.iter().try_for_each(|id| cluster.host(*id)?.signal(Signal::SIGKILL))?;
        }
        let losses = [Loss::All, Loss::Part, Loss::Sectors];
        let loss = if fault == Fault::IgnoreLogSyncs { Loss::All } else { losses[rng.usize(..losses.len())] };
        for id in hosts {
            match fault {
                Fault::PowerOffLeader | Fault::PowerOffAll | Fault::IgnoreLogSyncs => {
                    cluster.kill(*id)?;
                    let disk = cluster.host(*id)?.disk()?;
                    disk.repair()?;
                    disk.lose_power(loss, &mut rng.fork())?;
                }
                Fault::KillLeader
                | Fault::KillFollower
                | Fault::KillMajority
                | Fault::KillAll
                | Fault::KillStarting => cluster.kill(*id)?,
                Fault::PauseLeader | Fault::PauseMajority => cluster.host_mut(*id)?.pause()?,
                Fault::FullDisks => cluster.host(*id)?.simulate(FULL_DISK)?,
                Fault::WrongClock => cluster.host(*id)?.set_clock(WRONG_CLOCK_S)?,
                Fault::IsolateLeader | Fault::Split | Fault::CutPair | Fault::MuteLeader | Fault::DeafenLeader => {}
            }
        }
        let others = if fault == Fault::CutPair { &order[1..2] } else { &order[hosts.len()..] };
        let out = hosts.iter().flat_map(|from| others.iter().map(move |to| (*from, *to)));
        let (is_out_cut, is_in_cut) = match fault {
            Fault::IsolateLeader | Fault::Split | Fault::CutPair => (true, true),
            Fault::MuteLeader => (true, false),
            Fault::DeafenLeader => (false, true),
            _ => (false, false),
        };
        if is_out_cut {
            cluster.cut(out.clone())?;
        }
        if is_in_cut {
            cluster.cut(out.map(|(from, to)| (to, from)))?;
        }
        Ok(Self { fault, hosts: hosts.to_vec() })
    }

    /// Ends the fault, and all cuts. Hosts that were killed are started; they may take a moment to answer.
    ///
    /// # Errors
    ///
    /// If a host has ended by itself meanwhile.
    pub fn end(self, cluster: &mut Cluster) -> Result<()> {
        cluster.heal()?;
        for (position, id) in (0..).zip(self.hosts) {
            let host = cluster.host_mut(id)?;
            match self.fault {
                Fault::KillLeader
                | Fault::KillFollower
                | Fault::KillMajority
                | Fault::KillAll
                | Fault::PowerOffLeader
                | Fault::PowerOffAll
                | Fault::IgnoreLogSyncs => host.start()?,
                Fault::KillStarting => {
                    for count in 0..KILLS_AT_START {
                        host.start()?;
                        // Later each time: while it opens its log, rebuilds its state, or catches up.
                        thread::sleep(Duration::from_millis(40 + 90 * count + 17 * position));
                        if let Some(status) = host.ended() {
                            bail!("host {id} has ended while it started ({status}):\n{}", host.tail(10));
                        }
                        host.kill()?;
                    }
                    host.start()?;
                }
                Fault::PauseLeader | Fault::PauseMajority => host.resume()?,
                Fault::FullDisks => host.simulate("")?,
                Fault::WrongClock => host.set_clock(0)?,
                Fault::IsolateLeader | Fault::Split | Fault::CutPair | Fault::MuteLeader | Fault::DeafenLeader => {}
            }
        }
        Ok(())
    }
}
