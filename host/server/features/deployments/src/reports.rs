//! What operators see of revisions: their list, and what has drifted.

use std::time::{Duration, Instant};

use telegraft_directory::{ClusterFeature, State};
use telegraft_ports::truncate_text;
use telegraft_project::{differences, machines_of, owed_machines, rollback_target};
use telegraft_proto::v1::{
    DeployPlan, ListRevisions, Revision, RevisionList, revision_progress::State as RevisionState,
};
use telegraft_reconciler::Observation;
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{machines::Machines, requester::Requester};
use telegraft_server_member::calling::refusals;
use tokio::task::block_in_place;

use crate::{
    hidden_values::{Hasher, for_reply},
    own_api::Deployments,
};

/// How long a list waits for other progress than its caller knows.
const LONG_POLL_TIME_MAX: Duration = Duration::from_secs(3);
/// Maximum length of a name that a refusal repeats, in bytes.
const NAME_BYTES_SHOWN_MAX: usize = 128;

/// Lists the revisions of a project. While the revision `number` runs with the progress that the caller already knows,
/// this is a long poll: it first waits a few seconds for a change.
pub async fn list(
    machines: &Machines,
    requester: &Requester<'_>,
    request: ListRevisions,
) -> Result<RevisionList, Refusal> {
    let ListRevisions { project, number, known, since } = request;
    let deadline = requester.deadline();
    requester.require_feature(ClusterFeature::Revisions, "revisions").await?;
    machines.directory.current_state(deadline).await?;
    let has_news = |state: &State| {
        !state.is_running(&project, number) || state.revision(&project, number).is_none_or(|one| one.progress != known)
    };
    let wait = LONG_POLL_TIME_MAX.min(deadline.saturating_duration_since(Instant::now()) / 2);
    requester.host.directory.wait_until(Instant::now() + wait, has_news).await;
    let _permit = requester.host.ports.bounds.begin_inspection().await?;
    block_in_place(|| revision_list(&requester.host.directory.current(), &project, number, since))
}

/// The revision `number`, or all if that is 0. Each has its differences from the revision `since`, or from its
/// predecessor if that is 0.
fn revision_list(state: &State, project: &str, number: u64, since: u64) -> Result<RevisionList, Refusal> {
    // The hashes without a key are removed before the comparison, because differences quote hashes.
    let revisions: Vec<Revision> = state.revisions(project).into_iter().map(for_reply).collect();
    let base = revisions.iter().find(|one| one.number == since);
    if since != 0 && base.is_none() {
        return Err(not_found(&format!("revision {since}"), project));
    }
    let with_differences = |revision: &Revision| {
        let before = base.or_else(|| revisions.iter().find(|one| one.number < revision.number));
        // What came before the oldest one that is kept is unknown.
        let differences = match before {
            Some(before) => differences(before, revision),
            None if revision.number == 1 => differences(&Revision::default(), revision),
            None => Vec::new(),
        };
        Revision { differences, ..revision.clone() }
    };
    Ok(RevisionList {
        revisions: revisions.iter().filter(|one| number == 0 || one.number == number).map(with_differences).collect(),
        served: state.project(project).map_or(0, |record| record.revision),
        rollback_to: rollback_target(&revisions),
    })
}

fn not_found(what: &str, project: &str) -> Refusal {
    Refusal::new(
        Cause::NoSuchTarget,
        format!("the cluster has no {what} of {}", truncate_text(project, NAME_BYTES_SHOWN_MAX)),
    )
}

/// Compares the newest revision of a project with the cluster.
pub async fn drift(
    deployments: &Deployments,
    machines: &Machines,
    requester: &Requester<'_>,
    project: &str,
) -> Result<DeployPlan, Refusal> {
    requester.require_feature(ClusterFeature::Revisions, "revisions").await?;
    let state = machines.directory.current_state(requester.deadline()).await?;
    let history = state.revisions(project);
    let newest = history.first().ok_or_else(|| not_found("revision", project))?;
    // The caller need not be allowed to list roles and grants: the steps name only those of the project.
    let api = deployments.api(Who::Host)?;
    let hasher = Hasher::new(deployments.keys.current(), project, Some(newest));
    let is_owing = state.is_owing(project, newest.number);
    let api = if is_owing { api.deferring(owed_machines(newest).map(str::to_owned)) } else { api };
    let observation = api.observe_reachable(project, &machines_of(newest)).await;
    let Observation { mut observed, unreachable } = observation.map_err(|status| refusals::from_status(&status))?;
    for (name, status) in unreachable {
        // A machine that the revision has left behind is compared only if it is back.
        if !has_not_reached(newest, &name) {
            return Err(refusals::from_status(&status));
        }
        observed.deferred.insert(name);
    }
    let observed = hasher.add_hashes(observed, requester.host, newest);
    let plan = block_in_place(|| telegraft_project::drift(newest, &history, &observed));
    Ok(DeployPlan { revision: Some(for_reply(newest.clone())), ..plan.to_api() })
}

/// Whether a revision has deferred a machine, and has not reached it since.
fn has_not_reached(revision: &Revision, machine: &str) -> bool {
    if revision.progress.as_ref().is_some_and(|progress| progress.state() == RevisionState::Done) {
        owed_machines(revision).any(|owed| owed == machine)
    } else {
        revision.deferred.iter().any(|deferred| deferred == machine)
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use telegraft_proto::{
        internal::{DirectoryState, RevisionRecord},
        v1::{Manifest, WantedMachines, WantedWebhook},
    };

    use super::*;

    #[test]
    fn no_difference_quotes_a_hash_that_has_no_key() {
        let differences_with = |key: &str| {
            let records = [(1, "aaaaaaaa"), (2, "bbbbbbbb")].map(|(number, digits)| {
                let webhooks = vec![WantedWebhook { url_hash: format!("{key}:{digits}"), ..WantedWebhook::default() }];
                let machines = vec![WantedMachines { webhooks, ..WantedMachines::default() }];
                let manifest = Some(Manifest { machines, ..Manifest::default() });
                let revision = Revision { number, manifest, ..Revision::default() }.encode_to_vec().into();
                RevisionRecord { project: "shop".into(), number, revision, ..RevisionRecord::default() }
            });
            let state = State::from(DirectoryState { revisions: records.into(), ..DirectoryState::default() });
            revision_list(&state, "shop", 2, 0).unwrap().revisions[0].differences.concat()
        };
        assert!(differences_with("0a0a0a0a").contains("bbbb"));
        assert!(!differences_with("none").contains("bbbb"));
    }
}
