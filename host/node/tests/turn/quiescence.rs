//! Idle groups: when their nodes ignore ticks, and what wakes them.

use super::*;

#[test]
fn an_idle_group_is_quiescent_until_a_write() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    world.tick(20);
    assert_eq!(world.quiescent(), [1, 2, 3]);
    // Ticks have no effect any more: no node sends a message or campaigns.
    [1, 2, 3].into_iter().for_each(|id| (0..100).for_each(|_| world.give(id, Input::Tick)));
    assert!(!world.settle_once());
    world.write(leader, 7);
    world.settle();
    assert_eq!(world.answers().len(), 1);
    assert_eq!(world.quiescent(), []);
    world.tick(20);
    assert_eq!((world.quiescent(), world.elect(&[1, 2, 3])), (vec![1, 2, 3], leader));
}

#[test]
fn a_group_may_be_quiescent_before_the_first_heartbeat_after_a_write() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    world.tick(20);
    world.nodes.values_mut().for_each(|Member { node, .. }| node.quiesce_after(1));
    world.write(leader, 7);
    world.settle();
    world.tick(1);
    assert_eq!(world.quiescent(), [1, 2, 3]);
    let last = world.nodes[&leader].node.raft().last_index();
    assert!(world.nodes.values().all(|Member { node, .. }| node.raft().applied_index() == last));
}

#[test]
fn a_node_that_is_awake_among_quiescent_ones_joins_them_without_an_election() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    let term = world.nodes[&leader].node.raft().term();
    let follower = leader % 3 + 1;
    // The node misses the last heartbeat, and is told that its leader may be gone.
    world.tick(3);
    world.cut_off = Some(follower);
    world.tick(20);
    assert!(!world.quiescent().contains(&follower));
    world.cut_off = None;
    world.tick(60);
    assert_eq!(world.quiescent(), [1, 2, 3]);
    assert_eq!((world.nodes[&follower].node.raft().leader(), world.nodes[&leader].node.raft().term()), (leader, term));
}

#[test]
fn quiescent_nodes_that_hear_of_a_lost_peer_elect_another_leader_or_step_down() {
    // The tick at which the group becomes quiescent decides how soon the leader checks its quorum.
    for ticks in 0..10 {
        let mut world = World::new(100);
        let leader = world.elect(&[1, 2, 3]);
        for _ in 0..ticks {
            world.give(leader, Input::Read(Client(1, world.answers.clone())));
            world.tick(1);
        }
        world.tick(20);
        world.cut_off = Some(leader);
        let others: Vec<_> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
        for id in &others {
            world.give(*id, Input::Unreachable(leader));
            world.give(leader, Input::Unreachable(*id));
        }
        assert!(others.contains(&world.elect(&others)));
        world.tick(60);
        assert_eq!(world.nodes[&leader].node.raft().role(), Role::PreCandidate, "without a quorum it stays awake");
        assert_eq!(world.quiescent(), others, "and these are quiescent, although one is gone");
    }
}

#[test]
fn a_leader_stays_awake_until_a_silent_learner_has_the_log() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    let learner = leader % 3 + 1;
    world.cut_off = Some(learner);
    let changes = vec![ConfChangeSingle { kind: ConfChangeKind::AddLearnerNode, node: learner }];
    let change = ConfChangeV2 { changes, ..ConfChangeV2::default() };
    world.give(leader, Input::ChangeMembers { change, responder: Client(1, world.answers.clone()) });
    world.tick(60);
    assert_eq!(world.quiescent(), []);
    world.cut_off = None;
    world.tick(60);
    assert_eq!(world.quiescent(), [1, 2, 3]);
}

#[test]
fn a_voter_that_has_missed_its_promotion_wakes_the_group() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    let member = leader % 3 + 1;
    for (kind, cut_off) in [(ConfChangeKind::AddLearnerNode, None), (ConfChangeKind::AddNode, Some(member))] {
        world.cut_off = cut_off;
        let change = ConfChangeV2 { changes: vec![ConfChangeSingle { kind, node: member }], ..ConfChangeV2::default() };
        world.give(leader, Input::ChangeMembers { change, responder: Client(1, world.answers.clone()) });
        world.tick(60);
    }
    assert!(world.quiescent().contains(&leader), "a silent voter does not keep it awake");
    world.give(member, Input::Unreachable(leader));
    world.cut_off = None;
    world.tick(60);
    assert_eq!(world.quiescent(), [1, 2, 3]);
    assert_eq!(world.nodes[&member].node.raft().conf_state().voters, [1, 2, 3]);
}

#[test]
fn a_silent_learner_that_is_behind_keeps_the_leader_awake_unless_it_is_excused() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    let learner = leader % 3 + 1;
    let changes = vec![ConfChangeSingle { kind: ConfChangeKind::AddLearnerNode, node: learner }];
    let change = ConfChangeV2 { changes, ..ConfChangeV2::default() };
    world.give(leader, Input::ChangeMembers { change, responder: Client(1, world.answers.clone()) });
    world.tick(20);
    world.cut_off = Some(learner);
    world.write(leader, 7);
    world.tick(100);
    assert!(!world.quiescent().contains(&leader));
    world.nodes.values_mut().for_each(|Member { node, .. }| node.excuse_learners(|id| id == learner));
    world.tick(20);
    assert!(world.quiescent().contains(&leader));

    world.cut_off = None;
    world.nodes.values_mut().for_each(|Member { node, .. }| node.excuse_learners(|_| false));
    world.read(leader, 8);
    world.tick(20);
    assert_eq!(world.quiescent(), [1, 2, 3]);
    assert_eq!(world.nodes[&learner].node.raft().last_index(), world.nodes[&leader].node.raft().last_index());
}

#[test]
fn a_leader_stays_awake_for_a_follower_that_responds_and_is_behind() {
    // The responses of one of the followers arrive after those of the other.
    for offset in [0, 1] {
        let mut world = World::new(100);
        let leader = world.elect(&[1, 2, 3]);
        world.gets_no_appends = Some((leader + offset) % 3 + 1);
        world.write(leader, 7);
        for _ in 0..100 {
            world.tick(1);
            assert_eq!(world.quiescent(), []);
        }
        world.gets_no_appends = None;
        world.tick(20);
        assert_eq!(world.quiescent(), [1, 2, 3]);
    }
}

#[test]
fn a_group_that_wakes_for_single_writes_gets_no_responses_to_its_last_heartbeats() {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    let term = world.nodes[&leader].node.raft().term();
    world.tick(20);
    world.nodes.values_mut().for_each(|Member { node, .. }| node.quiesce_after(0));
    world.arrived.clear();
    for number in 0..30 {
        world.write(leader, number);
        world.settle();
        world.tick(20);
        assert_eq!(world.quiescent(), [1, 2, 3]);
    }
    assert_eq!(world.count(MessageKind::HeartbeatResponse), 0);
    assert_eq!((world.answers().len(), world.nodes[&leader].node.raft().term()), (30, term));
}
