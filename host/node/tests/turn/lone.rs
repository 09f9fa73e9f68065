//! Lone writes: a quiescent group wakes for one round, and stays awake if anything disturbs that.

use super::*;

/// A quiescent group in which a write is lone after this pause; its leader, and a follower.
fn quiescent_group(pause: Duration) -> (World, NodeId, NodeId) {
    let mut world = World::new(100);
    let leader = world.elect(&[1, 2, 3]);
    world.tick(20);
    world.nodes.values_mut().for_each(|Member { node, .. }| node.set_lone_write_pause(pause));
    world.arrived.clear();
    (world, leader, leader % 3 + 1)
}

/// Checks that all nodes are quiescent, have applied the entry at `index`, and still follow this leader.
fn assert_quiescent(world: &World, leader: NodeId, index: Index) {
    assert_eq!(world.quiescent(), [1, 2, 3]);
    for Member { node, .. } in world.nodes.values() {
        assert_eq!((node.raft().leader(), node.raft().applied_index()), (leader, index));
    }
}

#[test]
fn a_lone_write_takes_three_messages_for_each_follower_and_no_tick() {
    let (mut world, leader, _) = quiescent_group(Duration::ZERO);
    for number in 0..30 {
        world.write(leader, number);
        world.settle();
        assert_quiescent(&world, leader, u64::from(number) + 2);
    }
    let kinds = [MessageKind::Append, MessageKind::AppendResponse, MessageKind::Heartbeat];
    assert_eq!((kinds.map(|kind| world.count(kind)), world.arrived.len()), ([60; 3], 180));
    assert_eq!(world.answers().len(), 30);
}

#[test]
fn a_write_soon_after_a_lone_one_keeps_the_group_awake() {
    let pause = Duration::from_secs(1);
    let (mut world, leader, _) = quiescent_group(pause);
    let write = Write { data: Bytes::from_static(b"1"), responder: Client(1, world.answers.clone()) };
    let Member { node, work, .. } = world.nodes.get_mut(&leader).unwrap();
    node.turn(NOW + pause, [Input::Write(write)], work).unwrap();
    world.settle();
    assert_quiescent(&world, leader, 2);
    world.write(leader, 2);
    world.settle();
    assert_eq!(world.quiescent(), []);
}

#[test]
fn a_slow_follower_learns_of_the_commit_and_no_election_begins() {
    for ticks in [0, 1, 50] {
        let (mut world, leader, slow) = quiescent_group(Duration::ZERO);
        world.disks_work.insert(slow, false);
        world.write(leader, 7);
        world.settle();
        assert_eq!((world.answers().len(), world.quiescent()), (1, vec![slow % 3 + 1]));
        world.tick(ticks);
        world.disks_work.insert(slow, true);
        world.settle();
        assert_eq!(world.nodes[&slow].node.raft().applied_index(), 2);
        world.tick(20);
        assert_quiescent(&world, leader, 2);
        assert_eq!(world.count(MessageKind::PreVote), 0);
    }
}

#[test]
fn a_follower_that_misses_any_part_of_the_round_catches_up() {
    for steps in 0..4 {
        let (mut world, leader, follower) = quiescent_group(Duration::ZERO);
        world.write(leader, 7);
        for _ in 0..steps {
            world.settle_once();
        }
        world.cut_off = Some(follower);
        world.settle();
        world.cut_off = None;
        world.tick(60);
        assert_quiescent(&world, leader, 2);
    }
}

#[test]
fn a_request_at_any_moment_of_the_round_is_answered_without_a_tick() {
    for (steps, is_read) in (0..5).flat_map(|steps| [(steps, false), (steps, true)]) {
        let (mut world, leader, follower) = quiescent_group(Duration::ZERO);
        world.write(leader, 7);
        for _ in 0..steps {
            world.settle_once();
        }
        if is_read {
            world.read(follower, 8);
        } else {
            world.write(leader, 8);
        }
        world.settle();
        assert_eq!(world.answers().len() + world.answers.reads.borrow().len(), 2);
        world.tick(40);
        assert_quiescent(&world, leader, if is_read { 2 } else { 3 });
        assert_eq!(world.count(MessageKind::PreVote), 0);
    }
}

#[test]
fn a_leader_that_is_lost_at_any_moment_of_the_round_is_replaced_and_steps_down() {
    for steps in 0..5 {
        let (mut world, leader, follower) = quiescent_group(Duration::ZERO);
        world.write(leader, 7);
        for _ in 0..steps {
            world.settle_once();
        }
        world.cut_off = Some(leader);
        let others = [follower, follower % 3 + 1];
        for id in others {
            world.give(id, Input::Unreachable(leader));
            world.give(leader, Input::Unreachable(id));
        }
        world.elect(&others);
        world.tick(60);
        assert_ne!(world.nodes[&leader].node.raft().role(), Role::Leader);
    }
}

#[test]
fn leadership_is_transferred_in_the_middle_of_a_round() {
    let (mut world, leader, follower) = quiescent_group(Duration::ZERO);
    world.write(leader, 7);
    world.give(leader, Input::TransferLeader(follower));
    world.settle();
    world.tick(40);
    assert_quiescent(&world, follower, 3);
}
