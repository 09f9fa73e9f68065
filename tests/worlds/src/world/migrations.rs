//! The operations on the [ledger](super::ledger): deployments that migrate, their rollbacks, a restore beside one, and
//! one that would lose data. Clients write meanwhile.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};

use super::{
    episode::Episode,
    ledger::{CENTS, FIRST, LOSSY, Ledger, MERGED, Version},
    operator::{Operator, Ran},
    studio::stored_revisions,
    wires::Weather,
};
use crate::plan::Feature;

/// The versions before and after a deployment: with one migration, with two, and with one that a merge has brought.
const UPGRADES: [[Version; 2]; 3] = [[FIRST, CENTS], [FIRST, MERGED], [CENTS, MERGED]];

pub struct Migrations<'a> {
    episode: &'a Episode<'a>,
    operator: &'a Operator,
    ledger: Ledger<'a>,
    /// The version that the cluster runs at the beginning, and a later one.
    old: Version,
    new: Version,
}

/// The operations.
impl<'a> Migrations<'a> {
    pub async fn prepare(episode: &'a Episode<'a>, operator: &'a Operator) -> Result<Self> {
        let [old, new] = episode.stage.pick(&UPGRADES);
        let ledger = Ledger::create(episode, operator, old).await?;
        ledger.check(old).await?;
        Ok(Self { episode, operator, ledger, old, new })
    }

    /// Deploys during the fault, while a first write creates a machine.
    pub async fn deploy(&self) -> Result<()> {
        let line = self.ledger.deploy_line(self.new)?;
        let newcomer = self.ledger.expect_machine("branch/new", self.old);
        if !self.run_during_fault(&line, Some(&newcomer)).await?.is_done {
            self.operator.insist(&line).await?;
        }
        self.ledger.check(self.new).await?;
        self.ledger.finish().await
    }

    /// Deploys, and rolls back during the fault. May then deploy again.
    pub async fn undo(&self) -> Result<()> {
        let Self { episode, operator, ledger, old, new } = self;
        let stage = episode.stage;
        let deployment = ledger.deploy_line(*new)?;
        operator.insist(&deployment).await?;
        ledger.check(*new).await?;
        let rollback = format!("{deployment} --rollback --allow-data-loss entries.kind");
        // A machine that begins with the merged list runs the old version's migration last, and so cannot return.
        let is_merge = *old == CENTS;
        if is_merge && stage.one_in(2) {
            ledger.expect_machine("branch/new", *new);
            ledger.check(*new).await?;
            self.check_refusal(&rollback, "would be undone", *new).await?;
            return ledger.finish().await;
        }
        let newcomer = (!is_merge).then(|| ledger.expect_machine("branch/new", *new));
        if !self.run_during_fault(&rollback, newcomer.as_deref()).await?.is_done {
            // If the cluster has finished it, a repetition must not go further back.
            let repeat = async || match operator.attempt(episode.cast.terminal, &rollback).await? {
                again if again.errors.contains("no earlier deployment") => Ok(()),
                again => again.result().map(drop),
            };
            stage.until("a rollback keeps failing", repeat).await?;
        }
        ledger.check(*old).await?;
        if stage.one_in(2) {
            operator.insist(&deployment).await?;
            ledger.check(*new).await?;
        }
        ledger.finish().await
    }

    /// Replaces a machine by its backup from before the migration, during the fault. The deployment comes earlier, or
    /// at about the same time. The next one must migrate the machine if that one has not.
    pub async fn restore(&self) -> Result<()> {
        let Self { episode, operator, ledger, .. } = self;
        let stage = episode.stage;
        let mut others = ledger.machines();
        let machine = others.swap_remove(stage.draw(|rng| rng.usize(..others.len())));
        operator.insist(&format!("backup ledger.tar --machine {machine}")).await?;
        ledger.give_up(ledger.add_entry(&machine).await?);
        let deployment = ledger.deploy_line(self.new)?;
        let is_concurrent = stage.one_in(2);
        if !is_concurrent {
            operator.insist(&deployment).await?;
        }
        self.slow_links();
        let deploy = async {
            // The restore begins after a second.
            stage.pause(500..1_500).await;
            if is_concurrent {
                self.while_writing(&others, operator.attempt(episode.cast.subject, &deployment)).await?;
            }
            Ok(())
        };
        let restore = format!("restore ledger.tar --into {machine} --replace --yes");
        tokio::try_join!(operator.replace(episode, &machine, &restore), deploy)?;
        fs::remove_file("ledger.tar")?;
        operator.insist(&deployment).await?;
        ledger.check(self.new).await?;
        ledger.finish().await
    }

    /// Deploys a version that would delete a row of only one machine, or activates it there. May then confirm that loss.
    pub async fn refuse_loss(&self) -> Result<()> {
        let Self { episode, operator, ledger, .. } = self;
        let stage = episode.stage;
        let machines = ledger.machines();
        let machine = &machines[stage.draw(|rng| rng.usize(..machines.len()))];
        let empty_entry = ledger.add_empty_entry(machine).await?;
        let deployment = ledger.deploy_line(LOSSY)?;
        // An activation has no plan, so only the gate can stop it.
        let activation = format!("module activate {}-lossy/ledger.wasm --machine {machine}", ledger.project);
        let change = if stage.one_in(2) { &activation } else { &deployment };
        self.check_refusal(change, "would lose data", self.old).await?;
        stage.occurs(Feature::RefusedDataLoss);
        if stage.one_in(2) {
            operator.insist(&format!("{deployment} --allow-data-loss entries")).await?;
            ledger.give_up(empty_entry);
            ledger.check(LOSSY).await?;
        }
        ledger.finish().await
    }
}

/// Their steps.
impl Migrations<'_> {
    /// On fast links, a fault or a write would seldom fall between two steps of a command. The fault's end ends this.
    fn slow_links(&self) {
        let delay_ms = self.episode.stage.pick(&[2, 5, 15]);
        self.episode.hosts.wires.weather.send_replace(Weather { delay_ms, ..Weather::default() });
    }

    /// Does some work while two clients write to these machines, ever less often.
    async fn while_writing<T>(&self, machines: &[String], work: impl Future<Output = Result<T>>) -> Result<T> {
        let stage = self.episode.stage;
        let began = stage.now();
        let write = async || -> Result<T> {
            loop {
                stage.pause(0..50).await;
                tokio::time::sleep(stage.now().saturating_sub(began) / 8).await;
                self.ledger.try_entry(&machines[stage.draw(|rng| rng.usize(..machines.len()))]).await?;
            }
        };
        tokio::select! {
            biased;
            done = work => done,
            failure = write() => failure,
            failure = write() => failure,
        }
    }

    /// Runs a command during the fault, and sometimes kills it. Meanwhile clients write, and one creates the
    /// `newcomer`.
    async fn run_during_fault(&self, line: &str, newcomer: Option<&str>) -> Result<Ran> {
        let Episode { stage, cast, .. } = self.episode;
        let mut machines = self.ledger.machines();
        machines.retain(|machine| Some(machine.as_str()) != newcomer);
        let lifetime_ms = if stage.one_in(4) { stage.draw(|rng| 1 << rng.u32(6..12)) } else { u64::MAX };
        let command = self.operator.interrupt(cast.terminal, line, Duration::from_millis(lifetime_ms));
        let create = async {
            let Some(newcomer) = newcomer else { return Ok(()) };
            stage.pause(0..stage.pick(&[300, 1_000, 3_000])).await;
            self.ledger.try_entry(newcomer).await
        };
        self.slow_links();
        let both = async { tokio::try_join!(self.while_writing(&machines, command), create) };
        Ok(self.episode.during_fault(both).await??.0)
    }

    /// Checks that a command fails during the fault, is refused for this `reason` afterward, and leaves the cluster
    /// with all of its `version`.
    async fn check_refusal(&self, line: &str, reason: &str, version: Version) -> Result<()> {
        let Self { episode, operator, ledger, .. } = self;
        let Episode { stage, hosts, .. } = episode;
        let count_revisions = async || Ok(stored_revisions(stage.pick(&hosts.members()), &ledger.project).await?.len());
        let count_before = stage.until("the revisions cannot be listed", count_revisions).await?;
        let first = self.run_during_fault(line, None).await?;
        let answer = async || {
            let ran = operator.attempt(stage.pick(&hosts.members()), line).await?;
            ensure!(ran.is_done || ran.errors.contains(reason), "{}", ran.errors);
            Ok(ran)
        };
        let second = stage.until("a refusal does not give its reason", answer).await?;
        ensure!(!first.is_done && !second.is_done, "a change that harms data was not refused: {line}");
        let count = stage.until("the revisions cannot be listed", count_revisions).await?;
        ensure!(count == count_before, "a refused command has left a revision: {line}");
        let plan = operator.insist(&format!("{} --dry-run", ledger.deploy_line(version)?)).await?;
        let is_unchanged = plan["steps"].as_array().is_some_and(Vec::is_empty);
        ensure!(is_unchanged, "a refused command has changed the cluster: {plan}");
        ledger.check(version).await
    }
}
