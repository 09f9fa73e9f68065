//! Copies that run beside their original: of a machine, of a backup of the cluster, and of a disk. Clients use them,
//! and the [outside](super::outside) must not notice.

use anyhow::Result;
use telegraft_proto::teller::Done;

use super::{
    clients::connect,
    hosts::ADMIN_TOKEN,
    shops::{CHARGE, Pace, SHOPS, VENUE},
    trade::{CLUSTER_FILE, Trade},
};
use crate::plan::Feature;

const VENUE_COPY: &str = "venue/copy";
/// A machine that a copy of the cluster creates.
const NEW_SHOP: &str = "shop/new";

impl Trade<'_> {
    /// Restores the venue under another name of its webhook's prefix. After a release, only its new tickets are mailed.
    pub async fn copy_machine(&self) -> Result<()> {
        let Self { episode, operator, shops, outside } = self;
        let stage = self.episode.stage;
        shops.sell_and_mail(VENUE).await?;
        operator.insist(&format!("backup venue.tar --machine {VENUE}")).await?;
        outside.copied_machines.borrow_mut().insert(VENUE_COPY);
        operator.replace(episode, VENUE_COPY, &format!("restore venue.tar --into {VENUE_COPY}")).await?;
        shops.sell(&shops.client(VENUE_COPY)?).await?;
        stage.pause(1_000..2_000).await;
        if stage.one_in(2) {
            outside.copied_machines.borrow_mut().remove(VENUE_COPY);
            operator.insist(&format!("machine calls release --machine {VENUE_COPY}")).await?;
            shops.sell_and_mail(VENUE_COPY).await?;
            // A request that is sent again would look like one of the next copy.
            stage.pause(300..301).await;
        }
        operator.until_gone(VENUE_COPY, &format!("machine drop {VENUE_COPY} --yes")).await
    }

    /// Backs the cluster up during the fault, and creates another one from the file.
    pub async fn copy_cluster(&self) -> Result<()> {
        let Self { episode, operator, shops, outside } = self;
        let line = format!("backup {CLUSTER_FILE}");
        if episode.during_fault(shops.in_a_rush(operator.at(episode.cast.terminal, &line), Pace::Calm)).await?.is_err()
        {
            operator.insist(&line).await?;
        }
        let copy = operator.start_copy(episode.hosts, outside, CLUSTER_FILE).await?;
        self.use_copy(copy).await
    }

    /// Copies a host's disk during the fault, and makes a cluster of it, by docs/operating/repair/copied-disk.md.
    pub async fn copy_disk(&self) -> Result<()> {
        let Self { episode, operator, shops, outside } = self;
        let copied = shops.in_a_rush(episode.hosts.copy_of(episode.cast.subject), Pace::Calm);
        let copy = episode.during_fault(copied).await??;
        outside.copied_hosts.borrow_mut().insert(copy);
        operator.beside(copy, "cluster recover --copy --yes").await?;
        episode.hosts.run_apart(copy)?;
        self.use_copy(copy).await
    }

    /// Has a copy's old and new machines charge cards and sell tickets, and ends it. It may lack some of them.
    async fn use_copy(&self, copy: u8) -> Result<()> {
        let Self { episode, operator, shops, outside } = self;
        let stage = self.episode.stage;
        let client = connect(stage, &[copy], ADMIN_TOKEN)?;
        stage.until("a copy does not start", async || operator.at(copy, "module activate kv.wasm").await).await?;
        for (name, module) in [(NEW_SHOP, "teller.wasm"), ("venue/new", "beacon.wasm")] {
            operator.at(copy, &format!("machine create {name} --module {module} --replicas 1")).await?;
        }
        shops.sell(&client.machine("venue/new")).await?;
        client.machine(NEW_SHOP).write::<Done>(CHARGE, &outside.charge(NEW_SHOP)).await?;
        let _ = client.machine(SHOPS[0]).write::<Done>(CHARGE, &outside.charge(SHOPS[0])).await;
        stage.pause(1_500..1_501).await;
        stage.occurs(Feature::UsedCopy);
        episode.hosts.kill(copy)?;
        shops.sell_and_mail(VENUE).await
    }
}
