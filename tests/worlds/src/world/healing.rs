//! The operations in which the cluster moves replicas by itself. Each fault meets the moves, which must end when it is
//! over.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use telegraft_proto::v1::Role;
use tokio::time::sleep;

use super::{
    breakage::{Breakage, Victim},
    episode::Episode,
    hosts::{HEAL_AFTER, data},
    idlers::{IDLERS, Idlers, RECOVERY},
    operations::Operations,
    operator::{Operator, Voters, replicas_at},
};
use crate::plan::Feature;

/// The cluster waits longer after a fault that has hidden many hosts, and moves at a bounded rate.
pub const HEALING_TIME_MAX: Duration = Duration::from_secs(90);

pub struct Healing<'a> {
    episode: &'a Episode<'a>,
    operator: &'a Operator,
    idlers: &'a Idlers,
    /// The voters before the episode.
    before: Voters,
}

/// The number of voters that so many hosts can give a machine. An even number survives no more losses than one less.
fn possible(wanted: usize, hosts: usize) -> usize {
    (wanted.min(hosts) - 1) | 1
}

/// Number of a host's votes in the machines that not all hosts store.
fn share(voters: &Voters, id: u64) -> usize {
    voters.iter().filter(|(name, voters)| *name != "main" && voters.contains(&id)).count()
}

impl<'a> Healing<'a> {
    pub async fn prepare(episode: &'a Episode<'a>, operator: &'a Operator, idlers: &'a Idlers) -> Result<Self> {
        idlers.create(episode, operator).await?;
        Ok(Self { episode, operator, idlers, before: operator.settled_voters().await? })
    }

    /// Hosts die for good, one after another, and nobody acts. Only after all checks do new hosts take their places.
    pub async fn abandon(&self, operations: &Operations) -> Result<()> {
        let Episode { stage, hosts, .. } = self.episode;
        let ids = self.operator.ids().await?;
        let deaths = hosts.members().len().saturating_sub(3).clamp(1, 3);
        let with_fault = stage.draw(|rng| rng.usize(..deaths));
        let mut dead = Vec::new();
        for death in 0..deaths {
            let host = stage.pick(&hosts.members());
            hosts.take_out(host)?;
            dead.push(host);
            self.idlers.write_all(self.episode).await?;
            if death == with_fault {
                self.disturb().await?;
            }
            self.until_redundant(&dead.iter().map(|host| ids[host]).collect::<Vec<_>>()).await?;
            self.operator.sees_trouble(stage.pick(&hosts.members())).await?;
        }
        self.idlers.check(self.episode).await?;
        if deaths > 1 {
            stage.occurs(Feature::SurvivedDeaths);
        }
        for host in dead {
            hosts.wipe(host)?;
            hosts.run(host)?;
            operations.retire(host, ids[&host], "replace").await?;
            hosts.members.borrow_mut().push(host);
        }
        Ok(())
    }

    /// A host is away until its replicas are elsewhere, and returns with its disk. A pause must keep them where they
    /// are.
    pub async fn return_host(&self, is_paused: bool) -> Result<()> {
        let Episode { stage, hosts, cast, .. } = self.episode;
        let operator = self.operator;
        let id = operator.ids().await?[&cast.subject];
        if is_paused {
            operator.insist("cluster healing pause").await?;
        }
        let before = operator.settled_voters().await?;
        let is_disturbed_away = is_paused || stage.one_in(2);
        hosts.take_out(cast.subject)?;
        if is_disturbed_away {
            self.disturb().await?;
        }
        if is_paused {
            sleep(HEAL_AFTER * 2).await;
            let after = operator.settled_voters().await?;
            ensure!(after == before, "replicas have moved during a pause, from {before:?} to {after:?}");
            operator.insist("cluster healing resume").await?;
        }
        self.until_redundant(&[id]).await?;
        self.idlers.write_all(self.episode).await?;
        hosts.bring_back(cast.subject)?;
        if !is_disturbed_away {
            self.disturb().await?;
        }
        // With a single vote, the others may be balanced without it.
        if share(&before, id) > 1 {
            self.until("a host that has returned gets no replicas", |voters| share(voters, id) > 0).await?;
            stage.occurs(Feature::RegainedShare);
        }
        self.until_redundant(&[]).await?;
        self.idlers.check(self.episode).await
    }

    /// A host starts with a log that is damaged or missing. It must become a new member by itself.
    pub async fn damage_log(&self) -> Result<()> {
        let Episode { stage, hosts, cast, .. } = self.episode;
        let operator = self.operator;
        let host = cast.subject;
        let log = data(cast.subject).join("log");
        let id = operator.ids().await?[&host];
        hosts.kill(host)?;
        hosts.expect_damage(host)?;
        if stage.one_in(3) {
            fs::remove_dir_all(log)?;
        } else {
            let manifest = log.join(fs::read_to_string(log.join("CURRENT"))?.trim_end());
            let mut bytes = fs::read(&manifest)?;
            // Within its first record.
            bytes[10] ^= 1;
            fs::write(manifest, bytes)?;
        }
        self.episode.during_fault(async { hosts.run(host) }).await??;
        let is_new = async || {
            ensure!(operator.ids().await?[&host] != id, "it is still host {id}");
            Ok(())
        };
        stage.within(HEALING_TIME_MAX, "a host with a damaged log does not join again", is_new).await?;
        self.until_redundant(&[id]).await?;
        // Otherwise it would need an operator the next time.
        fs::remove_dir_all(data(host).join(format!("replaced-{id}")))?;
        self.idlers.write_all(self.episode).await?;
        self.idlers.check(self.episode).await
    }

    /// Gives one idler or all of them another number of replicas, and then three again. May restore one in between.
    pub async fn change_replicas(&self) -> Result<()> {
        let Episode { stage, hosts, cast, .. } = self.episode;
        let operator = self.operator;
        let (pattern, names) = stage.pick(&[(IDLERS[0], &IDLERS[..1]), ("idle/*", &IDLERS[..])]);
        let other = stage.pick(&[1, 5]);
        let with_fault = stage.pick(&[other, 3]);
        for replicas in [other, 3] {
            let line = format!("machine replicas {replicas} --machine {pattern}");
            if replicas != with_fault || self.episode.during_fault(operator.at(cast.terminal, &line)).await?.is_err() {
                operator.insist(&line).await?;
            }
            let wanted = possible(replicas, hosts.members().len());
            let has_all = |voters: &Voters| names.iter().all(|name| voters.get(*name).map(Vec::len) == Some(wanted));
            self.until("a machine does not get its number of replicas", has_all).await?;
            self.idlers.write_all(self.episode).await?;
            self.idlers.check(self.episode).await?;
            if replicas == other && stage.one_in(3) {
                operator.insist(&format!("backup idler.tar --machine {}", IDLERS[0])).await?;
                operator.insist(&format!("restore idler.tar --into {} --replace --yes", IDLERS[0])).await?;
                operator.insist(&format!("machine calls release --machine {}", IDLERS[0])).await?;
            }
        }
        Ok(())
    }

    /// A host runs short of space. It must shed replicas, if there are three other hosts.
    pub async fn fill(&self) -> Result<()> {
        let Episode { stage, hosts, cast, .. } = self.episode;
        let operator = self.operator;
        let id = operator.ids().await?[&cast.subject];
        hosts.set_filling(cast.subject, true)?;
        self.disturb().await?;
        let has_idler = IDLERS.iter().any(|name| self.before[*name].contains(&id));
        // A replica may have to stay in its zone.
        if has_idler && hosts.members().len() > 3 && hosts.zone(cast.subject).is_none() {
            self.until("a filling host sheds no replica", |voters| share(voters, id) < share(&self.before, id)).await?;
            stage.occurs(Feature::ShedReplica);
        }
        self.idlers.write_all(self.episode).await?;
        hosts.set_filling(cast.subject, false)?;
        self.until_redundant(&[]).await?;
        self.idlers.check(self.episode).await
    }

    /// A replica is broken, and nobody acts. If a host is free, the machine must get another, and then survive a death.
    pub async fn replace_broken(&self, breakage: Breakage) -> Result<()> {
        let Episode { stage, hosts, .. } = self.episode;
        let machine = stage.pick(&IDLERS);
        let victim = Victim::draw(self.operator, machine).await?;
        let replicas = self.before[machine].len();
        let has_free_host = hosts.members().len() > replicas;
        let checks = async {
            let is_reported = async || match self.working_hosts(machine).await {
                // The cluster may be done before `status` is asked.
                Ok(working) if working.len() == replicas => Ok(()),
                _ => self.operator.sees_trouble(stage.pick(&hosts.members())).await,
            };
            stage.pause(1_000..2_000).await;
            stage.within(RECOVERY, "`status` does not report a fault", is_reported).await?;
            self.idlers.write_all(self.episode).await?;
            self.disturb().await?;
            if !has_free_host {
                return self.idlers.write_all(self.episode).await;
            }
            let is_replaced = async || {
                let working = self.working_hosts(machine).await?;
                ensure!(working.len() == replicas, "{machine} works only on the hosts {working:?}");
                Ok(working)
            };
            let working = stage.within(HEALING_TIME_MAX, "a broken replica is not replaced", is_replaced).await?;
            if breakage == Breakage::CrashLoop {
                self.until_redundant(&[victim.host_id]).await?;
            }
            stage.occurs(Feature::ReplacedBrokenReplica);
            let dead = stage.pick(&working);
            hosts.take_out(dead)?;
            self.idlers.write_all(self.episode).await?;
            self.idlers.check(self.episode).await?;
            hosts.bring_back(dead)
        };
        victim.while_broken(self.episode, breakage, checks).await?;
        self.idlers.check(self.episode).await
    }

    /// The members whose replicas of a machine run and vote, and know of no further change of its voters.
    async fn working_hosts(&self, machine: &str) -> Result<Vec<u8>> {
        let mut working = Vec::new();
        for host in self.episode.hosts.members() {
            for mut replica in replicas_at(host).await?.into_iter().filter(|replica| replica.machine == machine) {
                replica.voters.sort_unstable();
                let runs = replica.halted.is_empty() && matches!(replica.role(), Role::Leader | Role::Follower);
                if runs && replica.voters == replica.wanted_voters {
                    working.push(host);
                }
            }
        }
        Ok(working)
    }

    /// Plays the fault at about the time at which the cluster acts.
    async fn disturb(&self) -> Result<()> {
        let stage = self.episode.stage;
        sleep(HEAL_AFTER.mul_f64(stage.draw(|rng| 0.5 + rng.f64()))).await;
        self.episode.during_fault(stage.pause(0..1_000)).await
    }

    /// Waits until each machine has as many living voters as before, as far as there are hosts.
    async fn until_redundant(&self, dead: &[u64]) -> Result<()> {
        let hosts = self.episode.hosts.members().len();
        let is_redundant = |voters: &Voters| {
            self.before.iter().all(|(name, before)| {
                let living = voters.get(name).into_iter().flatten().filter(|id| !dead.contains(id));
                living.count() >= possible(before.len(), hosts)
            })
        };
        self.until("the redundancy does not return", is_redundant).await
    }

    async fn until(&self, otherwise: &str, is_right: impl Fn(&Voters) -> bool) -> Result<()> {
        let attempt = async || {
            let voters = self.operator.voters().await?;
            ensure!(is_right(&voters), "the voters were {:?}, and are {voters:?}", self.before);
            Ok(())
        };
        self.episode.stage.within(HEALING_TIME_MAX, otherwise, attempt).await
    }
}
