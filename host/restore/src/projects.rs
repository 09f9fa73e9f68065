//! Compares what a project serves with the active modules of its machines.

use std::collections::BTreeMap;

use telegraft_directory::narrowed_project;
use telegraft_proto::{
    Selector,
    v1::{Deployment, Project},
};

/// The digests of the active modules, by machine; empty for a machine that has none.
pub type ActiveModules = BTreeMap<String, String>;

/// A machine whose module is not that of a deployment.
#[derive(Debug, PartialEq, Eq)]
pub struct Mismatch<'a> {
    /// Its name.
    pub machine: &'a str,
    /// The digest of its module; empty if it has none, or does not exist.
    pub active: &'a str,
    /// That of the deployment's.
    pub wanted: &'a str,
}

/// The digest of the module that a deployment gives a machine: by its name, or else by the longest prefix.
pub fn module_of<'d>(deployment: &'d Deployment, machine: &str) -> Option<&'d str> {
    let covering = deployment.modules.iter().filter(|one| Selector(&one.machines).covers(machine));
    covering.max_by_key(|one| (one.machines == machine, one.machines.len())).map(|one| &*one.digest)
}

/// Those of the machines that have another module than a deployment says.
pub fn mismatches<'a>(deployment: &'a Deployment, active: &'a ActiveModules) -> Vec<Mismatch<'a>> {
    let all = active
        .iter()
        .filter_map(|(machine, active)| Some(Mismatch { machine, active, wanted: module_of(deployment, machine)? }));
    all.filter(|one| one.active != one.wanted).collect()
}

/// Whether a saved project may be newer than the time for which it was chosen. Hosts without revisions keep only their
/// two newest files of records, however many deployments there were.
pub fn may_be_newer(project: &Project) -> bool {
    project.revision == 0 && project.previous.is_some()
}

/// The project as it was before its last deployment, if the restored modules belong to that deployment and not to the
/// last one. Otherwise `None`. The second value is the note of [`narrowed_project`] on what stays closed.
pub fn previous_if_matching(project: &Project, active: &ActiveModules) -> Option<(Project, Option<String>)> {
    let (current, previous) = project.current.as_ref().zip(project.previous.as_ref())?;
    let earlier = Project { current: Some(previous.clone()), previous: None, ..project.clone() };
    (!mismatches(current, active).is_empty() && mismatches(previous, active).is_empty())
        .then(|| narrowed_project(earlier, project))
}

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::DeployedModule;

    use super::*;

    #[test]
    fn a_project_without_revisions_goes_back_to_the_page_of_the_restored_modules() {
        let deployment = |version: &str| {
            let modules = [("a*", version), ("a", "own")]
                .map(|(machines, digest)| DeployedModule { machines: machines.into(), digest: digest.into() });
            Some(Deployment { page: version.into(), modules: modules.into(), ..Deployment::default() })
        };
        let project = Project { current: deployment("B"), previous: deployment("A"), ..Project::default() };
        let earlier = |version: &str| {
            let active = [("a", "own"), ("a/1", version), ("b", "")].map(|(name, digest)| (name.into(), digest.into()));
            previous_if_matching(&project, &ActiveModules::from(active))?.0.current
        };
        assert_eq!(["A", "B", "hotfix"].map(earlier), [deployment("A"), None, None]);
    }
}
