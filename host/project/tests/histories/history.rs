//! One random history: what authors and operators do, and what must hold after each of their commands.

use std::collections::BTreeSet;

use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use telegraft_project::{
    AccessSteps, Change, DraftError, PlannedRevision, Step, access_obstacle, draft, drift, machines_of, plan,
    plan_submission,
};
use telegraft_proto::v1::{self, DeployProject, RevisionProgress, revision_progress::State as Progress};

use crate::{
    author::{File, Values},
    cluster::Cluster,
    facts::{BROKEN, PREFIX, State, covers, split_hidden_value, split_key},
    model::{self, Attempt, Kind, Revision},
};

/// Number of events in a history.
const EVENTS: usize = 30;

pub struct History {
    rng: SmallRng,
    file: File,
    /// The values of the last deployment that has succeeded.
    deployed: Values,
    cluster: Cluster,
    /// The product's revisions, the newest first, and the model's, the oldest first.
    stored: Vec<v1::Revision>,
    model: Vec<Revision>,
    log: Vec<String>,
    /// What has happened, such as `change page.folder` or `Rollback failed`.
    pub seen: BTreeSet<String>,
}

impl Drop for History {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log.join("\n"));
        }
    }
}

/// The edits between two files: `add`, `change` or `remove`, the path, and its new value.
fn edits(was: &Values, is: &Values) -> Vec<[&'static str; 3]> {
    let set = is.iter().filter(|(path, value)| was.get(*path) != Some(*value));
    let set = set.map(|(path, value)| [if was.contains_key(path) { "change" } else { "add" }, *path, *value]);
    set.chain(was.keys().filter(|path| !is.contains_key(*path)).map(|path| ["remove", *path, ""])).collect()
}

impl History {
    pub fn play(seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let file = File::new(&mut rng);
        let log = vec![format!("the history of DEPLOY_SEED={seed}:")];
        let (deployed, cluster, stored, model, seen) = Default::default();
        let mut history = Self { rng, file, deployed, cluster, stored, model, log, seen };
        history.deploy();
        for _ in 0..EVENTS {
            match history.rng.random_range(0..30) {
                0..9 => history.deploy(),
                9..13 => history.go_back(Kind::Rollback),
                13..15 => history.go_back(Kind::Return),
                15 => history.rename(),
                16..20 => history.create_or_drop(),
                _ => history.tamper(),
            }
        }
        history
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all.choose(&mut self.rng).unwrap().clone()
    }

    fn change_as_operator(&mut self, key: &str, value: Option<&str>) {
        self.log.push(format!("an operator sets {key} to {value:?}"));
        match (split_key(key), value) {
            ((name, "replicas", _), Some(count)) if !self.cluster.state.exists(name) => {
                self.cluster.state.create(name, count, true)
            }
            _ => self.cluster.state.put(key, value, true),
        }
    }

    fn create_or_drop(&mut self) {
        let name = self.pick(&["team/a", "team/b", "team/c", "team/vip", "till"]);
        let facts = &mut self.cluster.state.facts;
        if facts.remove(&format!("{name} replicas")).is_some() {
            facts.retain(|key, _| !matches!(split_key(key), (of, "module" | "limit" | "setting", _) if of == name));
            self.log.push(format!("an operator drops {name}"));
        } else if covers(PREFIX, name) && facts.contains_key("team/* module") {
            for (kind, value) in ["replicas", "module"].map(|kind| (kind, facts[&format!("{PREFIX} {kind}")].clone())) {
                self.change_as_operator(&format!("{name} {kind}"), Some(&value));
            }
        }
    }

    /// Changes or removes a value that the cluster has, or adds one.
    fn tamper(&mut self) {
        let state = &self.cluster.state;
        let mut keys = Vec::from_iter(state.facts.keys().filter(|key| split_key(key).1 != "serves").cloned());
        for machines in ["shop", PREFIX].into_iter().filter(|machines| state.exists(machines)) {
            let own = ["setting color", "setting own", "limit rows", "grant read@own", "destination https://own"];
            keys.extend(own.map(|what| format!("{machines} {what}")));
        }
        let Some(key) = keys.choose(&mut self.rng) else { return };
        let has = state.get(key).unwrap_or_default().to_owned();
        let value = match split_key(key).1 {
            "module" => self.pick(&["a1", "f1", "f1", "c2", "f2"]).to_owned(),
            "replicas" => self.pick(&["1", "3", "5"]).to_owned(),
            "quota" => self.pick(&["0", "7"]).to_owned(),
            "limit" => self.pick(&["1000000", "4000"]).to_owned(),
            _ if self.rng.random_bool(0.3) => return self.change_as_operator(key, None),
            "secret" if self.rng.random_bool(0.5) => format!("{}|https://own", split_hidden_value(&has).0),
            "secret" | "webhook" => format!("rotated|{}", split_hidden_value(&has).1),
            "setting" => self.pick(&["red", "green"]).to_owned(),
            "role" => "sql".to_owned(),
            _ => String::new(),
        };
        self.change_as_operator(key, Some(&value));
    }

    /// A file with another name is another project, which cannot have these machines. One without a name is none.
    fn rename(&mut self) {
        if self.cluster.record.is_none() {
            return;
        }
        self.log.push("deploy with another name, and with none".into());
        let mut file = self.file.clone();
        file.base.insert("name", "'store'");
        let obstacles = self.prepare(&request(&file, false), &[]).unwrap().plan.obstacles;
        assert!(obstacles.iter().any(|why| why.contains("project shop")), "{obstacles:?}");
        file.base.remove("name");
        assert!(file.build(false).is_err_and(|error| error.why.contains("needs a name")));
        self.seen.extend(["change name".into(), "remove name".into()]);
    }

    fn deploy(&mut self) {
        (0..self.pick(&[0, 1, 4, 12, 24])).for_each(|_| self.file.edit(&mut self.rng));
        if self.rng.random_bool(0.4) {
            let module = self.pick(&["'a1'", "'b1'", "'c2'"]);
            self.file.rebuild(&mut self.rng, module);
        }
        let mut file = self.file.clone();
        if self.rng.random_bool(0.05) {
            file.rebuild(&mut self.rng, "'e9'");
        }
        let is_live = self.model.last().is_some_and(|newest| newest.is_live) != self.rng.random_bool(0.15);
        let values = file.values(is_live);
        let edits = edits(&self.deployed, &values);
        self.log.push(format!(
            "deploy{}, with these edits since the last success:",
            if is_live { " --env live" } else { "" }
        ));
        self.log.extend(edits.iter().map(|edit| format!("    {}", edit.join(" "))));
        let mut asked = request(&file, is_live);
        let new =
            Revision { kind: Kind::Deployment, is_live, origin: None, wanted: model::wanted(&values), is_done: false };
        if self.submit(&mut asked, new) {
            self.seen.extend(edits.iter().map(|[edit, path, _]| format!("{edit} {path}")));
            self.deployed = values;
            asked.expected = self.stored.len() as u64;
            let again = self.prepare(&asked, &self.stored).unwrap();
            assert!(!again.is_new, "the same file is another deployment: {:#?}", again.plan);
        }
    }

    fn go_back(&mut self, kind: Kind) {
        let mut asked =
            DeployProject { project: "shop".into(), expected: self.stored.len() as u64, ..DeployProject::default() };
        let origin = if kind == Kind::Rollback {
            asked.rollback = true;
            self.log.push("deploy --rollback".into());
            model::rollback_target(&self.model)
        } else {
            let files =
                (0..=self.model.len()).filter(|at| self.model.get(*at).is_none_or(|one| one.kind != Kind::Rollback));
            let place = *Vec::from_iter(files).choose(&mut self.rng).unwrap();
            asked.revision = place as u64 + 1;
            self.log.push(format!("deploy --revision {}", asked.revision));
            (place < self.model.len()).then_some(place)
        };
        let Some(target) = origin.map(|place| &self.model[place]) else {
            return assert!(matches!(draft(&asked, &self.stored), Err(DraftError::NoTarget(_))), "there is no target");
        };
        let wanted =
            if asked.rollback { model::wanted_by_rollback(target, &self.model) } else { target.wanted.clone() };
        let new = Revision { kind, is_live: target.is_live, origin, wanted, is_done: false };
        self.submit(&mut asked, new);
    }

    /// All that hosts do before the first change.
    fn prepare(&self, asked: &DeployProject, stored: &[v1::Revision]) -> Result<PlannedRevision, DraftError> {
        let draft = draft(asked, stored)?;
        let observed = self.cluster.observe(&asked.project, &machines_of(&draft));
        let mut derived = plan_submission(draft, stored, &observed, &asked.values, &|_, value| value.to_owned());
        // The model knows which rollbacks give logins more. For other gains, the author adds --allow-wider-access.
        let gains = access_obstacle(asked, &derived.revision, &derived.plan, stored, &observed);
        let widens_logins = |why: &String| why.contains("sign in again") || why.contains("give logins");
        derived.plan.obstacles.extend(gains.filter(|why| asked.rollback && widens_logins(why)));
        for trial in &mut derived.plan.trials {
            while let Some(request) = trial.next_request() {
                trial.reports.push(self.cluster.dry_run(&request));
            }
        }
        derived.plan.evaluate_trials(asked);
        Ok(derived)
    }

    /// Runs a command, mostly again after following its advice. Returns whether it has succeeded.
    fn submit(&mut self, asked: &mut DeployProject, mut new: Revision) -> bool {
        asked.expected = self.stored.len() as u64;
        if !asked.changes_environment && self.model.last().is_some_and(|newest| newest.is_live != new.is_live) {
            assert!(
                matches!(draft(asked, &self.stored), Err(DraftError::Environment(_))),
                "it has another environment"
            );
            asked.changes_environment = true;
        }
        let derived = self.prepare(asked, &self.stored).unwrap();
        let before = self.cluster.state.clone();
        let obstacles = Attempt { new: &new, history: &self.model, before: &before }.obstacles();
        self.log.extend(derived.plan.obstacles.iter().map(|why| format!("  refused: {why}")));
        assert_eq!(derived.plan.obstacles.is_empty(), obstacles.is_empty(), "the model's obstacles are {obstacles:?}");
        if let Some((key, remedy)) = obstacles.choose(&mut self.rng) {
            self.seen.insert(format!("{:?} refused", new.kind));
            if remedy.as_deref() == Some(BROKEN) || self.rng.random_bool(0.1) {
                return false;
            }
            self.change_as_operator(key, remedy.as_deref());
            return self.submit(asked, new);
        }
        self.log.extend(derived.plan.notes.iter().map(|note| format!("  note: {note}")));
        new.is_done = !derived.is_new || self.drive(&derived, &new);
        let end = if new.is_done { "done" } else { "failed" };
        self.log.push(format!("  revision {} is {end}", derived.revision.number));
        self.seen.insert(format!("{:?} {end}", new.kind));
        if new.is_done {
            self.check_success(&new, &before, &derived.plan.notes);
        }
        if derived.is_new {
            assert!(matches!(draft(asked, &self.stored), Err(DraftError::Overtaken(_))), "a second deployer is let in");
            self.model.push(new.clone());
        }
        new.is_done
    }

    /// Stores a revision and makes its steps. After any of them it may fail, or get a new leader. Returns whether it is
    /// done.
    fn drive(
        &mut self,
        PlannedRevision { revision, plan: first, values, .. }: &PlannedRevision,
        new: &Revision,
    ) -> bool {
        self.stored.insert(0, revision.clone());
        self.cluster.record = Some(first.claim.clone());
        let (made, rest) = first.steps.split_at(self.rng.random_range(0..=first.steps.len()));
        made.iter().for_each(|step| self.apply_step(step, new));
        let mut progress = RevisionProgress { state: Progress::Failed.into(), ..RevisionProgress::default() };
        let succeeds = self.rng.random_bool(0.7);
        if succeeds {
            for is_last in [false, true] {
                let observed = self.cluster.observe("shop", &machines_of(revision));
                let fresh = plan(revision, &self.stored, &observed, values, AccessSteps::Pending);
                assert!(
                    fresh.obstacles.is_empty() && (fresh.steps.is_empty() || !is_last),
                    "it does not end: {fresh:#?}"
                );
                self.log.push("  a fresh plan".into());
                fresh.steps.iter().for_each(|step| self.apply_step(step, new));
                if fresh.steps.is_empty() {
                    self.cluster.record = Some(fresh.record);
                    break;
                }
            }
            progress.set_state(Progress::Done);
        } else if rest.first().is_some_and(|step| self.cluster.fail(step, revision.number)) {
            self.log.push("  the rollout stops halfway".into());
            self.seen.insert("stopped rollout".into());
            progress.rollout = revision.number;
            progress.canceled = self.rng.random_bool(0.3);
            if progress.canceled {
                self.log.push("  an operator cancels the revision, and with it the rollout".into());
                self.seen.insert("canceled rollout".into());
                self.cluster.rollout = None;
            }
        }
        self.stored[0].progress = Some(progress);
        succeeds
    }

    /// Makes a step, and checks that all is there which must come before it.
    fn apply_step(&mut self, step: &Step, new: &Revision) {
        self.log.push(format!("  {}: {}", step.target, step.text));
        let runs = matches!(step.change, Change::Activate(_) | Change::RollOut(_));
        let serves = matches!(step.change, Change::Publish(_));
        if !runs && !serves {
            return self.cluster.apply_step(step);
        }
        for (key, wanted) in &new.wanted {
            let has = self.cluster.state.facts.get(key);
            let is_ready = match split_key(key) {
                (_, "setting" | "secret" | "destination" | "grant" | "webhook", _) => {
                    has.is_some() || self.stored[0].spared.contains(key)
                }
                (of, "module", _)
                    if serves || new.wanted.contains_key(&format!("{} grant write@{of}", step.target)) =>
                {
                    has == Some(wanted)
                }
                _ => true,
            };
            assert!(is_ready, "this step comes before {key}");
        }
        self.cluster.apply_step(step);
    }

    fn check_success(&mut self, new: &Revision, before: &State, notes: &[String]) {
        let state = &self.cluster.state;
        let newest = &self.stored[0];
        let (expected, spared) = Attempt { new, history: &self.model, before }.outcome(state);
        for key in expected.keys().chain(state.facts.keys()) {
            assert_eq!(state.facts.get(key), expected.get(key), "{key} in the cluster, and in the model");
        }
        assert!(self.cluster.rollout.is_none(), "a rollout stays open");
        let mut differing = spared.clone();
        if let (Kind::Rollback, Some(origin)) = (new.kind, new.origin) {
            let settings = self.model[origin].wanted.iter().filter(|(key, _)| split_key(key).1 == "setting");
            differing.extend(
                settings.filter(|(key, value)| state.get(key) != Some(value.as_str())).map(|(key, _)| key.clone()),
            );
        } else {
            let drifted = drift(newest, &self.stored, &self.cluster.observe("shop", &machines_of(newest))).steps;
            assert_eq!(drifted.is_empty(), spared.is_empty(), "{spared:?} are spared, and the drift is {drifted:#?}");
        }
        for key in &differing {
            let (machines, kind, name) = split_key(key);
            let words = [
                if kind == "replicas" { "" } else { machines },
                if name.is_empty() { kind } else { name },
                "--revision",
            ];
            assert!(notes.iter().any(|note| words.iter().all(|word| note.contains(word))), "no note names {key}");
        }
        self.seen.extend(spared.iter().map(|key| format!("spared {}", split_key(key).1)));
    }
}

fn request(file: &File, is_live: bool) -> DeployProject {
    let (project, wanted) = file.build(is_live).unwrap();
    let manifest = Some(wanted.manifest);
    let environment = if is_live { "live" } else { "" }.to_owned();
    DeployProject { project, manifest, environment, values: wanted.values, ..DeployProject::default() }
}
