//! Rollouts for the [tenants](super::tenants). Owns which module each of them must have, and which changes its history
//! may show.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fs,
    rc::Rc,
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use super::{
    operator::{Operator, objects},
    stage::Stage,
    tenants::{TENANTS, Tenants},
};
use crate::plan::Feature;

/// The files of the two modules between which the tenants change. The template begins with the first.
const MODULES: [&str; 2] = ["kv.wasm", "kv-next.wasm"];
/// An empty custom section with the name `next`. It gives a component another digest, and changes nothing else.
const SECTION: &[u8] = b"\0\x05\x04next";

/// What the operator wants in one episode.
pub struct Intent {
    /// The digest of the module.
    digest: String,
    /// Whether the rollout is to be rolled back.
    goes_back: bool,
    /// The rollout's number, if its start was acknowledged.
    number: Option<u64>,
}

/// A tenant at the last check.
struct Known {
    digest: String,
    /// The index of the newest entry in its history.
    index: u64,
}

pub struct Rollouts {
    stage: Rc<Stage>,
    operator: Operator,
    tenants: Rc<Tenants>,
    /// The place in [`MODULES`] of the template's module.
    module: Cell<usize>,
    /// The digests of the modules, once there has been a rollout.
    digests: RefCell<[String; 2]>,
    /// The number of the newest rollout that has ended.
    ended: Cell<u64>,
    known: RefCell<BTreeMap<String, Known>>,
    /// The tenants that the newest rollbacks say they have changed. A history without that is of a replica that is
    /// behind.
    returned: RefCell<BTreeSet<String>>,
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

impl Rollouts {
    pub fn new(stage: &Rc<Stage>, operator: &Operator, tenants: &Rc<Tenants>) -> Result<Self> {
        fs::write(MODULES[1], [telegraft_modules::KV, SECTION].concat())?;
        let (module, digests, ended, known, returned) = Default::default();
        let stage = stage.clone();
        let operator = operator.clone();
        let tenants = tenants.clone();
        Ok(Self { stage, operator, tenants, module, digests, ended, known, returned })
    }

    /// Has the hosts compile the second module, for the campaign's other worlds.
    pub async fn compile(operator: &Operator) -> Result<()> {
        operator.at(1, &format!("module activate {}", MODULES[1])).await.map(drop)
    }

    /// Uploads the modules before a fault, so that a rollout starts with one call.
    pub async fn upload(&self) -> Result<()> {
        for (place, file) in MODULES.iter().enumerate() {
            let uploaded = self.operator.insist(&format!("module upload {file} --machine {TENANTS}")).await?;
            self.digests.borrow_mut()[place] = text(&uploaded["digest"]);
        }
        Ok(())
    }

    fn start_line(&self, digest: &str) -> String {
        let at_once = self.stage.pick(&[1, 8]);
        let pause = self.stage.pick(&["", " --pause-after-first"]);
        format!("module activate {digest} --machine {TENANTS} --detach --at-once {at_once}{pause}")
    }

    /// Starts a rollout at a host, and may pause, resume and roll it back while it runs. Stops at the first command
    /// that fails.
    pub async fn begin(&self, terminal: u8) -> Intent {
        let digest = self.digests.borrow()[1 - self.module.get()].clone();
        let goes_back = self.stage.one_in(2);
        let started = self.operator.at(terminal, &self.start_line(&digest)).await;
        let number = started.ok().and_then(|started| started["rollout"].as_u64());
        if let Some(number) = number {
            let changes = [
                self.stage.one_in(2).then(|| format!("rollout pause {number}")),
                self.stage.one_in(2).then(|| format!("rollout resume {number} --detach")),
                goes_back.then(|| format!("rollout rollback {number} --detach")),
            ];
            for line in changes.iter().flatten() {
                self.stage.pause(0..self.stage.pick(&[10, 100, 1_000])).await;
                if self.operator.at(terminal, line).await.is_err() {
                    break;
                }
            }
        }
        Intent { digest, goes_back, number }
    }

    /// After the fault, sees the rollout to its end, and checks what it has done.
    pub async fn end(&self, intent: &Intent) -> Result<()> {
        let mut newest = intent.number;
        if newest.is_none() {
            // `status` would name a rollout that has stopped, so only the hosts' agreement is waited for.
            self.operator.groups().await?;
            // A start that has failed has some seconds to take effect.
            self.stage.pause(10_000..10_001).await;
            newest = self.begun(None).await?.first().copied();
        }
        let newest = match newest {
            Some(number) => number,
            None => {
                let started = self.operator.insist(&self.start_line(&intent.digest)).await?;
                started["rollout"].as_u64().context("a rollout has no number")?
            }
        };
        self.returned.take();
        // A start that was repeated after its rollout had ended has begun another one.
        let begun = if newest == self.ended.get() + 1 { vec![newest] } else { self.begun(Some(newest)).await? };
        self.ended.set(newest);
        for number in begun.into_iter().filter(|number| *number <= newest) {
            self.complete(number, intent.goes_back).await?;
        }
        if !intent.goes_back {
            self.module.set(1 - self.module.get());
        }
        self.operator.until_healthy().await?;
        self.check(Some(intent)).await
    }

    /// The tenants' rollouts since the last episode, the newest first, from a host that has the `known` one.
    /// Deployments start others.
    async fn begun(&self, known: Option<u64>) -> Result<Vec<u64>> {
        let list = async || {
            let listed = self.operator.run("rollout list").await?;
            let own = objects(&listed["rollouts"]).filter(|one| one["selector"] == TENANTS);
            let mut numbers: Vec<u64> = own.filter_map(|one| one["rollout"].as_u64()).collect();
            ensure!(known.is_none_or(|known| numbers.contains(&known)), "{listed}");
            numbers.retain(|number| *number > self.ended.get());
            Ok(numbers)
        };
        self.stage.until("a rollout is not listed", list).await
    }

    /// Waits for the end of a rollout, or of its rollback. Resumes it if it is paused, or has stopped because of the
    /// fault.
    async fn complete(&self, number: u64, goes_back: bool) -> Result<()> {
        if goes_back {
            self.operator.insist(&format!("rollout rollback {number} --detach")).await?;
        }
        let aim = if goes_back { "rolled-back" } else { "done" };
        let has_ended = async || {
            let shown = self.operator.run(&format!("rollout show {number}")).await?;
            if shown["state"] == aim || objects(&shown["machines"]).any(|one| one["outcome"] == "refused") {
                return Ok(shown);
            }
            if shown["state"] == "paused" || shown["state"] == "stopped" {
                self.operator.run(&format!("rollout resume {number} --detach")).await?;
            }
            bail!("{shown}")
        };
        let shown = self.stage.until("a rollout does not end", has_ended).await?;
        ensure!(shown["state"] == aim, "a tenant refuses a rollout's step: {shown}");
        let changed = objects(&shown["machines"]).filter(|one| goes_back && one["outcome"] == "changed");
        self.returned.borrow_mut().extend(changed.map(|one| text(&one["machine"])));
        self.stage.note(format_args!("a rollout has ended: {shown}"));
        self.stage.occurs(Feature::EndedRollout);
        Ok(())
    }

    /// Checks the tenants' writes and modules. Since the last time, only the rollout of `intent` may have changed a
    /// module.
    pub async fn check(&self, intent: Option<&Intent>) -> Result<()> {
        if !self.tenants.settle().await? {
            return Ok(());
        }
        // A host's replicas may be behind.
        let known = self.stage.until("the tenants' modules are wrong", async || self.compare(intent).await).await?;
        self.known.replace(known);
        Ok(())
    }

    async fn compare(&self, intent: Option<&Intent>) -> Result<BTreeMap<String, Known>> {
        let of_template = text(&self.operator.run(&format!("template show {TENANTS}")).await?["module"]["digest"]);
        let due = self.digests.borrow()[self.module.get()].clone();
        ensure!(due.is_empty() || of_template == due, "the template has the module {of_template}, and not {due}");
        let mut all = BTreeMap::new();
        for (name, listed) in self.tenants.listed().await? {
            let history = self.operator.run(&format!("machine history --machine {name}")).await?;
            let known = self.known.borrow().get(&name).map(|known| (known.digest.clone(), known.index));
            let since = known.as_ref().map_or(0, |(_, index)| *index);
            let mut changes = objects(&history["entries"]).rev().filter(|entry| {
                let what = text(&entry["what"]);
                entry["index"].as_u64() > Some(since) && (what.starts_with("activat") || what.starts_with("roll"))
            });
            let had = match known {
                Some((digest, _)) => digest,
                None => text(&changes.next().with_context(|| format!("{name} has no activation"))?["digest"]),
            };
            let changes: Vec<String> = changes.map(|entry| text(&entry["what"])).collect();
            let (due, is_explained) = match intent.filter(|intent| intent.digest != had) {
                None => (had, changes.is_empty()),
                Some(Intent { goes_back: true, .. }) => {
                    let is_untouched = changes.is_empty() && !self.returned.borrow().contains(&name);
                    (had, is_untouched || changes == ["activated", "rolled-back"])
                }
                Some(Intent { digest, .. }) => (digest.clone(), changes == ["activated"]),
            };
            ensure!(is_explained, "no rollout explains the changes {changes:?} of {name}");
            let digest = text(&listed["module"]["digest"]);
            ensure!(digest == due, "{name} has the module {digest}, and not {due}");
            // Only a rollback leaves a new machine with another module than the template's.
            let may_differ = since > 0 || intent.is_some_and(|intent| intent.goes_back);
            ensure!(may_differ || digest == of_template, "{name} has not begun with its template's module");
            all.insert(name, Known { digest, index: history["entries"][0]["index"].as_u64().unwrap_or(since) });
        }
        Ok(all)
    }
}
