//! Replicas that stay out of work although their host is never down for long. Unlike an episode's fault, such a
//! *breakage* lasts through other faults, until the operation's checks are done.

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result};

use super::{episode::Episode, hosts::data, operator::Operator};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Breakage {
    /// The host runs, but cannot open the replica's folder, as with a wrong owner or an I/O error.
    Unstartable,
    /// The host dies soon after each start. Meanwhile it is not among the world's members.
    CrashLoop,
}

/// The replica of one machine on one host.
#[derive(Clone, Copy, Debug)]
pub struct Victim {
    pub host: u8,
    pub host_id: u64,
    group: u64,
}

impl Victim {
    /// Draws one of a machine's voters.
    pub async fn draw(operator: &Operator, machine: &str) -> Result<Self> {
        let voters = operator.hosts_of(machine).await?;
        Self::at(operator, machine, operator.stage.pick(&voters)).await
    }

    /// The replica that a host has of a machine.
    pub async fn at(operator: &Operator, machine: &str, host: u8) -> Result<Self> {
        let group = *operator.groups().await?.get(machine).with_context(|| format!("{machine} is not listed"))?;
        Ok(Self { host, host_id: operator.ids().await?[&host], group })
    }

    fn folder(&self) -> PathBuf {
        data(self.host).join(format!("machines/{}", self.group))
    }

    /// Where the folder is while the host cannot open it.
    fn hiding_place(&self) -> PathBuf {
        data(self.host).with_file_name("hidden-replica")
    }

    /// Restarts the host with a file in place of the replica's folder.
    pub fn hide_folder(&self, episode: &Episode<'_>) -> Result<()> {
        episode.stage.note(format_args!("host {} cannot open {}", self.host, self.folder().display()));
        episode.hosts.kill(self.host)?;
        fs::rename(self.folder(), self.hiding_place())?;
        fs::write(self.folder(), "")?;
        episode.hosts.run(self.host)
    }

    /// Puts the folder back while the host runs, unless the host has removed the file by itself.
    pub fn return_folder(&self, episode: &Episode<'_>) -> Result<()> {
        episode.stage.note(format_args!("host {} can open {} again", self.host, self.folder().display()));
        if self.folder().is_file() {
            fs::remove_file(self.folder())?;
            fs::rename(self.hiding_place(), self.folder())?;
        } else {
            fs::remove_dir_all(self.hiding_place())?;
        }
        Ok(())
    }

    /// Does some work while the replica is broken, and then removes the cause.
    pub async fn while_broken(
        &self,
        episode: &Episode<'_>,
        breakage: Breakage,
        work: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        match breakage {
            Breakage::Unstartable => {
                self.hide_folder(episode)?;
                work.await?;
                self.return_folder(episode)
            }
            Breakage::CrashLoop => {
                episode.hosts.take_out(self.host)?;
                tokio::select! {
                    biased;
                    result = self.crash_again_and_again(episode) => result?,
                    result = work => result?,
                }
                episode.hosts.bring_back(self.host)
            }
        }
    }

    /// The host runs for long enough that its peers see it up, and is never down for `heal.after`. Returns only an
    /// error.
    async fn crash_again_and_again(&self, Episode { stage, hosts, .. }: &Episode<'_>) -> Result<()> {
        loop {
            stage.pause(500..2_500).await;
            hosts.run(self.host)?;
            stage.pause(1_200..2_500).await;
            hosts.kill(self.host)?;
        }
    }
}
