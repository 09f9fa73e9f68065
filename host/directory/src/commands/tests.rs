//! Tests of what the directory's commands change, and of when they are refused.

use super::*;
use crate::features::FEATURE_LEVEL;

fn host(id: NodeId, folder: &str, port: u16) -> HostRecord {
    HostRecord {
        id,
        folder_id: folder.to_owned(),
        client_address: format!("h:{port}"),
        peer_address: format!("h:{}", port + 1),
        level: FEATURE_LEVEL,
        ..HostRecord::default()
    }
}

fn run(state: &mut State, body: Body) -> Outcome {
    apply(state, DirectoryCommand { body: Some(body), ..DirectoryCommand::default() }).unwrap()
}

fn refused(outcome: Outcome) -> (Code, String) {
    let rejection = outcome.unwrap_err();
    (rejection.code(), rejection.message())
}

/// A cluster with host 1 as its member, and with hosts 2 and 3 invited.
fn new_cluster() -> State {
    let mut state = State::default();
    let hosts = vec![host(1, "f1", 10), host(2, "", 20), host(3, "", 30)];
    let found = FoundCluster { cluster_id: "c".into(), name: "test".into(), hosts, founder: 1 };
    run(&mut state, Body::FoundCluster(found.clone())).unwrap();
    assert_eq!(refused(run(&mut state, Body::FoundCluster(found))).0, Code::AlreadyExists);
    state
}

fn join(state: &mut State, host: HostRecord) -> Result<NodeId, (Code, String)> {
    let outcome = run(state, Body::AdmitHost(AdmitHost { host: Some(host) }));
    outcome.map(|reply| HostRecord::decode(reply).unwrap().id).map_err(|refused| (refused.code(), refused.message()))
}

fn set(state: &mut State, host_id: NodeId, to: HostState) -> Outcome {
    run(state, Body::SetHostState(SetHostState { host_id, state: to.into(), ..SetHostState::default() }))
}

#[test]
fn invited_hosts_bring_their_folders_and_others_get_new_ids() {
    let mut state = new_cluster();
    assert_eq!(state.machines[&MAIN_GROUP].voters, [1]);
    assert_eq!(join(&mut state, host(2, "f2", 20)), Ok(2), "by its id");
    assert_eq!(join(&mut state, host(0, "f3", 30)), Ok(3), "by its address");
    assert_eq!(join(&mut state, host(0, "f4", 40)), Ok(4));
    assert_eq!(join(&mut state, host(0, "f4", 50)), Ok(4), "again, with a new address");
    assert_eq!(join(&mut state.clone(), host(9, "f9", 90)), Ok(9), "the id that it asks for");
    assert_eq!(join(&mut state, host(u64::MAX, "f9", 90)).unwrap_err().0, Code::InvalidArgument);
    assert_eq!(state.hosts[&4].client_address, "h:50");
    assert_eq!((&state.machines[&0].voters[..], &state.machines[&0].learners[..]), (&[1, 2, 3][..], &[4][..]));
}

#[test]
fn a_host_that_lost_its_folder_is_another_host() {
    let mut state = new_cluster();
    join(&mut state, host(2, "f2", 20)).unwrap();
    for id in [2, 0] {
        let (code, message) = join(&mut state, host(id, "new", 20)).unwrap_err();
        assert!(code == Code::FailedPrecondition && message.contains("cluster replace 2"), "{message}");
    }
    set(&mut state, 2, HostState::Removed).unwrap();
    assert_eq!(join(&mut state, host(2, "new", 20)), Ok(4), "ids are never used again");
    let (_, message) = join(&mut state, host(2, "f2", 20)).unwrap_err();
    assert!(message.contains("removed from this cluster"), "{message}");
    assert_eq!(state.machines[&MAIN_GROUP].voters, [1, 4]);
}

#[test]
fn the_last_host_stays() {
    let mut state = new_cluster();
    for to in [HostState::Draining, HostState::Removed] {
        assert!(refused(set(&mut state, 1, to)).1.contains("only active one"));
    }
    assert_eq!(refused(set(&mut state, 9, HostState::Draining)).0, Code::NotFound);
    assert_eq!(refused(set(&mut state, 2, HostState::Draining)).0, Code::FailedPrecondition, "it has not come");
    set(&mut state, 2, HostState::Removed).unwrap();
    set(&mut state, 2, HostState::Removed).unwrap();
    assert_eq!(refused(set(&mut state, 2, HostState::Active)).0, Code::FailedPrecondition);
}

#[test]
fn the_level_is_that_of_the_oldest_member_and_never_falls() {
    let mut state = new_cluster();
    join(&mut state, HostRecord { level: FEATURE_LEVEL + 2, ..host(2, "f2", 20) }).unwrap();
    assert_eq!(state.level, FEATURE_LEVEL);
    join(&mut state, HostRecord { level: FEATURE_LEVEL + 1, ..host(1, "f1", 10) }).unwrap();
    assert_eq!(state.level, FEATURE_LEVEL + 1);
    let (code, message) = join(&mut state, host(3, "f3", 30)).unwrap_err();
    assert!(code == Code::FailedPrecondition && message.contains("newer version"), "{message}");
}

#[test]
fn machines_have_names_and_groups_of_their_own() {
    let mut state = new_cluster();
    let create = |state: &mut State, name: &str, replicas| {
        let reply =
            run(state, Body::CreateMachine(CreateMachine { name: name.to_owned(), replicas, ..Default::default() }));
        reply.map(|reply| MachineRecord::decode(reply).unwrap())
    };
    let orders = create(&mut state, "orders/2026", 0).unwrap();
    assert_eq!((orders.group, &orders.first_voters[..], orders.replicas), (2, &[1][..], 3));
    assert_eq!(create(&mut state, "orders/2026", 0).unwrap_err().code(), Code::AlreadyExists);
    for (name, replicas) in [("", 0), ("Orders", 0), ("-a", 0), ("a b", 0), ("a", 2), (&*"a".repeat(129), 0)] {
        assert_eq!(create(&mut state, name, replicas).unwrap_err().code(), Code::InvalidArgument, "{name}");
    }
    let rename = |state: &mut State, name: &str, to: &str| {
        run(
            state,
            Body::RenameMachine(RenameMachine {
                name: name.to_owned(),
                to: to.to_owned(),
                replace: false,
                sealed: None,
            }),
        )
    };
    rename(&mut state, "orders/2026", "orders").unwrap();
    assert_eq!(refused(rename(&mut state, "orders", "main")).0, Code::AlreadyExists);
    let drop = |state: &mut State, name: &str| {
        run(state, Body::DropMachine(DropMachine { name: name.to_owned(), sealed: None, group: 0 }))
    };
    assert_eq!(refused(drop(&mut state, "oders")).1, "there is no machine oders; did you mean orders?");
    drop(&mut state, "orders").unwrap();
    assert_eq!(create(&mut state, "orders", 1).unwrap().group, 3, "a group is never used again");
    let late = DropMachine { name: "orders".into(), sealed: None, group: 2 };
    assert_eq!(refused(run(&mut state, Body::DropMachine(late))).0, Code::Aborted);
    assert_eq!(refused(drop(&mut state, "main")).0, Code::FailedPrecondition);
    // The limit does not count the directory, which is one of `machines` too.
    (state.machines.len()..=MACHINES_MAX).for_each(|i| assert!(create(&mut state, &i.to_string(), 1).is_ok()));
    assert_eq!(create(&mut state, "one-more", 1).unwrap_err().code(), Code::ResourceExhausted);
}

#[test]
fn a_machine_can_take_the_place_of_another_one_and_of_main() {
    let mut state = new_cluster();
    join(&mut state, host(2, "f2", 20)).unwrap();
    for name in ["copy", "orders"] {
        let create = CreateMachine { name: name.to_owned(), replicas: 1, ..Default::default() };
        run(&mut state, Body::CreateMachine(create)).unwrap();
    }
    let replace = |state: &mut State, name: &str, to: &str| {
        run(
            state,
            Body::RenameMachine(RenameMachine {
                name: name.to_owned(),
                to: to.to_owned(),
                replace: true,
                sealed: None,
            }),
        )
    };
    assert_eq!(refused(replace(&mut state, "copy", "copy")).0, Code::AlreadyExists, "it is not dropped");
    replace(&mut state, "copy", "orders").unwrap();
    assert!(state.machine("copy").is_none() && !state.machines.contains_key(&3));
    assert_eq!(state.machine("orders").unwrap().group, 2);

    assert_eq!(refused(replace(&mut state, "main", "old")).0, Code::FailedPrecondition);
    let reply = replace(&mut state, "orders", "main").unwrap();
    let main = MachineRecord::decode(reply).unwrap();
    assert_eq!((main.group, &main.voters[..], state.machine("").unwrap().group), (2, &[1, 2][..], 2));
    assert!(!state.machines.contains_key(&MAIN_GROUP));
}

#[test]
fn a_command_of_a_newer_version_is_not_carried_out() {
    assert!(apply(&mut new_cluster(), DirectoryCommand { body: None, ..DirectoryCommand::default() }).is_none());
    let early = apply(
        &mut State::default(),
        DirectoryCommand { body: Some(Body::DropMachine(DropMachine::default())), ..DirectoryCommand::default() },
    );
    assert_eq!(refused(early.unwrap()).0, Code::FailedPrecondition);
}

#[test]
fn of_two_operators_the_second_is_told_who_was_first() {
    let mut state = new_cluster();
    (2..=4).for_each(|id| assert_eq!(join(&mut state, host(id, &format!("f{id}"), id as u16 * 10)), Ok(id)));
    let mut change = |principal: &str, host_id, to: HostState, active: &[NodeId]| {
        let actor = Some(telegraft_proto::internal::Actor { principal: principal.to_owned(), ..Default::default() });
        let body = Body::SetHostState(SetHostState {
            host_id,
            state: to.into(),
            active: active.to_vec(),
            ..SetHostState::default()
        });
        let data = crate::command_by(actor, body).encode_to_vec().into();
        let entry = telegraft_raft::Entry { term: 1, index: 1, kind: telegraft_raft::EntryKind::Normal, data };
        state.apply(&entry).unwrap()
    };
    change("alice", 3, HostState::Draining, &[1, 2, 3, 4]).unwrap();
    change("bob", 3, HostState::Draining, &[1, 2, 3, 4]).expect("they agree");
    let (code, message) = refused(change("bob", 4, HostState::Draining, &[1, 2, 3, 4]));
    assert!(code == Code::Aborted && message.contains("alice has drained host 3"), "{message}");
    change("bob", 3, HostState::Active, &[]).unwrap();
    let (_, message) = refused(change("alice", 3, HostState::Removed, &[1, 2, 4]));
    assert!(message.contains("bob has resumed host 3"), "{message}");
}

#[test]
fn a_drain_that_would_leave_a_group_without_a_majority_is_refused_with_the_numbers() {
    let mut state = new_cluster();
    (2..=3).for_each(|id| assert_eq!(join(&mut state, host(id, &format!("f{id}"), id as u16 * 10)), Ok(id)));
    assert_eq!((state.check_drain(2, |_| true), state.check_drain(3, |id| id != 3)), (Ok(()), Ok(())));
    let message = state.check_drain(2, |id| id != 3).unwrap_err().to_string();
    assert!(
        message.contains("the directory would have 2 voters, of which 2 must be up (now 1): start host 3"),
        "{message}"
    );
}

/// A cluster with the machines `a` and `b`, whose groups are 2 and 3.
fn with_two_machines() -> State {
    let mut state = new_cluster();
    for name in ["a", "b"] {
        run(&mut state, Body::CreateMachine(CreateMachine { name: name.into(), ..CreateMachine::default() })).unwrap();
    }
    state
}

/// Records the intent of a renaming, and returns the command that finishes it.
fn begin_renaming(state: &mut State, name: &str, to: &str, replace: bool) -> Result<RenameMachine, Rejection> {
    let rename = RenameMachine { name: name.into(), to: to.into(), replace, sealed: None };
    let begin = telegraft_proto::internal::BeginSealing { change: Some(Change::Rename(rename.clone())) };
    let sealed = Fences::decode(run(state, Body::BeginSealing(begin))?).unwrap();
    Ok(RenameMachine { sealed: Some(sealed), ..rename })
}

#[test]
fn each_renaming_has_an_epoch_of_its_own_also_back_to_an_earlier_name() {
    let mut state = with_two_machines();
    let before = state.clone();
    assert!(begin_renaming(&mut state, "a", "b", false).is_err() && state == before, "nothing is sealed in vain");
    for (name, to, epoch) in [("a", "c", 1), ("c", "a", 2)] {
        let rename = begin_renaming(&mut state, name, to, false).unwrap();
        assert!(state.machine(name).is_some_and(|machine| machine.sealing && machine.epoch == epoch - 1));
        run(&mut state, Body::RenameMachine(rename)).unwrap();
        assert!(state.machine(to).is_some_and(|machine| !machine.sealing && machine.epoch == epoch));
    }
}

#[test]
fn a_change_is_refused_unless_its_fences_still_hold() {
    let mut state = with_two_machines();
    let undone = begin_renaming(&mut state, "a", "b", true).unwrap();
    let sealed = undone.sealed.clone().unwrap();
    assert_eq!(sealed.fences.iter().map(|fence| fence.group).collect::<Vec<_>>(), [3, 2]);
    run(&mut state, Body::EndSealing(sealed.clone())).unwrap();
    assert!(state.machines.values().all(|machine| !machine.sealing));
    assert_eq!(refused(run(&mut state, Body::RenameMachine(undone))).0, Code::Aborted);

    let replacing = begin_renaming(&mut state, "a", "c", true).unwrap();
    run(&mut state, Body::EndSealing(sealed)).unwrap();
    assert!(state.machines[&2].sealing, "the end of an earlier intent has come late");
    run(&mut state, Body::CreateMachine(CreateMachine { name: "c".into(), ..CreateMachine::default() })).unwrap();
    assert_eq!(refused(run(&mut state, Body::RenameMachine(replacing))).0, Code::Aborted, "c is not sealed");
}

#[test]
fn a_replaced_host_whose_vote_is_missing_leaves_a_vacancy_until_a_host_joins_or_it_is_removed() {
    let mut state = new_cluster();
    let add = |state: &mut State, id: u16| join(state, host(id.into(), &format!("f{id}"), id * 10)).unwrap();
    let replace = |state: &mut State, host_id| {
        let set = SetHostState { host_id, state: HostState::Removed.into(), replaces: true, ..SetHostState::default() };
        run(state, Body::SetHostState(set)).unwrap();
        state.vacancies().collect::<Vec<_>>()
    };
    assert_eq!([2, 3, 4].map(|id| add(&mut state, id)), [2, 3, 4]);
    assert!(replace(&mut state, 4).is_empty(), "three hosts still vote");
    assert_eq!((replace(&mut state, 3), replace(&mut state, 3)), (vec![3], vec![3]));
    add(&mut state, 2);
    assert_eq!(state.vacancies().count(), 1, "a member is no new host");
    add(&mut state, 5);
    assert_eq!(replace(&mut state, 2), [2]);
    set(&mut state, 2, HostState::Removed).unwrap();
    assert_eq!(state.vacancies().count(), 0);
}

#[test]
fn first_writes_create_one_machine_for_a_name_and_no_more_than_the_quota() {
    use telegraft_proto::internal::{ChangeTemplate, ClusterModule, DirectoryState};

    let mut state = new_cluster();
    let digest = Bytes::from(vec![7; 32]);
    let write = |state: &mut State, name: &str| {
        let create = CreateMachine { name: name.into(), by_write: true, ..CreateMachine::default() };
        let created = run(state, Body::CreateMachine(create)).map_err(|refused| refused.code())?;
        Ok(MachineRecord::decode(created).map(|machine| (machine.group, machine.takes_module)).unwrap())
    };
    let module = Some(ClusterModule { digest: digest.clone(), ..ClusterModule::default() });
    let set = ChangeTemplate { machines: "a/*".into(), module, quota: Some(2), ..ChangeTemplate::default() };
    assert_eq!(refused(run(&mut state, Body::ChangeTemplate(set.clone()))).0, Code::FailedPrecondition);
    assert_eq!(write(&mut state, "a/1"), Err(Code::NotFound));
    run(&mut state, Body::StoreModule(StoreModule { digest: digest.clone(), size: 1, offset: 0, data: "x".into() }))
        .unwrap();
    run(&mut state, Body::ChangeTemplate(set)).unwrap();
    let created = ["a/1", "a/2", "a/3", "a/1", "b"].map(|name| write(&mut state, name));
    assert_eq!(
        created,
        [Ok((2, true)), Ok((3, true)), Err(Code::ResourceExhausted), Ok((2, true)), Err(Code::NotFound)]
    );
    state.index = 5;
    run(&mut state, Body::RemoveModule(RemoveModule { digest, retired: 0 })).unwrap();
    assert!(state.offers_module(&Digest([7; 32])), "a template keeps its module");
    state.index = 0;
    assert_eq!(State::from(DirectoryState::from(&state)), state);
}

#[test]
fn a_role_gets_a_new_permission_only_when_all_hosts_know_it() {
    let mut state = new_cluster();
    let kind = telegraft_proto::internal::AccessKind::Role.into();
    let role = AccessRecord { kind, name: "r".into(), permissions: vec!["create".into()], ..AccessRecord::default() };
    state.level = 9;
    assert!(refused(run(&mut state, Body::PutAccess(role.clone()))).1.contains("upgrade"));
    state.level = 10;
    run(&mut state, Body::PutAccess(role)).unwrap();
}
