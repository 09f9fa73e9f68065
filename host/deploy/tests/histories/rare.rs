//! Histories that chance seldom plays, or that the model cannot tell apart.

use telegraft_deploy::{Derived, Observed, Plan, derive, draft, drift, plan};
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
}

impl Teams {
    fn deployed() -> Self {
        let mut teams = Self::default();
        teams.file.base.insert("name", "'shop'");
        teams.deploy(MODULE, "'a1'");
        teams
    }

    fn observe(&self) -> Observed {
        self.cluster.observe("shop", &[PREFIX.to_owned()])
    }

    fn submit(&self, asked: DeployProject) -> Derived {
        let asked = DeployProject { project: "shop".into(), expected: self.stored.len() as u64, ..asked };
        let drafted = draft(&asked, &self.stored).unwrap();
        let derived = derive(drafted, &self.stored, &self.observe(), &asked.values, &|_, value| value.to_owned());
        assert!(derived.plan.obstacles.is_empty(), "{:?}", derived.plan);
        derived
    }

    fn edit(&mut self, path: &'static str, value: &'static str) -> Derived {
        self.file.base.insert(path, value);
        let (_, wanted) = self.file.build(false).unwrap();
        self.submit(DeployProject {
            manifest: Some(wanted.manifest),
            values: wanted.values,
            ..DeployProject::default()
        })
    }

    fn store(&mut self, revision: Revision, state: State, rollout: u64) {
        let progress = Some(RevisionProgress { state: state.into(), rollout, ..RevisionProgress::default() });
        self.stored.insert(0, Revision { progress, ..revision });
    }

    fn deploy(&mut self, path: &'static str, value: &'static str) {
        let derived = self.edit(path, value);
        assert!(derived.is_new, "the edit of {path} is ignored");
        derived.plan.steps.iter().for_each(|step| self.cluster.make(step));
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
fn a_webhook_that_a_restore_has_removed_with_its_machine_returns() {
    let (mut teams, url) = (Teams::deployed(), "machines.team/vip.webhooks.feed.url");
    teams.deploy(url, "'https://a/in'");
    teams.cluster.state.put("team/vip webhook feed", None, true);
    assert_eq!(actions(&teams.edit(url, "'https://a/in'").plan), [""; 0]);
    teams.stored[0].set_kind(Kind::Restored);
    assert_eq!(actions(&teams.edit(url, "'https://a/in'").plan), ["webhook"]);
}

#[test]
fn a_new_query_is_a_revision_although_an_operator_has_already_replaced_the_webhook() {
    let (mut teams, url) = (Teams::deployed(), "machines.team/*.webhooks.feed.url");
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

    let mut observed = Observed { rollouts: vec![listed(1, "b1", rollout::State::Canceled)], ..teams.observe() };
    assert_eq!(actions(&plan(&back.revision, &teams.stored, &observed, &[])), ["rollback"]);
    observed.rollouts.push(listed(2, "a1", rollout::State::Done));
    assert_eq!(actions(&plan(&back.revision, &teams.stored, &observed, &[])), [""; 0]);
}
