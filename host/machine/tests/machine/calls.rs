//! A module's calls as state: their limits, their results, and when a leader sends those of HTTP servers.

use std::{collections::BTreeSet, sync::mpsc};

use prost::Message;
use telegraft_machine::{Attempt, CallChange, CallFilter, Sender, Slot, Task};
use telegraft_modules::{KV, TELLER};
use telegraft_ports::{Code, Digest, Machine as _, Outcome, Queries as _};
use telegraft_proto::{
    internal::{
        AmendCalls, Command, EndCalls, EndedCall, HandleResult, Limits, Release, Rollback, command::Body, rollback::Way,
    },
    teller::{Ended, Header, HttpCall, Results, ResultsRequest, Switches},
    v1::{CallResult, CallState, HttpResponse, ListedCall, call_result, outgoing_call::Target},
};
use telegraft_raft::Index;

use crate::probe::{Rig, call, code, command, message, set};

const SECOND_US: u64 = 1_000_000;

pub fn teller(method: &str, request: &impl Message) -> Body {
    call(&format!("teller.v1.Teller/{method}"), request.encode_to_vec())
}

fn request(asked: HttpCall) -> Body {
    teller("Request", &HttpCall { url: "https://pay.example/charge?key=1".to_owned(), ..asked })
}

fn response(status: u32) -> HttpResponse {
    HttpResponse { status, ..HttpResponse::default() }
}

fn end(id: u64) -> Body {
    let result =
        CallResult { id, outcome: Some(call_result::Outcome::Response(response(200))), ..CallResult::default() };
    Body::EndCalls(EndCalls {
        calls: vec![EndedCall { result: result.encode_to_vec().into(), ..EndedCall::default() }],
    })
}

impl Rig {
    pub fn teller(reuse: bool) -> Rig {
        let mut rig = Rig::empty();
        rig.install(TELLER, reuse);
        rig
    }

    /// The results that the module has got.
    pub fn results(&self) -> Vec<Ended> {
        let (_, outcome) =
            self.reader.query("teller.v1.Teller/ListResults", &ResultsRequest::default().encode_to_vec()).unwrap();
        Results::decode(outcome.unwrap()).unwrap().results
    }

    fn calls(&self) -> Vec<ListedCall> {
        self.reader.list_calls(&CallFilter::default(), 0, 1_000).unwrap().calls
    }

    fn data_bytes(&self) -> u64 {
        self.reader.limits().unwrap().data_bytes
    }

    fn one_at(&mut self, time_us: u64, body: Body) -> Outcome {
        self.command(Command { time_us, ..command(self.next(), body) })
    }
}

#[test]
fn a_module_of_another_name_takes_over_stored_results_and_the_calls_that_have_a_handler() {
    let mut rig = Rig::teller(false);
    rig.one(request(HttpCall { without_callback: true, ..HttpCall::default() })).unwrap();
    assert_eq!(rig.reader.pending_work_for("other").unwrap(), None);

    rig.one(request(HttpCall { repeats: 2, ..HttpCall::default() })).unwrap();
    rig.one(teller("Switch", &Switches { fail_handlers: true, ..Switches::default() })).unwrap();
    rig.one(end(2)).unwrap_err();
    let work = rig.reader.pending_work_for("other").unwrap().unwrap();
    assert_eq!((&*work.module, work.alarms, work.results), ("teller", 0, 3));
    assert_eq!(work.handlers, [rig.calls().pop().unwrap().call.unwrap().handler]);
    assert_eq!(rig.reader.pending_work_for("teller").unwrap(), None);
}

/// A leader's sender, and the changes that it has yet to see.
pub struct Leader {
    pub sender: Sender,
    changes: mpsc::Receiver<Vec<(Index, CallChange)>>,
}

impl Leader {
    pub fn new(rig: &mut Rig, now_us: u64) -> Leader {
        let (tell, changes) = mpsc::channel();
        rig.reader.listen_to_calls(Some(Box::new(move |changes| drop(tell.send(changes)))));
        rig.machine.make_visible().unwrap();
        Leader { sender: rig.reader.sender(rig.next(), now_us).unwrap(), changes }
    }

    pub fn observe(&mut self, now_us: u64) {
        for (index, change) in self.changes.try_iter().flatten() {
            assert!(self.sender.observe(index, change, now_us));
        }
    }

    /// Sends all HTTP calls to a server that answers at once. Returns the times of the attempts, from the first one on.
    fn run(&mut self, rig: &mut Rig, mut server: impl FnMut(&Slot) -> Attempt) -> Vec<u64> {
        let mut now_us = SECOND_US;
        let mut attempts = Vec::new();
        loop {
            self.observe(now_us);
            match (self.sender.next_task(now_us), self.sender.next_us()) {
                (Some(Task::Request(slot, _)), _) => {
                    attempts.push((now_us - SECOND_US) / 1_000);
                    now_us += 1;
                    self.sender.finish_request(slot.id, server(&slot), now_us);
                }
                (Some(Task::Propose(entries)), _) => {
                    assert!(rig.batch(entries.into_iter().map(Body::EndCalls)).iter().all(Result::is_ok));
                    self.sender.finish_proposal(Vec::new(), now_us);
                }
                (Some(Task::Ship(_)), _) => panic!("no machine was called"),
                (None, Some(next_us)) => now_us = now_us.max(next_us),
                (None, None) => return attempts,
            }
        }
    }
}

#[test]
fn a_call_exists_only_if_its_write_succeeds_and_counts_as_data_until_it_ends() {
    let mut rig = Rig::teller(false);
    let host = vec![Header { name: "Host".to_owned(), ..Header::default() }];
    assert!(message(&rig.one(request(HttpCall { headers: host, ..HttpCall::default() }))).contains("the header host"));
    assert_eq!(code(&rig.one(request(HttpCall { fail: true, ..HttpCall::default() }))), Some(Code::FailedPrecondition));
    assert_eq!(rig.calls(), []);

    let before = rig.data_bytes();
    rig.one(set(Limits { database_bytes: before + 50_000, ..Limits::default() })).unwrap();
    let large = || request(HttpCall { body: vec![7; 20_000].into(), without_callback: true, ..HttpCall::default() });
    assert_eq!([(); 3].map(|()| code(&rig.one(large()))), [None, None, Some(Code::ResourceExhausted)]);
    let mut rig = rig.reopen();
    let key = |listed: ListedCall| match listed.call.and_then(|call| call.target) {
        Some(Target::Request(request)) => request.idempotency_key,
        other => panic!("{other:?}"),
    };
    assert_eq!(rig.calls().into_iter().map(key).filter(|key| key.len() == 36).collect::<BTreeSet<_>>().len(), 2);
    rig.batch([end(1), end(2), end(2)]);
    assert_eq!((rig.calls(), rig.data_bytes(), rig.reader.call_totals().oldest_us), (Vec::new(), before, None));
}

#[test]
fn a_result_whose_handler_fails_is_retried_and_parked_and_applied_once() {
    let digests = [false, true].map(|reopens| {
        let mut rig = Rig::teller(true);
        rig.one(request(HttpCall { repeats: 1, ..HttpCall::default() })).unwrap();
        rig.one(teller("Switch", &Switches { trap_handlers: true, ..Switches::default() })).unwrap();
        assert_eq!(rig.batch([end(1), end(1)]).iter().map(code).collect::<Vec<_>>(), [Some(Code::Aborted), None]);
        let mut attempts = 1;
        while let Some(due_us) = rig.reader.call_totals().next_us {
            assert_eq!(rig.one_at(due_us - 1, Body::HandleResult(HandleResult {})).unwrap(), "");
            rig.one_at(due_us, Body::HandleResult(HandleResult {})).unwrap_err();
            attempts += 1;
            rig = if reopens { rig.reopen() } else { rig };
        }
        let states: Vec<_> = rig.calls().iter().map(|listed| (listed.state(), listed.failures)).collect();
        assert_eq!((attempts, states), (10, vec![(CallState::Parked, 10), (CallState::Pending, 0)]));

        rig.one(teller("Switch", &Switches::default())).unwrap();
        rig.one(Body::AmendCalls(AmendCalls { state: CallState::Parked.into(), ..AmendCalls::default() })).unwrap();
        rig.one(Body::AmendCalls(AmendCalls { id: 2, cancel: true, ..AmendCalls::default() })).unwrap();
        let replies = rig.batch([end(2)].into_iter().chain(vec![Body::HandleResult(HandleResult {}); 3]));
        assert_eq!(replies.into_iter().map(Result::unwrap).collect::<Vec<_>>(), ["", "1", "2", ""]);
        let results: Vec<_> =
            rig.results().iter().map(|one| (one.call, one.status, one.code, one.may_have_arrived)).collect();
        assert_eq!((results, rig.calls()), (vec![(1, 200, 0, false), (2, 0, 1, true)], Vec::new()));
        (rig.digest(), rig.reader.effect_digest())
    });
    assert_eq!(digests[0], digests[1]);
}

#[test]
fn a_rollback_that_discards_writes_brings_back_their_calls_and_reuses_no_number() {
    let mut rig = Rig::teller(false);
    rig.one(request(HttpCall { without_callback: true, ..HttpCall::default() })).unwrap();
    let calls = rig.calls();
    let bytes = rig.data_bytes();
    rig.install(KV, false);
    rig.one(end(1)).unwrap();
    let digest = Digest::of(TELLER).0.to_vec().into();
    rig.one(Body::Rollback(Rollback { digest, way: Way::KeptState.into(), ..Rollback::default() })).unwrap();
    assert_eq!((rig.calls(), rig.data_bytes(), rig.reader.call_totals().pending), (calls, bytes, 1));
    rig.one(request(HttpCall::default())).unwrap();
    assert_eq!(rig.calls().pop().unwrap().call.unwrap().id, 2);
}

#[test]
fn a_rollback_holds_the_machine_only_if_it_brings_back_a_call_that_has_ended() {
    for (holds_calls, has_ended, is_held) in [(true, true, true), (true, false, false), (false, true, false)] {
        let mut rig = Rig::teller(false);
        rig.one(request(HttpCall { without_callback: true, ..HttpCall::default() })).unwrap();
        rig.install(KV, false);
        if has_ended {
            rig.one(end(1)).unwrap();
        }
        let digest = Digest::of(TELLER).0.to_vec().into();
        rig.one(Body::Rollback(Rollback { digest, way: Way::KeptState.into(), holds_calls, ..Rollback::default() }))
            .unwrap();
        assert_eq!(rig.reader.call_totals().is_held_by_rollback, is_held);
        rig = rig.reopen();
        assert_eq!(rig.reader.call_totals().is_held_by_rollback, is_held);
        rig.one(Body::Release(Release {})).unwrap();
        assert!(!rig.reader.call_totals().is_held_by_rollback);
        assert!(!rig.reopen().reader.call_totals().is_held_by_rollback);
    }
}

#[test]
fn a_request_is_retried_by_its_own_policy_and_its_failure_says_whether_it_may_have_arrived() {
    let answered = |status, asked_us| Attempt::Responded(response(status), asked_us);
    let down = || Attempt::NotConnected("down".to_owned());
    let policy = |attempts, give_up_after_ms| HttpCall {
        attempts,
        give_up_after_ms,
        pause_max_ms: 3_000,
        statuses: vec![409],
        ..HttpCall::default()
    };
    let mut rig = Rig::teller(false);
    for (asked, script, times, expected) in [
        (
            policy(0, 0),
            vec![down(), answered(409, 0), answered(503, 0), answered(404, 0)],
            vec![0, 1_000, 3_000, 6_000],
            (404, 0, false),
        ),
        (policy(0, 0), vec![answered(429, 60 * SECOND_US), answered(200, 0)], vec![0, 60_000], (200, 0, false)),
        (policy(2, 0), vec![answered(503, 0), answered(503, 0)], vec![0, 1_000], (503, 0, false)),
        (policy(0, 2_500), vec![down(), down()], vec![0, 1_000], (0, 14, false)),
        (policy(2, 0), vec![Attempt::TimedOut("late".to_owned()), down()], vec![0, 1_000], (0, 14, true)),
        (
            policy(1, 0),
            vec![Attempt::Postponed("wait".to_owned()), Attempt::Refused("no".to_owned())],
            vec![0, 1_000],
            (0, 7, false),
        ),
    ] {
        let mut leader = Leader::new(&mut rig, SECOND_US);
        let mut script = script.into_iter();
        rig.ahead([request(asked)]);
        let server = |slot: &Slot| slot.call.as_ref().and_then(|_| script.next()).expect("the call is at hand");
        assert_eq!(leader.run(&mut rig, server), times);
        let last = rig.results().pop().unwrap();
        assert_eq!((last.status, last.code, last.may_have_arrived), expected);
    }
    rig.one(request(policy(1, 0))).unwrap();
    Leader::new(&mut rig, SECOND_US).run(&mut rig, |_| down());
    assert!(rig.results().pop().unwrap().may_have_arrived, "an earlier leader may have sent it");
}

#[test]
fn a_snapshot_that_a_new_leader_has_read_does_not_make_later_calls_of_others_its_own() {
    let mut former = Rig::teller(false);
    let mut rig = Rig::empty();
    let (tell, changes) = mpsc::channel();
    rig.reader.listen_to_calls(Some(Box::new(move |changes| drop(tell.send(changes)))));
    former.machine.make_visible().unwrap();
    rig.restore(&former.take()).unwrap();
    rig.one(request(HttpCall { attempts: 1, ..HttpCall::default() })).unwrap();
    // The term begins after that call. A sender that ended at the snapshot would have a successor that owns it.
    let mut leader = Leader { sender: rig.reader.sender(rig.next(), SECOND_US).unwrap(), changes };
    leader.run(&mut rig, |_| Attempt::NotConnected("down".to_owned()));
    assert!(rig.results().pop().unwrap().may_have_arrived);

    former.batch(vec![end(1); 4]);
    rig.restore(&former.take()).unwrap();
    let (index, change) = leader.changes.try_iter().flatten().last().unwrap();
    assert!(!leader.sender.observe(index, change, SECOND_US), "it has not read this one");
}

#[test]
fn the_calls_of_a_dead_server_share_a_few_attempts_and_end_by_their_own_policy() {
    let mut rig = Rig::teller(false);
    let mut leader = Leader::new(&mut rig, SECOND_US);
    rig.one(request(HttpCall { repeats: 1_999, attempts: 3, without_callback: true, ..HttpCall::default() })).unwrap();
    let first = rig.next();
    let attempts = leader.run(&mut rig, |_| Attempt::NotConnected("down".to_owned()));
    // The first 64 begin together, before anything is known of the server.
    assert!(attempts.len() < 64 + 10 && attempts.last() < Some(&5_000), "{attempts:?}");
    assert_eq!(rig.reader.call_totals().pending, 0);
    assert!(rig.next() - first < 30, "many calls end in one entry");
}

#[test]
fn a_conflict_with_an_earlier_attempt_is_retried_and_the_response_says_that_there_was_one() {
    let answered = |status| Attempt::Responded(response(status), 0);
    let late = || Attempt::TimedOut("late".to_owned());
    let mut rig = Rig::teller(false);
    for (attempts, script, expected) in [
        (0, vec![answered(409)], (409, false)),
        (0, vec![Attempt::NotConnected("down".to_owned()), answered(409)], (409, false)),
        (2, vec![late(), answered(409), answered(409), answered(201)], (201, true)),
        (2, vec![answered(503), answered(409)], (409, true)),
        // After ten minutes, the conflict is the application's.
        (0, [vec![late()], vec![answered(409); 10]].concat(), (409, true)),
    ] {
        let mut leader = Leader::new(&mut rig, SECOND_US);
        let count = script.len();
        let mut script = script.into_iter();
        rig.ahead([request(HttpCall { attempts, ..HttpCall::default() })]);
        assert_eq!(leader.run(&mut rig, |_| script.next().expect("no further attempt")).len(), count);
        let last = rig.results().pop().unwrap();
        assert_eq!((last.status, last.headers.iter().any(|header| header.name == "telegraft-repeated")), expected);
    }
}

#[test]
fn a_new_leader_has_few_requests_in_flight_while_responses_may_be_large() {
    let mut rig = Rig::teller(false);
    rig.one(request(HttpCall { repeats: 399, without_callback: true, ..HttpCall::default() })).unwrap();
    let mut sender = Leader::new(&mut rig, SECOND_US).sender;
    let mut wave = |body_bytes: usize| {
        let tasks: Vec<_> = std::iter::from_fn(|| sender.next_task(SECOND_US)).collect();
        let slots: Vec<_> =
            tasks.iter().filter_map(|task| if let Task::Request(slot, _) = task { Some(slot) } else { None }).collect();
        for slot in &slots {
            let response = HttpResponse { body: vec![0; body_bytes].into(), ..response(200) };
            sender.finish_request(slot.id, Attempt::Responded(response, 0), SECOND_US);
        }
        slots.len()
    };
    assert_eq!([1_000_000, 1_000_000, 10, 10].map(&mut wave), [8, 8, 8, 64]);
}

impl Leader {
    /// The entries that the sender proposes next. It must not want to send anything before that.
    fn next_proposal(&mut self) -> Vec<Body> {
        self.observe(SECOND_US);
        match self.sender.next_task(SECOND_US) {
            Some(Task::Propose(entries)) => {
                self.sender.finish_proposal(Vec::new(), SECOND_US);
                entries.into_iter().map(Body::EndCalls).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    fn sends_a_request(&mut self) -> bool {
        self.observe(SECOND_US);
        matches!(self.sender.next_task(SECOND_US), Some(Task::Request(..)))
    }
}

#[test]
fn a_limit_on_attempts_holds_across_leaders_that_fail_while_they_send() {
    for attempts in [1, 3] {
        let mut rig = Rig::teller(false);
        rig.one(request(HttpCall { attempts, ..HttpCall::default() })).unwrap();
        for _ in 0..attempts {
            let mut leader = Leader::new(&mut rig, SECOND_US);
            let record = leader.next_proposal();
            assert!(!leader.sends_a_request(), "the attempt is not recorded yet");
            rig.batch(record);
            assert!(leader.sends_a_request());
            drop(leader);
            rig = rig.reopen();
        }
        Leader::new(&mut rig, SECOND_US).run(&mut rig, |_| panic!("one attempt too many"));
        let last = rig.results().pop().unwrap();
        assert_eq!((last.code, last.may_have_arrived), (14, true));
    }
}

#[test]
fn an_attempt_belongs_to_the_leader_whose_record_comes_first() {
    let mut rig = Rig::teller(false);
    rig.one(request(HttpCall { attempts: 2, ..HttpCall::default() })).unwrap();
    let late_record = Leader::new(&mut rig, SECOND_US).next_proposal();
    rig.one(teller("Switch", &Switches::default())).unwrap();
    let mut leader = Leader::new(&mut rig, SECOND_US);
    let own_record = leader.next_proposal();
    rig.batch(late_record.into_iter().chain(own_record));
    assert_eq!(leader.run(&mut rig, |_| Attempt::Responded(response(503), 0)).len(), 1);
    assert_eq!(rig.results().pop().unwrap().status, 503);
}

#[test]
fn calls_that_are_canceled_before_their_records_leave_room_for_others_and_no_data() {
    let mut rig = Rig::teller(false);
    let empty_bytes = rig.data_bytes();
    let mut leader = Leader::new(&mut rig, SECOND_US);
    let limited = |repeats| request(HttpCall { repeats, attempts: 1, without_callback: true, ..HttpCall::default() });
    rig.one(limited(99)).unwrap();
    let records = leader.next_proposal();
    rig.one(Body::AmendCalls(AmendCalls { cancel: true, ..AmendCalls::default() })).unwrap();
    rig.batch(records);
    rig.one(limited(0)).unwrap();
    assert_eq!(leader.run(&mut rig, |_| Attempt::Responded(response(200), 0)).len(), 1);
    assert_eq!(rig.data_bytes(), empty_bytes);
}
