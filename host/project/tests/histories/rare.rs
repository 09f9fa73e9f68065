//! Histories that chance seldom plays, or that the model cannot tell apart.

use telegraft_project::{AccessSteps, ObservedCluster, Plan, PlannedRevision, draft, drift, plan, plan_submission};
use telegraft_proto::v1::{
    DeployProject, Revision, RevisionProgress, Rollout, revision::Kind, revision_progress::State, rollout,
};

use crate::{author::File, cluster::Cluster, facts::PREFIX};

const MODULE: &str = "machines.team/*.module";

/// A project with one prefix.
#[derive(Default)]
struct Teams {
    file: File,
    cluster: Cluster,
    stored: Vec<Revision>,
    /// The beginning of new hashes.
    key: &'static str,
}

impl Teams {
    fn deployed() -> Self {
        let mut teams = Self::default();
        teams.file.base.insert("name", "'shop'");
        teams.deploy(MODULE, "'a1'");
        teams
    }

    fn observe(&self) -> ObservedCluster {
        self.cluster.observe("shop", &[PREFIX.to_owned()])
    }

    fn prepare(&self, request: DeployProject, observed: &ObservedCluster) -> PlannedRevision {
        let request = DeployProject { project: "shop".into(), expected: self.stored.len() as u64, ..request };
        let drafted = draft(&request, &self.stored).unwrap();
        plan_submission(drafted, &self.stored, observed, &request.values, &|_, value| format!("{}{value}", self.key))
    }

    fn submit(&self, request: DeployProject) -> PlannedRevision {
        let derived = self.prepare(request, &self.observe());
        assert!(derived.plan.obstacles.is_empty(), "{:?}", derived.plan);
        derived
    }

    fn request(&self) -> DeployProject {
        let (_, wanted) = self.file.build(false).unwrap();
        DeployProject { manifest: Some(wanted.manifest), values: wanted.values, ..DeployProject::default() }
    }

    fn edit(&mut self, path: &'static str, value: &'static str) -> PlannedRevision {
        self.file.base.insert(path, value);
        self.submit(self.request())
    }

    fn store(&mut self, revision: Revision, state: State, rollout: u64) {
        let progress = Some(RevisionProgress { state: state.into(), rollout, ..RevisionProgress::default() });
        self.stored.insert(0, Revision { progress, ..revision });
    }

    fn deploy(&mut self, path: &'static str, value: &'static str) {
        let derived = self.edit(path, value);
        assert!(derived.is_new, "the edit of {path} is ignored");
        derived.plan.steps.iter().for_each(|step| self.cluster.apply_step(step));
        self.cluster.record = Some(derived.plan.record);
        self.store(derived.revision, State::Done, 0);
    }
}

fn actions(plan: &Plan) -> Vec<&'static str> {
    plan.steps.iter().map(|step| step.change.action()).collect()
}

#[test]
fn a_template_gets_its_replicas_before_it_has_a_quota() {
    let mut teams = Teams::deployed();
    teams.deploy("machines.team/*.replicas", "5");
    assert_eq!(teams.cluster.state.get("team/* replicas"), Some("5"));
}

#[test]
fn what_an_operator_has_removed_returns_only_with_an_edit_or_a_numbered_revision() {
    for (path, value, edited, key) in [
        ("machines.team/*.webhooks.feed.url", "'https://a/in'", "'https://a/in?new'", "team/* webhook feed"),
        ("machines.team/*.limits.rows", "2000", "3000", "team/* limit rows"),
        ("machines.team/*.settings.color", "'red'", "'blue'", "team/* setting color"),
        ("roles.clerk", "['read']", "['write']", "- role clerk"),
    ] {
        let mut teams = Teams::deployed();
        teams.deploy(path, value);
        teams.cluster.state.put(key, None, true);
        teams.deploy(MODULE, "'b1'");
        assert_eq!(teams.cluster.state.get(key), None, "{key}");
        let back = teams.submit(DeployProject { revision: 3, ..DeployProject::default() });
        assert_eq!(back.plan.steps.len(), 1, "{:?}", back.plan);
        teams.deploy(path, edited);
        assert!(teams.cluster.state.get(key).is_some(), "{key}");
    }
}

#[test]
fn access_that_an_operator_removes_between_two_plans_stays_removed() {
    for (path, value, key) in [
        ("roles.clerk", "['read']", "- role clerk"),
        ("machines.team/*.grants", "['read@other']", "team/* grant read@other"),
        ("machines.team/*.destinations", "['https://a']", "team/* destination https://a"),
        ("machines.team/*.secrets.pay.variable", "'PAY'", "team/* secret pay"),
        ("machines.team/*.webhooks.feed.url", "'https://a/in'", "team/* webhook feed"),
    ] {
        let mut teams = Teams::deployed();
        let access_steps_left = |teams: &Teams, running: &PlannedRevision, access_steps| {
            let later = plan(&running.revision, &teams.stored, &teams.observe(), &running.values, access_steps);
            assert!(later.obstacles.is_empty(), "{key}: {later:?}");
            later.steps.iter().filter(|step| step.change.sets_access()).count()
        };
        // The revision that adds it sets it only once.
        let adding = teams.edit(path, value);
        assert_eq!(access_steps_left(&teams, &adding, AccessSteps::Pending), 1, "{key}");
        assert_eq!(access_steps_left(&teams, &adding, AccessSteps::Made), 0, "{key}");

        // A revision that only changes the module never sets it, also not under a new leader.
        teams.deploy(path, value);
        let rebuilt = teams.edit(MODULE, "'b1'");
        assert!(teams.cluster.state.facts.remove(key).is_some(), "{key}");
        assert_eq!(access_steps_left(&teams, &rebuilt, AccessSteps::Pending), 0, "{key}");
    }
}

#[test]
fn a_webhook_that_is_missing_after_a_restore_stops_no_deployment_and_returns_on_request() {
    for is_in_backup in [true, false] {
        let mut teams = Teams::deployed();
        let url = "machines.team/vip.webhooks.feed.url";
        teams.deploy(url, "'https://a/in'");
        teams.cluster.state.put("team/vip webhook feed", None, true);
        assert_eq!(actions(&teams.submit(teams.request()).plan), [""; 0]);
        let saved = teams.stored[usize::from(!is_in_backup)].clone();
        teams.store(Revision { number: 3, kind: Kind::Restored.into(), ..saved }, State::Done, 0);
        let told = teams.submit(teams.request()).plan;
        assert!(told.notes.concat().contains("the webhook feed of team/vip is missing"), "{told:?}");
        teams.deploy(MODULE, "'b1'");
        assert_eq!(teams.cluster.state.get("team/vip webhook feed"), None);
        let fresh = plan(&teams.stored[0], &teams.stored, &teams.observe(), &[], AccessSteps::Pending);
        assert!(fresh.steps.is_empty() && fresh.obstacles.is_empty(), "{fresh:?}");
        let back = teams.submit(DeployProject { revision: 4, ..DeployProject::default() });
        assert_eq!(actions(&back.plan), ["webhook"]);
    }
}

#[test]
fn a_removed_webhook_stays_so_with_a_new_key_and_after_a_restore_that_knows_it() {
    let mut teams = Teams::deployed();
    let url = "machines.team/vip.webhooks.feed.url";
    teams.deploy(url, "'https://a/in?token'");
    teams.cluster.state.put("team/vip webhook feed", None, true);
    teams.key = "new:";
    assert_eq!(actions(&teams.edit(url, "'https://b/in?token'").plan), ["webhook"]);
    let same = teams.edit(url, "'https://a/in?token'").plan;
    assert!(same.steps.is_empty() && same.notes.concat().contains("a new secrets key"), "{same:?}");
    teams.deploy(MODULE, "'b1'");
    teams.stored[0].set_kind(Kind::Restored);
    assert_eq!(actions(&teams.submit(teams.request()).plan), [""; 0]);
    assert_eq!(actions(&teams.edit(url, "'https://a/in?other'").plan), ["webhook"]);
}

#[test]
fn a_removed_secret_stays_so_although_its_prefix_has_one_of_that_name() {
    for destinations in ["[]", "['https://a']"] {
        let mut teams = Teams::deployed();
        let own = "machines.team/vip.secrets.pay.variable";
        teams.deploy("machines.team/*.secrets.pay.variable", "'PAY'");
        teams.file.base.insert("machines.team/vip.secrets.pay.destinations", destinations);
        teams.deploy(own, "'OWN'");
        assert!(teams.cluster.state.facts.remove("team/vip secret pay").is_some());
        teams.deploy(MODULE, "'b1'");
        assert_eq!(teams.cluster.state.get("team/vip secret pay"), None);
        let fresh = plan(&teams.stored[0], &teams.stored, &teams.observe(), &[], AccessSteps::Pending);
        assert!(fresh.steps.is_empty() && fresh.obstacles.is_empty(), "{fresh:?}");
        let back = teams.submit(DeployProject { revision: 4, manifest: None, ..teams.request() });
        assert_eq!(actions(&back.plan), ["secret"]);
        assert_eq!(actions(&teams.edit(own, "'OTHER'").plan), ["secret"]);
    }
}

#[test]
fn a_page_gets_no_headers_while_some_host_would_ignore_them() {
    let mut teams = Teams::deployed();
    teams.file.base.extend([("page.folder", "'a'"), ("page.headers./*.x-frame-options", "'deny'")]);
    let refused = teams.prepare(teams.request(), &ObservedCluster { level: 11, ..teams.observe() }).plan;
    assert!(refused.obstacles.concat().contains("`headers` need feature level 12"), "{refused:?}");
}

#[test]
fn a_new_query_is_a_revision_although_an_operator_has_already_replaced_the_webhook() {
    let mut teams = Teams::deployed();
    let url = "machines.team/*.webhooks.feed.url";
    teams.deploy(url, "'https://a/in?old'");
    teams.cluster.state.put("team/* webhook feed", Some("|https://a/in?new||"), true);
    teams.deploy(url, "'https://a/in?new'");
    assert_eq!(actions(&drift(&teams.stored[0], &teams.stored, &teams.observe())), [""; 0]);
}

#[test]
fn a_rollback_shuts_out_the_late_steps_of_a_rollout_that_has_changed_nothing_yet() {
    let mut teams = Teams::deployed();
    teams.cluster.state.create("team/a", "3", true);
    teams.cluster.state.put("team/a module", Some("a1"), true);
    let failed = teams.edit(MODULE, "'b1'").revision;
    teams.store(failed, State::Failed, 1);
    let listed = |number: u64, module: &str, state: rollout::State| Rollout {
        number,
        machines: PREFIX.into(),
        digest: module.repeat(32),
        state: state.into(),
        ..Rollout::default()
    };
    teams.cluster.rollout = Some(listed(1, "b1", rollout::State::Stopped));
    let back = teams.submit(DeployProject { rollback: true, ..DeployProject::default() });
    assert_eq!(actions(&back.plan), ["cancel", "rollback"]);

    let mut observed = ObservedCluster { rollouts: vec![listed(1, "b1", rollout::State::Canceled)], ..teams.observe() };
    assert_eq!(actions(&plan(&back.revision, &teams.stored, &observed, &[], AccessSteps::Pending)), ["rollback"]);
    observed.rollouts.push(listed(2, "a1", rollout::State::Done));
    assert_eq!(actions(&plan(&back.revision, &teams.stored, &observed, &[], AccessSteps::Pending)), [""; 0]);
}
