//! Keeps a plan from giving access back as a side effect. It compares who may do what before and after the plan, and
//! stops at each *gain* that the change has not asked for.
//!
//! | change | asks for |
//! |---|---|
//! | a deployment of the file | all that the file serves, and the rights that the last deployed file did not list |
//! | a return to a revision that has not been finished yet | the same, because it repeats that deployment |
//! | a rollback, or a return to an earlier revision | nothing |

mod rights;
mod served;

use telegraft_proto::v1::{DeployProject, Revision, revision::Kind};

use self::rights::Rights;
use crate::{
    history::{PriorRevisions, last_done},
    observed::ObservedCluster,
    plan::Plan,
    text::printable,
};

/// Maximum number of gains that an obstacle lists.
const LISTED_GAINS_MAX: usize = 50;

/// Why the first `plan` of a new `revision` must not be carried out; `None` if it gives nobody access unasked, or if the
/// `request` allows that. `history` has the kept revisions, the newest first.
#[must_use]
pub fn access_obstacle(
    request: &DeployProject,
    revision: &Revision,
    plan: &Plan,
    history: &[Revision],
    observed: &ObservedCluster,
) -> Option<String> {
    if request.allow_wider_access || request.for_dev {
        return None;
    }
    let rights_before = Rights::in_cluster(observed).0;
    let mut gained_rights = Rights::set_by(&plan.steps).0;
    gained_rights.retain(|right| !rights_before.contains(right));
    let mut gains = Vec::new();
    let advice = if deploys_new_file(revision, history) {
        // The cluster lacks a right that the file had already, so an operator has taken it away.
        let past = PriorRevisions::before(revision.number, history);
        for earlier in std::iter::once(past.deployed?).chain(past.failed) {
            let listed = Rights::listed_in(earlier, revision).0;
            gained_rights.retain(|right| listed.contains(right));
        }
        "remove that from the project's file"
    } else {
        let project = observed.projects.iter().find(|one| one.name == observed.project);
        let present = project.and_then(|project| project.current.clone()).unwrap_or_default();
        gains.extend(plan.record.current.iter().flat_map(|wanted| served::gains(&present, wanted)));
        "deploy the earlier sources without that"
    };
    gains.extend(gained_rights.iter().map(ToString::to_string));
    if gains.is_empty() {
        return None;
    }
    let mut lines = vec!["this would give back access that was taken away. It would:".to_owned()];
    lines.extend(gains.iter().take(LISTED_GAINS_MAX).map(|gain| format!("- {}", printable(gain))));
    if gains.len() > LISTED_GAINS_MAX {
        lines.push(format!("- and {} more", gains.len() - LISTED_GAINS_MAX));
    }
    lines.push(format!("{advice}, or if you mean it, add --allow-wider-access"));
    Some(lines.join("\n  "))
}

/// Whether a revision moves on to a file that is newer than the last finished revision, instead of going back.
fn deploys_new_file(revision: &Revision, history: &[Revision]) -> bool {
    let is_unfinished_file = |origin: &Revision| {
        origin.number == revision.origin
            && origin.kind() == Kind::Deployment
            && last_done(history).is_none_or(|done| done.number < origin.number)
    };
    revision.kind() == Kind::Deployment || (revision.kind() == Kind::Return && history.iter().any(is_unfinished_file))
}
