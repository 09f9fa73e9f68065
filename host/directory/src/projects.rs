//! The records of projects, which are rules of their own kind. Owns that no two share a machine or a domain, and that the cluster
//! keeps their pages. A page is stored like a module.

use prost::Message as _;
use telegraft_ports::{Code, Digest, Outcome, Rejection};
use telegraft_proto::{
    Selector,
    internal::{ChangeRules, Rule, RuleKind},
    v1::Project,
};

use crate::state::State;

/// The project in a rule.
#[must_use]
pub fn project_of(rule: &Rule) -> Option<Project> {
    Project::decode(rule.project.clone()).ok().filter(|_| rule.kind() == RuleKind::Project)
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

    /// Changes rules of any kind, completely or not at all.
    pub(crate) fn change_rules(&mut self, change: ChangeRules) -> Outcome {
        let mut next = self.clone();
        for rule in change.put.iter().filter(|_| change.kind() == RuleKind::Project) {
            let project = project_of(rule).filter(|project| project.name == rule.name && change.machines == "*");
            let project =
                project.ok_or_else(|| Rejection::module(Code::InvalidArgument, "the project is malformed"))?;
            if let Some(why) = self.projects().find_map(|other| project_conflict(&project, &other)) {
                return Err(Rejection::module(Code::AlreadyExists, why));
            }
            let lacks =
                |_| Rejection::module(Code::NotFound, "the cluster no longer has the project's page: deploy it again");
            pages(rule).try_for_each(|page| next.claim_module(&page.0)).map_err(lacks)?;
        }
        next.rules.change(next.index, change).inspect(|_| *self = next)
    }
}
