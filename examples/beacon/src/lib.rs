//! The module for tests of events and alarms: `beacon.v1.Beacon`, which carries out the scripts of its callers.

#![deny(unsafe_code)]

/// Messages and methods of the service, generated from its .proto file.
mod proto {
    telegraft_guest::include_proto!("beacon.v1");
}

use telegraft_guest::{
    Alarm, Command, Context, Failure, Level, Migration, Param, Query, Rows, Selection, Store, StoreError, log, params,
    prost::Message as _,
};

use crate::proto::{
    BeaconService, Done, FiredReply, FiredRequest, Firing, Link, ListenRequest, Script, Signal, step::Action,
};

/// The module for tests of events and alarms.
pub struct Beacon;

telegraft_guest::module!(Beacon { name: "beacon", migrations: MIGRATIONS, services: [BeaconService], on_alarm: fire });

const MIGRATIONS: &[Migration] = &[Migration::new(&[
    "CREATE TABLE links (key TEXT NOT NULL, other TEXT NOT NULL, PRIMARY KEY (key, other)) STRICT, WITHOUT ROWID",
    "CREATE TABLE fired (entry INTEGER PRIMARY KEY, time_us INTEGER NOT NULL, name TEXT NOT NULL,
        at_us INTEGER NOT NULL, failures INTEGER NOT NULL) STRICT",
])];

impl proto::Beacon for Beacon {
    fn run(cx: &Command<'_>, script: Script) -> Result<Done, Failure> {
        for step in script.steps {
            let Some(action) = step.action else { continue };
            for repetition in 0..=step.repeats {
                run_action(cx, &action, (step.repeats > 0).then_some(repetition))?;
            }
        }
        Ok(Done { index: cx.index(), time_us: cx.now_us() })
    }

    fn r#try(cx: &Query<'_>, script: Script) -> Result<Done, Failure> {
        let context = Context { index: cx.index(), time_us: cx.now_us(), entropy: (0, 0), caller: None };
        Self::run(&Command::new(&ReadOnlyStore(cx), &context), script)
    }

    fn listen(cx: &Query<'_>, request: ListenRequest) -> Result<Selection, Failure> {
        check_key(cx, &request.key)?;
        let others: Vec<(String,)> = cx.query_as("SELECT other FROM links WHERE key = ?1", params![request.key])?;
        let keys = [request.key].into_iter().chain(others.into_iter().map(|(other,)| other)).collect();
        Ok(Selection { keys, prefixes: request.prefixes })
    }

    fn run_checked(cx: &Command<'_>, script: Script) -> Result<Done, Failure> {
        Self::run(cx, script)
    }

    fn admit(cx: &Query<'_>, script: Script) -> Result<Done, Failure> {
        for step in script.steps {
            if let Some(Action::Send(send)) = step.action {
                check_key(cx, &send.key)?;
            }
        }
        Ok(Done::default())
    }

    fn fired(cx: &Query<'_>, request: FiredRequest) -> Result<FiredReply, Failure> {
        let sql = "SELECT name, at_us, failures, entry, time_us FROM fired WHERE entry > ?1 ORDER BY entry LIMIT 10000";
        let firing = |(name, at_us, failures, index, time_us)| Firing { name, at_us, failures, index, time_us };
        Ok(FiredReply { firings: cx.query_as(sql, params![request.after_index])?.into_iter().map(firing).collect() })
    }
}

/// Refuses the key "forbidden", and those that follow it.
fn check_key(cx: &Query<'_>, key: &str) -> Result<(), Failure> {
    let follows = cx.query_value::<i64>("SELECT 1 FROM links WHERE key = ?1 AND other = 'forbidden'", params![key])?;
    if key == "forbidden" || follows.is_some() {
        return Err(Failure::permission_denied("nobody may listen to the key \"forbidden\""));
    }
    Ok(())
}

/// Carries out one step. `repetition` is the number of its repetition, if it has any.
fn run_action(cx: &Command<'_>, action: &Action, repetition: Option<u32>) -> Result<(), Failure> {
    let numbered = |name: &str| repetition.map_or_else(|| name.to_owned(), |repetition| format!("{name}{repetition}"));
    match action {
        Action::Emit(emit) => cx.emit(&emit.topic, &emit.payload),
        Action::Send(send) => {
            let signal = Signal { position: String::new(), key: send.key.clone(), text: send.text.clone() };
            BeaconService::LISTEN.emit(cx, &send.key, &signal);
        }
        Action::Follow(Link { key, other }) => {
            let sql = "INSERT INTO links VALUES (?1, ?2) ON CONFLICT DO NOTHING";
            if key != other && cx.execute(sql, params![key, other])? > 0 {
                BeaconService::LISTEN.follow(cx, key, other);
            }
        }
        Action::Unfollow(Link { key, other }) => {
            if cx.execute("DELETE FROM links WHERE key = ?1 AND other = ?2", params![key, other])? > 0 {
                BeaconService::LISTEN.unfollow(cx, key, other);
            }
        }
        Action::SetAlarm(set) => {
            let from_us = if set.at_us == 0 { cx.now_us() } else { set.at_us };
            let then = set.then.as_ref().map(Script::encode_to_vec).unwrap_or_default();
            cx.set_alarm(&numbered(&set.name), from_us.saturating_add(set.in_us), &then);
        }
        Action::CancelAlarm(name) => cx.cancel_alarm(&numbered(name)),
        Action::Recheck(key) => BeaconService::LISTEN.recheck(cx, key),
        Action::Sql(sql) => drop(cx.execute(sql, params![])),
        Action::Fail(message) => return Err(Failure::failed_precondition(message)),
        Action::Log(text) => log(Level::Info, text),
        Action::Trap(_) => std::process::abort(),
        Action::TrapIf(sql) => {
            if !cx.query_rows(sql, params![])?.values.is_empty() {
                std::process::abort();
            }
        }
    }
    Ok(())
}

/// Handles an alarm: records it, emits it, and runs the script in its payload.
fn fire(cx: &Command<'_>, alarm: Alarm) -> Result<(), Failure> {
    cx.execute(
        "INSERT INTO fired VALUES (?1, ?2, ?3, ?4, ?5)",
        params![cx.index(), cx.now_us(), alarm.name, alarm.at_us, alarm.failures],
    )?;
    cx.emit("fired", alarm.name.as_bytes());
    let then = Script::decode(alarm.payload.as_slice()).map_err(|error| Failure::internal(error.to_string()))?;
    <Beacon as proto::Beacon>::run(cx, then).map(drop)
}

/// The store of a read, with which `Try` gets a `Command`, and so can attempt what only writes may do.
struct ReadOnlyStore<'a>(&'a Query<'a>);

impl Store for ReadOnlyStore<'_> {
    fn execute(&self, sql: &str, params: &[Param<'_>]) -> Result<u64, StoreError> {
        self.select(sql, params).map(|_| 0)
    }

    fn query(&self, sql: &str, params: &[Param<'_>]) -> Result<Rows, StoreError> {
        self.select(sql, params)
    }

    fn select(&self, sql: &str, params: &[Param<'_>]) -> Result<Rows, StoreError> {
        self.0.query_rows(sql, Ok(params))
    }
}
