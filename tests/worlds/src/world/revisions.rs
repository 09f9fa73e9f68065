//! The operations on the [studio](super::studio): rollbacks, two deployers, a command that dies, and restores. Owns
//! what the end of a command promises. Unless it has succeeded or was refused, its revision may still come, until
//! another one is stored.

use std::{cell::Cell, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_fixtures::inbox;
use telegraft_proto::v1::{
    ChangeRollout, ListRollouts, change_rollout::Change, revision_progress::State, rollout,
    rollouts_client::RolloutsClient,
};
use tokio::time::sleep;

use super::{
    breakage::{Breakage, Victim},
    desk::letter,
    episode::Episode,
    idlers::RECOVERY,
    operator::{Operator, Ran, as_admin, channel, objects},
    studio::{Due, FIRST_TEAM, FRONT, Kept, Studio, TEAMS, revisions},
    wires::Weather,
};
use crate::plan::{Fault, Feature};

pub struct Revisions<'a> {
    episode: &'a Episode<'a>,
    operator: &'a Operator,
    studio: &'a Studio,
    /// The version that the cluster runs at the beginning, and its revision.
    base: usize,
    base_number: u64,
}

/// Each version has a public route of its own, so going back to one opens a route again.
const REOPEN: &str = "--allow-wider-access";

fn deploy(version: usize) -> String {
    format!("deploy studio-{version}")
}

/// Whether a command has said that the cluster did not take its revision.
fn is_refused(ran: &Ran) -> bool {
    let said = ran.errors.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    said.map(|line| line["error"].clone())
        .filter(|error| error["revision"].is_null())
        .any(|error| error["obstacles"].is_array() || (error["code"] == "ABORTED" && error["applied"] != "unknown"))
}

/// Checks that a command which has succeeded names a finished revision with its version.
fn check_success(ran: &Ran, version: usize, kept: &[Kept]) -> Result<()> {
    let number = &ran.document["revision"];
    let is_true = kept.iter().any(|one| *number == one.number && one.version == version && one.state == State::Done);
    ensure!(!ran.is_done || is_true, "`{}` has succeeded with revision {number}, but there are {kept:?}", ran.line);
    Ok(())
}

/// Cancels the teams' rollout, if one runs.
async fn cancel_rollout(host: u8) -> Result<()> {
    let mut rollouts = RolloutsClient::new(channel(host).await?);
    let all = rollouts.list(as_admin(ListRollouts {})?).await?.into_inner().rollouts;
    let running = all.iter().find(|one| one.machines == TEAMS && one.state() == rollout::State::Running);
    let number = running.context("no rollout runs")?.number;
    let cancel = ChangeRollout { number, change: Change::Cancel.into(), ..ChangeRollout::default() };
    rollouts.change(as_admin(cancel)?).await?;
    Ok(())
}

impl<'a> Revisions<'a> {
    pub async fn prepare(episode: &'a Episode<'a>, operator: &'a Operator, studio: &'a Studio) -> Result<Self> {
        let base = studio.edit()?;
        let base_number = operator.insist(&deploy(base)).await?["revision"].as_u64().context("no revision")?;
        if !studio.has_teams() {
            studio.add_team(episode).await?;
        }
        studio.glance(episode.cast.subject, base).await?;
        Ok(Self { episode, operator, studio, base, base_number })
    }

    /// Deploys a version, which may fail, and returns to the one before. Hotfixes and a new machine may come between.
    pub async fn undo(&self) -> Result<()> {
        let Episode { stage, cast, .. } = self.episode;
        let Self { operator, studio, base, .. } = self;
        self.may_hotfix().await?;
        let next = studio.edit()?;
        if stage.one_in(2) && self.let_fail(next).await? {
            stage.occurs(Feature::FailedRevision);
        } else {
            operator.insist(&deploy(next)).await?;
        }
        if stage.one_in(2) {
            studio.add_team(self.episode).await?;
        }
        self.may_hotfix().await?;
        let (flags, due) = if stage.one_in(3) {
            (format!("--revision {}", self.base_number), Due::all_of(*base))
        } else {
            ("--rollback".to_owned(), Due { setting: next, ..Due::all_of(*base) })
        };
        let line = format!("{} {flags} {REOPEN}", deploy(next));
        let before = self.at_rest().await?;
        let go_back = async {
            let ran = self.may_interrupt(cast.terminal, &line).await?;
            if ran.is_done {
                studio.glance(cast.subject, *base).await?;
            }
            anyhow::Ok(ran)
        };
        let ran = self.episode.during_fault(go_back).await??;
        let kept = self.at_rest().await?;
        check_success(&ran, *base, &kept)?;
        self.check_finished(&kept, before[0].number)?;
        ensure!(!is_refused(&ran) || kept == before, "a refused rollback has left a revision: {kept:?}");
        if !ran.is_done {
            // If the cluster has finished it, a repetition must not go further back.
            let repeat = async || match operator.attempt(cast.terminal, &line).await? {
                again if again.errors.contains("no earlier deployment") => Ok(()),
                again => again.result().map(drop),
            };
            stage.until("a rollback keeps failing", repeat).await?;
        }
        if stage.one_in(4) {
            studio.add_team(self.episode).await?;
        }
        studio.check(self.episode, due).await
    }

    /// Two commands deploy different versions at about the same time. One may have the wrong environment.
    pub async fn race(&self) -> Result<()> {
        let Episode { stage, cast, .. } = self.episode;
        let run = async |host: u8, flags: &str| {
            let version = self.studio.edit()?;
            stage.pause(0..stage.pick(&[1, 30, 500])).await;
            anyhow::Ok((version, self.may_interrupt(host, &(deploy(version) + flags)).await?))
        };
        let flags = if stage.one_in(4) { " --env staging" } else { "" };
        let both = async { tokio::try_join!(run(cast.terminal, ""), run(cast.subject, flags)) };
        let (one, other) = self.episode.during_fault(both).await??;
        if is_refused(&one.1) || is_refused(&other.1) {
            stage.occurs(Feature::RefusedRevision);
        }
        self.judge(&[one, other]).await
    }

    /// Kills a command as soon as the cluster has its revision. Then the fault begins.
    pub async fn leave(&self) -> Result<()> {
        let Episode { stage, cast, .. } = self.episode;
        let version = self.studio.edit()?;
        let is_stored = Cell::new(false);
        let notice = async || {
            let newest = revisions(cast.terminal).await?.swap_remove(0);
            ensure!(newest.version == version, "the revision is not stored yet");
            if newest.state == State::Running {
                stage.occurs(Feature::LeftRevision);
            }
            is_stored.set(true);
            Ok(())
        };
        let line = deploy(version);
        let ran = self.beside(self.operator.interrupt_when(cast.terminal, &line, &|_| is_stored.get()), notice).await?;
        self.episode.during_fault(stage.pause(0..2_000)).await?;
        self.judge(&[(version, ran)]).await
    }

    /// Restores the machines and the records from before a deployment, which has closed a route. May then deploy and
    /// roll back.
    pub async fn restore(&self) -> Result<()> {
        let Episode { stage, cast, .. } = self.episode;
        let Self { operator, studio, .. } = self;
        operator.insist("backup studio.tar").await?;
        operator.insist(&deploy(studio.edit()?)).await?;
        let parts = ["--all --machine studio/*", "--records"];
        let with_fault = stage.pick(&parts);
        for part in parts {
            let line = format!("restore studio.tar {part} --replace --yes");
            let first = operator.attempt(cast.terminal, &line);
            let first = if part == with_fault { self.episode.during_fault(first).await?? } else { first.await? };
            operator.follow(cast.terminal, first).await?;
        }
        fs::remove_file("studio.tar")?;
        if stage.one_in(2) {
            studio.add_team(self.episode).await?;
        }
        let restored = Due { is_open: false, ..Due::all_of(self.base) };
        studio.check(self.episode, restored).await?;
        if stage.one_in(3) {
            let number = self.at_rest().await?[0].number;
            let next = studio.edit()?;
            operator.insist(&deploy(next)).await?;
            operator.insist(&format!("{} --revision {number} {REOPEN}", deploy(next))).await?;
            studio.check(self.episode, restored).await?;
        }
        Ok(())
    }

    /// Deploys and rolls back while one replica of a machine is broken. The fault meets the deployment.
    pub async fn beside_broken(&self) -> Result<()> {
        let Self { episode, operator, studio, .. } = self;
        let Episode { stage, hosts, .. } = episode;
        let victim = Victim::draw(operator, FIRST_TEAM).await?;
        let breakage = stage.pick(&[Breakage::Unstartable, Breakage::Unstartable, Breakage::CrashLoop]);
        let next = studio.edit()?;
        let checks = async {
            studio.check_answers(episode).await?;
            // Where the cluster heals soon, the replica may already have a successor.
            if !hosts.heals_soon() {
                let status_fails = async || operator.sees_trouble(stage.pick(&hosts.members())).await;
                stage.within(RECOVERY, "`status` does not report a fault", status_fails).await?;
            }
            let line = deploy(next);
            if episode.during_fault(operator.run(&line)).await?.is_err() {
                stage.until("a broken replica blocks a deployment", async || operator.run(&line).await).await?;
            }
            studio.check(episode, Due::all_of(next)).await?;
            let line = format!("{line} --revision {} {REOPEN}", self.base_number);
            stage.until("a broken replica blocks a rollback", async || operator.run(&line).await).await?;
            studio.check_answers(episode).await
        };
        victim.while_broken(episode, breakage, checks).await?;
        self.at_rest().await?;
        studio.check(episode, Due::all_of(self.base)).await
    }

    /// Deploys while a machine has no majority, and leaves that machine for later. The fault meets the deployment.
    pub async fn defer(&self) -> Result<()> {
        let Self { episode, operator, studio, .. } = self;
        let Episode { stage, cast, .. } = episode;
        let voters = operator.hosts_of(FIRST_TEAM).await?;
        let mut victims = Vec::new();
        for host in &voters[..=voters.len() / 2] {
            victims.push(Victim::at(operator, FIRST_TEAM, *host).await?);
        }
        victims.iter().try_for_each(|victim| victim.hide_folder(episode))?;
        let next = studio.edit()?;
        if stage.one_in(3) {
            // Until the machine's leader notices that it has lost its majority, a deployment may still be accepted.
            stage.pause(2_000..2_001).await;
            let before = self.at_rest().await?;
            let ran = operator.attempt(cast.terminal, &deploy(next)).await?;
            ensure!(!ran.is_done, "a deployment has succeeded without a machine that was not deferred");
            ensure!(self.at_rest().await? == before, "a refused deployment has left a revision");
        }
        let line = format!("{} --defer {FIRST_TEAM}", deploy(next));
        if episode.during_fault(operator.run(&line)).await?.is_err() {
            stage.until("a deferred machine blocks a deployment", async || operator.run(&line).await).await?;
        }
        let has_front = async || studio.check_route(episode, "GET /front", next).await;
        stage.until("a deployment has not reached the other machines", has_front).await?;
        let shown = operator.insist(&format!("{} --status", deploy(next))).await?;
        let is_owed = objects(&shown["owed"]).any(|debt| debt["machine"] == FIRST_TEAM);
        ensure!(is_owed, "`deploy --status` does not name a deferred machine: {shown}");

        let mut due_version = next;
        if stage.one_in(3) {
            let rollback = format!("{line} --revision {} {REOPEN}", self.base_number);
            stage.until("a deferred machine blocks a rollback", async || operator.run(&rollback).await).await?;
            due_version = self.base;
        }
        victims.iter().try_for_each(|victim| victim.return_folder(episode))?;
        let has_caught_up = async || {
            let shown = operator.run(&format!("{} --status", deploy(next))).await?;
            ensure!(objects(&shown["owed"]).next().is_none(), "it still owes {}", shown["owed"]);
            Ok(())
        };
        operator.until_healthy().await?;
        stage.until("a revision does not reach a deferred machine", has_caught_up).await?;
        stage.occurs(Feature::ReachedDeferredMachine);
        studio.check(episode, Due::all_of(due_version)).await
    }

    /// Cancels a revision as soon as the cluster has it, during the fault. No late step may undo the rollback that
    /// follows.
    pub async fn cancel(&self) -> Result<()> {
        let Self { episode, operator, studio, .. } = self;
        let Episode { stage, hosts, cast, .. } = episode;
        let next = studio.edit()?;
        let line = deploy(next);
        let has_ended = Cell::new(false);
        let deployment = async {
            let ran = operator.attempt(cast.terminal, &line).await;
            has_ended.set(true);
            ran
        };
        let cancellation = async {
            let began = stage.now();
            while !has_ended.get() && !revisions(cast.subject).await.is_ok_and(|kept| kept[0].version == next) {
                sleep(Duration::from_millis(2) + (stage.now() - began) / 16).await;
            }
            operator.attempt(cast.subject, &format!("{line} --cancel")).await
        };
        // On fast links, a revision would be done before the second command has started.
        hosts.wires.weather.send_replace(Weather { delay_ms: stage.pick(&[5, 15]), ..Weather::default() });
        let (deployed, canceled) = episode.during_fault(async { tokio::try_join!(deployment, cancellation) }).await??;
        let kept = self.at_rest().await?;
        check_success(&deployed, next, &kept)?;
        if canceled.is_done {
            ensure!(kept[0].state == State::Failed, "a revision was canceled, but there are {kept:?}");
            stage.occurs(Feature::CanceledRevision);
        }
        if kept[0].version == next {
            operator.insist(&format!("{line} --revision {} {REOPEN}", self.base_number)).await?;
            stage.pause(0..2_000).await;
            return studio.check(episode, Due::all_of(self.base)).await;
        }
        // The revision may still come, until another one is stored.
        let last = studio.edit()?;
        operator.insist(&deploy(last)).await?;
        studio.check(episode, Due::all_of(last)).await
    }

    /// After the fault, compares what the commands for some versions have said with what the cluster has made of them.
    async fn judge(&self, commands: &[(usize, Ran)]) -> Result<()> {
        let kept = loop {
            let kept = self.at_rest().await?;
            let checked = match kept[0].state {
                State::Done => self.studio.check(self.episode, Due::all_of(kept[0].version)).await,
                _ => Ok(()),
            };
            // A late revision explains a difference.
            if checked.is_ok() || self.at_rest().await? == kept {
                break checked.map(|()| kept)?;
            }
        };
        self.check_finished(&kept, self.base_number)?;
        let mut is_over = kept[0].state == State::Done;
        for (version, ran) in commands {
            check_success(ran, *version, &kept)?;
            let own: Vec<_> = kept.iter().filter(|one| one.version == *version).collect();
            let most = usize::from(!is_refused(ran) && !ran.line.contains("--env"));
            ensure!(own.len() <= most, "`{}` has left the revisions {own:?}: {}", ran.line, ran.errors);
            is_over &= own.len() == most;
        }
        if !is_over {
            let next = self.studio.edit()?;
            self.operator.insist(&deploy(next)).await?;
            self.studio.check(self.episode, Due::all_of(next)).await?;
        }
        Ok(())
    }

    /// Checks that no revision `after` a number has failed. Each fault ends before a driver gives up, but a full disk
    /// refuses steps.
    fn check_finished(&self, kept: &[Kept], after: u64) -> Result<()> {
        let failed = kept.iter().find(|one| one.number > after && one.state != State::Done);
        ensure!(
            failed.is_none() || self.episode.fault == Fault::Full,
            "a passing fault has ended a revision: {failed:?}"
        );
        Ok(())
    }

    /// The revisions, once none runs.
    async fn at_rest(&self) -> Result<Vec<Kept>> {
        let Episode { stage, hosts, .. } = self.episode;
        let has_ended = async || {
            let kept = revisions(stage.pick(&hosts.members())).await?;
            ensure!(kept.iter().all(|one| one.state != State::Running), "{kept:?}");
            Ok(kept)
        };
        stage.until("a revision does not end", has_ended).await
    }

    async fn may_interrupt(&self, host: u8, line: &str) -> Result<Ran> {
        let stage = self.episode.stage;
        let after = if stage.one_in(4) { stage.draw(|rng| 1 << rng.u32(3..11)) } else { u64::MAX };
        self.operator.interrupt(host, line, Duration::from_millis(after)).await
    }

    /// Sometimes gives a machine a module that is neither that of the first version nor that of the next.
    async fn may_hotfix(&self) -> Result<()> {
        if self.episode.stage.one_in(3) {
            fs::write("hotfix.wasm", inbox(letter(self.base + 2), b'a'))?;
            let machine = self.episode.stage.pick(&[FRONT, FIRST_TEAM]);
            self.operator.insist(&format!("module activate hotfix.wasm --machine {machine}")).await?;
        }
        Ok(())
    }

    /// Deploys a version, and tries to cancel its rollout. Returns whether that has made its revision fail.
    async fn let_fail(&self, version: usize) -> Result<bool> {
        let host = self.episode.cast.terminal;
        let line = deploy(version);
        let is_canceled = Cell::new(false);
        let cancel = async || cancel_rollout(host).await.map(|()| is_canceled.set(true));
        let ran = self.beside(self.operator.attempt(host, &line), cancel).await?;
        let kept = self.at_rest().await?;
        check_success(&ran, version, &kept)?;
        Ok(is_canceled.get() && kept[0].state == State::Failed)
    }

    /// Runs a command. Meanwhile, repeats an attempt until it succeeds, ever less often.
    async fn beside(
        &self,
        command: impl Future<Output = Result<Ran>>,
        mut attempt: impl AsyncFnMut() -> Result<()>,
    ) -> Result<Ran> {
        let stage = self.episode.stage;
        let began = self.episode.stage.now();
        let attempts = async {
            while attempt().await.is_err() {
                sleep(Duration::from_millis(2) + (stage.now() - began) / 16).await;
            }
            std::future::pending::<Result<Ran>>().await
        };
        tokio::select! {
            biased;
            ran = command => ran,
            never = attempts => never,
        }
    }
}
