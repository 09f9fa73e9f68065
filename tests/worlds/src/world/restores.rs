//! Restores and drops of the [shops](super::shops), and restores of records, in a cluster that keeps running.

use anyhow::{Result, ensure};
use serde_json::Value;
use telegraft_proto::teller::Done;

use super::{
    operator::{Operator, objects},
    outside::URL,
    shops::{CHARGE, Expected, Pace, SHOPS},
    stage::Stage,
    trade::{CLUSTER_FILE, Trade},
};
use crate::plan::Feature;

/// A machine of the shops' prefix with one replica, so that a fault can stop a restore in the middle.
const SOLO: &str = "shop/solo";
/// A copy to look at, which no advice may release.
const COPY: &str = "shop/copy";

impl Trade<'_> {
    /// Replaces all shops by their backups, while their clients write.
    pub async fn restore_shops(&self) -> Result<()> {
        let Self { episode, operator, shops, outside } = self;
        let stage = self.episode.stage;
        let mut extras = Vec::new();
        if stage.one_in(2) {
            operator.run(&format!("machine create {SOLO} --module kv.wasm --replicas 1")).await?;
            extras.push(SOLO);
        }
        let earlier = self.backups_of_shops();
        let place = self.save(" --machine shop/*").await?;
        if place == CLUSTER_FILE && stage.one_in(2) {
            operator.run(&format!("restore {place} --machine {} --into {COPY}", SHOPS[0])).await?;
            outside.copied_machines.borrow_mut().insert(COPY);
            let client = shops.client(COPY)?;
            stage
                .until("a copy takes no write", async || {
                    Ok(client.write::<Done>(CHARGE, &outside.charge(COPY)).await?)
                })
                .await?;
            extras.push(COPY);
        }
        let before = operator.groups().await?;
        let line = format!("restore {place} --all --machine shop/* --replace --yes");
        let restore = async {
            let first = operator.attempt(episode.cast.terminal, &line).await;
            shops.set_pace(Pace::Calm);
            first
        };
        let later = self.backups_of_shops();
        let first = episode.during_fault(restore).await??;
        let is_done = first.is_done;

        let mut replaced = operator.groups().await?;
        replaced.retain(|name, group| {
            !name.ends_with(".restored") && before.get(name).is_some_and(|earlier| earlier != group)
        });
        let restored = operator.follow(episode.cast.terminal, first).await;
        let after = operator.groups().await?;
        let again: Vec<_> = replaced.iter().filter(|(name, group)| after.get(*name) != Some(group)).collect();
        ensure!(
            again.is_empty(),
            "the advice has dropped the writes of machines that were restored already: {again:?}"
        );
        let restored = restored?;
        ensure!(after.keys().eq(before.keys()), "a restore has changed the machines {before:?} to {after:?}");
        stage.occurs(if place == CLUSTER_FILE { Feature::RestoredFile } else { Feature::RestoredArchive });
        // A shop that is still to be replaced keeps writing backups, and those that lead to the others' moment may be
        // gone. The newest one from before `save` is sure to lead there, or else the shop's first.
        let left = self.backups_of_shops();
        let is_outlived = |one: &Value| {
            let is_result = one["kind"].as_str().is_some_and(|kind| kind.ends_with("not-given"));
            let ahead = one[if is_result { "sender" } else { "receiver" }].as_str().and_then(|shop| before.get(shop));
            let is_its = |file: &&String| ahead.is_some_and(|group| file.contains(&format!(".{group}-")));
            let sure = earlier.iter().filter(is_its).max().or_else(|| later.iter().filter(is_its).min());
            !is_done && !replaced.is_empty() && sure.is_some_and(|file| !left.contains(file))
        };
        let disagreements: Vec<_> = objects(&restored["disagreements"]).collect();
        if !disagreements.is_empty() && disagreements.into_iter().all(is_outlived) {
            stage.occurs(Feature::NamedDisagreement);
            outside.is_all_held.set(false);
            operator.release(&restored).await?;
            shops.check(Expected::Anything).await?;
        } else {
            self.release(&restored).await?;
            shops.check(Expected::Exact).await?;
        }
        for name in extras {
            operator.insist(&format!("machine drop {name} --yes")).await?;
        }
        Ok(())
    }

    /// The files of the shops' scheduled backups. Each name has the time, and then the group.
    fn backups_of_shops(&self) -> Vec<String> {
        let Some(backups) = &self.episode.hosts.backups else { return Vec::new() };
        SHOPS.into_iter().flat_map(|shop| backups.files_of(shop)).collect()
    }

    /// Releases what a restore of all shops has printed. It must have found a moment for them.
    pub async fn release(&self, restored: &Value) -> Result<()> {
        let disagreements: Vec<_> = objects(&restored["disagreements"]).collect();
        ensure!(disagreements.is_empty(), "a backup of all shops has no moment that fits them: {disagreements:?}");
        self.outside.is_all_held.set(false);
        self.operator.release(restored).await
    }

    /// Replaces one shop by its backup. The money must be right, unless the command has warned.
    pub async fn restore_shop(&self) -> Result<()> {
        let Self { episode, operator, shops, .. } = self;
        let stage = self.episode.stage;
        let shop = stage.pick(&SHOPS);
        let line = format!("backup shop.tar --machine {shop}");
        if stage.one_in(3) {
            shops.check(Expected::Exact).await?;
            operator.insist(&line).await?;
        } else {
            shops.in_a_rush(operator.insist(&line), Pace::Closed).await?;
            shops.check(Expected::Exact).await?;
        }
        let said = operator.replace(episode, shop, &format!("restore shop.tar --into {shop} --replace --yes")).await?;
        operator.insist(&format!("machine calls release --machine {shop}")).await?;
        if !said.lines().any(|line| line.starts_with("warning:") && line.contains("machines")) {
            return shops.check(Expected::SomeInDoubt).await;
        }
        stage.occurs(Feature::NamedDisagreement);
        shops.check(Expected::Anything).await
    }

    /// Drops a shop while calls to it and from it are on their way. Those of the others must end.
    pub async fn drop_shop(&self) -> Result<()> {
        let Self { episode, operator, shops, .. } = self;
        let shop = episode.stage.pick(&SHOPS);
        let line = format!("machine drop {shop} --yes");
        let _ = episode.during_fault(shops.in_a_rush(operator.at(episode.cast.terminal, &line), Pace::Calm)).await?;
        operator.until_gone(shop, &line).await?;
        shops.settle(&SHOPS.into_iter().filter(|other| *other != shop).collect::<Vec<_>>()).await?;
        shops.create_missing().await?;
        shops.check(Expected::Anything).await
    }
}

/// A token, a grant and a destination that are in a backup, and that the operator takes back afterward.
pub struct Permissions(String);

impl Permissions {
    pub async fn give(stage: &Stage, operator: &Operator) -> Result<Self> {
        let name = format!("leaked-{}", stage.now().as_millis());
        operator.run(&format!("token create {name} --role write")).await?;
        operator.run(&format!("grant set {name} --role admin")).await?;
        operator.run(&format!("destination allow {URL} --machine {name}/*")).await?;
        // Scheduled backups get the cluster's records about a second after a change.
        stage.pause(2_000..2_001).await;
        Ok(Self(name))
    }

    pub async fn take_back(&self, operator: &Operator) -> Result<()> {
        let name = &self.0;
        operator.run(&format!("token revoke {name}")).await?;
        operator.run(&format!("grant remove {name}")).await?;
        operator.run(&format!("destination remove {URL} --machine {name}/*")).await.map(drop)
    }

    /// Fails if the cluster has any of them.
    pub async fn check(&self, stage: &Stage, operator: &Operator) -> Result<()> {
        // All hosts learn of the restore.
        stage.pause(500..501).await;
        for kind in ["token", "grant", "destination"] {
            let listed = operator.insist(&format!("{kind} list")).await?.to_string();
            ensure!(!listed.contains(&self.0), "a restore has brought back a {kind} that was removed: {listed}");
        }
        stage.occurs(Feature::KeptRevocation);
        Ok(())
    }
}

impl Trade<'_> {
    /// Restores the records of a backup from before some were taken back.
    pub async fn restore_records(&self) -> Result<()> {
        let Self { episode, operator, .. } = self;
        let stage = self.episode.stage;
        let permissions = Permissions::give(stage, operator).await?;
        operator.insist(&format!("backup {CLUSTER_FILE}")).await?;
        permissions.take_back(operator).await?;
        let line = format!("restore {CLUSTER_FILE} --records{}", stage.pick(&["", " --replace --yes"]));
        let first = episode.during_fault(operator.attempt(episode.cast.terminal, &line)).await??;
        operator.follow(episode.cast.terminal, first).await?;
        operator.until_healthy().await?;
        permissions.check(stage, operator).await
    }
}
