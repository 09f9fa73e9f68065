//! The overlap of a route's secret. The former value must work until its end and never afterward, also in a copy of the
//! cluster and after a restore.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};

use super::{desk::send_signed, episode::Episode, hosts::SKEW, operator::Operator, outside::Outside};
use crate::plan::Feature;

const FORMER: &str = "the-value-before-the-overlap";
const PRESENT: &str = "the-value-after-the-overlap";
const SET: &str = "secret set overlap --machine gate --for-routes --file overlap.secret";
const LENGTH: Duration = Duration::from_secs(12);

pub struct Overlap<'a> {
    episode: &'a Episode<'a>,
    domain: &'a str,
    /// On any host, it ends between these times.
    earliest_end: Duration,
    latest_end: Duration,
    /// The host of a cluster that was created from a backup with the overlap.
    copy: Option<u8>,
}

impl<'a> Overlap<'a> {
    /// Sets the value that will be the former one.
    pub async fn prepare(operator: &Operator) -> Result<()> {
        fs::write("overlap.secret", FORMER)?;
        operator.insist(SET).await.map(drop)
    }

    /// Rotates the secret, whose former value all members must have. May copy the cluster.
    pub async fn begin(
        episode: &'a Episode<'a>,
        operator: &Operator,
        outside: &Outside,
        domain: &'a str,
    ) -> Result<Self> {
        let stage = episode.stage;
        fs::write("overlap.secret", PRESENT)?;
        let earliest_end = stage.now() + LENGTH.saturating_sub(SKEW);
        operator.insist(&format!("{SET} --overlap {}s", LENGTH.as_secs())).await?;
        let mut overlap = Self { episode, domain, earliest_end, latest_end: stage.now() + LENGTH + SKEW, copy: None };
        if stage.one_in(3) {
            operator.insist("backup overlap.tar").await?;
            let copy = operator.start_copy(episode.hosts, outside, "overlap.tar").await?;
            stage.until("a copy lacks a route's secret", async || overlap.send(copy, PRESENT).await).await?;
            overlap.try_former(copy).await?;
            overlap.copy = Some(copy);
        }
        Ok(overlap)
    }

    async fn send(&self, host: u8, secret: &str) -> Result<String> {
        let id = format!("overlap/{host}-{}", self.episode.stage.now().as_micros());
        send_signed(host, self.domain, secret, &id).await
    }

    /// Signs with the former value, and returns whether the host has refused that. A fault excuses any other failure.
    async fn try_former(&self, host: u8) -> Result<bool> {
        let stage = self.episode.stage;
        let began = stage.now();
        let sent = self.send(host, FORMER).await;
        let is_refused = sent.as_ref().is_err_and(|error| error.to_string().contains("HTTP/1.1 401"));
        ensure!(!is_refused || stage.now() >= self.earliest_end, "an overlap has ended early at host {host}: {sent:?}");
        ensure!(sent.is_err() || began <= self.latest_end, "a secret works after its overlap at host {host}");
        if sent.is_ok() {
            stage.occurs(Feature::UsedOverlap);
        }
        Ok(is_refused)
    }

    /// Tries the former value now and then, and once more after the end.
    pub async fn watch(&self) -> Result<()> {
        let stage = self.episode.stage;
        let mut has_ended = false;
        while !has_ended {
            stage.pause(500..2_000).await;
            has_ended = stage.now() > self.latest_end;
            self.try_former(stage.pick(&self.episode.hosts.members())).await?;
        }
        Ok(())
    }

    /// After the end and the fault, restores the backup if there is one. All hosts must take only the present value.
    pub async fn finish(&self, operator: &Operator) -> Result<()> {
        let stage = self.episode.stage;
        let hosts = self.episode.hosts;
        if self.copy.is_some() {
            operator.until_healthy().await?;
            operator.insist("restore overlap.tar --records --replace --yes").await?;
        }
        for host in hosts.members().into_iter().chain(self.copy) {
            // The inner error is one that no retry may hide.
            let has_ended = async || {
                self.send(host, PRESENT).await?;
                let is_refused = self.try_former(host).await;
                ensure!(!matches!(is_refused, Ok(false)), "host {host} does not answer the former value with 401");
                Ok(is_refused)
            };
            stage.until("a route does not work after an overlap", has_ended).await??;
        }
        self.copy.map_or(Ok(()), |copy| hosts.kill(copy))
    }
}
