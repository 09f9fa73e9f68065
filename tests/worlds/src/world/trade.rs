//! What the operations with the [shops](super::shops) share.

use anyhow::Result;

use super::{
    episode::Episode,
    operator::Operator,
    outside::Outside,
    shops::{Pace, Shops},
};

/// The file with a backup of the whole cluster.
pub const CLUSTER_FILE: &str = "cluster.tar";

pub struct Trade<'a> {
    pub episode: &'a Episode<'a>,
    pub operator: &'a Operator,
    pub outside: &'a Outside,
    pub shops: &'a Shops,
}

impl Trade<'_> {
    /// Saves the cluster or some machines while the shops are busy, and returns the place to restore them from: the
    /// scheduled backups if there are some, or a file. The shops go on.
    pub async fn save(&self, machines: &str) -> Result<String> {
        let Some(folder) = self.episode.hosts.backups() else {
            let line = format!("backup {CLUSTER_FILE}{machines}");
            self.shops.in_a_rush(self.operator.insist(&line), Pace::Calm).await?;
            return Ok(CLUSTER_FILE.to_owned());
        };
        self.shops.until_archived(&folder).await?;
        self.shops.set_pace(Pace::Busy);
        self.episode.stage.pause(0..1_500).await;
        Ok(folder)
    }
}
