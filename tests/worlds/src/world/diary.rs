//! The *diary*: a machine that gets a new page with each write. So the world knows what a restore to any index must
//! give.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use prost::Message as _;
use serde_json::Value;
use telegraft_proto::kv::PutRequest;
use telegraft_tests::kv::scan;

use super::{
    clients::{PUT, connect, connect_for_attempts},
    episode::Episode,
    hosts::ADMIN_TOKEN,
    idlers::RECOVERY,
    operator::objects,
};
use crate::plan::Feature;

/// So many of the first pages are large, so that the backups have a pack.
const LARGE_PAGES: u64 = 6;
const LARGE_PAGE_BYTES: usize = 64 << 10;
const PAGE_BYTES: usize = 500;
/// Time limit of one write.
const WRITE_TIME_MAX: Duration = Duration::from_secs(1);

pub struct Diary<'a> {
    episode: &'a Episode<'a>,
    pub name: String,
    /// The machine's subfolder in the location of the scheduled backups.
    pub place: String,
    /// Number of writes that were tried. Each has a page of its own, so that none is written twice.
    attempts: Cell<u64>,
    /// The log index of each page whose write was acknowledged.
    indexes: RefCell<BTreeMap<u64, u64>>,
}

/// The content of a page, which cannot be compressed.
fn content(page: u64) -> Vec<u8> {
    let mut content = vec![0; if page < LARGE_PAGES { LARGE_PAGE_BYTES } else { PAGE_BYTES }];
    fastrand::Rng::with_seed(page).fill(&mut content);
    content
}

/// The first and the last index of a range in the output of `backup list`.
fn bounds(range: &Value) -> Option<(u64, u64)> {
    range["from"]["index"].as_u64().zip(range["to"]["index"].as_u64())
}

impl<'a> Diary<'a> {
    /// Creates the machine, and writes its large pages.
    pub async fn create(episode: &'a Episode<'a>) -> Result<Self> {
        let name = format!("diary-{:04}", episode.stage.now().as_secs());
        let place = format!("{}/{name}", episode.hosts.backups().context("there are no scheduled backups")?);
        episode.operator.run(&format!("machine create {name} --module kv.wasm")).await?;
        let diary = Self { episode, name, place, attempts: Cell::new(0), indexes: RefCell::default() };
        for _ in 0..LARGE_PAGES {
            diary.write().await?;
        }
        Ok(diary)
    }

    async fn try_write(&self) -> Result<()> {
        let Episode { stage, hosts, .. } = self.episode;
        let page = self.attempts.replace(self.attempts.get() + 1);
        let client = connect_for_attempts(stage, stage.pick(&hosts.members()), WRITE_TIME_MAX)?.machine(&self.name);
        let request = PutRequest { key: page.to_string(), value: content(page).into() };
        let index = client.write_bytes(PUT, request.encode_to_vec().into(), None).await?.index;
        self.indexes.borrow_mut().insert(page, index);
        Ok(())
    }

    /// Adds a page. The hosts must have no fault.
    pub async fn write(&self) -> Result<()> {
        self.episode.stage.within(RECOVERY, "the diary takes no write", async || self.try_write().await).await
    }

    /// Tries to add pages for some time.
    pub async fn keep_writing(&self, time: Duration) {
        let stage = self.episode.stage;
        let end = stage.now() + time;
        while stage.now() < end {
            let _ = self.try_write().await;
            stage.pause(100..1_000).await;
        }
    }

    /// The index of the newest acknowledged write.
    pub fn last_index(&self) -> u64 {
        self.indexes.borrow().values().copied().max().unwrap_or(0)
    }

    /// The ranges that `backup list` offers. Fails unless they have the newest acknowledged write.
    async fn ranges(&self) -> Result<Vec<(u64, u64)>> {
        let listed = self.episode.operator.run(&format!("backup list {}", self.place)).await?;
        let ranges: Vec<(u64, u64)> = objects(&listed["ranges"]).filter_map(bounds).collect();
        let last_index = self.last_index();
        ensure!(ranges.iter().any(|(_, to)| *to >= last_index), "{} lacks {last_index}: {listed}", self.name);
        Ok(ranges)
    }

    /// Waits until the newest acknowledged write can be restored.
    pub async fn until_archived(&self) -> Result<()> {
        self.episode.stage.until("a machine is not archived", async || self.ranges().await.map(drop)).await
    }

    /// Waits until a backup has the newest acknowledged write.
    pub async fn until_backed_up(&self) -> Result<()> {
        let Episode { stage, hosts, .. } = self.episode;
        let index_of = |file: &String| file.trim_end_matches(".tar").rsplit('-').next()?.parse::<u64>().ok();
        let has_backup = async || {
            let files: Vec<String> = hosts.backups.iter().flat_map(|backups| backups.files_of(&self.name)).collect();
            let last_index = self.last_index();
            ensure!(files.iter().filter_map(index_of).any(|index| index >= last_index), "{last_index}: {files:?}");
            Ok(())
        };
        stage.until("a machine that has changed gets no backup", has_backup).await
    }

    /// Restores the newest state and another one that `backup list` offers, and compares their pages.
    pub async fn check_restores(&self) -> Result<()> {
        let Episode { stage, operator, .. } = self.episode;
        operator.until_healthy().await?;
        for is_newest in [true, false] {
            // A host may still list the first copy just after its drop.
            let copy = format!("{}-{}", self.name, if is_newest { "newest" } else { "older" });
            // A host may remove the oldest backup between the two commands.
            let restore = async || {
                let ranges = self.ranges().await?;
                let (from, to) = stage.pick(&ranges);
                let newest = ranges.iter().map(|(_, to)| *to).max().unwrap_or(to);
                let index = if is_newest { newest } else { stage.draw(|rng| rng.u64(from..=to)) };
                let restored = operator.run(&format!("restore {} --at {index} --into {copy}", self.place)).await;
                if restored.is_err() && self.ranges().await? == ranges {
                    stage.fail(anyhow!("`backup list` offers {ranges:?}, which cannot be restored: {restored:?}"));
                }
                restored.map(|_| index)
            };
            let index = stage.until("an archived state cannot be restored", restore).await?;
            self.compare(&copy, index).await.with_context(|| format!("a restore to {index} has wrong rows"))?;
            stage.occurs(Feature::RestoredFromBucket);
            operator.until_gone(&copy, &format!("machine drop {copy} --yes")).await?;
        }
        Ok(())
    }

    /// Checks that a machine has the pages that the diary had at an index.
    async fn compare(&self, copy: &str, index: u64) -> Result<()> {
        let Episode { stage, hosts, .. } = self.episode;
        let client = connect(stage, &hosts.members(), ADMIN_TOKEN)?.machine(copy);
        let rows = stage.until("a restored machine cannot be read", async || scan(&client, "").await).await?;
        for row in &rows {
            ensure!(row.value == content(row.key.parse()?), "the page {} has other content", row.key);
        }
        for (page, written_at) in self.indexes.borrow().iter() {
            let is_there = rows.iter().any(|row| row.key == page.to_string());
            ensure!(
                is_there == (*written_at <= index),
                "the page {page} of the index {written_at} is there: {is_there}"
            );
        }
        Ok(())
    }

    /// Drops the machine.
    pub async fn discard(self) -> Result<()> {
        self.episode.operator.until_gone(&self.name, &format!("machine drop {} --yes", self.name)).await
    }
}
