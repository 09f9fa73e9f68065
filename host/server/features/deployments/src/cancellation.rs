//! An operator's order to end a revision. The directory carries it out in one entry, so it needs neither the revision's
//! driver nor any of its machines.

use prost::Message as _;
use telegraft_directory::{ClusterFeature, Permission};
use telegraft_ports::truncate_text;
use telegraft_project::machines_of;
use telegraft_proto::{
    internal::{ReportRevision, directory_command::Body},
    v1::{CancelRevision, Revision, RevisionProgress, revision_progress::State},
};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{machines::Machines, requester::Requester};

use crate::hidden_values::for_reply;

/// Maximum length of a name that a refusal repeats, in bytes.
const NAME_BYTES_SHOWN_MAX: usize = 128;

/// Cancels a revision, unless that has been done. Returns it with the steps that it has made.
pub async fn cancel(
    machines: &Machines,
    requester: &Requester<'_>,
    request: CancelRevision,
) -> Result<Revision, Refusal> {
    requester.require_feature(ClusterFeature::Deferrals, "cancellations of revisions").await?;
    let revision = current_revision(machines, requester, &request).await?;
    // The revision's rollout ends with it.
    machines_of(&revision).iter().try_for_each(|selector| requester.permit(Permission::Modules, selector))?;
    let principal = requester.who.actor().unwrap_or_default().principal;
    let order = RevisionProgress {
        state: State::Failed.into(),
        canceled: true,
        why: if principal.is_empty() {
            "an operator has canceled it".to_owned()
        } else {
            format!("{principal} has canceled it")
        },
        changed_us: requester.host.clock.now_us(),
        ..RevisionProgress::default()
    };
    let report = ReportRevision {
        project: request.project.clone(),
        number: request.number,
        progress: order.encode_to_vec().into(),
    };
    match requester.change_directory(Body::ReportRevision(report)).await {
        // A rejection means that the revision has ended, perhaps by an earlier attempt of this call.
        Ok(_) | Err(Refusal { cause: Cause::Rejected(_), .. }) => {}
        Err(refusal) => return Err(refusal),
    }
    let revision = current_revision(machines, requester, &request).await.map_err(Refusal::with_unknown_outcome)?;
    if revision.progress.as_ref().is_some_and(|progress| progress.canceled) {
        return Ok(for_reply(revision));
    }
    let message = format!(
        "revision {} of {} has already ended: see `telegraft deploy --status`",
        request.number, request.project
    );
    Err(Refusal::new(Cause::PreconditionFailed, message))
}

/// Looks up the revision that `request` names in the up-to-date directory. Refuses if the cluster does not have it.
async fn current_revision(
    machines: &Machines,
    requester: &Requester<'_>,
    request: &CancelRevision,
) -> Result<Revision, Refusal> {
    let state = machines.directory.current_state(requester.deadline()).await?;
    state.revision(&request.project, request.number).ok_or_else(|| {
        let project = truncate_text(&request.project, NAME_BYTES_SHOWN_MAX);
        Refusal::new(Cause::NoSuchTarget, format!("the cluster has no revision {} of {project}", request.number))
    })
}
