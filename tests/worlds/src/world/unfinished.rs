//! A restore of the whole cluster whose command is killed. Until it is continued, the cluster must not look healthy, and
//! must keep the missing names free.

use std::{cell::Cell, time::Duration};

use anyhow::{Context as _, Result, ensure};
use telegraft_proto::kv::{PutReply, PutRequest};
use tokio::time::{sleep, timeout};

use super::{
    clients::{PUT, connect},
    conditions::conditions,
    hosts::ADMIN_TOKEN,
    operator::{Ran, groups_at},
    shops::{SHOPS, VENUE},
    trade::Trade,
};
use crate::plan::Feature;

/// Interval and time limit of the looks at how far the restore has come.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
const LOOK_TIME_MAX: Duration = Duration::from_secs(1);
/// The words before the command that continues a restore, in its condition.
const TO_CONTINUE: &str = "continue it with `telegraft ";

impl Trade<'_> {
    /// Runs a restore at a host, and kills the command as soon as that host lists some of the machines.
    pub async fn interrupt_restore(&self, host: u8, line: &str) -> Result<Ran> {
        let count = self.episode.stage.pick(&[2, 2, 3]);
        let is_due = Cell::new(false);
        let watch = async {
            while !timeout(LOOK_TIME_MAX, groups_at(host))
                .await
                .is_ok_and(|all| all.is_ok_and(|all| all.len() >= count))
            {
                sleep(LOOK_INTERVAL).await;
            }
            is_due.set(true);
            std::future::pending().await
        };
        let has_come_far = |_| is_due.get();
        tokio::select! {
            biased;
            ran = self.operator.interrupt_when(host, line, &has_come_far) => ran,
            never = watch => never,
        }
    }

    /// If the `first` command has created the cluster but not all shops, checks that `status` fails and that no write
    /// creates a missing one. Returns the command to follow: the one that `status` names, or else the `first`.
    pub async fn check_unfinished_restore(&self, host: u8, first: Ran) -> Result<Ran> {
        let Self { episode, operator, .. } = self;
        let stage = episode.stage;
        if first.is_done {
            return Ok(first);
        }
        // What the command has begun has some seconds to take effect.
        stage.pause(5_000..5_001).await;
        let groups = groups_at(host).await.unwrap_or_default();
        let missing = SHOPS.into_iter().chain([VENUE]).find(|name| !groups.contains_key(*name));
        let Some(missing) = missing else { return Ok(first) };
        // A cluster that has only `main` may not have heard of the restore.
        if groups.len() <= 1 {
            return Ok(first);
        }

        operator.insist(&format!("template set {missing}* --module kv.wasm --create-on-write --quota 1")).await?;
        let client = connect(stage, &[host], ADMIN_TOKEN)?.machine(missing);
        let refused =
            client.write::<PutReply>(PUT, &PutRequest { key: "early".to_owned(), ..PutRequest::default() }).await;
        operator.insist(&format!("template drop {missing}*")).await?;
        let is_created = operator.groups().await?.contains_key(missing);
        ensure!(refused.is_err() && !is_created, "a write has created {missing}, which a restore awaits");

        let status = operator.attempt(host, "status").await?;
        let condition = conditions(&status.document).find(|one| one["kind"] == "restore_incomplete");
        let advice = condition.and_then(|one| one["message"].as_str()?.split_once(TO_CONTINUE)?.1.split_once('`'));
        let shown = &status.document["conditions"];
        ensure!(!status.is_done, "`status` does not fail for an unfinished restore: {shown}");
        let (line, _) =
            advice.with_context(|| format!("`status` does not say how to continue the restore: {shown}"))?;
        stage.occurs(Feature::ReportedUnfinishedRestore);
        operator.attempt(host, line).await
    }
}
