//! How a deployment and `telegraft secret set` store a project's [credentials](telegraft_site::credentials).
//!
//! A credential is stored before its revision is submitted, and is no part of that revision. Until a revision is served
//! that names its server and its account, nothing uses it. A value that the cluster has is replaced only on request.

use telegraft_directory::{ClusterFeature, Rules, State, check_machines};
use telegraft_ports::Digest;
use telegraft_project::machines_of;
use telegraft_proto::{
    Selector,
    internal::{ChangeRules, Rule, RuleKind},
    v1::{DeployProject, DeployStep, NewSecret, Project, Revision, WantedSecret, hidden_value::Kind},
};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_outside::{client::Url, destinations::Pattern, forms, keys::Keys, redaction::check_secret};
use telegraft_site::credentials::{Credential, MachineSecret, OWNER_PREFIX, Purpose, owner};

/// Whether a deployment stores credentials for its project. Otherwise they are secrets of the project's machines.
pub(crate) fn belong_to_project(state: &State, project: &str) -> bool {
    state.supports(ClusterFeature::ProjectCredentials) && check_machines(&owner(project)).is_ok()
}

fn covers_server(pattern: &str, credential: &Credential) -> bool {
    Url::parse(&credential.server).is_ok_and(|url| Pattern::split(pattern).matches(&url))
}

/// The secret from which hosts take a credential.
pub(crate) fn find<'r>(rules: &'r Rules, project: &str, credential: &Credential) -> Option<&'r Rule> {
    rules.credential(project, credential, |pattern| covers_server(pattern, credential))
}

fn is_declared_as(credential: &Credential, machines: &str, name: &str) -> bool {
    let is_same = |secret: &MachineSecret| secret.name == name && secret.machines.iter().any(|own| own == machines);
    credential.machine_secret.as_ref().is_some_and(is_same)
}

/// Removes the secrets that stand for credentials from a revision's machines, so that no step gives them to a machine.
/// Returns them.
pub(crate) fn take_declarations(revision: &mut Revision) -> Vec<WantedSecret> {
    let machines = machines_of(revision);
    let Some(manifest) = &mut revision.manifest else { return Vec::new() };
    let Some(deployment) = &manifest.deployment else { return Vec::new() };
    let credentials = Credential::of_deployment(deployment, &machines);
    let signatures: Vec<_> = deployment.routes.iter().filter_map(|route| route.signature.as_ref()).collect();
    let mut declarations = Vec::new();
    for entry in &mut manifest.machines {
        let is_only_for_hosts = |secret: &mut WantedSecret| {
            credentials.iter().any(|credential| is_declared_as(credential, &entry.machines, &secret.name))
                && signatures.iter().all(|signature| signature.secret != secret.name)
        };
        declarations.extend(entry.secrets.extract_if(.., is_only_for_hosts));
    }
    declarations
}

/// An obstacle for each secret of machines that stands for a credential of the `served` project, but not of the
/// `wanted` one. It is not removed, because a rollback may need it, and it may be another project's too.
pub(crate) fn leftover_obstacles(state: &State, served: &Project, wanted: &Project) -> Vec<String> {
    let is_named_by = |project: &Project, secret: &Rule| {
        let mut named = Credential::of_project(project).into_iter().filter_map(|credential| credential.machine_secret);
        named.any(|one| one.covers(&secret.machines, &secret.name))
    };
    let mut obstacles = Vec::new();
    for secret in state.rules_for_operators(RuleKind::Secret, None) {
        if is_named_by(served, secret) && !is_named_by(wanted, secret) {
            let Rule { name, machines, .. } = secret;
            obstacles.push(format!(
                "modules could use the secret {name} of {machines}, which is kept for hosts so far. Once `telegraft secret \
                 list` shows the project's own copy, which any deployment makes, run `telegraft secret remove {name} \
                 --machine '{machines}'`. If you mean it, add --allow-wider-access"
            ));
        }
    }
    obstacles
}

/// The storing of one credential.
pub(crate) struct CredentialChange {
    pub step: DeployStep,
    pub command: ChangeRules,
}

/// What a deployment does about its credentials.
#[derive(Default)]
pub(crate) struct CredentialPlan {
    pub changes: Vec<CredentialChange>,
    pub notes: Vec<String>,
    pub obstacles: Vec<String>,
}

/// Decides which credentials a deployment stores.
pub(crate) struct CredentialPlanner<'a> {
    pub request: &'a DeployProject,
    /// From [`take_declarations`].
    pub declarations: &'a [WantedSecret],
    pub served: &'a Project,
    pub wanted: &'a Project,
    pub rules: &'a Rules,
    pub keys: &'a Keys,
    pub now_us: u64,
}

impl CredentialPlanner<'_> {
    pub fn plan(&self) -> CredentialPlan {
        let served = Credential::of_project(self.served);
        let mut plan = CredentialPlan::default();
        for credential in Credential::of_project(self.wanted) {
            if let Err(refusal) = self.plan_credential(&credential, &served, &mut plan) {
                plan.obstacles.push(format!("{}: {}", credential.purpose, refusal.full_message()));
            }
        }
        plan
    }

    fn plan_credential(
        &self,
        credential: &Credential,
        served: &[Credential],
        plan: &mut CredentialPlan,
    ) -> Result<(), Refusal> {
        let project = &self.request.project;
        let purpose = &credential.purpose;
        let own_secret = self.rules.get(RuleKind::Secret, &owner(project), &credential.name);
        let predecessor = served.iter().find(|old| old.purpose == *purpose);
        // A value never passes from one server to another.
        let inherited = predecessor.filter(|old| old.server == credential.server);
        let stored_secret = find(self.rules, project, credential).or_else(|| find(self.rules, project, inherited?));
        let stored_value = stored_secret.and_then(|secret| self.keys.decrypt(secret));
        let given_value = self.given_value(credential);
        // Digests, so that the time of the comparison says nothing about the value.
        let digest = |value: &str| Digest::of(value.as_bytes());
        let is_same = given_value.map(digest) == stored_value.as_deref().map(digest);
        let is_new_account = own_secret.is_none() && predecessor.is_some_and(|old| old.name != credential.name);
        let takes_given_value =
            stored_secret.is_none() || is_new_account || self.request.replace_credentials || self.request.for_dev;

        if let Some(value) = given_value
            && !is_same
        {
            if takes_given_value {
                plan.changes.push(self.change(credential, value, own_secret)?);
                return Ok(());
            }
            plan.notes.push(format!(
                "{purpose} has another value in the cluster, and keeps it: change it with `telegraft deploy \
                 --replace-credentials`"
            ));
        }
        if let Some(value) = &stored_value
            && own_secret.is_none()
        {
            plan.changes.push(self.change(credential, value, None)?);
        }
        if stored_secret.is_none() {
            // What is broken already must not hold up a fix of something else.
            let is_served = served.iter().any(|old| old.name == credential.name);
            let list = if is_served { &mut plan.notes } else { &mut plan.obstacles };
            list.push(format!("{purpose} is missing: {}", self.advice(credential)));
        }
        Ok(())
    }

    /// The value that the request has for a credential. That of a request for an earlier revision comes from the
    /// present file, which may name another server, so it does not count.
    fn given_value(&self, credential: &Credential) -> Option<&str> {
        self.request.manifest.as_ref()?;
        let given = self.request.values.iter().rfind(|given| match given.kind() {
            Kind::BucketKey => credential.purpose == Purpose::Bucket,
            Kind::Secret => is_declared_as(credential, &given.machines, &given.name),
            Kind::Unspecified | Kind::WebhookUrl | Kind::WebhookSecret => false,
        });
        given.map(|given| given.value.as_str()).filter(|value| !value.is_empty())
    }

    /// The change that gives a credential this value, in the place of an `existing` one.
    fn change(
        &self,
        credential: &Credential,
        value: &str,
        existing: Option<&Rule>,
    ) -> Result<CredentialChange, Refusal> {
        check_secret(value).map_err(Refusal::bad_call)?;
        let machines = owner(&self.request.project);
        let name = credential.name.clone();
        let rule = Rule { machines: machines.clone(), name, set_us: self.now_us, ..Rule::default() };
        let command = ChangeRules {
            kind: RuleKind::Secret.into(),
            machines,
            put: vec![self.keys.seal(rule, value)?],
            replaces: existing.map(|existing| existing.encrypted.clone()),
            ..ChangeRules::default()
        };
        let verb = if existing.is_some() { "replace" } else { "store" };
        let step = DeployStep {
            action: "secret".to_owned(),
            target: self.request.project.clone(),
            text: format!("{verb} {}", credential.purpose),
            ..DeployStep::default()
        };
        Ok(CredentialChange { step, command })
    }

    /// How to supply a credential that is missing.
    fn advice(&self, credential: &Credential) -> String {
        let machines = owner(&self.request.project);
        let command = format!("run `telegraft secret set {} --machine {machines} --file FILE`", credential.name);
        let storage = self.wanted.current.as_ref().and_then(|deployment| deployment.files.as_ref());
        let variable = match (&credential.machine_secret, storage) {
            (Some(secret), _) => self.declarations.iter().find(|one| one.name == secret.name).map(|one| &one.variable),
            (None, Some(storage)) => Some(&storage.secret_variable),
            (None, None) => None,
        };
        match variable {
            Some(variable) if !variable.is_empty() && self.request.manifest.is_some() => {
                format!("set the variable {variable}, or {command}")
            }
            _ => command,
        }
    }
}

/// The secrets that an operator's `request` sets, of which there is at least one. A secret of machines that stands for
/// a credential also replaces that credential, because scripts for 0.5.0 rotate it this way.
pub fn secrets_to_set(state: &State, mut request: NewSecret) -> Vec<NewSecret> {
    let secrets = state.rules_for_operators(RuleKind::Secret, None);
    let stored = |machines: &str, name: &str| secrets.iter().find(|one| one.machines == machines && one.name == name);
    let existing = stored(&request.machines, &request.name);
    let mut destinations = forms::secret_destinations(&request.destinations).unwrap_or_default();
    if request.destinations.is_empty() {
        destinations = existing.map(|existing| existing.destinations.clone()).unwrap_or_default();
    }
    let only_names_credential = existing.is_none() && request.destinations.is_empty() && !request.for_routes;
    let is_nearest_for = |machines: &String| {
        let covering = state.rules_for_operators(RuleKind::Secret, Some(machines));
        let nearest = covering.into_iter().rfind(|one| one.name == request.name);
        Selector(&request.machines).covers(machines)
            && nearest.is_none_or(|nearest| Selector(&nearest.machines).covers(&request.machines))
    };
    let stands_for = |credential: &Credential| {
        let Some(secret) = &credential.machine_secret else { return false };
        if only_names_credential {
            return is_declared_as(credential, &request.machines, &request.name);
        }
        secret.name == request.name
            && secret.machines.iter().any(is_nearest_for)
            && destinations.iter().any(|pattern| covers_server(pattern, credential))
    };
    let mut requests = Vec::new();
    for project in state.projects() {
        let machines = owner(&project.name);
        for credential in Credential::of_project(&project) {
            if stands_for(&credential) && stored(&machines, &credential.name).is_some() {
                let value = request.value.clone();
                requests.push(NewSecret {
                    machines: machines.clone(),
                    name: credential.name,
                    value,
                    ..NewSecret::default()
                });
            }
        }
    }
    if requests.is_empty() || !only_names_credential {
        // A credential needs no destination.
        request.for_routes |= request.machines.starts_with(OWNER_PREFIX);
        requests.insert(0, request);
    }
    requests
}
