//! Deployments to a cluster below feature level 12, which has no revisions. The command line drives them directly. The
//! project's record stands in for the history, and each module is uploaded when a step needs it. Such hosts do not know
//! the field `returns`, so a return to an earlier module becomes a rollback or a plain activation.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use telegraft_directory::recorded_revisions;
use telegraft_project::{
    AccessSteps, Change, ObservedCluster, Plan, PlannedRevision, Step, access_obstacle, draft, machines_of,
    no_downgrade_message, plan, plan_submission,
};
use telegraft_proto::{
    Selector,
    v1::{
        ActivateModule, DeployPlan, DeployProject, HiddenValue, ListModules, PagePart, Project, RevertMachines,
        Revision, RevisionProgress, RollbackModule, Rollout, StartRollout, TryModule, UploadModule,
        modules_client::ModulesClient, projects_client::ProjectsClient, revision_progress::State,
        rollouts_client::RolloutsClient,
    },
};
use tonic::{Code, Status};

use crate::{
    api::{CHANGE_TIMEOUT, ClusterApi, LONG_TIMEOUT, READ_TIMEOUT, RETRY_PAUSE, call, upload_stream},
    failures::failed_progress,
    reconcile::{Driver, has_record, reconcile},
};

/// What a manifest names by digests.
#[derive(Default)]
pub struct DeploymentFiles {
    /// The modules, by digest.
    pub modules: BTreeMap<String, Bytes>,
    /// The encoded page; empty if there is none.
    pub page: Bytes,
}

/// A deployment that is checked, and has not begun.
pub struct DirectDeployment {
    /// Its plan. No cluster stores its revision.
    pub plan: DeployPlan,
    api: ClusterApi,
    project: String,
    revision: Revision,
    history: Vec<Revision>,
    values: Vec<HiddenValue>,
    files: DeploymentFiles,
    /// The project's record while the steps are made, if the cluster lacks it.
    claim: Option<Project>,
}

impl DirectDeployment {
    /// Plans a deployment, with its dry runs, and changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if the request is not valid, or the cluster does not answer.
    pub async fn prepare(api: ClusterApi, mut request: DeployProject, files: DeploymentFiles) -> Result<Self, Status> {
        let record = api.projects().await?.into_iter().find(|one| one.name == request.project);
        let history = record.as_ref().map(recorded_revisions).unwrap_or_default();
        request.expected = history.first().map_or(0, |newest| newest.number);
        let drafted = draft(&request, &history).map_err(|refused| Status::failed_precondition(refused.to_string()))?;
        let observed = api.observe(&request.project, &machines_of(&drafted)).await?;
        let PlannedRevision { revision, mut plan, values, .. } =
            plan_submission(drafted, &history, &observed, &request.values, &|_, _| String::new());
        plan.obstacles.extend(access_obstacle(&request, &revision, &plan, &history, &observed));
        for trial in &mut plan.trials {
            // Such hosts can try a module only on an existing machine, and not as a return.
            while let Some(TryModule { machine, digest, empty: false, returns: false, .. }) = trial.next_request() {
                let Some(module) = files.modules.get(&digest) else { break };
                trial.reports.push(
                    api.dry_run(&TryModule { machine, digest, ..TryModule::default() }, module, LONG_TIMEOUT).await?,
                );
            }
        }
        plan.evaluate_trials(&request);
        // A return that this cluster cannot make must stop the deployment before its first step.
        for step in &plan.steps {
            match rollback_source(&api, step, &observed).await {
                Err(status) if status.code() == Code::FailedPrecondition => {
                    plan.obstacles.push(status.message().to_owned())
                }
                way => _ = way?,
            }
        }
        let claim = (!has_record(&observed, &plan.claim)).then(|| plan.claim.clone());
        let plan = DeployPlan { revision: Some(revision.clone()), ..plan.to_api() };
        Ok(Self { plan, api, project: request.project, revision, history, values, files, claim })
    }

    /// Makes the steps, and returns how the deployment has ended. `report` gets the progress before that.
    pub async fn carry_out(&self, report: &(dyn Fn(&RevisionProgress) + Sync)) -> RevisionProgress {
        let steps = u32::try_from(self.plan.steps.len()).unwrap_or(u32::MAX);
        let progress = RevisionProgress { state: State::Running.into(), steps, ..RevisionProgress::default() };
        if let Some(claim) = &self.claim
            && let Err(status) = self.api.set_record(claim.clone()).await
        {
            return failed_progress(progress, &status);
        }
        reconcile(&DirectDriver { direct: self, report }, progress, READ_TIMEOUT).await
    }

    /// Uploads the file that a step needs.
    async fn upload(&self, step: &Step) -> Result<(), Status> {
        let DeploymentFiles { modules, page } = &self.files;
        let digest = match &step.change {
            Change::Activate(ActivateModule { digest, .. }) | Change::RollOut(StartRollout { digest, .. }) => digest,
            Change::Template(template) => &template.module,
            Change::Publish(_) if !page.is_empty() => {
                let messages = upload_stream(page, |data| PagePart { data });
                return call!(self.api, LONG_TIMEOUT, ProjectsClient.upload_page(messages)).map(drop);
            }
            _ => return Ok(()),
        };
        let Some(module) = modules.get(digest) else { return Ok(()) };
        let messages = upload_stream(module, |data| UploadModule { machine: step.target.clone(), data });
        call!(self.api, LONG_TIMEOUT, ModulesClient.upload(messages)).map(drop)
    }
}

/// Drives a [`DirectDeployment`] deployment through the reconcile loop.
struct DirectDriver<'d> {
    direct: &'d DirectDeployment,
    report: &'d (dyn Fn(&RevisionProgress) + Sync),
}

impl Driver for DirectDriver<'_> {
    fn api(&self) -> &ClusterApi {
        &self.direct.api
    }

    async fn plan(&self, access_steps: AccessSteps) -> Result<(ObservedCluster, Plan), Status> {
        let DirectDeployment { api, project, revision, history, values, .. } = self.direct;
        let observed = api.observe(project, &machines_of(revision)).await?;
        let planned = plan(revision, history, &observed, values, access_steps);
        Ok((observed, planned))
    }

    async fn apply_step(&self, mut step: Step, observed: &ObservedCluster) -> Result<Option<Rollout>, Status> {
        let api = self.api();
        if let Some(from_digest) = rollback_source(api, &step, observed).await? {
            if Selector(&step.target).is_prefix() {
                let request = RevertMachines { machines: step.target, from_digest, ..RevertMachines::default() };
                return call!(api, CHANGE_TIMEOUT, RolloutsClient.revert(request)).map(Some);
            }
            let allowed_losses = self.direct.revision.allowed_losses.clone();
            let request =
                RollbackModule { machine: step.target, from_digest, allowed_losses, discard_since_activation: false };
            return call!(api, LONG_TIMEOUT, ModulesClient.rollback(request)).map(|_| None);
        }
        self.direct.upload(&step).await?;
        match &mut step.change {
            Change::Activate(activation) => {
                activation.returns = false;
                activation.expected_index = None;
            }
            Change::RollOut(start) => start.returns = false,
            _ => {}
        }
        api.apply_change(&step.target, step.change).await
    }

    async fn await_rollout(&self, _: u64) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }

    fn report(&self, progress: &RevisionProgress) {
        (self.report)(progress);
    }
}

/// Decides how a step that returns to an earlier module is carried out on such a cluster.
///
/// Returns the digest from which the step's machines roll back, if one rollback gives all of them the step's module.
/// Returns `None` if a plain activation is enough, or if the step is no return. Fails with FAILED_PRECONDITION if
/// neither works.
async fn rollback_source(api: &ClusterApi, step: &Step, observed: &ObservedCluster) -> Result<Option<String>, Status> {
    let (Change::Activate(ActivateModule { digest, returns: true, .. })
    | Change::RollOut(StartRollout { digest, returns: true, .. })) = &step.change
    else {
        return Ok(None);
    };
    let mut outdated = Vec::new();
    let mut target_module = None;
    let mut rollback_reaches_target = true;
    for (name, machine) in &observed.machines {
        if !Selector(&step.target).covers(name) {
            continue;
        }
        let Some(active) = &machine.module else { continue };
        let listed = call!(api, READ_TIMEOUT, ModulesClient.list(ListModules { machine: name.clone() }))?;
        target_module = target_module.or(listed.modules.into_iter().find(|one| one.digest == *digest));
        if active.digest != *digest {
            rollback_reaches_target &= listed.rollback_digest == *digest;
            outdated.push((active, machine.downgrades));
        }
    }
    let active_digests: BTreeSet<&String> = outdated.iter().map(|(active, _)| &active.digest).collect();
    if let Some(target_module) = &target_module {
        // Keep only the machines whose data must be downgraded, which a plain activation cannot do.
        outdated.retain(|(active, _)| active.name == target_module.name && active.schema > target_module.schema);
        if outdated.iter().any(|(_, downgrades)| !downgrades) {
            return Err(Status::failed_precondition(no_downgrade_message(&step.target)));
        }
    }
    if rollback_reaches_target && active_digests.len() == 1 {
        return Ok(active_digests.into_iter().next().cloned());
    }
    if outdated.is_empty() {
        return Ok(None);
    }
    Err(Status::failed_precondition(format!(
        "{} has had other modules since, or has new machines, so it can return only when all hosts of the cluster run this \
         version: finish the upgrade first, or use `telegraft module rollback --machine '{0}'`",
        step.target
    )))
}
