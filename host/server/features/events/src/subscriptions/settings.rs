//! Reads, checks and changes the settings of a machine's events: their window, and the tables whose changes are events.

use std::{collections::BTreeSet, time::Instant};

use telegraft_config::settings::{format_duration, format_size};
use telegraft_machine::{
    EventWindow, EventsAndAlarms, Position, SelectResult, Value, WATCHED_TABLES_MAX, can_be_watched,
};
use telegraft_proto::{
    internal::{Command, SetEvents, command::Body},
    v1::{ConfigureEvents, Consistency, EventSettings},
};
use telegraft_raft::Index;
use telegraft_server_base::refusal::{AppliedStatus, Refusal};
use telegraft_server_cluster::{machines::resolved::ResolvedMachine, requester::Requester};

/// Changes the settings. Returns those that hold afterwards.
pub async fn configure(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: ConfigureEvents,
) -> Result<EventSettings, Refusal> {
    let ConfigureEvents { machine: machine_name, events_bytes, events_age_us, add_tables, remove_tables } = request;
    let set = SetEvents { events_bytes, events_age_us, add_tables, remove_tables };
    let deadline = requester.deadline();
    check_settings(&set, &read(machine, Consistency::Linearizable, 0, deadline).await?.tables)?;
    check_tables(machine, &set.add_tables, deadline).await?;
    let detail = audit_detail(&set);
    let submitted = machine.submit(Command { body: Some(Body::SetEvents(set)), ..Command::default() }, deadline);
    let (index, _) = requester.audited("machine.events", &machine_name, &detail, submitted).await?;
    read(machine, Consistency::AtLeast, index, deadline)
        .await
        .map_err(|refusal| refusal.with_applied(AppliedStatus::Yes))
}

/// Checks a change of the settings of a machine that has the tables `watched`.
fn check_settings(set: &SetEvents, watched: &[String]) -> Result<(), Refusal> {
    let min = EventWindow::MIN;
    let max = EventWindow::MAX;
    let time = |us| format_duration(std::time::Duration::from_micros(us));
    let too_many = || Refusal::bad_call(format!("the changes of at most {WATCHED_TABLES_MAX} tables can be events"));
    if set.events_bytes != 0 && !(min.bytes..=max.bytes).contains(&set.events_bytes) {
        let min = format_size(min.bytes);
        let max = format_size(max.bytes);
        return Err(Refusal::bad_call(format!("`events_bytes` must be {min} to {max}")));
    }
    if set.events_age_us != 0 && !(min.age_us..=max.age_us).contains(&set.events_age_us) {
        return Err(Refusal::bad_call(format!("`events_age` must be {} to {}", time(min.age_us), time(max.age_us))));
    }
    if set.add_tables.len().max(set.remove_tables.len()) > WATCHED_TABLES_MAX {
        return Err(too_many());
    }
    if !set.add_tables.iter().chain(&set.remove_tables).all(|table| can_be_watched(table)) {
        return Err(Refusal::bad_call(
            "the name of a table is empty, too long for a topic, or has a control character",
        ));
    }
    let lower = |tables: &[String]| tables.iter().map(|table| table.to_ascii_lowercase()).collect::<BTreeSet<_>>();
    let kept = &lower(watched) - &lower(&set.remove_tables);
    if kept.union(&lower(&set.add_tables)).count() > WATCHED_TABLES_MAX { Err(too_many()) } else { Ok(()) }
}

/// Refuses tables that the machine does not have: a misspelled name would give a feed that stays empty.
async fn check_tables(machine: &ResolvedMachine, added: &[String], deadline: Instant) -> Result<(), Refusal> {
    if added.is_empty() {
        return Ok(());
    }
    let reader = machine.reader.clone();
    let added = added.to_vec();
    let query = Box::new(move |_: &_| {
        let (index, SelectResult { rows, complete }) = reader.columns()?;
        // A view has a row without a column.
        let exists = |name: &str| {
            let is_of = |row: &[Value]| matches!(row, [Value::Text(table), Value::Text(_), _] if table.eq_ignore_ascii_case(name));
            rows.values.chunks(rows.columns.len()).any(is_of)
        };
        Ok(Some((index, added.iter().find(|name| complete && !exists(name)).cloned())))
    });
    match machine.reads.run("events".to_owned(), query, Consistency::Linearizable, 0, deadline).await?.1 {
        Some(name) => Err(Refusal::bad_call(format!(
            "the machine has no table {name:?}: `telegraft sql --schema` lists its tables"
        ))),
        None => Ok(()),
    }
}

/// A change of the settings, for the audit log.
fn audit_detail(set: &SetEvents) -> String {
    let numbers = [("events_bytes", set.events_bytes), ("events_age_us", set.events_age_us)];
    let numbers = numbers.into_iter().filter(|(_, value)| *value > 0).map(|(name, value)| format!("{name}={value}"));
    let added = set.add_tables.iter().map(|table| format!("+{table}"));
    numbers.chain(added).chain(set.remove_tables.iter().map(|table| format!("-{table}"))).collect::<Vec<_>>().join(", ")
}

/// Reads the settings.
pub async fn read(
    machine: &ResolvedMachine,
    consistency: Consistency,
    min_index: Index,
    deadline: Instant,
) -> Result<EventSettings, Refusal> {
    let reader = machine.reader.clone();
    let query = Box::new(move |_: &_| reader.live().map(Some));
    let (index, live): (_, EventsAndAlarms) =
        machine.reads.run("events".to_owned(), query, consistency, min_index, deadline).await?;
    machine.check_name()?;
    Ok(EventSettings {
        events_bytes: live.window.bytes,
        events_age_us: live.window.age_us,
        tables: live.watched.as_deref().unwrap_or_default().to_vec(),
        bytes_used: live.bytes_used,
        oldest: Position::end_of(live.removed_through).to_string(),
        index,
    })
}
