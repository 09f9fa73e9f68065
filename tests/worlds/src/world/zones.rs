//! Machines that are created while a whole zone restarts. Owns the check that they reach that zone without an operator.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};

use super::{episode::Episode, healing::HEALING_TIME_MAX, hosts::Hosts, operator::Operator};
use crate::plan::Feature;

const NEWCOMERS: [&str; 2] = ["newcomer/a", "newcomer/b"];
/// The number of replicas that these have.
const REPLICAS: usize = 3;

fn zones_of(hosts: &Hosts, some: &[u8]) -> BTreeSet<Option<u8>> {
    some.iter().map(|host| hosts.zone(*host)).collect()
}

/// The hosts of the smallest zone without which the directory keeps its majority.
async fn dispensable_zone(hosts: &Hosts, operator: &Operator) -> Result<Vec<u8>> {
    let members = hosts.members();
    let directory_voters = operator.hosts_of("main").await?;
    let hosts_in = |zone| members.iter().copied().filter(|host| hosts.zone(*host) == zone).collect::<Vec<_>>();
    let is_minority = |zone: &Vec<u8>| {
        2 * zone.iter().filter(|host| directory_voters.contains(host)).count() < directory_voters.len()
    };
    let zones = zones_of(hosts, &members).into_iter().map(hosts_in);
    zones.filter(is_minority).min_by_key(Vec::len).context("one zone has all voters of the directory")
}

/// Restarts the hosts of a zone, and creates machines meanwhile. The episode's fault meets the moves that follow.
pub async fn play(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    let Episode { stage, hosts, .. } = episode;
    let restarting = dispensable_zone(hosts, operator).await?;
    restarting.iter().try_for_each(|host| hosts.take_out(*host))?;
    // The others notice that the hosts are down, but mostly not that they are lost.
    stage.pause(1_000..2_000).await;
    for name in NEWCOMERS {
        let create = async || {
            if !operator.groups().await?.contains_key(name) {
                operator.run(&format!("machine create {name} --module kv.wasm --replicas {REPLICAS}")).await?;
            }
            Ok(())
        };
        stage.until("no machine can be created without one zone", create).await?;
    }
    restarting.iter().try_for_each(|host| hosts.bring_back(*host))?;
    stage.pause(0..6_000).await;
    episode.during_fault(stage.pause(0..1_000)).await?;

    let wanted_zones = zones_of(hosts, &hosts.members()).len().min(REPLICAS);
    let ids = stage.until("a host is no member", async || operator.ids().await).await?;
    let are_spread = async || {
        let all_voters = operator.voters().await?;
        for name in NEWCOMERS {
            let voters = all_voters.get(name).with_context(|| format!("{name} has no voters"))?;
            let voting_hosts: Vec<u8> =
                hosts.members().into_iter().filter(|host| voters.contains(&ids[host])).collect();
            ensure!(zones_of(hosts, &voting_hosts).len() == wanted_zones, "{name} is on the hosts {voting_hosts:?}");
        }
        Ok(())
    };
    stage.within(HEALING_TIME_MAX, "a machine stays in too few zones", are_spread).await?;
    stage.occurs(Feature::ReachedZone);
    for name in NEWCOMERS {
        operator.until_gone(name, &format!("machine drop {name} --yes")).await?;
    }
    Ok(())
}
