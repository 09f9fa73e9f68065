//! What the operator does when a command has failed: what its message says.

use anyhow::{Context as _, Result, bail};
use serde_json::Value;

use super::{
    episode::Episode,
    hosts::Hosts,
    operator::{Operator, Ran},
    outside::Outside,
};
use crate::plan::Feature;

/// The words before a command that continues a failed one.
const TO_CONTINUE: &str = "To continue, run `telegraft ";

impl Operator {
    /// Completes a command at its host: runs the last one that its messages advise, or repeats it. Returns the final
    /// document.
    pub async fn follow(&self, host: u8, mut ran: Ran) -> Result<Value> {
        let step = async || {
            if !ran.is_done {
                let advised = ran.errors.rsplit_once(TO_CONTINUE).and_then(|(_, rest)| rest.split_once('`'));
                let line = match advised {
                    Some((line, _)) => {
                        self.stage.occurs(Feature::FollowedAdvice);
                        format!("{line}{}", if line.contains("--replace") { " --yes" } else { "" })
                    }
                    None => ran.line.clone(),
                };
                ran = self.attempt(host, &line).await?;
            }
            ran.clone().result()
        };
        self.stage.until("following the advice does not help", step).await
    }

    /// Creates a second cluster from a backup, which must send nothing. Returns its only host.
    pub async fn start_copy(&self, hosts: &Hosts, outside: &Outside, file: &str) -> Result<u8> {
        let copy = hosts.add().await?;
        outside.copied_hosts.borrow_mut().insert(copy);
        hosts.run_apart(copy)?;
        let first = self.attempt(copy, &format!("cluster init --from {file}")).await?;
        self.follow(copy, first).await.map(|_| copy)
    }

    /// Runs the release that a document advises.
    pub async fn release(&self, document: &Value) -> Result<()> {
        let line = document["release"].as_str().and_then(|line| line.strip_prefix("telegraft "));
        self.insist(&format!("{} --yes", line.with_context(|| format!("no release is advised: {document}"))?))
            .await
            .map(drop)
    }

    /// Runs a command that gives a name another machine, during the fault, and completes it afterward. Returns all its
    /// messages.
    pub async fn replace(&self, episode: &Episode<'_>, name: &str, line: &str) -> Result<String> {
        let before = self.groups().await?.get(name).copied();
        let members = episode.hosts.members();
        let terminal = Some(episode.cast.terminal).filter(|host| members.contains(host)).unwrap_or(members[0]);
        let Ran { mut is_done, mut errors, .. } = episode.during_fault(self.attempt(terminal, line)).await??;
        let step = async || {
            if is_done {
                return Ok(());
            }
            // What has failed has some seconds to take effect.
            self.stage.pause(3_000..3_001).await;
            let groups = self.groups().await?;
            let left = format!("{name}.restored");
            let force = if line.contains("--force") || line.contains("recover") { " --force" } else { "" };
            let next = match (groups.get(name).copied() != before, groups.contains_key(&left)) {
                (true, _) => return Ok(()),
                (false, true) => format!("machine rename {left} {name} --replace --yes{force}"),
                (false, false) => line.to_owned(),
            };
            let ran = self.attempt(terminal, &next).await?;
            errors += &ran.errors;
            is_done = ran.is_done;
            ran.result().map(drop)
        };
        self.stage.until("a machine cannot be replaced", step).await?;
        Ok(errors)
    }

    /// Repeats a command that drops a machine until no host lists that.
    pub async fn until_gone(&self, name: &str, line: &str) -> Result<()> {
        let is_gone = async || match self.run(line).await {
            Err(error) if self.groups().await?.contains_key(name) => bail!(error),
            _ => Ok(()),
        };
        self.stage.until("a machine cannot be dropped", is_gone).await
    }
}
