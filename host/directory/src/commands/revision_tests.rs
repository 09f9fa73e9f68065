//! Tests of the revisions of projects: how they are submitted, fenced, kept and restored.

use telegraft_proto::{
    internal::{
        ChangeRules, ClusterModule, ClusterRecords, DirectoryState, ReportRevision, RestoreRecords, RevisionFence,
        RolloutRecord, Rule, RuleKind, SubmitRevision, rollout_record,
    },
    v1::{
        DeployedModule, Deployment, Manifest, OwedMachine, Project, RestoredRecords, Revision, RevisionProgress,
        WantedMachines, restored_record::Result as RestoreResult, revision::Kind,
        revision_progress::State as RevisionState,
    },
};

use super::*;
use crate::{
    audit_events,
    features::{ClusterFeature, FEATURE_LEVEL},
    projects::rule_of,
    records,
};

fn cluster(level: u32) -> State {
    let module = StoredModule { size: 1, stored: 1, first: 1, retired: 0 };
    let modules = (0..30).map(|version| (Digest([version; 32]), module)).collect();
    State { cluster_id: "c".into(), level, modules, ..State::default() }
}

/// Applies a command; as a step of a revision of `desk`, unless `number` is 0.
fn run(state: &mut State, number: u64, body: Body) -> Result<Bytes, Code> {
    let fence = (number > 0).then(|| RevisionFence { project: "desk".into(), number });
    let before = state.clone();
    let command = DirectoryCommand { body: Some(body), fence, ..Default::default() };
    let outcome = apply(state, command.clone()).unwrap();
    let mut reply = outcome.inspect_err(|_| assert_eq!(*state, before)).map_err(|refused| refused.code())?;
    audit_events::record_command(&before, state, command, 7, &mut reply);
    Ok(reply)
}

/// Only version 1 has a second domain.
fn deployment(version: u8) -> Deployment {
    let modules = vec![DeployedModule { machines: "desk".into(), digest: Digest([version; 32]).to_string() }];
    let domains = ["desk.test"].into_iter().chain((version == 1).then_some("old.test")).map(Into::into).collect();
    Deployment { domains, modules, ..Deployment::default() }
}

fn submit(project: &str, expected: u64, version: u8) -> Body {
    submit_as(Kind::Deployment, project, expected, version)
}

fn submit_as(kind: Kind, project: &str, expected: u64, version: u8) -> Body {
    let machines = vec![WantedMachines { machines: project.into(), ..WantedMachines::default() }];
    let revision = Revision {
        kind: kind.into(),
        environment: Some("staging".into()),
        manifest: Some(Manifest { machines, deployment: Some(deployment(version)), ..Manifest::default() }),
        before: expected,
        id: version.into(),
        ..Revision::default()
    };
    let project = project.into();
    let revision = revision.encode_to_vec().into();
    Body::SubmitRevision(SubmitRevision { project, expected, revision, ..SubmitRevision::default() })
}

fn change(put: Vec<Rule>, remove: Vec<String>) -> Body {
    let kind = RuleKind::Project.into();
    Body::ChangeRules(ChangeRules { kind, machines: "*".into(), put, remove, ..ChangeRules::default() })
}

fn set(version: u8) -> Body {
    let current = Some(deployment(version));
    let previous = (version > 1).then(|| deployment(version - 1));
    change(vec![rule_of(&Project { name: "desk".into(), current, previous, ..Project::default() })], Vec::new())
}

fn report(number: u64, revision_state: RevisionState) -> Body {
    let progress = RevisionProgress { state: revision_state.into(), steps: 3, ..RevisionProgress::default() };
    Body::ReportRevision(ReportRevision { project: "desk".into(), number, progress: progress.encode_to_vec().into() })
}

fn deploy(state: &mut State, version: u8) {
    let number = state.last_revision("desk") + 1;
    run(state, 0, submit("desk", number - 1, version)).unwrap();
    run(state, number, set(version)).unwrap();
    run(state, 0, report(number, RevisionState::Done)).unwrap();
}

/// The number of the served revision, and of each kept one with the target of its rollback.
fn history(state: &State) -> (u64, Vec<(u64, u64)>) {
    let kept = state.revisions("desk").iter().map(|one| (one.number, one.before)).collect();
    (state.project("desk").unwrap_or_default().revision, kept)
}

fn saved(state: &State) -> ClusterRecords {
    records::from_state(state, |_| String::new())
}

fn restore(state: &mut State, saved: &ClusterRecords, replace: bool) -> RestoreResult {
    let ClusterRecords { rules, revisions, .. } = saved.clone();
    let command = Body::RestoreRecords(RestoreRecords { rules, revisions, replace, ..RestoreRecords::default() });
    RestoredRecords::decode(run(state, 0, command).unwrap()).unwrap().records[0].result()
}

#[test]
fn one_revision_runs_at_a_time_and_its_late_steps_are_refused() {
    let state = &mut cluster(FEATURE_LEVEL);
    assert_eq!(run(state, 0, submit("desk", 0, 99)), Err(Code::NotFound));
    let first = run(state, 0, submit("desk", 0, 1)).unwrap();
    assert_eq!(run(state, 0, submit("desk", 0, 1)), Ok(first));
    assert_eq!(run(state, 0, submit("with-its-domain", 0, 2)), Err(Code::AlreadyExists));
    for other in [submit("desk", 1, 2), set(2), change(Vec::new(), vec!["desk".into()])] {
        assert_eq!(run(state, 0, other), Err(Code::Aborted));
    }
    assert_eq!(State::from(DirectoryState::from(&*state)), *state);
    run(state, 0, report(1, RevisionState::Running)).unwrap();
    run(state, 0, report(1, RevisionState::Failed)).unwrap();
    for (number, late) in [(1, set(1)), (0, report(1, RevisionState::Done)), (0, submit("desk", 0, 2))] {
        assert_eq!(run(state, number, late), Err(Code::Aborted));
    }
    let actions: Vec<_> = state.audit.after(0).map(|record| &*record.action).collect();
    assert_eq!((actions, state.running_revisions().count()), (vec!["revision.submit", "revision.fail"], 0));
}

fn report_of(number: u64, progress: &RevisionProgress) -> Body {
    Body::ReportRevision(ReportRevision { project: "desk".into(), number, progress: progress.encode_to_vec().into() })
}

fn cancel(number: u64) -> Body {
    report_of(
        number,
        &RevisionProgress { state: RevisionState::Failed.into(), canceled: true, ..RevisionProgress::default() },
    )
}

fn report_owed(number: u64, names: &[&str]) -> Body {
    let owed = names.iter().map(|name| OwedMachine { machine: (*name).to_owned(), why: String::new() }).collect();
    report_of(number, &RevisionProgress { state: RevisionState::Done.into(), owed, ..RevisionProgress::default() })
}

fn progress(state: &State, number: u64) -> RevisionProgress {
    state.revision("desk", number).unwrap().progress.unwrap()
}

/// A cluster whose revision 1 is done, and owes the machines `a` and `b`. It has also deferred one that was dropped.
fn cluster_with_owed_machines() -> State {
    let mut state = cluster(FEATURE_LEVEL);
    for (group, name) in [(2, "a"), (3, "b")] {
        state.put_machine(MachineRecord { group, name: name.into(), ..MachineRecord::default() });
    }
    let Body::SubmitRevision(mut submitted) = submit("desk", 0, 1) else { unreachable!() };
    let deferred = ["a", "b", "dropped"].map(String::from).into();
    submitted.revision = Revision { deferred, ..Revision::decode(submitted.revision).unwrap() }.encode_to_vec().into();
    run(&mut state, 0, Body::SubmitRevision(submitted)).unwrap();
    run(&mut state, 1, report_owed(1, &["a", "b", "dropped"])).unwrap();
    state
}

#[test]
fn debts_only_shrink_and_the_steps_of_a_revision_count_until_they_are_paid() {
    let state = &mut cluster_with_owed_machines();
    assert_eq!((progress(state, 1).owed.len(), state.is_owing("desk", 1)), (2, true));
    assert_eq!(State::from(DirectoryState::from(&*state)), *state);
    assert_eq!(run(state, 1, report(1, RevisionState::Failed)), Err(Code::Aborted));
    run(state, 1, report_owed(1, &["b"])).unwrap();
    run(state, 1, set(1)).unwrap();
    // This report has crossed the one before.
    run(state, 1, report_owed(1, &["a"])).unwrap();
    assert!(progress(state, 1).owed.is_empty());
    assert_eq!(run(state, 1, set(1)), Err(Code::Aborted));
}

#[test]
fn a_newer_revision_or_a_cancellation_ends_the_steps_for_deferred_machines() {
    for (order, action) in [(submit("desk", 1, 2), "revision.submit"), (cancel(1), "revision.cancel")] {
        let state = &mut cluster_with_owed_machines();
        run(state, 0, order).unwrap();
        assert_eq!(state.audit.after(0).last().unwrap().action, action);
        assert_eq!(run(state, 1, set(1)), Err(Code::Aborted));
        assert_eq!((progress(state, 1).state(), progress(state, 1).owed.len()), (RevisionState::Done, 2));
    }
}

#[test]
fn a_cancellation_keeps_the_progress_ends_an_unreported_rollout_and_refuses_late_steps() {
    let state = &mut cluster(FEATURE_LEVEL);
    run(state, 0, submit("desk", 0, 1)).unwrap();
    run(state, 1, report(1, RevisionState::Running)).unwrap();
    for (number, version) in [(4, 1), (5, 2)] {
        let module = Some(ClusterModule { digest: vec![version; 32].into(), ..ClusterModule::default() });
        let running = rollout_record::State::Running.into();
        let rollout =
            RolloutRecord { number, machines: "desk".into(), module, state: running, ..RolloutRecord::default() };
        state.rollouts.insert(number, rollout.into());
    }
    run(state, 0, cancel(1)).unwrap();
    let end = progress(state, 1);
    assert_eq!((end.state(), end.canceled, end.steps, end.rollout), (RevisionState::Failed, true, 3, 4));
    assert_eq!([4, 5].map(|number| state.rollouts[&number].is_open()), [false, true]);
    for late in [set(1), report(1, RevisionState::Done)] {
        assert_eq!(run(state, 1, late), Err(Code::Aborted));
    }
    run(state, 0, submit_as(Kind::Rollback, "desk", 1, 2)).unwrap();
}

#[test]
fn failures_do_not_push_out_the_served_revision_or_its_rollback() {
    let state = &mut cluster(FEATURE_LEVEL);
    (1..=3).for_each(|version| deploy(state, version));
    for version in 4..=20 {
        run(state, 0, submit("desk", u64::from(version) - 1, version)).unwrap();
        run(state, 0, report(version.into(), RevisionState::Failed)).unwrap();
    }
    let kept: Vec<u8> = (0..30).filter(|version| state.keeps_module(&Digest([*version; 32]))).collect();
    assert_eq!(kept, [2, 3].into_iter().chain(11..=20).collect::<Vec<u8>>());
    assert_eq!(Vec::from_iter(records::modules(&saved(state))), [Digest([2; 32]), Digest([3; 32])]);
    run(state, 0, change(Vec::new(), vec!["desk".into()])).unwrap();
    assert_eq!(history(state), (0, vec![]));
}

#[test]
fn a_record_that_a_command_line_has_set_becomes_revisions() {
    let state = &mut cluster(ClusterFeature::Projects.level());
    run(state, 0, set(2)).unwrap();
    assert_eq!(history(state), (0, vec![]));
    let of_release = saved(state);
    let new = &mut cluster(FEATURE_LEVEL);
    state.raise_level(FEATURE_LEVEL);
    assert_eq!(history(state), (2, vec![(2, 1), (1, 0)]));
    assert_eq!((restore(new, &of_release, false), history(new)), (RestoreResult::Added, history(state)));
    deploy(state, 3);
    run(state, 0, set(4)).unwrap();
    run(state, 0, set(4)).unwrap();
    assert_eq!(history(state), (4, vec![(4, 3), (3, 2), (2, 1), (1, 0)]));
    let newest = state.revision("desk", 4).unwrap();
    assert_eq!((newest.kind(), newest.environment(), newest.submitted_us), (Kind::Recorded, "staging", 7));
}

#[test]
fn a_restore_is_a_new_revision_that_reopens_nothing_and_is_not_driven() {
    let state = &mut cluster(FEATURE_LEVEL);
    deploy(state, 1);
    let first = saved(state);
    run(state, 0, submit("desk", 1, 2)).unwrap();
    run(state, 2, set(2)).unwrap();
    let running = saved(state);
    let new = &mut cluster(FEATURE_LEVEL);
    assert_eq!((restore(new, &running, false), history(new)), (RestoreResult::Added, history(state)));
    assert_eq!(new.running_revisions().count(), 0);
    assert_eq!(restore(state, &first, true), RestoreResult::Refused);
    run(state, 0, report(2, RevisionState::Done)).unwrap();
    assert_eq!(records::time_dependent_records(&saved(state)), records::time_dependent_records(&running));

    let results = [false, true, true].map(|replace| restore(state, &first, replace));
    assert_eq!(results, [RestoreResult::Kept, RestoreResult::Replaced, RestoreResult::Same]);
    assert_eq!(history(state), (3, vec![(3, 0), (2, 1), (1, 0)]));
    let narrowed = Deployment { domains: vec!["desk.test".into()], ..deployment(1) };
    assert_eq!(state.project("desk").unwrap().current, Some(narrowed));
    run(state, 0, change(Vec::new(), vec!["desk".into()])).unwrap();
    assert_eq!(restore(state, &first, true), RestoreResult::Kept);
    assert!(records::as_of(saved(state), first, |_| {}).rules.is_empty());
}

#[test]
fn a_restored_rollback_is_what_the_next_plan_begins_with() {
    let state = &mut cluster(FEATURE_LEVEL);
    deploy(state, 2);
    run(state, 0, submit_as(Kind::Rollback, "desk", 1, 3)).unwrap();
    run(state, 2, set(3)).unwrap();
    run(state, 0, report(2, RevisionState::Done)).unwrap();
    let rolled_back = saved(state);
    deploy(state, 4);
    assert_eq!(restore(state, &rolled_back, true), RestoreResult::Replaced);
    let newest = state.revision("desk", 4).unwrap();
    assert_eq!((newest.kind(), newest.origin), (Kind::Restored, 2));
}

#[test]
fn a_year_of_deployments_leaves_ten_revisions_and_their_modules() {
    let state = &mut cluster(FEATURE_LEVEL);
    (1..30).cycle().take(365).for_each(|version| deploy(state, version));
    let kept = state.modules.keys().filter(|digest| state.keeps_module(digest)).count();
    assert_eq!((state.last_revision("desk"), state.revisions.len(), kept, state.tombstones.len()), (365, 10, 10, 1));
}
