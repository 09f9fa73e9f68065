//! Hands a deployment to the cluster: uploads what that lacks, submits a revision, and waits for its end. A cluster
//! that has no revisions yet gets the same steps from this process.

use std::time::{Duration, Instant};

use bytes::Bytes;
use indicatif::ProgressBar;
use telegraft_cli_base::{
    connect::{Connection, Target},
    error_details::{Reason, Refusal, WriteEffect},
    failure::{Failure, FailureKind},
    machines,
    modules::{UPLOAD_CHUNK_BYTES, UPLOAD_TIMEOUT, upload},
    operation::Operation,
    output::Output,
    safe_text::{marked_lines, one_line},
    token,
};
use telegraft_directory::ClusterFeature;
use telegraft_proto::{
    Selector,
    v1::{
        DeployPlan, DeployProject, Manifest, PagePart, Revision, RevisionProgress, WantedModule,
        revision_progress::State,
    },
};
use telegraft_reconciler::{ClusterApi, DeploymentFiles, DirectDeployment};
use telegraft_site::{credentials::key_of_level_13, delivery::sets_retry_match};
use tonic::{Code, Status};

use super::{
    advice::ClusterFlags,
    revisions::{RevisionClient, StepProgress, continuation_note, describe_why, progress_bar},
};
use crate::cli::{pending_upgrade::needs_upgrade, rollout};

/// Default deadline of the checks, which try a migration on each machine.
pub const CHECKS_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// How long a submission whose outcome is unknown is repeated.
const RESUBMIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which the host of an upload is asked whether it is ready.
const READINESS_INTERVAL: Duration = Duration::from_secs(5);

/// The feature level of a cluster. Fails if that has no projects.
pub async fn feature_level(connection: &Connection) -> Result<u32, Failure> {
    let level = machines::cluster_facts(connection).await?.feature_level;
    if ClusterFeature::Projects.is_enabled_at(level) { Ok(level) } else { Err(needs_upgrade("a deployment")) }
}

/// A deployment that has passed its checks.
pub struct SubmittedDeployment {
    pub plan: DeployPlan,
    /// Whether it changes the cluster, or would without a dry run.
    pub is_new: bool,
    /// The address of the host that was asked first.
    pub address: String,
    /// The deferred machines that it had not reached when it was done.
    pub owed: Vec<String>,
    revisions: RevisionClient,
    /// The deployer that runs in this process, if the cluster has no revisions yet.
    direct: Option<DirectDeployment>,
}

/// Checks and begins a deployment. A failure for edited migrations names their machines in `details.edited`.
pub async fn submit(
    target: &Target,
    mut request: DeployProject,
    files: DeploymentFiles,
    output: Output,
) -> Result<SubmittedDeployment, Failure> {
    let mut revisions = RevisionClient::connect(target, &request.project).await?;
    let address = revisions.host().address.clone();
    // An older host would deploy the routes without this key, and say nothing.
    let deployment = request.manifest.as_ref().and_then(|manifest| manifest.deployment.as_ref());
    if deployment.is_some_and(sets_retry_match)
        && !ClusterFeature::RetryMatch.is_enabled_at(machines::cluster_facts(revisions.host()).await?.feature_level)
    {
        return Err(needs_upgrade("`retry_match`"));
    }
    if let Some(key) = deployment.and_then(key_of_level_13)
        && !ClusterFeature::ProjectCredentials.is_enabled_at(feature_level(revisions.host()).await?)
    {
        return Err(needs_upgrade(key));
    }
    let (plan, is_new, direct) = if ClusterFeature::Revisions.is_enabled_at(feature_level(revisions.host()).await?) {
        let plan = submit_revision(target, &mut revisions, &mut request, &files, output).await?;
        // If an earlier attempt has been stored, the answer has its revision but no steps.
        let is_new = !plan.steps.is_empty() || plan.revision.as_ref().is_some_and(|revision| revision.id == request.id);
        (plan, is_new, None)
    } else {
        let api = ClusterApi::over_channel(
            revisions.host().channel.clone(),
            token::request(()).into_parts().0,
            target.timeout.0,
        );
        let doing = "checking the deployment";
        let prepared =
            Operation::repeatable(doing).wait(Box::pin(DirectDeployment::prepare(api, request, files))).await;
        let direct = prepared.map_err(|status| Failure::from_read_status(doing, &status))?;
        (direct.plan.clone(), !direct.plan.steps.is_empty(), Some(direct))
    };
    if !plan.obstacles.is_empty() {
        return Err(obstacles_failure(plan));
    }
    Ok(SubmittedDeployment { plan, is_new, address, owed: Vec::new(), revisions, direct })
}

/// Waits until no other revision is being deployed, uploads the files that the cluster lacks, and submits the request
/// as the next revision. Gives the request its random id.
async fn submit_revision(
    target: &Target,
    revisions: &mut RevisionClient,
    request: &mut DeployProject,
    files: &DeploymentFiles,
    output: Output,
) -> Result<DeployPlan, Failure> {
    let kept = revisions.list_when_idle().await?;
    request.expected = kept.first().map_or(0, |newest| newest.number);
    request.id = rand::random::<u64>().max(1);
    if let Some(manifest) = &mut request.manifest {
        reuse_kept_modules(manifest, &kept);
    }
    // If the host stops being ready during the upload, the upload begins again at another host, once.
    let other_host = tokio::select! {
        biased;
        uploaded = Box::pin(upload_files(revisions.host(), request, &kept, files, output)) => uploaded.map(|()| None)?,
        other_host = Box::pin(wait_for_replacement_host(target, &revisions.host().address)) => Some(other_host),
    };
    if let Some(other_host) = other_host {
        revisions.use_host(other_host);
        Box::pin(upload_files(revisions.host(), request, &kept, files, output)).await?;
    }
    submit_with_retries(target, revisions, request).await
}

impl SubmittedDeployment {
    /// The number of its revision, if the cluster has one.
    pub fn number(&self) -> Option<u64> {
        self.plan
            .revision
            .as_ref()
            .map(|revision| revision.number)
            .filter(|number| *number > 0 && self.direct.is_none())
    }

    /// Says what becomes of the deployment if this process ends before it does.
    pub fn interruption_note(&self) -> String {
        self.number().map_or_else(|| "the same command continues the deployment".to_owned(), continuation_note)
    }

    /// Waits until the cluster runs it. Returns the number of its steps.
    pub async fn finish(&mut self, flags: &ClusterFlags, output: Output) -> Result<u64, Failure> {
        let end = match (&self.direct, &self.plan.revision) {
            (Some(direct), _) => {
                let steps = StepProgress::new("deploying");
                let show = |progress: &RevisionProgress| steps.show(progress);
                steps.operation.wait(Box::pin(direct.carry_out(&show))).await
            }
            (None, Some(revision)) => self.revisions.wait_until_ended(revision).await?,
            (None, None) => return Err(Failure::refused("the host did not say which revision it deploys")),
        };
        self.owed = end.owed.iter().map(|owed| owed.machine.clone()).collect();
        match (end.state(), self.plan.steps.len()) {
            // The answer to a repeated submission has no steps.
            (State::Done, 0) if self.is_new => Ok(end.steps.into()),
            (State::Done, steps) => Ok(steps as u64),
            _ => Err(self.failure(&end, flags, output).await),
        }
    }

    /// Builds the command's failure for a deployment that has ended as `end`. If a rollout was part of it, this fetches
    /// the rollout, adds its failed machines to the failure's details, and prints it for people.
    async fn failure(&self, end: &RevisionProgress, flags: &ClusterFlags, output: Output) -> Failure {
        let mut failure = failed_deployment(self.number(), end);
        if end.rollout > 0
            && let Ok(rollout) = rollout::watch::get(self.revisions.host(), end.rollout, true).await
        {
            failure.details.add("rollout", end.rollout);
            failure.details.add("failed", rollout::display::failed_machines(&rollout));
            if !output.json {
                rollout::display::print_lines(&rollout, &|text| output.line(&flags.add_to(text)));
            }
        }
        failure
    }
}

/// The failure of a deployment that has begun. Its details have the keys of a refused call.
fn failed_deployment(number: Option<u64>, end: &RevisionProgress) -> Failure {
    let RevisionProgress { steps_done, steps, step, .. } = end;
    let what = number.map_or_else(|| "the deployment".to_owned(), |number| format!("revision {number}"));
    let verb = if end.canceled { "has ended" } else { "has failed" };
    let message = format!("{what} {verb}: {}", marked_lines(&describe_why(end)));
    let code = if end.code == 0 { Code::FailedPrecondition } else { Code::from(end.code) };
    let refused = Failure::from_status(&what, &Status::with_details(code, "", end.details.clone()));
    // The end of a revision comes from a host, so the cluster was reached even if the failed call says otherwise.
    let kind = if number.is_some() { FailureKind::Refused } else { refused.kind };
    let mut failure = Failure { kind, message, ..refused };
    failure.details.message.clone_from(&failure.message);
    failure.details.add("steps_done", *steps_done);
    failure.details.add("revision", number);
    failure.details.add("canceled", end.canceled);
    let place = if step.is_empty() { String::new() } else { format!(", up to \"{step}\"") };
    failure.with_note(&format!("{steps_done} of {steps} steps were made{place}. The same command continues there"))
}

fn manifests(kept: &[Revision]) -> impl Iterator<Item = &Manifest> {
    kept.iter().filter_map(|revision| revision.manifest.as_ref())
}

fn page_of(manifest: &Manifest) -> Option<&String> {
    manifest.deployment.as_ref().map(|deployment| &deployment.page)
}

/// The modules that revisions keep in the cluster, the newest first, each with its machines. A rollback also names
/// those of machines that it leaves alone, but does not keep them.
fn kept_modules(kept: &[Revision]) -> impl Iterator<Item = (&String, &WantedModule)> {
    manifests(kept).flat_map(|manifest| {
        let named = manifest.machines.iter().filter_map(|one| Some((&one.machines, one.module.as_ref()?)));
        named.filter(move |(_, module)| {
            manifest.deployment.iter().flat_map(|deployment| &deployment.modules).any(|one| one.digest == module.digest)
        })
    })
}

/// Replaces each module of the manifest by one that a kept revision has from the same sources. Two builds of the same
/// sources need not have the same bytes, and unchanged sources must not lead to a deployment.
fn reuse_kept_modules(manifest: &mut Manifest, kept: &[Revision]) {
    for wanted in &mut manifest.machines {
        let Some(built) = wanted.module.as_mut().filter(|built| !built.inputs.is_empty()) else { continue };
        let same = kept_modules(kept)
            .filter(|(_, kept_module)| kept_module.inputs == built.inputs || kept_module.digest == built.digest);
        // A module that the same machines have had is preferred.
        let Some((_, kept_module)) = same.min_by_key(|(machines, _)| **machines != wanted.machines) else { continue };
        built.digest.clone_from(&kept_module.digest);
        let deployed = manifest.deployment.iter_mut().flat_map(|deployment| &mut deployment.modules);
        deployed
            .filter(|one| one.machines == wanted.machines)
            .for_each(|one| one.digest.clone_from(&kept_module.digest));
    }
}

/// Waits until the host at `address` is not ready while another host is, and returns that one. The deadline of an
/// upload is too long to detect a stalled host.
async fn wait_for_replacement_host(target: &Target, address: &str) -> Connection {
    loop {
        tokio::time::sleep(READINESS_INTERVAL).await;
        if let Some(other) = target.replacement_if_not_ready(address).await {
            return other;
        }
    }
}

/// Uploads the modules and the page of the request's manifest, unless one of the cluster's `kept` revisions has them. A
/// dry run uploads the modules too, but not the page. Without a manifest, as in a rollback, there is nothing to upload.
async fn upload_files(
    host: &Connection,
    request: &DeployProject,
    kept: &[Revision],
    files: &DeploymentFiles,
    output: Output,
) -> Result<(), Failure> {
    let Some(manifest) = &request.manifest else { return Ok(()) };
    upload_modules(host, manifest, kept, files, output).await?;
    if !request.dry_run && !manifests(kept).any(|kept| page_of(kept) == page_of(manifest)) {
        upload_page(host, &files.page).await?;
    }
    Ok(())
}

/// Uploads each of the manifest's modules that none of the cluster's `kept` revisions has, for the prefix of the first
/// entry that uses it.
async fn upload_modules(
    host: &Connection,
    manifest: &Manifest,
    kept: &[Revision],
    files: &DeploymentFiles,
    output: Output,
) -> Result<(), Failure> {
    for (digest, bytes) in &files.modules {
        // A module without a name was deployed by an older command line. Perhaps only its machines have it, so it is
        // uploaded again.
        let is_uploaded =
            kept_modules(kept).any(|(_, kept_module)| kept_module.digest == *digest && !kept_module.name.is_empty());
        let machines =
            manifest.machines.iter().find(|one| one.module.as_ref().is_some_and(|module| module.digest == *digest));
        if !is_uploaded && let Some(machines) = machines {
            let prefix = format!("{}*", Selector(&machines.machines).stem());
            upload(&host.to_machine(&prefix), bytes.clone(), !output.json).await.map_err(|failure| Failure {
                message: format!("{}: {}", machines.machines, failure.message),
                ..failure
            })?;
        }
    }
    Ok(())
}

async fn upload_page(host: &Connection, page: &Bytes) -> Result<(), Failure> {
    if page.is_empty() {
        return Ok(());
    }
    let parts: Vec<_> = page.chunks(UPLOAD_CHUNK_BYTES).map(|part| PagePart { data: page.slice_ref(part) }).collect();
    let request = host.request_within(futures::stream::iter(parts), UPLOAD_TIMEOUT);
    Operation::repeatable("uploading the page").run(host.projects().upload_page(request)).await.map(drop)
}

/// Submits a revision, and returns its plan. If the outcome is unknown, repeats the request at the next host, which the
/// request's `id` makes safe.
async fn submit_with_retries(
    target: &Target,
    revisions: &mut RevisionClient,
    request: &DeployProject,
) -> Result<DeployPlan, Failure> {
    // The first attempt whose outcome is unknown, with the time of its failure.
    let mut first_failed: Option<(Instant, Failure)> = None;
    loop {
        let bar = progress_bar("{spinner} checking, {elapsed}: {wide_msg}");
        let operation = Operation::new("submitting the deployment", "deploy --status").with_bar(bar.clone());
        let host = Connection::reconnecting(&revisions.host().address, target).map_err(Failure::usage)?;
        let failure = match operation.wait(request_plan(&host, request, &bar)).await {
            Ok(plan) if plan.obstacles.is_empty() => return Ok(plan),
            Ok(plan) => obstacles_failure(plan),
            Err(status) if request.dry_run => Failure::from_read_status("checking the deployment", &status),
            Err(status) => operation.failure(&status),
        };
        let is_outcome_unknown =
            failure.kind == FailureKind::Unreachable || failure.details.applied == Some(WriteEffect::Unknown);
        // After an unknown outcome, a host that cannot answer does not show that nothing has happened.
        if !is_outcome_unknown && (first_failed.is_none() || !failure.has_code(Code::Unavailable)) {
            // A dry run stores nothing, so an earlier attempt leaves no doubt.
            let uncertain_attempt = if request.dry_run { None } else { first_failed.map(|(_, first)| first) };
            return Err(failure_to_report(uncertain_attempt, failure));
        }
        let (since, first) = first_failed.unwrap_or((Instant::now(), failure));
        if since.elapsed() > target.timeout.or(RESUBMIT_TIMEOUT) {
            return Err(first);
        }
        first_failed = Some((since, first));
        revisions.fail_over().await;
    }
}

/// The failure of a plan that has obstacles.
fn obstacles_failure(plan: DeployPlan) -> Failure {
    let mut failure = Failure::refused(format!("nothing was changed:\n{}", plan.obstacles.join("\n")));
    failure.details.obstacles = Some(plan.obstacles);
    failure.details.edited = Some(plan.edited);
    if !plan.unreachable.is_empty() {
        // Scripts tell by the keys of a refused call that a later attempt may succeed.
        let refusal = Refusal { applied: WriteEffect::NotApplied, ..Refusal::new(Reason::NoLeader) };
        failure.details.set_refusal(Code::Unavailable, refusal);
    }
    failure.details.add("unreachable", plan.unreachable);
    failure
}

/// Chooses the failure to report for a `refusal`, which may follow an attempt whose outcome is `open`. That attempt may
/// still be stored, so it is what the user must hear of. The exception is ABORTED, which says that another revision has
/// come first.
fn failure_to_report(open: Option<Failure>, refusal: Failure) -> Failure {
    let Some(open) = open else { return refusal };
    if refusal.has_code(Code::Aborted) {
        return refusal;
    }
    let why = match refusal.details.obstacles {
        Some(obstacles) => obstacles.join("\n"),
        None => refusal.details.message,
    };
    open.with_note(&format!("a later attempt was refused: {}", marked_lines(&why)))
}

/// Sends the request once, and shows the progress of the host's checks until the plan arrives.
async fn request_plan(host: &Connection, deployment: &DeployProject, bar: &ProgressBar) -> Result<DeployPlan, Status> {
    let mut request = host.request(deployment.clone());
    // `--timeout` is meant for one reply, and the checks wait for many.
    request.set_timeout(CHECKS_TIMEOUT);
    let mut events = host.projects().deploy(request).await?.into_inner();
    while let Some(event) = events.message().await? {
        if let Some(plan) = event.plan {
            return Ok(plan);
        }
        bar.set_message(one_line(&event.progress).into_owned());
    }
    Err(Status::unavailable("the host has ended its answer without a plan"))
}

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::{DeployedModule, Deployment, WantedMachines};

    use super::*;

    fn manifest(machines: &str, digest: &str, inputs: &str) -> Manifest {
        let module = Some(WantedModule { digest: digest.into(), inputs: inputs.into(), ..WantedModule::default() });
        let modules = vec![DeployedModule { machines: machines.into(), digest: digest.into() }];
        Manifest {
            machines: vec![WantedMachines { machines: machines.into(), module, ..WantedMachines::default() }],
            deployment: Some(Deployment { modules, ..Deployment::default() }),
            ..Manifest::default()
        }
    }

    #[test]
    fn obstacles_do_not_settle_an_earlier_attempt() {
        let full = || obstacles_failure(DeployPlan { obstacles: vec!["no space".to_owned()], ..DeployPlan::default() });
        let open = || Some(Failure::refused("not known"));
        assert_eq!(failure_to_report(None, full()).message, "nothing was changed:\nno space");
        assert_eq!(
            failure_to_report(open(), full()).message,
            "not known\n  note: a later attempt was refused: no space"
        );
        assert!(
            failure_to_report(open(), Failure::from_read_status("submitting", &Status::aborted("late")))
                .has_code(Code::Aborted)
        );
    }

    #[test]
    fn a_failed_step_has_the_keys_of_a_refused_call_and_names_its_machine() {
        let step = "shop: activate".to_owned();
        let why = "see `telegraft logs`".to_owned();
        let failure = failed_deployment(Some(2), &RevisionProgress { step, why, ..RevisionProgress::default() });
        assert_eq!(failure.kind.exit_code(), 1);
        assert_eq!(failure.details.message, "revision 2 has failed: see `telegraft logs --machine shop`");
        for key in ["code", "reason", "leader", "applied", "cause", "limit", "steps_done", "note"] {
            assert!(!failure.details.to_json()[key].is_null(), "{key}");
        }
    }

    #[test]
    fn a_failed_step_has_the_values_of_its_call() {
        use tonic_types::{ErrorDetails, StatusExt as _};

        let values = [("cause", "MIGRATION_FAILED"), ("limit", "fuel"), ("applied", "no"), ("leader", "one:7400")];
        let metadata = values.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let info = ErrorDetails::with_error_info("REJECTED", "telegraft", metadata);
        let status = Status::with_error_details(Code::ResourceExhausted, "", info);
        let code = status.code().into();
        let details = status.details().to_vec().into();
        let failure = failed_deployment(Some(2), &RevisionProgress { code, details, ..RevisionProgress::default() });
        for (key, value) in values.into_iter().chain([("code", "RESOURCE_EXHAUSTED"), ("reason", "REJECTED")]) {
            assert_eq!(failure.details.to_json()[key], value);
        }
    }

    #[test]
    fn a_module_that_a_rollback_has_left_alone_does_not_count_as_kept() {
        let left = Manifest { deployment: Some(Deployment::default()), ..manifest("a", "1", "x") };
        assert_eq!(kept_modules(&[Revision { manifest: Some(left), ..Revision::default() }]).count(), 0);
    }

    #[test]
    fn only_a_module_from_the_same_sources_replaces_a_rebuilt_one() {
        let kept = [("b", "4", "x"), ("a", "3", ""), ("a", "2", "x"), ("a", "1", "x")]
            .map(|(machines, digest, inputs)| Some(manifest(machines, digest, inputs)))
            .map(|manifest| Revision { manifest, ..Revision::default() });
        for (built, inputs, deployed) in
            [("9", "x", "2"), ("1", "x", "2"), ("3", "x", "3"), ("9", "y", "9"), ("9", "", "9")]
        {
            let mut new = manifest("a", built, inputs);
            reuse_kept_modules(&mut new, &kept);
            assert_eq!(new, manifest("a", deployed, inputs));
        }
    }
}
