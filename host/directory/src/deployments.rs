//! How the deployment of a revision begins and ends. Owns that a project has one at a time, and that no step of it counts once
//! it has ended.

use std::collections::BTreeSet;

use bytes::Bytes;
use imbl::ordmap::DiffItem;
use prost::Message as _;
use telegraft_ports::{Code, Outcome, Rejection, cut};
use telegraft_proto::{
    internal::{Actor, AuditRecord, ReportRevision, RevisionFence, RevisionRecord, RevisionRun, SubmitRevision},
    v1::{Project, Revision, RevisionProgress, revision::Kind, revision_progress::State as Standing},
};

use crate::{
    projects::union,
    revisions::{self, BYTES_MAX, REVISION_BYTES_MAX, decoded, deployment_of},
    state::{REVISIONS_LEVEL, State},
};

/// Maximum length of each text of a revision's progress, in bytes. Longer ones are cut.
const TEXT_BYTES_MAX: usize = 8 << 10;

fn refuse<T>(code: Code, message: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::module(code, message))
}

/// The refusal of a step or a report that comes too late.
pub(crate) fn ended(RevisionFence { project, number }: &RevisionFence) -> Rejection {
    Rejection::module(Code::Aborted, format!("revision {number} of {project} is no longer being deployed"))
}

/// Stores a revision, and claims what it is to change. The reply is the revision.
pub(crate) fn submit(state: &mut State, submitted: SubmitRevision, actor: Option<Actor>) -> Outcome {
    let SubmitRevision { project: name, expected, revision, owned, sealed } = submitted;
    if state.level < REVISIONS_LEVEL {
        let message = "revisions need all hosts of the cluster to run this version: finish the upgrade first";
        return refuse(Code::FailedPrecondition, message);
    }
    let Ok(mut revision) = Revision::decode(revision) else {
        return refuse(Code::InvalidArgument, "the revision is malformed");
    };
    let kept = state.revisions(&name);
    if let Some(same) = kept.iter().find(|one| one.id != 0 && one.id == revision.id) {
        return Ok(same.encode_to_vec().into());
    }
    state.check_at_rest(&name)?;
    let last = state.last_revision(&name);
    if last != expected {
        let message = format!("another deployment has come first: {name} is at revision {last}, not {expected}");
        return refuse(Code::Aborted, message);
    }
    check_content(state, &revision, &kept)?;
    let known = state.project(&name).unwrap_or_default();
    let wanted = revision.manifest.iter().flat_map(|manifest| &manifest.machines).map(|one| one.machines.clone());
    let (machines, owned) = (union(&known.machines, wanted), union(&known.owned, owned));
    let claim = Project { name: name.clone(), machines, owned, ..known };
    if let Some(why) = state.conflict_of(&Project { current: deployment_of(&revision).cloned(), ..claim.clone() }) {
        return refuse(Code::AlreadyExists, why);
    }
    revision.number = last.saturating_add(1);
    revision.progress.get_or_insert_default().set_state(Standing::Running);
    let mut next = state.clone();
    next.put_project(&claim)?;
    next.add_revision(&name, &revision, Some(RevisionRun { actor, sealed }));
    next.prune_revisions(&name);
    // A rollback must always be possible.
    if revision.kind() != Kind::Rollback && next.revisions_bytes() > BYTES_MAX.max(state.revisions_bytes()) {
        let message = format!("the revisions of all projects have at most {} MiB: remove a project", BYTES_MAX >> 20);
        return refuse(Code::ResourceExhausted, message);
    }
    *state = next;
    Ok(revision.encode_to_vec().into())
}

/// Checks the size of a new revision, and that the cluster has its files. Those of a `kept` one may be only in its machines.
fn check_content(state: &State, revision: &Revision, kept: &[Revision]) -> Result<(), Rejection> {
    if revision.encoded_len() > REVISION_BYTES_MAX {
        let message = format!("a revision has at most {} KiB: give its machines a prefix", REVISION_BYTES_MAX >> 10);
        return refuse(Code::InvalidArgument, message);
    }
    let known: BTreeSet<_> = kept.iter().flat_map(revisions::files).collect();
    match revisions::files(revision).difference(&known).find(|digest| !state.has_module(digest)) {
        Some(digest) => refuse(Code::NotFound, format!("the cluster lacks the module or page {digest}: deploy again")),
        None => Ok(()),
    }
}

/// Notes the progress of a revision. Its hidden values go when it ends.
pub(crate) fn report(state: &mut State, ReportRevision { project, number, progress }: ReportRevision) -> Outcome {
    let Some(record) = state.revision_record(&project, number).filter(|record| record.run.is_some()).cloned() else {
        return Err(ended(&RevisionFence { project, number }));
    };
    let progress = RevisionProgress::decode(progress).ok();
    let Some(mut progress) = progress.filter(|progress| progress.state() != Standing::Unspecified) else {
        return refuse(Code::InvalidArgument, "the progress is malformed");
    };
    for text in [&mut progress.step, &mut progress.why] {
        *text = cut(text, TEXT_BYTES_MAX).to_owned();
    }
    let standing = progress.state();
    if standing == Standing::Done {
        state.mark_served(&project, number);
    }
    let revision = Revision { progress: Some(progress), ..decoded(&record) }.encode_to_vec().into();
    let run = record.run.filter(|_| standing == Standing::Running);
    state.put_revision(RevisionRecord { revision, run, ..record });
    if standing != Standing::Running {
        state.prune_revisions(&project);
    }
    Ok(Bytes::new())
}

/// Gives the revisions that an action has made of a project's record its author and its time.
pub(crate) fn sign(before: &State, state: &mut State, action: &AuditRecord) {
    let after = state.revisions.clone();
    for change in before.revisions.diff(&after) {
        let DiffItem::Add(_, record) = change else { continue };
        let mut revision = decoded(record);
        if record.run.is_none() && revision.submitted_us == 0 {
            revision.author = action.actor.as_ref().map(|actor| actor.principal.clone()).unwrap_or_default();
            revision.submitted_us = action.time_us;
            revision.progress.get_or_insert_default().changed_us = action.time_us;
            let revision = revision.encode_to_vec().into();
            state.put_revision(RevisionRecord { revision, ..RevisionRecord::clone(record) });
        }
    }
}

/// The action, the target and the details for the audit log, if a deployment has begun or ended.
pub(crate) fn describe(before: &State, after: &State) -> Option<(&'static str, String, String)> {
    let record = before.revisions.diff(&after.revisions).find_map(|change| match change {
        DiffItem::Add(_, record) => Some(record),
        DiffItem::Update { new: (_, record), .. } if record.run.is_none() => Some(record),
        _ => None,
    })?;
    let revision = decoded(record);
    let (number, progress) = (revision.number, revision.progress.as_ref()?);
    let (action, detail) = match (progress.state(), revision.kind()) {
        (Standing::Done, _) => ("revision.finish", String::new()),
        (Standing::Failed, _) => {
            ("revision.fail", format!(", after {} of {} steps", progress.steps_done, progress.steps))
        }
        (_, Kind::Rollback) => ("revision.submit", format!(", a rollback to {}", revision.origin)),
        (_, Kind::Return) => ("revision.submit", format!(", a return to {}", revision.origin)),
        _ if revision.environment().is_empty() => ("revision.submit", String::new()),
        _ => ("revision.submit", format!(", for {}", revision.environment())),
    };
    Some((action, record.project.clone(), format!("revision {number}{detail}")))
}
