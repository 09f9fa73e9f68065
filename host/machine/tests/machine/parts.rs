//! Responses in parts: what a leader proposes for them, and which of its entries reach the handler.

use prost::Message as _;
use telegraft_fixtures::scribe::{self, Answer, Key, Question};
use telegraft_machine::{Attempt, Task};
use telegraft_modules::KV;
use telegraft_ports::{Digest, Machine as _, Queries as _};
use telegraft_proto::{
    internal::{AmendCalls, HandleResult, Rollback, command::Body, rollback::Way},
    v1::HttpResponse,
};

use crate::{
    calls::Leader,
    probe::{Rig, call},
};

/// The number of a machine's first call.
const CALL: u64 = 1;
const NOW_US: u64 = 1_000_000;
/// A time at which the pause after a failed attempt is over.
const LATER_US: u64 = 10 * NOW_US;

fn rig_with_question() -> Rig {
    let mut rig = Rig::empty();
    rig.install(scribe::MODULE, false);
    let question = Question { url: "https://llm.example".to_owned(), ..Question::default() };
    rig.one(call(scribe::ASK, question.encode_to_vec())).unwrap();
    rig
}

fn answer(rig: &Rig) -> Answer {
    let (_, outcome) = rig.reader.query(scribe::GET, &Key::default().encode_to_vec()).unwrap();
    Answer::decode(outcome.unwrap()).unwrap()
}

/// Takes all tasks, and so begins an attempt if one is due. Returns the entries that the leader proposes.
fn proposals(leader: &mut Leader, now_us: u64) -> Vec<Body> {
    let mut bodies = Vec::new();
    while let Some(task) = leader.sender.next_task(now_us) {
        if let Task::Propose(entries) = task {
            bodies.extend(entries.into_iter().map(Body::EndCalls));
            leader.sender.finish_proposal(Vec::new(), now_us);
        }
    }
    bodies
}

/// Lets an attempt get one part for each of these events. Returns the entries that the leader has proposed meanwhile.
fn stream(leader: &mut Leader, events: &[&str], now_us: u64) -> Vec<Body> {
    let mut bodies = proposals(leader, now_us);
    for event in events {
        assert!(leader.sender.add_part(CALL, format!("data: {event}\n\n").into()));
    }
    bodies.extend(proposals(leader, now_us));
    bodies
}

/// Ends the attempt with a last event.
fn finish(leader: &mut Leader, status: u32, now_us: u64) -> Vec<Body> {
    let response = HttpResponse { status, body: "data: .\n\n".into(), ..HttpResponse::default() };
    leader.sender.finish_request(CALL, Attempt::Responded(response, 0), now_us);
    proposals(leader, now_us)
}

fn apply(rig: &mut Rig, bodies: &[Body]) {
    assert!(rig.batch(bodies.to_vec()).iter().all(Result::is_ok));
}

#[test]
fn each_part_is_applied_once_and_in_order_also_after_a_restart_or_a_snapshot() {
    let digests = ["running", "restart", "snapshot"].map(|between| {
        let mut rig = rig_with_question();
        let mut leader = Leader::new(&mut rig, NOW_US);
        let parts = stream(&mut leader, &["a", "b", "c"], NOW_US);
        let end = finish(&mut leader, 200, NOW_US);
        // The third part and the end come too early, and the first two are proposed again.
        apply(&mut rig, &[&parts[..1], &parts[2..], &end[..], &parts[..2], &parts[..2]].concat());
        assert_eq!(answer(&rig).text, "ab");
        if between == "restart" {
            rig = rig.reopen();
        } else if between == "snapshot" {
            rig.machine.make_visible().unwrap();
            let mut follower = Rig::empty();
            follower.restore(&rig.take()).unwrap();
            rig = follower;
        }
        apply(&mut rig, &[&parts[..], &end[..], &parts[..], &end[..]].concat());
        let text = "abc.".to_owned();
        assert_eq!(answer(&rig), Answer { text, parts: 4, results: 1, status: 200, ..Answer::default() });
        (rig.digest(), rig.reader.effect_digest())
    });
    assert!(digests.iter().all(|digest| *digest == digests[0]));
}

#[test]
fn a_new_leader_asks_for_all_open_answers_at_once() {
    const QUESTIONS: usize = 20;
    let mut rig = Rig::empty();
    rig.install(scribe::MODULE, false);
    for number in 0..QUESTIONS {
        let url = "https://llm.example".to_owned();
        let question = Question { id: number.to_string(), url, ..Question::default() };
        rig.one(call(scribe::ASK, question.encode_to_vec())).unwrap();
    }
    let mut leader = Leader::new(&mut rig, NOW_US);
    let tasks = std::iter::from_fn(|| leader.sender.next_task(NOW_US));
    assert_eq!(tasks.filter(|task| matches!(task, Task::Request(..))).count(), QUESTIONS);
}

#[test]
fn a_new_leader_voids_the_parts_of_the_former_one_whose_late_entries_do_nothing() {
    let mut rig = rig_with_question();
    let mut former = Leader::new(&mut rig, NOW_US);
    let former_entries = [stream(&mut former, &["x", "y"], NOW_US), finish(&mut former, 200, NOW_US)].concat();
    apply(&mut rig, &former_entries[..1]);

    let mut leader = Leader::new(&mut rig, NOW_US);
    apply(&mut rig, &proposals(&mut leader, NOW_US));
    assert_eq!(answer(&rig), Answer { parts: 2, interruptions: 1, ..Answer::default() });
    // This part is as long as the former leader's first, so only the attempt tells their successors apart.
    apply(&mut rig, &stream(&mut leader, &["a"], NOW_US));
    apply(&mut rig, &former_entries);
    apply(&mut rig, &finish(&mut leader, 200, NOW_US));
    assert_eq!(answer(&rig).text, "a.");
}

#[test]
fn a_broken_connection_voids_the_parts_before_the_next_attempt_begins() {
    let mut rig = rig_with_question();
    let mut leader = Leader::new(&mut rig, NOW_US);
    apply(&mut rig, &stream(&mut leader, &["x"], NOW_US));
    leader.sender.finish_request(CALL, Attempt::Broken("reset".to_owned()), NOW_US);
    apply(&mut rig, &proposals(&mut leader, NOW_US));
    assert_eq!(answer(&rig), Answer { parts: 2, interruptions: 1, ..Answer::default() });
    assert_eq!(proposals(&mut leader, LATER_US), []);
    apply(&mut rig, &finish(&mut leader, 400, LATER_US));
    assert_eq!(answer(&rig), Answer { parts: 3, interruptions: 1, results: 1, status: 400, ..Answer::default() });
}

#[test]
fn a_cancellation_or_a_failing_handler_ends_the_call_and_its_attempt_and_frees_its_bytes() {
    let data_bytes = [("b", 1), ("fail", 10)].map(|(second_event, code)| {
        let mut rig = rig_with_question();
        let mut leader = Leader::new(&mut rig, NOW_US);
        let parts = stream(&mut leader, &["a", second_event, "c"], NOW_US);
        apply(&mut rig, &parts[..1]);
        if second_event == "fail" {
            rig.one(parts[1].clone()).unwrap_err();
        } else {
            rig.one(Body::AmendCalls(AmendCalls { id: CALL, cancel: true, ..AmendCalls::default() })).unwrap();
        }
        apply(&mut rig, &[&parts[..], &[Body::HandleResult(HandleResult {})]].concat());
        assert_eq!(answer(&rig), Answer { text: "a".to_owned(), parts: 2, results: 1, code, ..Answer::default() });
        leader.observe(NOW_US);
        assert!(!leader.sender.add_part(CALL, "data: d\n\n".into()));
        rig.reader.limits().unwrap().data_bytes
    });

    // The same text and counts, from a response without parts.
    let mut rig = rig_with_question();
    let mut leader = Leader::new(&mut rig, NOW_US);
    proposals(&mut leader, NOW_US);
    apply(&mut rig, &finish(&mut leader, 200, NOW_US));
    assert_eq!(data_bytes, [rig.reader.limits().unwrap().data_bytes; 2]);
}

fn ask(id: &str) -> Body {
    let question = Question { id: id.to_owned(), url: "https://llm.example".to_owned(), ..Question::default() };
    call(scribe::ASK, question.encode_to_vec())
}

fn stop(id: &str) -> Body {
    call(scribe::STOP, Key { id: id.to_owned() }.encode_to_vec())
}

#[test]
fn a_handler_that_cancels_its_call_keeps_its_part_and_gets_one_result() {
    let data_bytes = [false, true].map(|is_by_handler| {
        let mut rig = rig_with_question();
        let mut leader = Leader::new(&mut rig, NOW_US);
        let last_event = if is_by_handler { "[DONE]" } else { "[MORE]" };
        let parts = stream(&mut leader, &["a", last_event, "late"], NOW_US);
        let end = finish(&mut leader, 200, NOW_US);
        apply(&mut rig, &parts[..2]);
        if !is_by_handler {
            apply(&mut rig, &[stop("")]);
        }
        apply(&mut rig, &[&parts[..], &end[..], &vec![Body::HandleResult(HandleResult {}); 2]].concat());
        let text = format!("a{last_event}");
        assert_eq!(answer(&rig), Answer { text, parts: 3, results: 1, code: 1, ..Answer::default() });
        rig.reader.limits().unwrap().data_bytes
    });
    assert_eq!(data_bytes[0], data_bytes[1]);
}

#[test]
fn a_name_finds_its_call_after_a_restart_and_a_rollback() {
    let digests = [false, true].map(|reopens| {
        let mut rig = Rig::empty();
        rig.install(scribe::MODULE, false);
        // The first cancellation creates the index of names, with `a` and `b`.
        apply(&mut rig, &[stop("a"), ask("a"), ask("b"), stop("unknown"), ask("c")]);
        assert_eq!(rig.reader.call_totals().pending, 3);
        rig = if reopens { rig.reopen() } else { rig };
        apply(&mut rig, &[stop("a"), stop("a"), stop("c")]);
        assert_eq!((rig.reader.call_totals().pending, rig.reader.call_totals().results), (1, 2));

        rig.install(KV, false);
        rig.one(Body::AmendCalls(AmendCalls { id: 2, cancel: true, ..AmendCalls::default() })).unwrap();
        let digest = Digest::of(scribe::MODULE).0.to_vec().into();
        rig.one(Body::Rollback(Rollback { digest, way: Way::KeptState.into(), ..Rollback::default() })).unwrap();
        assert_eq!(rig.reader.call_totals().pending, 1);
        apply(&mut rig, &[stop("b")]);
        assert_eq!(rig.reader.call_totals().pending, 0);
        rig.one(stop(&"x".repeat(256))).unwrap_err();
        (rig.digest(), rig.reader.effect_digest())
    });
    assert_eq!(digests[0], digests[1]);
}

#[test]
fn a_rollback_that_discards_writes_brings_back_the_call_and_voids_its_parts() {
    let mut rig = rig_with_question();
    let mut former = Leader::new(&mut rig, NOW_US);
    let parts = stream(&mut former, &["x", "y"], NOW_US);
    apply(&mut rig, &parts[..1]);
    rig.install(KV, false);
    rig.one(parts[1].clone()).unwrap_err();
    let digest = Digest::of(scribe::MODULE).0.to_vec().into();
    rig.one(Body::Rollback(Rollback { digest, way: Way::KeptState.into(), ..Rollback::default() })).unwrap();

    let mut leader = Leader::new(&mut rig, NOW_US);
    apply(&mut rig, &[stream(&mut leader, &["a"], NOW_US), finish(&mut leader, 200, NOW_US)].concat());
    let Answer { text, interruptions, results, .. } = answer(&rig);
    assert_eq!((text.as_str(), interruptions, results), ("a.", 1, 1));
}
