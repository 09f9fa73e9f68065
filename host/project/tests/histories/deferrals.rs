//! Histories in which machines are away: revisions defer them, supersede each other and are canceled. Whenever nothing
//! is owed, each machine must have what the newest revision says, as if it had never been away.

use std::collections::BTreeSet;

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use telegraft_project::{
    AccessSteps, Change, Plan, PlannedRevision, Step, catch_up, draft, machines_of, owed_machines, plan,
    plan_submission,
};
use telegraft_proto::v1::{
    DeployProject, OwedMachine, Revision, RevisionProgress, revision::Kind, revision_progress::State,
};

use crate::{
    author::File,
    cluster::Cluster,
    facts::{DEFAULT_LIMIT, DOWNGRADES, PREFIX, covers, split_key},
};

const SEEDS: u64 = 150;
const EVENTS: usize = 25;
const MACHINES: [&str; 3] = ["shop", "team/a", "team/b"];
const SHOP_MODULE: &str = "machines.shop.module";
const TEAM_MODULE: &str = "machines.team/*.module";
const COLOR: &str = "machines.shop.settings.color";
/// The keys whose values a machine stores itself, with the values that they take.
const KEYS: [(&str, [&str; 2]); 4] = [
    (COLOR, ["'red'", "'blue'"]),
    ("machines.shop.limits.fuel", ["2000000", "3000000"]),
    ("machines.shop.replicas", ["1", "5"]),
    ("machines.team/*.replicas", ["1", "5"]),
];

/// A project with the [`MACHINES`].
#[derive(Default)]
struct Shop {
    file: File,
    cluster: Cluster,
    /// The newest first.
    stored: Vec<Revision>,
    away: BTreeSet<String>,
    log: Vec<String>,
}

impl Drop for Shop {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log.join("\n"));
        }
    }
}

impl Shop {
    fn deployed() -> Self {
        let mut shop = Self::default();
        shop.deploy(&[("name", "'shop'"), (SHOP_MODULE, "'a1'"), (TEAM_MODULE, "'a1'"), (COLOR, "'red'")]);
        for name in ["team/a", "team/b"] {
            shop.cluster.state.create(name, "3", false);
            shop.cluster.state.put(&format!("{name} module"), Some("a1"), false);
        }
        shop
    }

    fn request(&self) -> DeployProject {
        DeployProject { manifest: Some(self.file.build(false).unwrap().1.manifest), ..DeployProject::default() }
    }

    fn deploy(&mut self, edits: &[(&'static str, &'static str)]) {
        self.file.base.extend(edits.iter().copied());
        let derived = self.submit(self.request()).unwrap();
        self.finish(derived);
    }

    fn roll_back(&mut self) {
        let derived = self.submit(DeployProject { rollback: true, ..DeployProject::default() }).unwrap();
        self.finish(derived);
    }

    fn run_trials(&self, plan: &mut Plan) {
        for trial in &mut plan.trials {
            while let Some(request) = trial.next_request() {
                assert!(!self.away.contains(&request.machine), "a dry run on {}, which is away", request.machine);
                trial.reports.push(self.cluster.dry_run(&request));
            }
        }
        plan.evaluate_trials(&DeployProject::default());
        assert!(plan.obstacles.is_empty(), "{:?}", plan.obstacles);
    }

    /// Checks a request that defers the machines which are away. `None` if it has no target.
    fn submit(&mut self, request: DeployProject) -> Option<PlannedRevision> {
        let defer = Vec::from_iter(self.away.iter().cloned());
        let request = DeployProject { project: "shop".into(), expected: self.stored.len() as u64, defer, ..request };
        let drafted = draft(&request, &self.stored).ok()?;
        self.log.push(format!(
            "{:?} {} of {}, without {:?}",
            drafted.kind(),
            drafted.number,
            drafted.origin,
            self.away
        ));
        self.cluster.deferred.clone_from(&self.away);
        let observed = self.cluster.observe("shop", &machines_of(&drafted));
        let mut derived = plan_submission(drafted, &self.stored, &observed, &[], &|_, value| value.to_owned());
        self.run_trials(&mut derived.plan);
        Some(derived)
    }

    fn apply_steps(&mut self, steps: &[Step]) {
        for step in steps {
            self.log.push(format!("  {}: {}", step.target, step.text));
            // The project has the name of one of its machines.
            let is_of_project = matches!(step.change, Change::Publish(_));
            assert!(is_of_project || !self.away.contains(&step.target), "this step needs a machine that is away");
            self.cluster.apply_step(step);
        }
    }

    /// Stores a revision, and makes its first steps.
    fn begin(&mut self, derived: &PlannedRevision, steps: usize) {
        self.stored.insert(0, derived.revision.clone());
        self.cluster.record = Some(derived.plan.claim.clone());
        self.apply_steps(&derived.plan.steps[..steps]);
    }

    /// Deploys a revision. Halfway, another leader continues with a fresh plan.
    fn finish(&mut self, derived: PlannedRevision) {
        if !derived.is_new {
            return;
        }
        self.begin(&derived, derived.plan.steps.len() / 2);
        let revision = derived.revision;
        let fresh = |shop: &Self| {
            let observed = shop.cluster.observe("shop", &machines_of(&revision));
            plan(&revision, &shop.stored, &observed, &[], AccessSteps::Pending)
        };
        let rest = fresh(self);
        self.apply_steps(&rest.steps);
        let last = fresh(self);
        assert!(last.steps.is_empty() && last.obstacles.is_empty(), "it does not end: {last:#?}");
        self.cluster.record = Some(last.record);
        let owed = revision.deferred.iter().map(|name| OwedMachine { machine: name.clone(), why: String::new() });
        self.stored[0].progress =
            Some(RevisionProgress { state: State::Done.into(), owed: owed.collect(), ..RevisionProgress::default() });
    }

    fn cancel(&mut self, derived: &PlannedRevision, steps: usize) {
        self.begin(derived, steps);
        self.log.push("  it is canceled".into());
        self.stored[0].progress =
            Some(RevisionProgress { state: State::Failed.into(), canceled: true, ..RevisionProgress::default() });
    }

    /// Brings the owed machines that are back to the newest revision, as a host does. Returns the texts of the steps.
    fn catch_up(&mut self) -> Vec<String> {
        self.cluster.deferred.clear();
        let newest = self.stored[0].clone();
        let mut texts = Vec::new();
        for name in owed_machines(&newest) {
            if self.away.contains(name) {
                continue;
            }
            self.log.push(format!("{name} catches up"));
            loop {
                let mut plan = catch_up(&newest, &self.stored, &self.cluster.observe("shop", &[name.to_owned()]), name);
                self.run_trials(&mut plan);
                if plan.steps.is_empty() {
                    self.cluster.record = Some(plan.record);
                    break;
                }
                let activation = plan.steps.iter().position(|step| matches!(step.change, Change::Activate(_)));
                plan.steps.truncate(activation.map_or(usize::MAX, |place| place + 1));
                self.apply_steps(&plan.steps);
                texts.extend(plan.steps.into_iter().map(|step| step.text));
                assert!(texts.len() < 30, "it does not end");
            }
            self.stored[0].progress.as_mut().unwrap().owed.retain(|owed| owed.machine != name);
        }
        texts
    }

    fn drop_machine(&mut self, name: &str) {
        self.log.push(format!("an operator drops {name}"));
        self.cluster.state.facts.retain(|key, _| split_key(key).0 != name);
        self.away.remove(name);
    }

    fn fact(&self, key: &str) -> Option<&str> {
        self.cluster.state.get(key)
    }

    /// Whether some machines may have migrated their data, by the revisions alone. An author does not deploy over that.
    fn may_have_migrated(&self, machines: &str) -> bool {
        let since_done = self.stored.iter().position(is_done).unwrap();
        let entries = self.stored[..=since_done].iter().flat_map(|one| &one.manifest.as_ref().unwrap().machines);
        entries
            .filter(|entry| entry.machines == machines)
            .any(|entry| entry.module.as_ref().unwrap().source == DOWNGRADES)
    }

    fn edit(&mut self, rng: &mut SmallRng) {
        for (key, values) in KEYS {
            match rng.random_range(0..6) {
                0 => _ = self.file.base.remove(key),
                1 | 2 => _ = self.file.base.insert(key, values.choose(rng).unwrap()),
                _ => {}
            }
        }
        for (key, machines) in [(SHOP_MODULE, "shop"), (TEAM_MODULE, PREFIX)] {
            let any = *["'a1'", "'b1'", "'c2'"].choose(rng).unwrap();
            let module = if self.may_have_migrated(machines) { "'c2'" } else { any };
            self.file.base.insert(key, module);
        }
    }

    /// Compares the machines that the newest revision has reached with its manifest.
    fn check(&self) {
        let newest = &self.stored[0];
        if !is_done(newest) {
            return;
        }
        // A rollback leaves the values alone that a canceled revision has set.
        let has_values =
            self.stored.iter().find(|one| !is_done(one) || one.kind() != Kind::Rollback).is_some_and(is_done);
        let owed = Vec::from_iter(owed_machines(newest));
        for name in MACHINES.into_iter().filter(|name| self.cluster.state.exists(name) && !owed.contains(name)) {
            let entries = &newest.manifest.as_ref().unwrap().machines;
            let entry = entries.iter().find(|entry| covers(&entry.machines, name)).unwrap();
            let has = |what: &str| self.fact(&format!("{name} {what}")).map(str::to_owned);
            assert_eq!(has("module"), entry.module.as_ref().map(|module| module.source.clone()), "{name}");
            if !has_values {
                continue;
            }
            assert_eq!(has("setting color"), entry.settings.first().map(|setting| setting.value.clone()), "{name}");
            let fuel = entry.limits.map(|limits| limits.fuel).filter(|fuel| *fuel > 0);
            assert_eq!(has("limit fuel").unwrap(), fuel.map_or(DEFAULT_LIMIT.to_owned(), |fuel| fuel.to_string()));
            if let Some(replicas) = entry.replicas {
                assert_eq!(has("replicas"), Some(replicas.to_string()), "{name}");
            }
        }
    }
}

fn is_done(revision: &Revision) -> bool {
    revision.progress.as_ref().is_some_and(|progress| progress.state() == State::Done)
}

fn play_command(shop: &mut Shop, rng: &mut SmallRng) {
    let asked = match rng.random_range(0..6) {
        0 | 1 => DeployProject { rollback: true, ..DeployProject::default() },
        2 => DeployProject { revision: rng.random_range(1..=shop.stored.len() as u64), ..DeployProject::default() },
        _ => {
            shop.edit(rng);
            shop.request()
        }
    };
    let Some(derived) = shop.submit(asked) else { return };
    if derived.is_new && rng.random_bool(0.2) {
        shop.cancel(&derived, rng.random_range(0..=derived.plan.steps.len()));
    } else {
        shop.finish(derived);
    }
}

#[test]
fn a_deferred_machine_ends_like_one_that_was_never_away() {
    let mut late_steps = BTreeSet::new();
    for seed in 0..SEEDS {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut shop = Shop::deployed();
        shop.log.push(format!("the history of the seed {seed}:"));
        for _ in 0..EVENTS {
            match rng.random_range(0..40) {
                0 => shop.drop_machine("team/b"),
                1..12 => {
                    let name = *MACHINES.choose(&mut rng).unwrap();
                    if !shop.away.remove(name) && shop.cluster.state.exists(name) {
                        shop.away.insert(name.to_owned());
                    }
                }
                12..20 => {
                    late_steps.extend(shop.catch_up().iter().map(|text| text.split(' ').next().unwrap().to_owned()))
                }
                _ => play_command(&mut shop, &mut rng),
            }
            shop.check();
        }
    }
    assert_eq!(Vec::from_iter(late_steps), ["activate", "change", "limit", "return", "roll", "set", "unset"]);
}

#[test]
fn a_machine_that_has_missed_a_rollback_is_downgraded_before_it_gets_the_corrected_migration() {
    let mut shop = Shop::deployed();
    shop.deploy(&[(TEAM_MODULE, "'c2'")]);
    shop.away.insert("team/a".into());
    shop.roll_back();
    shop.deploy(&[(TEAM_MODULE, "'d2'")]);
    shop.away.clear();
    let steps = shop.catch_up();
    assert!(steps.len() == 2 && steps[0].starts_with("roll back from c2c2c2c2c2c2 to a1"), "{steps:?}");
    assert_eq!(shop.fact("team/a module"), Some("d2"));
}

#[test]
fn a_machine_skips_a_migration_that_was_rolled_back_while_it_was_away() {
    let mut shop = Shop::deployed();
    shop.away.insert("shop".into());
    shop.deploy(&[(SHOP_MODULE, "'c2'"), (COLOR, "'blue'")]);
    shop.roll_back();
    shop.away.clear();
    assert_eq!(shop.catch_up(), ["set color=blue"]);
}

#[test]
fn an_operators_value_on_a_deferred_machine_stays_until_the_file_changes_it() {
    for (color, expected) in [("'red'", "green"), ("'blue'", "blue")] {
        let mut shop = Shop::deployed();
        shop.cluster.state.put("shop setting color", Some("green"), true);
        shop.away.insert("shop".into());
        shop.deploy(&[(SHOP_MODULE, "'b1'"), (COLOR, color)]);
        shop.away.clear();
        shop.catch_up();
        assert_eq!(shop.fact("shop setting color"), Some(expected));
    }
}

#[test]
fn a_dropped_machine_is_not_created_again_by_catching_up() {
    let mut shop = Shop::deployed();
    shop.away.insert("shop".into());
    shop.deploy(&[(SHOP_MODULE, "'b1'")]);
    shop.drop_machine("shop");
    assert!(shop.catch_up().is_empty() && !shop.cluster.state.exists("shop"));
}

#[test]
fn a_deployment_does_not_make_up_for_a_rollback_that_an_operator_has_given_up() {
    let mut shop = Shop::deployed();
    shop.deploy(&[(SHOP_MODULE, "'c2'")]);
    shop.away.insert("shop".into());
    shop.roll_back();
    shop.stored[0].progress.as_mut().unwrap().canceled = true;
    shop.away.clear();
    shop.file.base.insert(SHOP_MODULE, "'d2'");
    let steps = shop.submit(shop.request()).unwrap().plan.steps;
    let activations = steps.iter().filter(|step| matches!(step.change, Change::Activate(_)));
    let texts: Vec<&str> = activations.map(|step| &*step.text).collect();
    assert!(texts.len() == 1 && texts[0].starts_with("activate"), "{texts:?}");
}
