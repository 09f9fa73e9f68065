//! The way from a request to a stored revision. All permissions are checked here: the driver is never refused, so the
//! author must have every permission that any later plan may need. The API has checked `access` for the whole cluster,
//! and the observations check `inspect`.

use prost::Message as _;
use telegraft_directory::{ClusterFeature, Permission, State};
use telegraft_ports::Rejection;
use telegraft_project::{
    Change, ObservedCluster, Plan, PlannedRevision, access_obstacle, draft, identity_obstacle, machines_of,
    plan_submission,
};
use telegraft_proto::{
    Selector,
    internal::{AccessKind, SubmitRevision, directory_command::Body},
    v1::{DeployPlan, DeployProject, HiddenValue, Project, Revision, SetTemplate, StartRollout, WantedSecret},
};
use telegraft_reconciler::Observation;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{activations::cluster, machines::Machines, requester::Requester};
use telegraft_server_member::{calling::refusals, host::state::HostState};
use telegraft_server_outside::keys::Keys;
use tokio::task::block_in_place;

use crate::{
    checks,
    credentials::{self, CredentialChange, CredentialPlanner},
    hidden_values::{Hasher, for_reply, is_of_secret, seal},
    own_api::Deployments,
    probes::{Prober, Probes, ProjectSetup},
    uploads,
};

/// Maximum size of a request's hidden values, in bytes. They share an entry of 1 MiB with the revision and what it
/// owns.
const VALUES_BYTES_MAX: usize = 256 << 10;

/// Maximum number of unreachable machines whose failures a refusal quotes. Its advice names all.
const FAILURES_SHOWN_MAX: usize = 10;

/// One request for a deployment.
pub struct Submission<'a> {
    /// The feature.
    pub deployments: &'a Deployments,
    /// The machines that run on this host.
    pub machines: &'a Machines,
    /// The author.
    pub requester: Requester<'a>,
    /// Says why the API would refuse a project's record.
    pub check_record: fn(&HostState, &Project) -> Result<(), String>,
    /// Tries providers and storages.
    pub prober: &'a dyn Prober,
    /// Reports to the client what is being checked now.
    pub report_progress: &'a (dyn Fn(String) + Sync),
}

/// What the checks of a request have found.
struct CheckResult {
    planned: PlannedRevision,
    /// These are made before the revision is stored.
    credentials: Vec<CredentialChange>,
}

/// What the checks of sign-in and files begin with.
struct Rehearsal<'r> {
    keys: &'r Keys,
    /// The secrets that were taken out of the manifest; `None` if credentials stay secrets of the machines.
    declarations: Option<Vec<WantedSecret>>,
    /// A copy of the directory, after the plan's steps.
    state: State,
}

/// A note for each route that allows larger bodies than this host takes.
fn oversized_route_notes(project: &Project, bytes_max: u64) -> Vec<String> {
    let routes = project.current.iter().flat_map(|deployment| &deployment.routes);
    let advice = "whatever its `body_bytes`: raise requests.payload_bytes_max on all hosts";
    routes
        .filter(|route| u64::from(route.body_bytes) > bytes_max)
        .map(|route| format!("{} {} takes at most {bytes_max} bytes, {advice}", route.http_method, route.path))
        .collect()
}

impl Submission<'_> {
    /// Checks the revision that is asked for, and has the directory store it. Returns its plan.
    pub async fn run(self, mut request: DeployProject) -> Result<DeployPlan, Refusal> {
        self.requester.require_feature(ClusterFeature::Revisions, "revisions").await?;
        if request.values.iter().map(HiddenValue::encoded_len).sum::<usize>() > VALUES_BYTES_MAX {
            let kib_max = VALUES_BYTES_MAX >> 10;
            return Err(Refusal::bad_call(format!(
                "a deployment brings at most {kib_max} KiB of secrets: use `telegraft secret set`"
            )));
        }
        if !request.defer.is_empty() {
            self.requester.require_feature(ClusterFeature::Deferrals, "deferred machines").await?;
        }
        if request.replace_credentials {
            self.requester.require_feature(ClusterFeature::ProjectCredentials, "credentials of projects").await?;
        }
        if let Err(obstacle) = block_in_place(|| checks::normalize(&mut request)) {
            return Ok(stopped_by(obstacle));
        }
        loop {
            let history = self.history(&request.project).await?;
            // A request that is repeated has the id of the revision that it has already created.
            if let Some(repeated) = history.iter().find(|one| one.id != 0 && one.id == request.id) {
                return Ok(DeployPlan { revision: Some(for_reply(repeated.clone())), ..DeployPlan::default() });
            }
            let drafted = block_in_place(|| draft(&request, &history))
                .map_err(|refused| Refusal::rejected(Rejection::module(refused.code(), refused.to_string())))?;
            let checked = Box::pin(self.check(&request, drafted, &history)).await;
            // If another revision was submitted meanwhile, the checks may have seen its steps. The next round then
            // refuses this request, or finds that it is the same revision.
            if self.history(&request.project).await?.first() != history.first() {
                continue;
            }
            return match checked {
                Err(refusal) if refusal.cause == Cause::Halted => Ok(stopped_by(refusal.full_message())),
                checked => self.store(request, checked?).await,
            };
        }
    }

    async fn history(&self, project: &str) -> Result<Vec<Revision>, Refusal> {
        Ok(self.machines.directory.current_state(self.requester.deadline()).await?.revisions(project))
    }

    /// Plans the drafted revision against the cluster, rehearses the steps on a copy of the directory, and makes dry
    /// runs. What would fail becomes an obstacle of the plan.
    async fn check(
        &self,
        request: &DeployProject,
        mut drafted: Revision,
        history: &[Revision],
    ) -> Result<CheckResult, Refusal> {
        let host = self.requester.host;
        let api = self.deployments.api(self.requester.who.clone())?.deferring(drafted.deferred.clone());
        self.check_permissions(&drafted)?;
        if request.manifest.is_some() {
            self.describe_modules(&mut drafted, history).await?;
        }
        let owns_credentials = credentials::belong_to_project(&host.directory.current(), &request.project);
        let declarations = owns_credentials.then(|| credentials::take_declarations(&mut drafted));
        let has_values = !request.values.is_empty();
        let keys = if has_values { self.deployments.keys.fresh().await? } else { self.deployments.keys.current() };
        let hasher = Hasher::new(keys.clone(), &request.project, request.manifest.is_none().then_some(&drafted));
        (self.report_progress)("comparing the project with the cluster".to_owned());
        let observation = api.observe_reachable(&request.project, &machines_of(&drafted)).await;
        let observation = observation.map_err(|status| refusals::from_status(&status))?;
        if let Some(first_failure) = observation.unreachable.values().next() {
            // Older clients tell by the code that a later attempt may succeed.
            if !request.list_unreachable {
                return Err(refusals::from_status(first_failure));
            }
            let plan = unreachable_plan(&observation);
            let planned = PlannedRevision { revision: drafted, plan, values: Vec::new(), is_new: false };
            return Ok(CheckResult { planned, credentials: Vec::new() });
        }
        let observed = hasher.add_hashes(observation.observed, host, &drafted);
        let mut state = State::clone(&host.directory.current());
        let mut derived = block_in_place(|| {
            let mut derived = plan_submission(drafted, history, &observed, &request.values, &|kind, value| {
                hasher.hash(kind, value.as_bytes())
            });
            let plan = &mut derived.plan;
            plan.obstacles.extend(access_obstacle(request, &derived.revision, plan, history, &observed));
            checks::rehearse(plan, &mut state, &keys, &request.values);
            // The record is largest when it is published.
            let Project { machines, owned, .. } = plan.claim.clone();
            plan.obstacles.extend((self.check_record)(host, &Project { machines, owned, ..plan.record.clone() }).err());
            plan.notes.extend(oversized_route_notes(&plan.record, host.live_settings().requests.payload_bytes_max));
            let held_note = self.held_machine_note(&observed);
            if !plan.steps.is_empty() {
                plan.notes.extend(held_note);
            }
            derived
        });
        self.check_prefixes(&derived.plan).await?;
        let PlannedRevision { plan, revision, .. } = &mut derived;
        let rehearsal = Rehearsal { keys: &keys, declarations, state };
        let slow_checks = async {
            let credentials = Box::pin(self.check_sign_in_and_files(request, history, plan, rehearsal)).await?;
            let tried = api.run_trials(plan, &request.allowed_losses, self.report_progress).await;
            tried.map_err(|status| refusals::from_status(&status))?;
            Ok::<_, Refusal>(credentials)
        };
        let credentials = tokio::select! {
            biased;
            credentials = slow_checks => credentials?,
            never = uploads::keep_uploads_alive(&self.requester, revision) => match never {},
        };
        derived.plan.evaluate_trials(request);
        Ok(CheckResult { planned: derived, credentials })
    }

    /// Adds the obstacles that keep users from losing their ids, their sign-in or their files. Returns the credentials
    /// that are to be stored.
    async fn check_sign_in_and_files(
        &self,
        request: &DeployProject,
        history: &[Revision],
        plan: &mut Plan,
        rehearsal: Rehearsal<'_>,
    ) -> Result<Vec<CredentialChange>, Refusal> {
        let wanted = &plan.record;
        let present = self.requester.host.directory.current().project(&request.project).unwrap_or_default();
        if !request.allow_wider_access && !request.for_dev {
            plan.obstacles.extend(credentials::leftover_obstacles(&rehearsal.state, &present, wanted));
        }
        if !wanted.current.as_ref().is_some_and(|new| new.sign_in.is_some() || new.files.is_some()) {
            return Ok(Vec::new());
        }
        let Rehearsal { keys, declarations, mut state } = rehearsal;
        let host = self.requester.host;
        let directory = host.confirmations.recent().await?;
        let served = &directory.project(&request.project).unwrap_or_default();
        if !request.allow_new_identities && !request.for_dev {
            plan.obstacles.extend(identity_obstacle(served.current.as_ref(), history, wanted.current.as_ref()));
        }
        let mut changes = Vec::new();
        if let Some(declarations) = &declarations {
            let rules = &directory.rules;
            let now_us = host.clock.now_us();
            let planned = CredentialPlanner { request, declarations, served, wanted, rules, keys, now_us }.plan();
            plan.notes.extend(planned.notes);
            plan.obstacles.extend(planned.obstacles);
            changes = planned.changes;
        }
        for CredentialChange { step, command } in &changes {
            if let Err(rejection) = state.try_command(Body::ChangeRules(command.clone())) {
                plan.obstacles.push(format!("cannot {}: {}", step.text, rejection.message()));
            }
        }
        // `telegraft dev` must start without a network.
        if plan.obstacles.is_empty() && !request.skip_probes && !request.for_dev {
            let (_, rules) = state.confirmed_records(directory.confirmation);
            let probes = Probes {
                prober: self.prober,
                keys,
                served: ProjectSetup { project: served, rules: &directory.rules },
                wanted: ProjectSetup { project: wanted, rules: &rules },
                is_dry_run: request.dry_run,
                replaces_credentials: request.replace_credentials,
                report_progress: self.report_progress,
            };
            plan.obstacles.extend(probes.run().await);
        }
        Ok(changes)
    }

    /// Refuses an author who may not change the modules and the machines that the revision names.
    fn check_permissions(&self, revision: &Revision) -> Result<(), Refusal> {
        let state = self.requester.host.directory.current();
        for selector in machines_of(revision) {
            self.requester.permit(Permission::Modules, &selector)?;
            self.requester.permit(Permission::Machines, &selector)?;
            // A rollout that is resumed also changes the machines which it has followed to other names.
            for open in state.rollouts.values().filter(|one| one.is_open() && Selector(&selector).covers(&one.machines))
            {
                state.outside_prefix(open).try_for_each(|one| self.requester.permit(Permission::Modules, &one.name))?;
            }
        }
        Ok(())
    }

    /// Fills in what the modules of a new manifest say of themselves. Refuses one that the author may not use.
    async fn describe_modules(&self, revision: &mut Revision, history: &[Revision]) -> Result<(), Refusal> {
        let described = |digest: &str| {
            let entries = history.iter().flat_map(|one| &one.manifest).flat_map(|manifest| &manifest.machines);
            entries.flat_map(|entry| &entry.module).find(|one| one.digest == digest && !one.name.is_empty()).cloned()
        };
        for entry in &mut revision.manifest.get_or_insert_default().machines {
            let Some(module) = &mut entry.module else { continue };
            (module.name, module.version, module.schema) = if let Some(known) = described(&module.digest) {
                (known.name, known.version, known.schema)
            } else {
                let found = cluster::find(
                    self.machines,
                    &self.machines.compiler,
                    &self.requester,
                    &module.digest,
                    &entry.machines,
                )
                .await?;
                (found.name, found.version, found.schema)
            };
        }
        Ok(())
    }

    /// Checks the steps for prefixes. They need a signed module, even if their machines have had that module before.
    async fn check_prefixes(&self, plan: &Plan) -> Result<(), Refusal> {
        let has_signers = self.requester.host.directory.current().access_for_operators(AccessKind::Signer).count() > 0;
        for step in &plan.steps {
            match &step.change {
                Change::RollOut(StartRollout { digest, .. }) | Change::Template(SetTemplate { module: digest, .. })
                    if has_signers && !digest.is_empty() =>
                {
                    cluster::find(self.machines, &self.machines.compiler, &self.requester, digest, &step.target)
                        .await?;
                }
                // The rollout may be for machines that have left the project, which no earlier check has covered.
                Change::CancelRollout(_) => self.requester.permit(Permission::Modules, &step.target)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// The note about held machines, as far as this host has their replicas. They take a deployment like all others.
    fn held_machine_note(&self, observed: &ObservedCluster) -> Option<String> {
        let is_held = |name: &&String| self.machines.running.by_name(name).is_some_and(|one| one.call_summary().held);
        let name = observed.machines.keys().find(is_held)?;
        Some(format!(
            "{name} is held, and sends no calls and no webhooks until `telegraft machine calls release --machine {name}`"
        ))
    }

    /// Has the directory store the revision, unless the plan has obstacles, nothing has changed, or this is a dry run.
    async fn store(&self, request: DeployProject, checked: CheckResult) -> Result<DeployPlan, Refusal> {
        let PlannedRevision { mut revision, plan, mut values, is_new } = checked.planned;
        let mut shown = plan.to_api();
        shown.steps = checked.credentials.iter().map(|change| change.step.clone()).chain(shown.steps).collect();
        if !plan.obstacles.is_empty() {
            return Ok(shown);
        }
        if !request.dry_run {
            for change in checked.credentials {
                self.requester.change_rules(change.command).await?;
            }
        }
        if is_new && !request.dry_run {
            let now_us = self.requester.host.clock.now_us();
            revision.author = self.requester.who.actor().unwrap_or_default().principal;
            revision.submitted_us = now_us;
            let progress = revision.progress.get_or_insert_default();
            progress.steps = u32::try_from(plan.steps.len()).unwrap_or(u32::MAX);
            progress.changed_us = now_us;
            // The driver needs a secret's value to give the secret a new destination.
            for step in &plan.steps {
                if let Change::SecretDestinations(name, _) = &step.change {
                    values.extend(request.values.iter().find(|one| is_of_secret(one, &step.target, name)).cloned());
                }
            }
            let keys = self.deployments.keys.current();
            let submitted = SubmitRevision {
                project: request.project,
                expected: request.expected,
                revision: revision.encode_to_vec().into(),
                owned: plan.claim.owned,
                sealed: values.iter().map(|value| seal(&keys, value)).collect::<Result<_, _>>()?,
            };
            let (_, reply) = self.requester.change_directory(Body::SubmitRevision(submitted)).await?;
            revision = Revision::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))?;
        }
        Ok(DeployPlan { revision: Some(for_reply(revision)), ..shown })
    }
}

/// The plan of a deployment that some machines stop, because they do not answer.
fn unreachable_plan(observation: &Observation) -> Plan {
    let Observation { observed, unreachable } = observation;
    let mut plan = Plan::default();
    plan.unreachable.extend(unreachable.keys().cloned());
    plan.obstacles.extend(unreachable.values().take(FAILURES_SHOWN_MAX).map(|status| status.message().to_owned()));
    let to_defer: Vec<&str> = observed.deferred.iter().chain(unreachable.keys()).map(String::as_str).collect();
    let subject = match unreachable.len() {
        1 => "this machine does not answer".to_owned(),
        count => format!("{count} machines do not answer"),
    };
    plan.obstacles.push(if !ClusterFeature::Deferrals.is_enabled_at(observed.level) {
        format!("{subject}. A deployment can leave machines for later (--defer) when all hosts run this version")
    } else {
        format!("{subject}. To change all others now, and the rest when it is back, add --defer {}", to_defer.join(","))
    });
    plan
}

fn stopped_by(obstacle: String) -> DeployPlan {
    DeployPlan { obstacles: vec![obstacle], ..DeployPlan::default() }
}
