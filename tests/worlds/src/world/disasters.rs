//! Losses of the whole cluster, and of most of its hosts. The operator follows the runbooks in docs/operating/repair.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{
    certificates::AWAITS_RELEASE,
    operator::objects,
    restores::Permissions,
    shops::{Expected, Pace, VENUE},
    trade::{CLUSTER_FILE, Trade},
};
use crate::plan::Feature;

impl Trade<'_> {
    /// Loses all hosts with their disks, and restores the cluster during the fault.
    pub async fn lose_cluster(&self) -> Result<()> {
        let Self { episode, operator, shops, .. } = self;
        let stage = self.episode.stage;
        let permissions = Permissions::give(stage, operator).await?;
        shops.sell_and_mail(VENUE).await?;
        let place = self.save("").await?;
        shops.sell(&shops.client(VENUE)?).await?;
        self.lose_all_but(None).await?;

        let first_host = episode.cast.terminal;
        episode.hosts.founder.set(Some(first_host));
        episode.hosts.run(first_host)?;
        let line = format!("cluster init --from {place}");
        let first = if episode.hosts.has_conditions() && stage.one_in(2) {
            let interrupted = episode.during_fault(self.interrupt_restore(first_host, &line)).await??;
            self.check_unfinished_restore(first_host, interrupted).await?
        } else {
            episode.during_fault(operator.attempt(first_host, &line)).await??
        };
        let restored = operator.follow(first_host, first).await?;
        stage.occurs(if place == CLUSTER_FILE { Feature::RestoredFile } else { Feature::RestoredArchive });
        self.until_ready_for_release().await?;
        operator.insist("cluster balance").await?;

        // A command that has only continued with the records has no machines to name.
        let all = serde_json::json!({ "release": "telegraft machine calls release --machine '*'" });
        self.release(if restored["release"].is_null() { &all } else { &restored }).await?;
        shops.check(Expected::Exact).await?;

        permissions.take_back(operator).await?;
        operator.insist(&format!("restore {place} --records")).await?;
        permissions.check(stage, operator).await?;
        shops.sell_and_mail(VENUE).await
    }

    /// Loses all hosts but one during the fault, and continues with that one's data.
    pub async fn recover_cluster(&self) -> Result<()> {
        let Self { episode, operator, shops, .. } = self;
        let stage = self.episode.stage;
        let survivor = episode.cast.subject;
        episode.with_fault(shops.in_a_rush(stage.pause(200..1_000), Pace::Busy)).await?;
        self.lose_all_but(Some(survivor)).await?;
        episode.hosts.founder.set(Some(survivor));
        episode.hosts.wires.is_unplugged.send_replace(true);
        let recovered = operator.beside(survivor, "cluster recover --from-survivors --yes").await?;
        episode.hosts.wires.is_unplugged.send_replace(false);
        episode.faults.end()?;
        stage.until("a recovered host does not start", async || operator.listed().await).await?;
        let name = |one: &Value, key: &str| one[key].as_str().map(str::to_owned).context("no name");
        for missing in objects(&recovered["machines"]).filter(|one| one["last_index"].is_null()) {
            let name = name(missing, "machine")?;
            operator.until_gone(&name, &format!("machine drop {name} --force --yes")).await?;
        }
        for webhook in objects(&operator.insist("webhook list").await?["webhooks"]) {
            operator.insist(&format!("webhook remove {}", name(webhook, "name")?)).await?;
        }
        self.until_ready_for_release().await?;
        operator.insist("cluster balance").await?;
        shops.create_missing().await?;
        shops.create_webhook().await?;
        self.release(&recovered).await?;
        // Until a webhook of a prefix has a position in a machine, clocks decide which events are older than it.
        stage.pause(1_000..1_001).await;
        // The survivor's replicas need not be from one moment.
        shops.check(Expected::Anything).await?;
        shops.sell_and_mail(VENUE).await
    }

    /// Waits until all members have joined, and `status` finds no problem that an operator could remove before the
    /// release. A held cluster orders no certificates, and those of a world expire within seconds.
    async fn until_ready_for_release(&self) -> Result<()> {
        let stage = self.episode.stage;
        let is_ready = async || {
            let members = self.episode.hosts.members();
            let ran = self.operator.attempt(stage.pick(&members), "status").await?;
            let troubles: Vec<&str> = objects(&ran.document["troubles"]).filter_map(Value::as_str).collect();
            let needs_release = !troubles.is_empty() && troubles.iter().all(|text| text.contains(AWAITS_RELEASE));
            let status = if needs_release { ran.document } else { ran.result()? };
            let shown = objects(&status["hosts"]).count();
            ensure!(shown == members.len(), "`status` shows {shown} hosts");
            Ok(())
        };
        stage.until("the cluster does not become healthy", is_ready).await
    }

    /// Kills all hosts while calls are on their way, and wipes their disks, except for one.
    async fn lose_all_but(&self, survivor: Option<u8>) -> Result<()> {
        let hosts = self.episode.hosts;
        let kill = async { hosts.members().into_iter().try_for_each(|host| hosts.kill(host)) };
        self.shops.in_a_rush(kill, Pace::Calm).await?;
        hosts.members().into_iter().filter(|host| Some(*host) != survivor).try_for_each(|host| hosts.wipe(host))?;
        hosts.resume_disks()?;
        hosts.begin_new_backups()?;
        // What the hosts have sent arrives.
        self.episode.stage.pause(150..151).await;
        self.outside.is_all_held.set(true);
        Ok(())
    }
}
