//! The operations on the [cabinet]'s files. Owns which objects must stay and which must go, when machines are
//! restored, copied and dropped.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::sleep;

use super::{
    cabinet::{self, Drawer, Ids, KEEP, stored},
    episode::Episode,
    hosts::SKEW,
    operator::{Operator, objects},
    outside::Outside,
};
use crate::plan::Feature;

/// The time of the two rounds that remove an object.
const ROUNDS: Duration = Duration::from_secs(4);

pub struct Attachments<'a> {
    episode: &'a Episode<'a>,
    operator: &'a Operator,
    original: Drawer<'a>,
    /// Two files that it has at the beginning.
    first: [String; 2],
    /// The objects of earlier episodes.
    earlier: Ids,
}

impl<'a> Attachments<'a> {
    /// Creates a machine with a new name.
    pub async fn prepare(episode: &'a Episode<'a>, operator: &'a Operator) -> Result<Self> {
        let stage = episode.stage;
        let earlier = stored()?;
        cabinet::deploy(operator).await?;
        let name = format!("cabinet/{}", stage.now().as_secs());
        operator.run(&format!("machine create {name}")).await?;
        let original = Drawer { stage, hosts: episode.hosts.members(), name };
        let first = [original.add().await?, original.add().await?];
        Ok(Self { episode, operator, original, first, earlier })
    }

    /// Uploads, attaches and deletes during the fault. Only the attached files may stay, and those of scheduled
    /// backups.
    pub async fn attach(&self) -> Result<()> {
        let Self { episode, original, first: [kept, deleted], .. } = self;
        let stage = self.episode.stage;
        let (_, index) = original.list().await?;
        let half = original.upload_half().await?;
        let mut due = vec![kept.clone()];
        let mut spared = stored()?;
        let work = async {
            let _ = original.try_delete(deleted).await;
            // The last write meets the end of its upload's time.
            let late = KEEP.as_secs() * 1_000;
            for pause in [None, Some(0..1), Some(0..500), Some(late - 500..late + 500)] {
                let (Ok(id), Some(pause)) = (original.upload().await, pause) else { continue };
                stage.pause(pause).await;
                if original.attach(&id).await.is_ok() {
                    due.push(id);
                }
            }
        };
        episode.during_fault(work).await?;
        drop(half);
        original.delete(deleted).await?;
        spared.retain(|id| self.earlier.contains(id) || (id == deleted && episode.hosts.backups().is_some()));
        let is_tidy = async || {
            let (papers, _) = original.list().await?;
            let mut left = stored()?;
            left.retain(|id| !spared.contains(id) && papers.iter().all(|paper| paper["id"] != *id));
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        };
        stage.until("files that nothing attaches are not removed", is_tidy).await?;
        original.check(&due).await?;
        if let Some(folder) = episode.hosts.backups() {
            sleep(ROUNDS).await;
            self.check_archive(&folder, index).await?;
        }
        self.discard(original).await
    }

    /// Restores the state at an index, or the nearest that the backups still have. It must have all of its files.
    async fn check_archive(&self, folder: &str, index: u64) -> Result<()> {
        let operator = self.operator;
        let name = &self.original.name;
        let copy = self.neighbor();
        let restore = async || {
            let listed = operator.run(&format!("backup list {folder}")).await?;
            let machine = objects(&listed["clusters"][0]["machines"]).find(|one| one["name"] == *name);
            let range = &machine.context("the machine has no backup")?["ranges"][0];
            let (from, to) = range["from"]["index"].as_u64().zip(range["to"]["index"].as_u64()).context("no range")?;
            ensure!(index <= to, "the archive ends before {index}: {range}");
            let at = index.max(from);
            operator.run(&format!("restore {folder} --machine {name} --at {at} --into {}", copy.name)).await
        };
        self.episode.stage.until("an archived state cannot be restored", restore).await?;
        if copy.check(&self.first[..1]).await?.contains(&self.first[1]) {
            self.episode.stage.occurs(Feature::RestoredDeletedFile);
        }
        self.discard(&copy).await
    }

    /// Replaces the machine by its backup, which has an attached file and an upload that were both deleted since.
    pub async fn restore(&self) -> Result<()> {
        let Self { episode, operator, original, first, .. } = self;
        let stage = self.episode.stage;
        let name = &original.name;
        let waiting = stage.until("uploads fail", async || original.upload().await).await?;
        operator.insist(&format!("backup cabinet.tar --machine {name}")).await?;
        let later = original.add().await?;
        let deleted_at = stage.now();
        original.delete(&first[1]).await?;
        original.delete(&waiting).await?;
        stage.pause(0..stage.pick(&[1, 4_000])).await;
        operator.replace(episode, name, &format!("restore cabinet.tar --into {name} --replace --yes")).await?;
        let mut due = first.to_vec();
        if stage.now() + SKEW < deleted_at + KEEP {
            stage.occurs(Feature::RestoredDeletedFile);
        } else {
            // Only `keep_deleted` protects the files of a backup that a command has made.
            original.delete(&due.remove(1)).await?;
        }
        if original.attach(&waiting).await.is_ok() {
            due.push(waiting);
        }
        operator.insist(&format!("machine calls release --machine {name}")).await?;
        due.push(original.add().await?);
        self.outlast(&[later]).await?;
        let attached: Vec<String> = original.check(&due).await?.into_iter().collect();
        self.discard(original).await?;
        if stage.one_in(4) { self.outlast(&attached).await } else { Ok(()) }
    }

    /// Copies the machine or the cluster. Each side deletes a file that the other has, or the original is dropped.
    pub async fn copy(&self, outside: &Outside) -> Result<()> {
        let Self { episode, operator, original, first, .. } = self;
        let stage = self.episode.stage;
        let is_apart = stage.one_in(3);
        let drops = stage.one_in(2);
        let mut copy = self.neighbor();
        if is_apart {
            operator.insist("backup cabinet.tar").await?;
            let host = operator.start_copy(episode.hosts, outside, "cabinet.tar").await?;
            copy = Drawer { stage, hosts: vec![host], name: original.name.clone() };
        } else {
            operator.insist(&format!("backup cabinet.tar --machine {}", original.name)).await?;
            operator.run(&format!("restore cabinet.tar --into {}", copy.name)).await?;
        }
        // The copy does not know these two.
        let newer = original.add().await?;
        let witness = original.add().await?;
        let own = copy.add().await?;
        copy.delete(&own).await?;
        copy.delete(&first[0]).await?;
        if drops {
            self.discard(original).await?;
        } else {
            original.delete(&first[1]).await?;
            original.delete(&witness).await?;
        }
        // The fault meets the claims, or the removal.
        stage.pause(0..KEEP.as_secs() * 1_000).await;
        episode.during_fault(stage.pause(0..3_000)).await?;
        self.outlast(&[witness]).await?;
        let left = stored()?;
        ensure!(left.contains(&own) && left.contains(&first[0]), "a held copy has removed a file: {left:?} are left");
        copy.check(&first[1..]).await?;
        if is_apart {
            episode.hosts.kill(copy.hosts[0])?;
        } else {
            operator.insist(&format!("machine calls release --machine {}", copy.name)).await?;
            self.outlast(&[own]).await?;
            copy.check(&first[1..]).await?;
            self.discard(&copy).await?;
        }
        if !drops {
            original.check(&[first[0].clone(), newer]).await?;
            self.discard(original).await?;
        }
        Ok(())
    }

    /// The place for a copy in the same cluster.
    fn neighbor(&self) -> Drawer<'a> {
        let name = format!("{}-copy", self.original.name);
        Drawer { stage: self.episode.stage, hosts: self.original.hosts.clone(), name }
    }

    /// Waits until files that no machine needs are gone, so removal has had its chance to take too much. Scheduled
    /// backups may keep them for good.
    async fn outlast(&self, ids: &[String]) -> Result<()> {
        if self.episode.hosts.backups().is_some() {
            sleep(KEEP).await;
            return Ok(());
        }
        let are_gone = async || {
            let left = stored()?;
            ensure!(!ids.iter().any(|id| left.contains(id)), "some of {ids:?} are among {left:?}");
            Ok(())
        };
        self.episode.stage.until("files that no machine needs are not removed", are_gone).await?;
        self.episode.stage.occurs(Feature::RemovedFile);
        Ok(())
    }

    async fn discard(&self, Drawer { name, .. }: &Drawer<'_>) -> Result<()> {
        self.operator.until_gone(name, &format!("machine drop {name} --yes")).await
    }
}
