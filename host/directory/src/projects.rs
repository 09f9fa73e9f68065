//! The records of projects, which are stored as rules of their own kind. This file ensures that no two projects share a
//! machine or a domain, and that the cluster keeps their pages. A page is stored like a module.

use std::collections::BTreeSet;

use prost::Message as _;
use telegraft_ports::{Code, Digest, Outcome, Rejection};
use telegraft_proto::{
    Selector,
    internal::{ChangeRules, RevisionFence, Rule, RuleKind},
    v1::Project,
};

use crate::{
    features::ClusterFeature,
    revisions::{decode_revision, deployment_of},
    state::State,
};

/// The project in a rule. `None` if the rule is of another kind, or is malformed.
#[must_use]
pub fn project_of(rule: &Rule) -> Option<Project> {
    if rule.kind() == RuleKind::Project { Project::decode(rule.project.clone()).ok() } else { None }
}

/// The rule of a project.
#[must_use]
pub fn rule_of(project: &Project) -> Rule {
    let name = project.name.clone();
    let project = project.encode_to_vec().into();
    Rule { kind: RuleKind::Project.into(), machines: "*".to_owned(), name, project, ..Rule::default() }
}

/// The texts of both lists, sorted.
pub(crate) fn sorted_union(one: &[String], other: impl IntoIterator<Item = String>) -> Vec<String> {
    one.iter().cloned().chain(other).collect::<BTreeSet<_>>().into_iter().collect()
}

/// The pages of a project: the one that is served, and the one that a rollback returns to.
pub(crate) fn pages(rule: &Rule) -> impl Iterator<Item = Digest> + use<> {
    let Project { current, previous, .. } = project_of(rule).unwrap_or_default();
    current.into_iter().chain(previous).filter_map(|deployment| deployment.page.parse().ok())
}

/// Why a project cannot be in a cluster with the `other` one; `None` if it can.
#[must_use]
pub fn project_conflict(project: &Project, other: &Project) -> Option<String> {
    let machines =
        other.machines.iter().find(|theirs| project.machines.iter().any(|own| Selector(own).overlaps(theirs)));
    let [own, theirs] = [project, other].map(|one| one.current.as_ref().map_or(&[][..], |current| &current.domains));
    let taken = machines.or_else(|| theirs.iter().find(|domain| own.contains(domain)))?;
    (other.name != project.name).then(|| format!("{taken} belongs to the project {}", other.name))
}

impl State {
    /// The projects, by name.
    pub fn projects(&self) -> impl Iterator<Item = Project> {
        self.rules.list(RuleKind::Project).filter_map(project_of)
    }

    /// Finds a project.
    #[must_use]
    pub fn project(&self, name: &str) -> Option<Project> {
        self.rules.get(RuleKind::Project, "*", name).and_then(project_of)
    }

    /// Why a project cannot be in this cluster; `None` if it can. A running revision already holds its domains.
    #[must_use]
    pub fn conflict_of(&self, project: &Project) -> Option<String> {
        let coming = self.running_revisions().map(|record| {
            let current = deployment_of(&decode_revision(record)).cloned();
            Project { name: record.project.clone(), current, ..Project::default() }
        });
        self.projects().chain(coming).find_map(|other| project_conflict(project, &other))
    }

    /// Refuses a project of which a revision is being deployed.
    pub(crate) fn check_not_deploying(&self, name: &str) -> Result<(), Rejection> {
        let Some(running) = self.running_revisions().find(|record| record.project == name) else { return Ok(()) };
        let message = format!("revision {} of {name} is being deployed: try again when it has ended", running.number);
        Err(Rejection::module(Code::Aborted, message))
    }

    /// Records which revision a project serves. This skips the check of the rules' total size, so that a deployment can
    /// always end.
    pub(crate) fn mark_served(&mut self, name: &str, revision: u64) {
        if let Some(project) = self.project(name) {
            self.rules.insert(rule_of(&Project { revision, ..project }));
        }
    }

    /// Stores a project's record, and leaves its revisions alone.
    pub(crate) fn put_project(&mut self, project: &Project) -> Outcome {
        let kind = RuleKind::Project.into();
        let put = vec![rule_of(project)];
        self.store_rules(ChangeRules { kind, machines: "*".to_owned(), put, ..ChangeRules::default() })
    }

    /// Changes rules of any kind, completely or not at all.
    ///
    /// If the change alters what a project serves, the revisions must follow. `fence` names the revision of which the
    /// command is a step, and that revision becomes the served one. A change without a fence is recorded as a new
    /// revision.
    pub(crate) fn change_rules(&mut self, change: ChangeRules, fence: Option<&RevisionFence>) -> Outcome {
        if change.kind() != RuleKind::Project || !self.supports(ClusterFeature::Revisions) {
            return self.store_rules(change);
        }
        let names = sorted_union(&change.remove, change.put.iter().map(|rule| rule.name.clone()));
        let mut next = self.clone();
        let reply = next.store_rules(change)?;
        for name in &names {
            let known = self.project(name).unwrap_or_default();
            let fence = fence.filter(|own| own.project == *name);
            if fence.is_none() {
                self.check_not_deploying(name)?;
            }
            match (next.project(name), fence) {
                (None, _) => next.drop_revisions(name),
                (Some(project), _) if project.current == known.current => next.mark_served(name, known.revision),
                (Some(_), Some(fence)) => next.mark_served(name, fence.number),
                (Some(project), None) => next.record_project(&project),
            }
        }
        *self = next;
        Ok(reply)
    }

    /// Changes rules, completely or not at all. Projects are checked for conflicts first, and their pages are claimed.
    fn store_rules(&mut self, change: ChangeRules) -> Outcome {
        let mut next = self.clone();
        let project_rules = if change.kind() == RuleKind::Project { change.put.as_slice() } else { &[] };
        for rule in project_rules {
            let project = project_of(rule).filter(|project| project.name == rule.name && change.machines == "*");
            let project =
                project.ok_or_else(|| Rejection::module(Code::InvalidArgument, "the project is malformed"))?;
            if let Some(why) = self.conflict_of(&project) {
                return Err(Rejection::module(Code::AlreadyExists, why));
            }
            let missing_page =
                |_| Rejection::module(Code::NotFound, "the cluster no longer has the project's page: deploy it again");
            pages(rule).try_for_each(|page| next.claim_module(&page.0)).map_err(missing_page)?;
        }
        let reply = next.rules.change(next.index, change)?;
        *self = next;
        Ok(reply)
    }
}
