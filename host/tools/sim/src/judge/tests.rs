//! Gives each checker a violation that it must find: a checker that cannot fail is useless. (The known bugs of
//! `defects.rs` do the same for whole worlds.)

use bytes::Bytes;
use prost::Message as _;
use telegraft_linearizability::kv::{KvOp, KvRet};
use telegraft_node::AppliedEntry;
use telegraft_ports::{Code, Rejection};
use telegraft_proto::internal::{Call, Command, command::Body};
use telegraft_raft::{ConfState, Entry, EntryKind, Index, Message, MessageKind, NodeId, Term};

use super::{Judge, Violation, after};
use crate::{
    clients::{AcknowledgedWrite, ClientObservations, Consistency, NonLinearizableRead},
    disk::LogDisk,
    machine::plain::PlainDisk,
    process::{Process, data_hash},
    settings::{MachineKind, Settings},
};

fn entry(index: Index, term: Term, data: &'static [u8]) -> Entry {
    Entry { term, index, kind: EntryKind::Normal, data: Bytes::from_static(data) }
}

/// A running node of a group of three.
fn process(id: NodeId) -> Process {
    let disk = LogDisk::new(ConfState { voters: vec![1, 2, 3], ..ConfState::default() });
    let mut process = Process::new(id, disk, Box::new(PlainDisk::default()));
    process.start(&Settings::draw(1, MachineKind::Plain, 3)).unwrap();
    process
}

/// The letter of the checker that has found a violation. Panics if there is none.
fn checker(result: Result<(), Violation>) -> char {
    result.expect_err("nothing was found").checker
}

fn commit(judge: &mut Judge, entry: &Entry) -> Result<(), Violation> {
    judge.check_written_entries(&process(1), std::slice::from_ref(entry)).unwrap();
    judge.check_first_commit(1, entry.index, entry.term, entry.term, &(0..=0), |id, _, _| id < 3)
}

#[test]
fn a_second_vote_in_a_term_is_detected() {
    let mut judge = Judge::new(1..=3);
    let vote = |to| Message { term: 4, ..Message::new(MessageKind::VoteResponse, 2, to) };
    judge.check_sent_message(&vote(1)).unwrap();
    judge.check_sent_message(&vote(1)).unwrap();
    judge.check_sent_message(&Message { reject: true, ..vote(3) }).unwrap();
    assert_eq!(checker(judge.check_sent_message(&vote(3))), 'E');
    let mut judge = Judge::new(1..=3);
    judge.check_sent_message(&Message { term: 4, ..Message::new(MessageKind::Vote, 2, 1) }).unwrap();
    assert_eq!(checker(judge.check_sent_message(&vote(1))), 'E', "a candidate votes for itself");
}

#[test]
fn a_voter_that_refuses_its_candidate_is_detected() {
    let mut judge = Judge::new(1..=3);
    let vote = Message { term: 4, ..Message::new(MessageKind::VoteResponse, 2, 1) };
    let refusal = Message { reject: true, ..vote.clone() };
    judge.check_sent_message(&vote).unwrap();
    assert_eq!(checker(judge.check_sent_message(&refusal)), 'E');
    // The voter may have entries of the new leader now, which a late copy of the request does not name.
    judge.check_sent_message(&Message { term: 4, ..Message::new(MessageKind::Append, 1, 2) }).unwrap();
    judge.check_sent_message(&refusal).unwrap();
}

#[test]
fn a_write_that_two_engines_compute_is_detected() {
    let mut judge = Judge::new(1..=3);
    let call = Command { client_id: "c".to_owned(), body: Some(Body::Call(Call::default())), ..Command::default() };
    for index in [1, 2] {
        commit(&mut judge, &Entry { data: call.encode_to_vec().into(), ..entry(index, 1, b"") }).unwrap();
        judge.check_engine(1, index, "old").unwrap();
        judge.check_engine(2, index, "old").unwrap();
    }
    assert_eq!(checker(judge.check_engine(3, 1, "new")), 'S');
    assert_eq!(judge.check_engine(3, 2, "new"), Ok(()), "a retry is answered from its session");
}

#[test]
fn different_entries_of_one_index_and_term_are_detected() {
    let mut judge = Judge::new(1..=3);
    judge.check_written_entries(&process(1), &[entry(1, 1, b"a"), entry(2, 1, b"b")]).unwrap();
    judge.check_written_entries(&process(2), &[entry(1, 1, b"a"), entry(2, 1, b"b")]).unwrap();
    assert_eq!(checker(judge.check_written_entries(&process(3), &[entry(1, 1, b"other")])), 'L');
    // This is the same entry, but it follows a different one.
    judge.check_written_entries(&process(3), &[entry(2, 2, b"x"), entry(3, 2, b"y")]).unwrap();
    assert_eq!(checker(judge.check_written_entries(&process(2), &[entry(2, 1, b"b"), entry(3, 2, b"y")])), 'L');
}

#[test]
fn a_leader_without_a_committed_entry_is_detected() {
    let mut judge = Judge::new(1..=3);
    commit(&mut judge, &entry(1, 1, b"a")).unwrap();
    judge.check_new_leader(2, 1, |_| Ok(7)).unwrap();
    judge.check_new_leader(2, 2, |_| Ok(1)).unwrap();
    assert_eq!(checker(judge.check_new_leader(2, 2, |_| Ok(2))), 'C');
    assert_eq!(checker(judge.check_new_leader(2, 2, |_| Err(telegraft_raft::StorageError::Unavailable))), 'C');
}

#[test]
fn a_commit_without_a_quorum_is_detected() {
    let mut judge = Judge::new(1..=3);
    let first = entry(1, 1, b"a");
    judge.check_written_entries(&process(1), std::slice::from_ref(&first)).unwrap();
    // The first configuration is in effect, before and after the node's turn.
    let conf_indexes = 0..=0;
    assert_eq!(checker(judge.check_first_commit(1, 1, 1, 1, &conf_indexes, |id, _, _| id == 1)), 'Q');
    judge.check_first_commit(1, 1, 1, 1, &conf_indexes, |id, _, _| id != 1).unwrap();
    assert_eq!(
        checker(judge.check_first_commit(1, 3, 1, 1, &conf_indexes, |_, _, _| true)),
        'Q',
        "no node knows entry 2"
    );
    assert_eq!(
        checker(judge.check_first_commit(1, 2, 1, 1, &conf_indexes, |_, _, _| true)),
        'D',
        "it was never written"
    );
}

#[test]
fn different_outcomes_and_digests_are_detected() {
    let mut judge = Judge::new(1..=3);
    commit(&mut judge, &entry(1, 1, b"a")).unwrap();
    let applied = |term, outcome| [AppliedEntry::new(1, term, outcome)];
    judge.check_applied_entries(1, &applied(1, Ok(Bytes::from_static(b"yes"))), 0).unwrap();
    judge.check_applied_entries(2, &applied(1, Ok(Bytes::from_static(b"yes"))), 0).unwrap();
    judge.check_applied_entries(3, &applied(1, Ok(Bytes::new())), 1).unwrap();
    assert_eq!(checker(judge.check_applied_entries(3, &applied(1, Ok(Bytes::new())), 0)), 'S');
    let refused = Err(Rejection::module(Code::Aborted, "out of fuel"));
    assert_eq!(checker(judge.check_applied_entries(3, &applied(1, refused), 0)), 'S');
    assert_eq!(checker(judge.check_applied_entries(3, &applied(2, Ok(Bytes::new())), 0)), 'C', "another term's entry");
    judge.check_state_digest(1, 5, "aa".into()).unwrap();
    judge.check_state_digest(2, 6, "bb".into()).unwrap();
    assert_eq!(checker(judge.check_state_digest(2, 5, "bb".into())), 'S');
}

#[test]
fn a_node_that_forgot_its_promises_is_detected() {
    let mut judge = Judge::new(1..=3);
    let mut forgetful = process(2);
    judge.check_start(&forgetful).unwrap();
    forgetful.machine_durable_index = 5;
    assert_eq!(checker(judge.check_start(&forgetful)), 'M');
    forgetful.machine_durable_index = 0;
    judge.check_sent_message(&Message { term: 4, ..Message::new(MessageKind::AppendResponse, 2, 1) }).unwrap();
    assert_eq!(checker(judge.check_start(&forgetful)), 'M');
}

#[test]
fn an_acknowledged_write_that_is_not_committed_is_detected() {
    let mut judge = Judge::new(1..=3);
    let first = entry(1, 1, b"a");
    commit(&mut judge, &first).unwrap();
    let acknowledged = |index, data| ClientObservations {
        acknowledged: vec![AcknowledgedWrite { index, data }],
        ..ClientObservations::default()
    };
    after::check_observations(&mut judge, &acknowledged(1, data_hash(&first.data)), false).unwrap();
    assert_eq!(checker(after::check_observations(&mut judge, &acknowledged(1, 12), false)), 'D');
    assert_eq!(checker(after::check_observations(&mut judge, &acknowledged(2, data_hash(&first.data)), false)), 'D');
}

#[test]
fn reads_of_a_different_state_are_detected() {
    let mut judge = Judge::new(1..=3);
    commit(&mut judge, &entry(1, 1, b"")).unwrap();
    let read = |seen, asked| ClientObservations {
        plain_reads: vec![NonLinearizableRead { index: 1, key: 0, seen, consistency: asked }],
        ..ClientObservations::default()
    };
    after::check_observations(&mut judge, &read(KvRet::Value(None), Consistency::Local), false).unwrap();
    assert_eq!(
        checker(after::check_observations(&mut judge, &read(KvRet::value(b"x", 1), Consistency::Local), false)),
        'X'
    );
    assert_eq!(
        checker(after::check_observations(&mut judge, &read(KvRet::Value(None), Consistency::AtLeast(2)), false)),
        'X'
    );
}

#[test]
fn a_history_that_is_not_linearizable_is_detected() {
    let mut judge = Judge::new(1..=3);
    let mut seen = ClientObservations::default();
    let put = seen.history.call(1, (0, KvOp::put(b"new")), 10);
    seen.history.returned(put, KvRet::Version(1), 20);
    after::check_observations(&mut judge, &seen, false).unwrap();
    let stale = seen.history.call(2, (0, KvOp::Get), 30);
    seen.history.returned(stale, KvRet::Value(None), 40);
    assert_eq!(checker(after::check_observations(&mut judge, &seen, false)), 'X');
}
