//! Events and alarms, with the module `beacon`: they are effects of their entries, the same in any batches.

use std::sync::{Arc, Mutex};

use prost::Message;
use telegraft_machine::{ALARM_ATTEMPTS_MAX, AlarmKey, EventRange, EventWindow, OutsideWindow, Position, Subscription};
use telegraft_modules::BEACON;
use telegraft_ports::{Code, Machine, Outcome, Queries};
use telegraft_proto::{
    beacon::{self, Emit, Link, ListenRequest, Script, SetAlarm, Signal, Step, step::Action},
    internal::{self, ChangeAlarms, Command, FireAlarm, Rollback, SetEvents, command::Body, rollback::Way},
    v1::{RowChange, TopicSelection, row_change::Kind, sql_value},
};

use crate::probe::{PROBE, Rig, activation, call, code, command, message, set, whole};

const LISTEN: &str = "beacon.v1.Beacon/Listen";
const SECOND: u64 = 1_000_000;

fn script(actions: impl IntoIterator<Item = Action>) -> Script {
    Script { steps: actions.into_iter().map(|action| Step { action: Some(action), repeats: 0 }).collect() }
}

fn run(actions: impl IntoIterator<Item = Action>) -> Body {
    call("beacon.v1.Beacon/Run", script(actions).encode_to_vec())
}

fn repeat(action: Action, times: u32) -> Body {
    let steps = vec![Step { action: Some(action), repeats: times - 1 }];
    call("beacon.v1.Beacon/Run", Script { steps }.encode_to_vec())
}

fn emit(topic: &str, payload: impl Into<Vec<u8>>) -> Action {
    Action::Emit(Emit { topic: topic.to_owned(), payload: payload.into().into() })
}

fn sql(text: &str) -> Action {
    Action::Sql(text.to_owned())
}

fn alarm(name: &str, at_us: u64, then: impl IntoIterator<Item = Action>) -> Action {
    Action::SetAlarm(SetAlarm { name: name.to_owned(), at_us, in_us: 0, then: Some(script(then)) })
}

fn beacon(reuse: bool) -> Rig {
    let mut rig = Rig::empty();
    rig.install(BEACON, reuse);
    rig
}

fn topics(ranges: &[EventRange]) -> Vec<String> {
    let entries = ranges.iter().flat_map(|range| &range.entries);
    entries.flat_map(|entry| &entry.events).map(|event| event.topic.clone()).collect()
}

impl Rig {
    fn all_events(&self, after: u64) -> EventRange {
        self.reader.events(after, usize::MAX).unwrap().unwrap()
    }

    fn at_time(&mut self, time_us: u64, body: Body) -> Outcome {
        self.command(Command { time_us, ..command(self.next(), body) })
    }

    /// The name of the alarm that an entry at this time fires; empty if none is due.
    fn fire(&mut self, time_us: u64) -> String {
        String::from_utf8(self.at_time(time_us, Body::FireAlarm(FireAlarm {})).unwrap().to_vec()).unwrap()
    }

    fn alarm_names(&self) -> Vec<String> {
        self.reader.list_alarms(&AlarmKey::FIRST, 100).unwrap().2.into_iter().map(|alarm| alarm.name).collect()
    }

    /// The changes of watched tables in one entry: the kind, and the first column of the old and the new row.
    fn changes(&mut self, body: Body) -> Vec<(Kind, Option<i64>, Option<i64>)> {
        let before = self.machine.applied_index();
        self.one(body).unwrap();
        let first = |row: &[telegraft_proto::v1::SqlValue]| match row.first()?.value {
            Some(sql_value::Value::Integer(key)) => Some(key),
            _ => None,
        };
        let events = self.all_events(before).entries.into_iter().flat_map(|entry| entry.events.clone());
        let changes = events.map(|event| RowChange::decode(event.payload).unwrap());
        changes.map(|change| (change.kind(), first(&change.old), first(&change.new))).collect()
    }
}

/// Entries that emit, fail, trap, abort the transaction, and set and fire alarms.
fn mixed() -> Vec<Body> {
    let aborts = sql("INSERT OR ROLLBACK INTO t VALUES (1), (1)");
    vec![
        run([emit("undone before the tables exist", ""), Action::Fail("no".into())]),
        run([sql("CREATE TABLE t(k INTEGER PRIMARY KEY)"), emit("a", "1"), emit("b", "2")]),
        run([emit("c", "3"), alarm("kept", 1, [emit("rang", "")])]),
        run([emit("trapped", ""), alarm("trapped", 1, []), Action::Trap(true)]),
        run([emit("d", "4")]),
        run([emit("aborted", ""), Action::CancelAlarm("kept".into()), aborts]),
        Body::FireAlarm(FireAlarm {}),
        Body::FireAlarm(FireAlarm {}),
        run([emit("e", "5")]),
    ]
}

#[test]
fn only_entries_that_succeed_have_events_and_the_listener_hears_each_once() {
    let mut results = Vec::new();
    for (size, reuse) in [(1, false), (2, false), (9, false), (1, true), (4, true)] {
        let mut rig = beacon(reuse);
        let heard = Arc::<Mutex<Vec<EventRange>>>::default();
        let told = heard.clone();
        rig.reader.listen(Some(Box::new(move |range| told.lock().unwrap().push(range.clone()))));
        mixed().chunks(size).for_each(|bodies| drop(rig.ahead(bodies.to_vec())));
        rig.machine.make_visible().unwrap();
        let heard = heard.lock().unwrap().clone();
        let stored = rig.all_events(0);
        assert_eq!(topics(&heard), ["a", "b", "c", "d", "fired", "rang", "e"], "batches of {size}");
        assert!(heard.windows(2).all(|pair| pair[0].through == pair[1].after));
        assert_eq!(heard.iter().flat_map(|range| range.entries.clone()).collect::<Vec<_>>(), stored.entries);
        results.push((reuse, rig.digest(), rig.reader.effect_digest()));
    }
    assert!(results.windows(2).all(|pair| pair[0].0 != pair[1].0 || pair[0] == pair[1]), "{results:?}");
}

#[test]
fn events_and_alarms_are_in_both_digests() {
    let digests = |action: Action| {
        let mut rig = beacon(false);
        rig.one(run([action])).unwrap();
        (rig.digest(), rig.reader.effect_digest().1)
    };
    let all = [emit("a", "1"), emit("a", "2"), emit("b", "1"), alarm("a", 5, []), alarm("a", 6, [])].map(digests);
    for (number, one) in all.iter().enumerate() {
        assert!(all[..number].iter().all(|other| other.0 != one.0 && other.1 != one.1), "{number}");
    }
}

#[test]
fn a_snapshot_and_a_restart_keep_events_and_alarms() {
    let mut rig = beacon(false);
    rig.batch(mixed());
    rig.one(run([alarm("later", 9 * SECOND, [])])).unwrap();
    let mut restored = Rig::empty();
    restored.restore(&rig.take()).unwrap();
    let events = rig.all_events(0);
    let digest = rig.digest();
    for mut rig in [restored, rig.reopen()] {
        assert_eq!((rig.all_events(0), rig.digest()), (events.clone(), digest.clone()));
        assert_eq!(rig.reader.alarm_summary().next_us, Some(9 * SECOND));
        assert_eq!(rig.fire(9 * SECOND), "later");
    }
}

#[test]
fn outputs_that_are_not_valid_or_too_many_end_the_call() {
    let mut rig = beacon(false);
    let refused = [
        (run([emit("", "")]), "1 to 256 bytes"),
        (run([emit("a\nb", "")]), "no control characters"),
        (run([emit("changes/t", "")]), "are the host's"),
        (run([emit("a", vec![0; (1 << 20) + 1])]), "over the limit of 1048576"),
        (repeat(emit("a", ""), 10_001), "at most 10000"),
        (repeat(emit("a", vec![0; 1 << 20]), 4), "4194304 bytes in all"),
    ];
    for (body, why) in refused {
        let outcome = rig.one(body);
        assert!(message(&outcome).contains(why), "{outcome:?}");
    }
    let (_, read) = rig.reader.query("beacon.v1.Beacon/Try", &script([emit("a", "")]).encode_to_vec()).unwrap();
    assert!(message(&read).contains("only writes"), "{read:?}");
    assert_eq!(rig.all_events(0).entries, []);
    rig.one(repeat(emit("a", ""), 10_000)).unwrap();
}

#[test]
fn the_window_keeps_the_newest_events_by_size_and_by_age() {
    let mut rig = beacon(false);
    let EventWindow { bytes, age_us } = EventWindow::MIN;
    rig.one(Body::SetEvents(SetEvents { events_bytes: bytes, events_age_us: age_us, ..SetEvents::default() })).unwrap();
    for _ in 0..100 {
        rig.one(run([emit("a", [0; 100])])).unwrap();
        assert!(rig.reader.live().unwrap().1.bytes_used <= bytes);
    }
    let OutsideWindow { oldest } = rig.reader.events(0, 1).unwrap().unwrap_err();
    assert!(rig.reader.events(oldest.index - 1, 1).unwrap().is_err());
    let kept = rig.all_events(oldest.index).entries;
    assert!((30..=33).contains(&kept.len()), "{}", kept.len());
    assert_eq!((kept[0].index, kept[kept.len() - 1].index), (oldest.index + 1, rig.machine.applied_index()));
    assert_eq!(rig.reader.events(oldest.index, 1).unwrap().unwrap().through, oldest.index + 1, "a page ends early");

    rig.at_time(3 * SECOND, run([emit("new", "")])).unwrap();
    let (index, live) = rig.reader.live().unwrap();
    assert_eq!(
        (live.removed_through, topics(&[rig.all_events(live.removed_through)])),
        (index - 1, vec!["new".to_owned()])
    );
}

fn send(key: &str, text: &str) -> Action {
    Action::Send(beacon::Send { key: key.to_owned(), text: text.to_owned() })
}

fn select(rig: &Rig) -> Subscription {
    let request = ListenRequest { key: "me".to_owned(), ..ListenRequest::default() };
    let (index, selection) = rig.reader.query(LISTEN, &request.encode_to_vec()).unwrap();
    Subscription::of_method(LISTEN, TopicSelection::decode(selection.unwrap()).unwrap(), index)
}

fn select_at(rig: &Rig, at: Position, replaced: Option<&Subscription>) -> Result<Subscription, Position> {
    rig.reader.rewind(select(rig), at, &Default::default()).unwrap().unwrap().unwrap().into_verified(replaced)
}

/// The messages up to the end of the log, or up to a recheck.
fn take(rig: &Rig, subscription: &mut Subscription) -> Vec<(Position, String)> {
    let mut got = Vec::new();
    for entry in rig.all_events(subscription.position().complete_through()).entries {
        subscription.advance(&entry, |at, event| got.push((at, Signal::decode(event.payload.clone()).unwrap().text)));
    }
    got
}

#[test]
fn across_a_recheck_a_subscriber_gets_what_a_connected_one_got_or_an_error() {
    let mut rig = beacon(false);
    let both = || [send("red", "red"), send("blue", "blue")];
    let recheck = |key: &str| Action::Recheck(key.to_owned());
    // The second key is not in the new selection.
    for key in ["me", "red"] {
        rig.one(run([sql("DELETE FROM links"), sql("INSERT INTO links VALUES ('me', 'red')")])).unwrap();
        let mut connected = select(&rig);
        let first = connected.position();
        rig.one(run(both())).unwrap();
        let quiet = select(&rig).position();
        rig.one(run([sql("UPDATE links SET other = 'blue'"), emit("unrelated", ""), recheck(key)])).unwrap();
        rig.one(run(both())).unwrap();

        let before = take(&rig, &mut connected);
        let at = connected.position();
        let mut moved = select_at(&rig, at, Some(&connected)).unwrap();
        let after = take(&rig, &mut moved);
        assert_eq!(before.iter().chain(&after).map(|(_, text)| &**text).collect::<Vec<_>>(), ["red", "blue"]);
        assert_eq!(select_at(&rig, first, None), Err(at));
        for position in [quiet, at] {
            assert_eq!(take(&rig, &mut select_at(&rig, position, None).unwrap()), after);
        }

        // Further rechecks, before the host has run the function, end only a subscription whose selection differs.
        for _ in 0..2 {
            rig.one(run([recheck("me"), send("blue", "later")])).unwrap();
        }
        assert!(select_at(&rig, at, Some(&connected)).is_err());
        assert!(take(&rig, &mut moved).is_empty() && moved.needs_recheck());
        assert_eq!(take(&rig, &mut select_at(&rig, moved.position(), Some(&moved)).unwrap()).len(), 2);
    }
}

#[test]
fn a_subscription_resumes_at_any_position_with_the_topics_that_it_had_there() {
    let mut rig = beacon(false);
    let link = || Link { key: "me".to_owned(), other: "room".to_owned() };
    let first = select(&rig);
    rig.one(run([send("room", "before"), send("me", "1"), Action::Follow(link()), send("room", "2")])).unwrap();
    rig.one(run([send("room", "3"), Action::Unfollow(link()), send("room", "away"), send("me", "4")])).unwrap();
    for ends in [run([Action::Follow(link()), send("room", "5")]), run([Action::Unfollow(link())])] {
        rig.one(ends).unwrap();
        let all = take(&rig, &mut first.clone());
        assert_eq!(all.iter().map(|(_, text)| &**text).collect::<Vec<_>>(), ["1", "2", "3", "4", "5"]);
        for (number, (at, _)) in all.iter().enumerate() {
            assert_eq!(at.to_string().parse(), Ok(*at));
            let mut resumed = select_at(&rig, *at, None).unwrap();
            assert_eq!(take(&rig, &mut resumed), all[number + 1..], "after {at}");
        }
    }
}

#[test]
fn the_changes_of_a_watched_table_are_those_that_took_effect() {
    use Kind::{Delete, Insert, Reset, Update};
    let mut rig = beacon(false);
    rig.one(run([sql("CREATE TABLE t(k INTEGER PRIMARY KEY, v)"), sql("CREATE TABLE other(k)")])).unwrap();
    rig.one(Body::SetEvents(SetEvents { add_tables: vec!["T".to_owned()], ..SetEvents::default() })).unwrap();
    let writes =
        ["INSERT INTO t VALUES (1, 'a')", "INSERT INTO other VALUES (1)", "UPDATE t SET k = 2", "DELETE FROM t"];
    let expected = [(Insert, None, Some(1)), (Update, Some(1), Some(2)), (Delete, Some(2), None)];
    assert_eq!(rig.changes(run(writes.map(sql))), expected);
    let undone = ["INSERT INTO t VALUES (3, 0)", "INSERT INTO t VALUES (4, 0), (3, 0)"];
    assert_eq!(rig.changes(run(undone.map(sql))), [(Insert, None, Some(3))]);
    let restarted = "INSERT INTO t VALUES (5, 0), (6, zeroblob(100000))";
    assert_eq!(rig.changes(run([sql(restarted)])), [(Insert, None, Some(5)), (Insert, None, Some(6))]);
    let many = "WITH RECURSIVE n(i) AS (SELECT 100 UNION ALL SELECT i + 1 FROM n LIMIT 10001) INSERT INTO t SELECT i, 0 FROM n";
    for unlisted in ["INSERT OR FAIL INTO t VALUES (7, 0), (3, 0)", many, "ALTER TABLE t DROP COLUMN v"] {
        assert_eq!(rig.changes(run([sql(unlisted)])), [(Reset, None, None)], "{unlisted}");
    }
    let replaced =
        ["INSERT INTO t VALUES (8)", "ALTER TABLE t RENAME TO old", "CREATE VIEW t AS SELECT * FROM missing"];
    assert_eq!(rig.changes(run(replaced.map(sql))), [(Reset, None, None)]);
    rig.one(run(["DROP VIEW t", "ALTER TABLE old RENAME TO t"].map(sql))).unwrap();
    rig.one(Body::SetEvents(SetEvents { remove_tables: vec!["t".to_owned()], ..SetEvents::default() })).unwrap();
    assert_eq!(rig.changes(run([sql("DELETE FROM t WHERE k = 3")])), []);
}

#[test]
fn alarms_fire_once_in_their_order_and_never_early() {
    let mut rig = beacon(false);
    let empty = rig.reader.data_bytes();
    let again = alarm("b", 7 * SECOND, []);
    rig.one(run([alarm("b", 5 * SECOND, [again]), alarm("a", 9 * SECOND, []), alarm("gone", 2 * SECOND, [])])).unwrap();
    assert!(rig.reader.data_bytes() > empty);
    rig.one(run([Action::CancelAlarm("gone".into()), alarm("a", 5 * SECOND, [])])).unwrap();
    assert_eq!(
        (rig.alarm_names(), rig.reader.alarm_summary().next_us),
        (vec!["a".into(), "b".into()], Some(5 * SECOND))
    );
    let times = [5 * SECOND - 1, 5 * SECOND, 5 * SECOND, 6 * SECOND, 8 * SECOND, 10 * SECOND];
    assert_eq!(times.map(|time_us| rig.fire(time_us)), ["", "a", "b", "", "b", ""]);
    assert_eq!(rig.reader.alarm_summary(), Default::default());
}

#[test]
fn an_alarm_for_a_past_time_does_not_overtake_those_that_are_due() {
    let mut rig = beacon(false);
    rig.one(run([alarm("a", 2 * SECOND, [alarm("a", 1, [])]), alarm("b", 2 * SECOND, [])])).unwrap();
    assert_eq!([3 * SECOND; 3].map(|time_us| rig.fire(time_us)), ["a", "b", "a"]);
}

#[test]
fn an_alarm_that_fails_is_retried_with_growing_pauses_and_then_parked() {
    let mut rig = beacon(false);
    let fails = Action::TrapIf("SELECT 1 FROM broken".to_owned());
    rig.one(run([sql("CREATE TABLE broken AS SELECT 1"), alarm("a", 2 * SECOND, [fails])])).unwrap();
    let mut now = 2 * SECOND;
    for attempt in 0..ALARM_ATTEMPTS_MAX {
        assert_eq!((rig.reader.alarm_summary().next_us, rig.fire(now - 1)), (Some(now), String::new()));
        assert_eq!(code(&rig.at_time(now, Body::FireAlarm(FireAlarm {}))), Some(Code::Aborted));
        now += SECOND << attempt;
    }
    let (_, summary, parked) = rig.reader.list_alarms(&AlarmKey::FIRST_PARKED, 9).unwrap();
    assert_eq!((summary.parked, summary.next_us, rig.fire(100 * now)), (1, None, String::new()));
    assert!(parked[0].failure.contains("trapped") && rig.all_events(0).entries.is_empty(), "{parked:?}");
    rig.one(run([sql("DELETE FROM broken")])).unwrap();
    rig.one(Body::ChangeAlarms(ChangeAlarms::default())).unwrap();
    assert_eq!((rig.fire(0), rig.reader.alarm_summary()), ("a".to_owned(), Default::default()));
}

#[test]
fn a_large_event_makes_room_for_itself_among_any_number_of_small_ones() {
    let mut rig = beacon(true);
    let bytes = 128 << 10;
    rig.one(Body::SetEvents(SetEvents { events_bytes: bytes, ..SetEvents::default() })).unwrap();
    rig.batch((0..6_000).map(|_| run([emit("a", "")])));
    rig.one(run([emit("a", vec![0; 110 << 10])])).unwrap();
    assert!(rig.reader.live().unwrap().1.bytes_used <= bytes);
}

#[test]
fn events_are_kept_in_what_the_data_leaves_of_its_limit() {
    let mut rig = beacon(false);
    rig.one(run([sql("CREATE TABLE large (data BLOB)")])).unwrap();
    let limit = rig.reader.data_bytes() + 100_000;
    rig.one(set(internal::Limits { database_bytes: limit, ..Default::default() })).unwrap();
    let events_bytes = |rig: &Rig| rig.reader.live().unwrap().1.bytes_used;
    for _ in 0..200 {
        rig.one(run([emit("a", [0; 1_000])])).unwrap();
    }
    assert!(events_bytes(&rig) > 200_000, "new events stay, so that webhooks can send them");
    let later = 2 * EventWindow::UNCHARGED_US;
    rig.at_time(later, run([])).unwrap();
    assert!((90_000..=100_000).contains(&events_bytes(&rig)), "{}", events_bytes(&rig));

    rig.one(run([sql("INSERT INTO large VALUES (zeroblob(60000))")])).unwrap();
    assert!((30_000..=limit - rig.reader.data_bytes()).contains(&events_bytes(&rig)), "{}", events_bytes(&rig));
    rig.one(run([sql("INSERT INTO large VALUES (zeroblob(39900))"), emit("last", [0; 50_000])])).unwrap();
    assert_eq!(topics(&[rig.all_events(rig.reader.live().unwrap().1.removed_through)]), ["last"]);
    rig.at_time(2 * later, run([])).unwrap();
    assert_eq!(events_bytes(&rig), 0);
}

#[test]
fn alarms_count_as_data() {
    let mut rig = beacon(false);
    let empty = rig.reader.data_bytes();
    rig.one(set(internal::Limits { database_bytes: empty + 10_000, ..Default::default() })).unwrap();
    let outcome = rig.one(repeat(alarm("a", 5, []), 1_000));
    assert!(message(&outcome).contains("database_bytes") && rig.alarm_names().is_empty(), "{outcome:?}");
    rig.one(run([alarm("a", 5, []), alarm("a", 6, [emit("longer", "")])])).unwrap();
    rig.one(Body::ChangeAlarms(ChangeAlarms { name: "a".to_owned(), cancel: true })).unwrap();
    assert_eq!(rig.reader.data_bytes(), empty);
}

#[test]
fn a_rollback_to_the_kept_state_restores_its_alarms_and_removes_the_events() {
    let mut rig = beacon(false);
    rig.one(run([alarm("a", 5 * SECOND, []), emit("a", "")])).unwrap();
    let bytes = rig.reader.data_bytes();
    let other = PROBE.build();
    rig.batch([whole(&other), activation(&other, false)]);
    rig.one(Body::ChangeAlarms(ChangeAlarms { name: "a".to_owned(), cancel: true })).unwrap();
    let digest = telegraft_ports::Digest::of(BEACON).0.to_vec().into();
    let heard = Arc::<Mutex<Vec<EventRange>>>::default();
    let told = heard.clone();
    rig.reader.listen(Some(Box::new(move |range| told.lock().unwrap().push(range.clone()))));
    rig.one(Body::Rollback(Rollback { digest, way: Way::KeptState.into(), ..Rollback::default() })).unwrap();
    let oldest = Position::end_of(rig.machine.applied_index());
    assert_eq!(heard.lock().unwrap()[0].after, oldest.index, "subscribers must not pass the rollback");
    assert_eq!(rig.reader.events(oldest.index - 1, 1).unwrap(), Err(OutsideWindow { oldest }));
    assert_eq!((rig.reader.data_bytes(), rig.fire(5 * SECOND)), (bytes, "a".to_owned()));
}
