//! [`Drill`]: restores what `backup list` offers into another cluster, and compares the rows with the model.

use std::{collections::BTreeSet, ops::RangeInclusive};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use prost::Message as _;
use telegraft_proto::{
    kv::{ScanReply, ScanRequest},
    v1::ReadCall,
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{at, telegraft},
    polling::{PATIENCE, until},
};

use super::{
    model::{Model, Rows},
    store::Store,
};

/// A cluster that writes no backups, so that restores do not change the history.
pub struct Drill {
    cluster: Cluster,
    random: Rng,
    restore_count: u64,
}

/// The ranges of indexes that `backup list` offers for `main`.
pub async fn offered_ranges(store: &Store) -> Result<Vec<RangeInclusive<u64>>> {
    let listed = telegraft(&["--json", "backup", "list", &store.main().to_string_lossy()]).await?.json()?;
    let ranges = listed["ranges"].as_array().with_context(|| format!("no ranges: {listed}"))?;
    let indexes = ranges.iter().map(|range| Some(range["from"]["index"].as_u64()?..=range["to"]["index"].as_u64()?));
    indexes.collect::<Option<_>>().with_context(|| format!("a range without indexes: {listed}"))
}

impl Drill {
    pub async fn start(random: Rng) -> Result<Self> {
        let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
        Ok(Self { cluster, random, restore_count: 0 })
    }

    /// Restores both ends of each offered range, and a point within it. No host may be changing the store.
    pub async fn restore_offered(&mut self, store: &Store, model: &Model) -> Result<()> {
        let ranges = offered_ranges(store).await?;
        let mut points = BTreeSet::new();
        for range in &ranges {
            points.extend([*range.start(), self.random.u64(range.clone()), *range.end()]);
        }
        println!("    offered: {ranges:?}; restoring {points:?}");
        for index in points {
            self.restore(store, model, index).await.with_context(|| format!("the offered index {index}"))?;
        }
        Ok(())
    }

    async fn restore(&mut self, store: &Store, model: &Model, index: u64) -> Result<()> {
        self.restore_count += 1;
        let machine = format!("drill-{}", self.restore_count);
        let main = store.main();
        let arguments = ["restore", &main.to_string_lossy(), "--at", &index.to_string(), "--into", &machine];
        let ran = at(self.cluster.client(1)?, &arguments).await?;
        ensure!(ran.code == 0, "{ran:?}");
        let Some(expected) = model.rows_at(index) else { return Ok(()) };
        let restored = self.rows_of(&machine).await?;
        let keys = expected.keys().chain(restored.keys());
        let wrong_keys: BTreeSet<&String> = keys.filter(|key| expected.get(*key) != restored.get(*key)).collect();
        ensure!(wrong_keys.is_empty(), "these rows differ from the model: {wrong_keys:?}");
        Ok(())
    }

    async fn rows_of(&self, machine: &str) -> Result<Rows> {
        let scan = ReadCall {
            machine: machine.to_owned(),
            method: "kv.v1.Kv/Scan".to_owned(),
            payload: ScanRequest::default().encode_to_vec().into(),
            ..ReadCall::default()
        };
        let read = async || Ok(self.cluster.client(1)?.query(scan.clone(), PATIENCE).await?);
        let page = ScanReply::decode(until("the restored rows", PATIENCE, read).await?.payload)?;
        ensure!(page.next_page_token.is_empty(), "the rows do not fit one page");
        Ok(page.items.into_iter().map(|item| (item.key, item.value.to_vec())).collect())
    }

    pub fn passed(self) -> Result<()> {
        self.cluster.passed()
    }
}
