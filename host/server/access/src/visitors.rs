//! Finds the methods that projects have opened to visitors (docs/modules/visitors.md). Owns this host's decoded copy of
//! those rules.

use std::sync::Arc;

use http::Extensions;
use parking_lot::Mutex;
use telegraft_directory::{RecordsVersion, State};
use telegraft_proto::v1::{Project, VisitorRules};
use telegraft_site::visitors::{calls_per_minute, open_methods};

/// In the extensions of a request under a project's domain, or from its page. A proxy may have brought such a request
/// from anywhere, even to a host on loopback.
#[derive(Clone, Copy)]
pub struct ProjectRequest {
    /// Whether the project says who may call what. Then its calls need permissions, even on an open host.
    pub has_access_rules: bool,
}

impl ProjectRequest {
    /// Whether the request with these `extensions` is under a project's access rules.
    pub fn is_under_access_rules(extensions: &Extensions) -> bool {
        extensions.get::<Self>().is_some_and(|request| request.has_access_rules)
    }
}

/// What visitors may call on one machine.
pub(crate) struct OpenMachine {
    /// The name of its project.
    pub project: String,
    /// The full names of the methods. There is at least one.
    pub methods: Vec<String>,
    /// The project's limit for each address.
    pub calls_per_minute: u32,
}

struct ProjectRules {
    project: String,
    rules: VisitorRules,
}

/// The rules of all projects, and the records that they come from.
#[derive(Default)]
pub(crate) struct VisitorRulesCache(Mutex<(RecordsVersion, Arc<Vec<ProjectRules>>)>);

impl VisitorRulesCache {
    fn rules(&self, directory: &State) -> Arc<Vec<ProjectRules>> {
        let mut known = self.0.lock();
        if !known.0.has_rules_of(directory) {
            *known = (directory.records_version(), Arc::new(directory.projects().filter_map(rules_of).collect()));
        }
        known.1.clone()
    }

    /// Whether any project has opened a method.
    pub(crate) fn has_open_methods(&self, directory: &State) -> bool {
        !self.rules(directory).is_empty()
    }

    /// What is open on the machine with this name; `None` if nothing is.
    pub(crate) fn open_machine(&self, directory: &State, machine: &str) -> Option<OpenMachine> {
        let all = self.rules(directory);
        all.iter().find_map(|ProjectRules { project, rules }| {
            let methods = open_methods(rules, machine);
            if methods.is_empty() {
                return None;
            }
            Some(OpenMachine { project: project.clone(), methods, calls_per_minute: calls_per_minute(rules) })
        })
    }
}

fn rules_of(project: Project) -> Option<ProjectRules> {
    let rules = project.current?.visitors.filter(|rules| !rules.open.is_empty())?;
    Some(ProjectRules { project: project.name, rules })
}
