//! The *crowd*: dozens of machines with a write now and then. Owns the checks that their groups fall asleep and are
//! compared, also after balancing, and that writes which share a stream to their leaders get their own answers.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use telegraft_client::Client;
use telegraft_proto::{
    kv::PutReply,
    v1::{GetActivity, monitor_client::MonitorClient},
};
use tokio::{task::spawn_local, time::sleep};

use super::{
    clients::{PUT, connect, is_final, put},
    episode::Episode,
    hosts::ADMIN_TOKEN,
    operator::{Operator, as_admin, channel, replicas_at},
};
use crate::plan::Feature;

const PREFIX: &str = "crowd/";

/// One machine, whose only key counts its writes.
struct Counter {
    name: String,
    /// The version in the newest answer.
    version: u64,
    /// Number of writes that were sent.
    sent: u64,
    /// The index of the newest acknowledged one.
    index: u64,
}

struct Crowd<'a> {
    episode: &'a Episode<'a>,
    counters: Vec<Counter>,
}

/// Creates the machines, writes to them during the fault, and drops them. Sometimes one host gets its share only in the
/// fault.
pub async fn play(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    let Episode { stage, hosts, cast, .. } = episode;
    let ids = operator.ids().await?;
    // Balancing avoids a host that has found damage.
    let late = (hosts.members().len() > 3 && !hosts.has_damage() && stage.one_in(2)).then(|| ids[&cast.subject]);
    if let Some(id) = late {
        operator.insist(&format!("cluster drain {id}")).await?;
    }
    let mut crowd = Crowd { episode, counters: Vec::new() };
    for number in 0..stage.pick(&[24, 24, 36]) {
        let name = format!("{PREFIX}{number}");
        operator.run(&format!("machine create {name} --module kv.wasm")).await?;
        crowd.counters.push(Counter { name, version: 0, sent: 0, index: 0 });
    }
    if let Some(id) = late {
        operator.insist(&format!("cluster resume {id}")).await?;
    }
    let balance = async {
        if late.is_some() {
            let _ = operator.at(cast.terminal, "cluster balance").await;
        }
    };
    episode.during_fault(async { tokio::join!(crowd.write_now_and_then(), balance).0 }).await??;
    operator.until_healthy().await?;
    if let Some(id) = late {
        operator.insist("cluster balance").await?;
        let voters = operator.settled_voters().await?;
        let has_share = voters.iter().any(|(name, voters)| name.starts_with(PREFIX) && voters.contains(&id));
        ensure!(has_share, "balancing has given host {id} none of the machines: {voters:?}");
        stage.occurs(Feature::Balanced);
    }
    crowd.write_to_all().await?;
    stage.until("idle machines are not compared, or stay awake", async || crowd.check_rest().await).await?;
    for Counter { name, .. } in &crowd.counters {
        operator.until_gone(name, &format!("machine drop {name} --yes")).await?;
    }
    Ok(())
}

impl Crowd<'_> {
    /// Writes to these machines at once, through one host. Returns those without an answer.
    async fn write(&mut self, numbers: Vec<usize>) -> Result<Vec<usize>> {
        let Episode { stage, hosts, .. } = self.episode;
        let client = connect(stage, &[stage.pick(&hosts.members())], ADMIN_TOKEN)?;
        let send = |client: Client| async move {
            client.write::<PutReply>(PUT, &put(0)).await.map(|reply| (reply.version, client.index()))
        };
        let mut writes = Vec::new();
        let mut unanswered = Vec::new();
        for number in numbers {
            writes.push((number, spawn_local(send(client.machine(&self.counters[number].name)))));
        }
        for (number, write) in writes {
            let Counter { name, version, sent, index } = &mut self.counters[number];
            *sent += 1;
            match write.await? {
                Ok((new, at)) => {
                    ensure!(
                        *version < new && new <= *sent,
                        "{name} has gone from version {version} to {new} with write {sent}"
                    );
                    (*version, *index) = (new, at);
                }
                Err(error) => {
                    stage.note(format_args!("a write to {name}: {error}"));
                    ensure!(!is_final(error.code), "a write to {name} has a final error: {error}");
                    unanswered.push(number);
                }
            }
        }
        Ok(unanswered)
    }

    /// Writes to a few machines at a time. So their versions differ, and the answer of another machine is noticed.
    async fn write_now_and_then(&mut self) -> Result<()> {
        let stage = self.episode.stage;
        for _ in 0..8 {
            let mut some = Vec::new();
            for counter in 0..self.counters.len() {
                if stage.one_in(4) {
                    some.push(counter);
                }
            }
            self.write(some).await?;
            stage.pause(0..800).await;
        }
        Ok(())
    }

    async fn write_to_all(&mut self) -> Result<()> {
        let mut left: Vec<usize> = (0..self.counters.len()).collect();
        for _ in 0..20 {
            sleep(Duration::from_secs(1)).await;
            left = self.write(left).await?;
            if left.is_empty() {
                break;
            }
        }
        ensure!(left.is_empty(), "these machines of the crowd take no write after the fault: {left:?}");
        Ok(())
    }

    /// Checks that each replica is verified up to its last write, and that those with open databases are quiescent.
    async fn check_rest(&self) -> Result<()> {
        let mut needed_no_entry = false;
        for host in self.episode.hosts.members() {
            for replica in replicas_at(host).await?.into_iter().filter(|one| one.machine.starts_with(PREFIX)) {
                let counter = self.counters.iter().find(|one| one.name == replica.machine).context("it is unknown")?;
                ensure!(replica.verified_index >= counter.index, "host {host} has {replica:?}");
                needed_no_entry |= replica.last_index == counter.index;
            }
            let mut monitor = MonitorClient::new(channel(host).await?);
            for one in monitor.activity(as_admin(GetActivity::default())?).await?.into_inner().machines {
                ensure!(one.quiescent || !one.name.starts_with(PREFIX), "{} is awake at host {host}", one.name);
            }
        }
        if needed_no_entry {
            self.episode.stage.occurs(Feature::AgreedWithoutEntries);
        }
        Ok(())
    }
}
