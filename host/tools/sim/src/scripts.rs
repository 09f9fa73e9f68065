//! What clients ask of the module `beacon`, in the worlds with events and alarms. `judge::live` knows the effects of
//! these steps.

use bytes::Bytes;
use fastrand::Rng;
use prost::Message as _;
use telegraft_proto::{
    beacon::{self, Emit, Link, Script, SetAlarm, Step, step::Action},
    internal::Call,
};

/// The methods of the module.
pub(crate) const RUN: &str = "beacon.v1.Beacon/Run";
pub(crate) const LISTEN: &str = "beacon.v1.Beacon/Listen";
pub(crate) const FIRED: &str = "beacon.v1.Beacon/Fired";

/// The tables of the module, in the order of their names.
pub(crate) const TABLES: [&str; 2] = ["fired", "links"];

/// The keys that subscribers listen to. Only these follow other keys, the [`ROOMS`], as the module's contract demands.
pub(crate) const USERS: [&str; 2] = ["ada", "bob"];
const ROOMS: [&str; 3] = ["red", "green", "blue"];
/// Number of names of alarms. They are few, so that alarms are often replaced and canceled.
const ALARM_NAMES: u8 = 12;
/// Longest time for which an alarm is set, in microseconds.
const ALARM_IN_US_MAX: u64 = 2_000_000;

/// Number of attempts that fail if an alarm has the step `trap_if`.
pub(crate) const FAILING_ATTEMPTS: u32 = 2;

/// Draws a write. One in ten fails after its other steps, which must leave nothing then.
pub(crate) fn draw(rng: &mut Rng) -> Call {
    let mut actions: Vec<Action> = (0..rng.u8(1..=4)).map(|_| draw_action(rng)).collect();
    if rng.u8(..10) == 0 {
        actions.push(Action::Fail("as asked".to_owned()));
    }
    Call { method: RUN.to_owned(), payload: script(actions).encode_to_vec().into() }
}

fn script(actions: Vec<Action>) -> Script {
    Script { steps: actions.into_iter().map(|action| Step { action: Some(action), repeats: 0 }).collect() }
}

/// Draws one random action of a script. An alarm may get an action of its own to run when it fires, and some alarms
/// trap in their first attempts, so that retries are tested.
fn draw_action(rng: &mut Rng) -> Action {
    let link =
        Link { key: USERS[rng.usize(..USERS.len())].to_owned(), other: ROOMS[rng.usize(..ROOMS.len())].to_owned() };
    let name = format!("alarm-{}", rng.u8(..ALARM_NAMES));
    let text = rng.u64(..).to_string();
    match rng.u8(..12) {
        0 => Action::Emit(Emit { topic: "plain".to_owned(), payload: Bytes::from(text) }),
        1 => Action::Send(beacon::Send { key: link.key, text }),
        2..6 => Action::Send(beacon::Send { key: link.other, text }),
        6 => Action::Follow(link),
        7 => Action::Unfollow(link),
        8 => Action::CancelAlarm(name),
        _ => {
            let mut then: Vec<Action> = (0..rng.u8(..2)).map(|_| draw_action(rng)).collect();
            if rng.u8(..6) == 0 {
                // The module has recorded this attempt when it runs the step.
                let newest = "SELECT 1 FROM fired WHERE entry = (SELECT max(entry) FROM fired)";
                then.push(Action::TrapIf(format!("{newest} AND failures < {FAILING_ATTEMPTS}")));
            }
            let in_us = if rng.u8(..4) == 0 { 0 } else { rng.u64(..ALARM_IN_US_MAX) };
            Action::SetAlarm(SetAlarm { name, at_us: 0, in_us, then: Some(script(then)) })
        }
    }
}
