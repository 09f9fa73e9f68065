//! How the deployment of a revision begins and ends. A project deploys one revision at a time, and the directory
//! refuses every step of a revision whose deployment has ended.
//!
//! A revision that defers machines ends in two parts. It is done when all other machines have it, and the next revision
//! may then be submitted. Until that happens, the revision *owes* the deferred machines, and its steps are still
//! accepted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use imbl::ordmap::DiffItem;
use prost::Message as _;
use telegraft_ports::{Code, Digest, Outcome, Rejection, truncate_text};
use telegraft_proto::{
    internal::{
        Actor, AuditRecord, ChangeRollout, ReportRevision, RevisionFence, RevisionRecord, RevisionRun, RolloutRecord,
        SubmitRevision, rollout_record,
    },
    v1::{OwedMachine, Project, Revision, RevisionProgress, revision::Kind, revision_progress::State as RevisionState},
};

use crate::{
    audit::AuditEvent,
    features::ClusterFeature,
    projects::sorted_union,
    revisions::{self, ALL_REVISIONS_BYTES_MAX, REVISION_BYTES_MAX, decode_revision, deployment_of},
    rollouts,
    state::State,
};

/// Maximum length of each text of a revision's progress, in bytes. Longer ones are cut.
const TEXT_BYTES_MAX: usize = 8 << 10;
/// Maximum length of the reason why a machine is still owed, in bytes. The reasons of a thousand machines fit into one
/// entry.
pub const OWED_REASON_BYTES_MAX: usize = 640;

fn refuse<T>(code: Code, message: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::module(code, message))
}

/// The refusal of a step or a report that comes too late.
pub(crate) fn revision_ended_rejection(RevisionFence { project, number }: &RevisionFence) -> Rejection {
    Rejection::module(Code::Aborted, format!("revision {number} of {project} is no longer being deployed"))
}

/// Stores a new revision as running, and claims for its project the machines and records that it will change. The reply
/// is the revision with its number. `expected` is the number of the newest revision that the submitter has planned
/// against.
pub(crate) fn submit(state: &mut State, submitted: SubmitRevision, actor: Option<Actor>) -> Outcome {
    let SubmitRevision { project: name, expected, revision, owned, sealed } = submitted;
    if !state.supports(ClusterFeature::Revisions) {
        let message = "revisions need all hosts of the cluster to run this version: finish the upgrade first";
        return refuse(Code::FailedPrecondition, message);
    }
    let Ok(mut revision) = Revision::decode(revision) else {
        return refuse(Code::InvalidArgument, "the revision is malformed");
    };
    if !state.supports(ClusterFeature::Deferrals) {
        // An older host drops these fields, and all replicas must store the same.
        revision = Revision {
            deferred: Vec::new(),
            allow_edited_migrations: false,
            strict_checks: false,
            allowed_losses: Vec::new(),
            ..revision
        };
    }
    let kept = state.revisions(&name);
    // A retry of a submission has the same id, and gets the same reply.
    if let Some(same) = kept.iter().find(|one| one.id != 0 && one.id == revision.id) {
        return Ok(same.encode_to_vec().into());
    }
    state.check_not_deploying(&name)?;
    let last = state.last_revision(&name);
    if last != expected {
        let message = format!("another deployment has come first: {name} is at revision {last}, not {expected}");
        return refuse(Code::Aborted, message);
    }
    check_content(state, &revision, &kept)?;
    let known = state.project(&name).unwrap_or_default();
    let wanted = revision.manifest.iter().flat_map(|manifest| &manifest.machines).map(|one| one.machines.clone());
    let machines = sorted_union(&known.machines, wanted);
    let owned = sorted_union(&known.owned, owned);
    let claim = Project { name: name.clone(), machines, owned, ..known };
    if let Some(why) = state.conflict_of(&Project { current: deployment_of(&revision).cloned(), ..claim.clone() }) {
        return refuse(Code::AlreadyExists, why);
    }
    revision.number = last.saturating_add(1);
    revision.progress.get_or_insert_default().set_state(RevisionState::Running);
    let mut next = state.clone();
    next.put_project(&claim)?;
    next.add_revision(&name, &revision, Some(RevisionRun { actor, sealed }));
    next.prune_revisions(&name);
    // A rollback must always be possible.
    if revision.kind() != Kind::Rollback
        && next.revisions_bytes() > ALL_REVISIONS_BYTES_MAX.max(state.revisions_bytes())
    {
        let message = format!(
            "the revisions of all projects have at most {} MiB: remove a project",
            ALL_REVISIONS_BYTES_MAX >> 20
        );
        return refuse(Code::ResourceExhausted, message);
    }
    *state = next;
    Ok(revision.encode_to_vec().into())
}

/// Checks the size of a new revision, and that the cluster has its modules and its page. Files that one of the `kept`
/// revisions already names are not checked, because such a module may exist only in the machines that run it.
fn check_content(state: &State, revision: &Revision, kept: &[Revision]) -> Result<(), Rejection> {
    if revision.encoded_len() > REVISION_BYTES_MAX {
        let message = format!("a revision has at most {} KiB: give its machines a prefix", REVISION_BYTES_MAX >> 10);
        return refuse(Code::InvalidArgument, message);
    }
    let known: BTreeSet<_> = kept.iter().flat_map(revisions::file_digests).collect();
    match revisions::file_digests(revision).difference(&known).find(|digest| !state.has_module(digest)) {
        Some(digest) => refuse(Code::NotFound, format!("the cluster lacks the module or page {digest}: deploy again")),
        None => Ok(()),
    }
}

/// Records the progress that the driver of a revision reports, or the revision's cancellation.
pub(crate) fn report(state: &mut State, ReportRevision { project, number, progress }: ReportRevision) -> Outcome {
    let takes_steps = state.accepts_steps_of(&project, number);
    let record = if takes_steps { state.revision_record(&project, number).cloned() } else { None };
    let Some(record) = record else { return Err(revision_ended_rejection(&RevisionFence { project, number })) };
    let progress = RevisionProgress::decode(progress).ok();
    let Some(mut reported) = progress.filter(|progress| progress.state() != RevisionState::Unspecified) else {
        return refuse(Code::InvalidArgument, "the progress is malformed");
    };
    for text in [&mut reported.step, &mut reported.why] {
        *text = truncate_text(text, TEXT_BYTES_MAX).to_owned();
    }
    if !state.supports(ClusterFeature::Deferrals) {
        // An older host drops these fields, and all replicas must store the same.
        reported = RevisionProgress { made: Vec::new(), owed: Vec::new(), canceled: false, ..reported };
    }
    let revision = decode_revision(&record);
    let progress = if reported.canceled {
        cancel(state, &revision, reported)
    } else if record.run.is_some() {
        progress_of_running_revision(state, &revision, reported)
    } else if reported.state() == RevisionState::Done {
        progress_of_owing_revision(&revision, &reported)
    } else {
        return Err(revision_ended_rejection(&RevisionFence { project, number }));
    };
    store_progress(state, record, revision, progress);
    Ok(Bytes::new())
}

/// Stores a revision's progress. When the revision stops running, its `run` is dropped, and with it the encrypted
/// values of secrets. A revision that still owes machines gets a `catch_up` instead, which has only the actor.
fn store_progress(state: &mut State, record: RevisionRecord, revision: Revision, progress: RevisionProgress) {
    let project = record.project.clone();
    let revision_state = progress.state();
    if revision_state == RevisionState::Done {
        state.mark_served(&project, record.number);
    }
    let actor = record.run.as_ref().or(record.catch_up.as_ref()).and_then(|run| run.actor.clone());
    let is_owing = !progress.owed.is_empty() && !progress.canceled;
    let catch_up = is_owing.then(|| RevisionRun { actor, sealed: Vec::new() });
    let run = if revision_state == RevisionState::Running { record.run } else { None };
    let revision = Revision { progress: Some(progress), ..revision }.encode_to_vec().into();
    state.put_revision(RevisionRecord { revision, run, catch_up, ..record });
    if revision_state != RevisionState::Running {
        state.prune_revisions(&project);
    }
}

/// The progress to store for a revision that has been running. Once it is done, it owes those of its deferred machines
/// that still exist.
fn progress_of_running_revision(state: &State, revision: &Revision, reported: RevisionProgress) -> RevisionProgress {
    let mut owed = Vec::new();
    if reported.state() == RevisionState::Done {
        let existing = revision.deferred.iter().filter(|name| state.machine(name).is_some());
        owed.extend(existing.map(|name| OwedMachine { machine: name.clone(), why: String::new() }));
    }
    RevisionProgress { owed, ..reported }
}

/// The progress to store for a revision that owes machines: it keeps owing those that the report still lists. A report
/// can only remove machines, so reports may arrive out of order, or from a deposed leader.
fn progress_of_owing_revision(revision: &Revision, reported: &RevisionProgress) -> RevisionProgress {
    let mut progress = revision.progress.clone().unwrap_or_default();
    let reasons: BTreeMap<&str, &str> = reported.owed.iter().map(|one| (&*one.machine, &*one.why)).collect();
    progress.owed.retain_mut(|owed| {
        let Some(why) = reasons.get(&*owed.machine) else { return false };
        if !why.is_empty() {
            truncate_text(why, OWED_REASON_BYTES_MAX).clone_into(&mut owed.why);
        }
        true
    });
    RevisionProgress { changed_us: reported.changed_us, ..progress }
}

/// The progress of a revision that is canceled: what its driver has last reported, with the reason and the time of the
/// `order`. Also cancels its rollout, which would otherwise continue without it.
fn cancel(state: &mut State, revision: &Revision, order: RevisionProgress) -> RevisionProgress {
    let known = revision.progress.clone().unwrap_or_default();
    let mut progress = RevisionProgress { canceled: true, why: order.why, changed_us: order.changed_us, ..known };
    if progress.state() == RevisionState::Done {
        return progress;
    }
    progress.set_state(RevisionState::Failed);
    // The driver may have started a rollout, and not reported its number yet.
    let is_own = |rollout: &RolloutRecord| rollout.number == progress.rollout || is_rollout_of(rollout, revision);
    let open = state.rollouts.values().filter(|rollout| rollout.is_open() && is_own(rollout));
    let numbers: Vec<u64> = open.map(|rollout| rollout.number).collect();
    for number in numbers {
        let canceled = rollout_record::State::Canceled.into();
        let change =
            ChangeRollout { number, state: canceled, time_us: progress.changed_us, ..ChangeRollout::default() };
        if rollouts::change(state, &change).is_ok() {
            progress.rollout = number;
        }
    }
    progress
}

/// Whether a rollout is a step of this revision: it gives one of the revision's prefixes the module that the revision
/// wants.
fn is_rollout_of(rollout: &RolloutRecord, revision: &Revision) -> bool {
    if rollout.back.is_some() {
        return false;
    }
    let Some(module) = &rollout.module else { return false };
    let is_its_module = |digest: &str| digest.parse::<Digest>().is_ok_and(|digest| digest.0 == *module.digest);
    let mut wanted = deployment_of(revision).into_iter().flat_map(|deployment| &deployment.modules);
    wanted.any(|one| one.machines == rollout.machines && is_its_module(&one.digest))
}

/// Sets the author and the time of the revisions that a command has added without a submission, such as by a restore or
/// by an older command line that wrote the project's record. Both are taken from the command's audit record, `action`.
pub(crate) fn attribute_new_revisions(before: &State, state: &mut State, action: &AuditRecord) {
    let after = state.revisions.clone();
    for change in before.revisions.diff(&after) {
        let DiffItem::Add(_, record) = change else { continue };
        let mut revision = decode_revision(record);
        if record.run.is_none() && revision.submitted_us == 0 {
            revision.author = action.actor.as_ref().map(|actor| actor.principal.clone()).unwrap_or_default();
            revision.submitted_us = action.time_us;
            revision.progress.get_or_insert_default().changed_us = action.time_us;
            let revision = revision.encode_to_vec().into();
            state.put_revision(RevisionRecord { revision, ..RevisionRecord::clone(record) });
        }
    }
}

/// Describes for the audit log that a deployment has begun or ended. `None` for a mere report of progress.
pub(crate) fn describe(before: &State, after: &State) -> Option<AuditEvent> {
    let changed = before.revisions.diff(&after.revisions).filter_map(|change| match change {
        DiffItem::Add(_, record) => Some(record),
        DiffItem::Update { old: (_, old), new: (_, record) } if record.run.is_none() => {
            // Either the revision has just stopped running, or it owes nothing any more.
            (old.run.is_some() || record.catch_up.is_none()).then_some(record)
        }
        _ => None,
    });
    // A new revision also changes the one that it supersedes.
    let record = changed.max_by_key(|record| record.number)?;
    let revision = decode_revision(record);
    let number = revision.number;
    let progress = revision.progress.as_ref()?;
    let (action, detail) = match (progress.state(), revision.kind()) {
        (RevisionState::Done, _) if progress.canceled => ("revision.cancel", format!(", for {}", owed_names(progress))),
        (RevisionState::Done, _) if !progress.owed.is_empty() => {
            ("revision.finish", format!(", except for {}", owed_names(progress)))
        }
        (RevisionState::Done, _) => ("revision.finish", String::new()),
        (RevisionState::Failed, _) if progress.canceled => {
            ("revision.cancel", format!(", after {} of {} steps", progress.steps_done, progress.steps))
        }
        (RevisionState::Failed, _) => {
            ("revision.fail", format!(", after {} of {} steps", progress.steps_done, progress.steps))
        }
        (_, Kind::Rollback) => ("revision.submit", format!(", a rollback to {}", revision.origin)),
        (_, Kind::Return) => ("revision.submit", format!(", a return to {}", revision.origin)),
        _ if revision.environment().is_empty() => ("revision.submit", String::new()),
        _ => ("revision.submit", format!(", for {}", revision.environment())),
    };
    Some(AuditEvent::new(action, record.project.clone(), format!("revision {number}{detail}")))
}

fn owed_names(progress: &RevisionProgress) -> String {
    match progress.owed.as_slice() {
        [only] => only.machine.clone(),
        several => format!("{} machines", several.len()),
    }
}
