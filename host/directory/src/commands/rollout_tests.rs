//! Tests of how rollouts start, stop and end, and of what they keep.

use prost::Message as _;
use telegraft_ports::{Digest, Outcome};
use telegraft_proto::internal::{
    ChangeRollout, ChangeTemplate, ClusterModule, CreateMachine, DirectoryCommand, DirectoryState, DropMachine,
    FoundCluster, HostRecord, RemoveModule, RenameMachine, ReportRollout, RolloutOutcomes, RolloutRecord, StoreModule,
    WayBack,
    directory_command::Body,
    rollout_record::{Stage, State as RolloutState},
};

use super::apply;
use crate::{
    features::ClusterFeature,
    rollout_outcomes::{MachineOutcome, RolloutTally},
    rollouts::CLOSED_MAX,
    state::State,
};

fn run(state: &mut State, body: Body) -> Outcome {
    state.index += 1;
    apply(state, DirectoryCommand { body: Some(body), ..DirectoryCommand::default() }).unwrap()
}

fn module(name: &'static str) -> ClusterModule {
    let digest = Digest::of(name.as_bytes()).0.to_vec().into();
    ClusterModule { digest, size: name.len() as u64, name: name.into(), ..ClusterModule::default() }
}

fn create(state: &mut State, name: &str) {
    run(state, Body::CreateMachine(CreateMachine { name: name.into(), ..CreateMachine::default() })).unwrap();
}

/// A cluster with the modules `old` and `new`, and the machines `a/1` to `a/3`.
fn cluster() -> State {
    let mut state = State::default();
    let hosts = vec![HostRecord { id: 1, level: ClusterFeature::Rollouts.level(), ..HostRecord::default() }];
    run(&mut state, Body::FoundCluster(FoundCluster { cluster_id: "c".into(), name: "c".into(), hosts, founder: 1 }))
        .unwrap();
    for name in ["old", "new"] {
        let ClusterModule { digest, size, .. } = module(name);
        run(&mut state, Body::StoreModule(StoreModule { digest, size, offset: 0, data: name.into() })).unwrap();
    }
    ["a/1", "a/2", "a/3"].into_iter().for_each(|name| create(&mut state, name));
    state
}

fn begin(state: &mut State, machines: &str, name: &'static str) -> Result<RolloutRecord, String> {
    let request = RolloutRecord { machines: machines.into(), module: Some(module(name)), ..RolloutRecord::default() };
    let reply = run(state, Body::StartRollout(request)).map_err(|refused| refused.message())?;
    Ok(RolloutRecord::decode(reply).unwrap())
}

fn set(state: &mut State, number: u64, to: RolloutState, back: Option<WayBack>) -> RolloutRecord {
    let change = ChangeRollout { number, state: to.into(), back, ..ChangeRollout::default() };
    RolloutRecord::decode(run(state, Body::ChangeRollout(change)).unwrap()).unwrap()
}

/// Reports outcomes in the turn of `rollout`, and returns its state afterwards.
fn report_outcomes(
    state: &mut State,
    rollout: &RolloutRecord,
    stage: Stage,
    all: &[(&str, MachineOutcome<'_>)],
) -> RolloutState {
    let mut outcomes = RolloutOutcomes::default();
    all.iter().for_each(|(name, reached)| reached.add_to(&mut outcomes, state.machine(name).unwrap().group));
    let number = rollout.number;
    let turn = rollout.turn;
    let outcomes = Some(outcomes);
    let report = ReportRollout { number, turn, outcomes, stage: stage.into(), ..ReportRollout::default() };
    run(state, Body::ReportRollout(report)).unwrap();
    state.rollouts[&number].state()
}

#[test]
fn a_rollout_follows_its_machines_and_ends_only_when_none_is_left() {
    let mut state = cluster();
    let rollout = begin(&mut state, "a/*", "new").unwrap();
    let rename = RenameMachine { name: "a/2".into(), to: "b".into(), ..RenameMachine::default() };
    run(&mut state, Body::RenameMachine(rename)).unwrap();
    run(&mut state, Body::DropMachine(DropMachine { name: "a/3".into(), sealed: None, group: 0 })).unwrap();
    create(&mut state, "a/4");
    for (name, expected) in [("a/1", RolloutState::Running), ("b", RolloutState::Running), ("a/4", RolloutState::Done)]
    {
        assert_eq!(
            report_outcomes(&mut state, &rollout, Stage::Rest, &[(name, MachineOutcome::Changed)]),
            expected,
            "{name}"
        );
    }
    create(&mut state, "a/5");
    assert_eq!(state.tally(&state.rollouts[&1]), RolloutTally { total: 3, changed: 3, ..RolloutTally::default() });
    state.index = 0;
    assert_eq!(State::from(DirectoryState::from(&state)), state);
}

#[test]
fn a_refusal_stops_a_rollout_and_a_report_of_an_earlier_turn_changes_nothing() {
    let mut state = cluster();
    let first = begin(&mut state, "a/*", "new").unwrap();
    assert_eq!(
        report_outcomes(&mut state, &first, Stage::Rest, &[("a/1", MachineOutcome::Unavailable("down"))]),
        RolloutState::Running
    );
    assert_eq!(
        report_outcomes(&mut state, &first, Stage::Rest, &[("a/2", MachineOutcome::Refused("no"))]),
        RolloutState::Stopped
    );
    assert_eq!(
        report_outcomes(&mut state, &first, Stage::Rest, &[("a/3", MachineOutcome::Changed)]),
        RolloutState::Stopped
    );
    let again = begin(&mut state, "a/*", "new").unwrap();
    assert_eq!((again.number, again.state(), again.stage()), (first.number, RolloutState::Running, Stage::Compiling));
    assert_eq!(
        report_outcomes(&mut state, &first, Stage::Rest, &[("a/2", MachineOutcome::Refused("late"))]),
        RolloutState::Running
    );
    let tally = state.tally(&state.rollouts[&first.number]);
    assert_eq!(tally, RolloutTally { total: 3, changed: 1, pending: 2, ..RolloutTally::default() });
}

#[test]
fn an_open_rollout_refuses_an_overlapping_one_unless_that_replaces_it_after_a_stop() {
    let mut state = cluster();
    assert!(begin(&mut state, "x/*", "new").unwrap_err().contains("no machine matches x/*"));
    assert!(begin(&mut state, "a/*", "lost").unwrap_err().contains("upload it again"));
    let first = begin(&mut state, "a/*", "new").unwrap();
    for machines in ["*", "a/*", "a/1*"] {
        assert!(begin(&mut state, machines, "old").unwrap_err().contains("rollout 1 for a/* is running"), "{machines}");
    }
    report_outcomes(&mut state, &first, Stage::Trying, &[("a/1", MachineOutcome::Refused("no"))]);
    assert!(begin(&mut state, "a/1*", "old").unwrap_err().contains("is stopped"));
    assert_eq!(begin(&mut state, "a/*", "old").unwrap().number, 2);
    assert_eq!(state.rollouts[&1].state(), RolloutState::Canceled);
    for number in 2..40 {
        set(&mut state, number, RolloutState::Canceled, None);
        assert_eq!(begin(&mut state, "a/*", "old").unwrap().number, number + 1);
    }
    assert!(state.rollouts.len() <= CLOSED_MAX + 1 && state.rollouts.contains_key(&38));
}

#[test]
fn templates_get_the_module_after_the_first_machines_and_lose_it_in_a_rollback() {
    let mut state = cluster();
    for machines in ["*", "a/*", "a/1*"] {
        let template = ChangeTemplate { machines: machines.into(), module: Some(module("old")), ..Default::default() };
        run(&mut state, Body::ChangeTemplate(template)).unwrap();
    }
    let modules = |state: &State| ["b", "a/5", "a/15"].map(|name| state.template_module(name).unwrap().name.clone());
    let rollout = begin(&mut state, "a/*", "new").unwrap();
    report_outcomes(&mut state, &rollout, Stage::First, &[]);
    assert_eq!(modules(&state), ["old", "old", "old"]);
    report_outcomes(&mut state, &rollout, Stage::Rest, &[("a/1", MachineOutcome::Changed)]);
    assert_eq!(modules(&state), ["old", "new", "new"]);
    let back = set(&mut state, rollout.number, RolloutState::Running, Some(WayBack::default()));
    assert_eq!(modules(&state), ["old", "old", "old"]);
    assert!(back.turn > rollout.turn && state.tally(&back).pending == 3);
}

#[test]
fn the_module_of_an_open_rollout_is_not_removed() {
    let mut state = cluster();
    let digest = Digest::of(b"new");
    let remove = |state: &mut State, retired| {
        run(state, Body::RemoveModule(RemoveModule { digest: module("new").digest, retired })).unwrap();
        state.modules.get(&digest).map(|module| module.retired)
    };
    let retired = remove(&mut state, 0).unwrap();
    let rollout = begin(&mut state, "a/*", "new").unwrap();
    assert_eq!([remove(&mut state, retired), remove(&mut state, 0)], [Some(0), Some(0)]);
    set(&mut state, rollout.number, RolloutState::Canceled, None);
    let retired = remove(&mut state, 0).unwrap();
    assert_eq!(remove(&mut state, retired), None);
}
