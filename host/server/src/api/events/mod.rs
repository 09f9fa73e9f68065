//! `telegraft.v1.Events`: subscriptions by topics or by a module's method, and the settings of a machine's events.
//!
//! `subscriptions` and `delivery` have the streams. `webhooks` and `alarms` are services of their own.

pub mod alarms;
pub mod delivery;
pub mod subscriptions;
pub mod webhooks;

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use telegraft_config::settings::{format_duration, format_size};
use telegraft_directory::Permission;
use telegraft_machine::{Live, Position, Selected, Subscription, Value, WATCHED_TABLES_MAX, Window, can_be_watched};
use telegraft_proto::{
    internal::{Command, SetEvents, command::Body},
    v1::{ConfigureEvents, Consistency, Event, EventSettings, GetEventSettings, WatchEvents, events_server::Events},
};
use telegraft_raft::Index;
use tonic::{Request, Response, Status};

use self::subscriptions::{Form, OfMethod, respond};
use super::{front::admission::arrived, request::timeout};
use crate::{
    access::{audit::Action, who::Who},
    machines::{Machines, named::Named},
    refusal::{Applied, Refusal},
    routing::writes::Writes,
};

/// Maximum length of a topic or a prefix in a request, in bytes. No event has a longer topic.
const TOPIC_BYTES_MAX: usize = 256;

/// The gRPC service `telegraft.v1.Events`.
pub struct EventsService {
    /// The machines that run on this host.
    pub machines: Arc<Machines>,
    /// Submits writes to the directory, which has the audit log.
    pub directory: Writes,
}

#[tonic::async_trait]
impl Events for EventsService {
    type WatchStream = tokio_stream::Iter<std::vec::IntoIter<Result<Event, Status>>>;

    async fn watch(&self, mut request: Request<WatchEvents>) -> Result<Response<Self::WatchStream>, Status> {
        let weight = arrived(&mut request, |watch| &mut watch.request)?;
        let (timeout, host) = (timeout(request.metadata()), &self.machines.shared().host);
        let (who, end) = (Who::of(request.extensions()), timeout.and_then(|time| Instant::now().checked_add(time)));
        let asked = request.into_inner();
        // Plain topics bypass the module's own checks.
        let permission = if asked.method.is_empty() { Permission::Sql } else { Permission::Read };
        let caller = who.calling(host, permission, &asked.machine)?;
        check_selection(&asked)?;
        host.subscribers.check_topics(asked.topics.len(), asked.prefixes.len(), &host.ports.bounds)?;
        let WatchEvents { machine, topics, after, prefixes, method, request } = asked;
        let calls = self.machines.named_for_calls(&machine).await?;
        let deadline = calls.writes.deadline(timeout);
        let after = calls.events.position(&after, deadline).await?;
        let subscriber = if method.is_empty() {
            let after = match after {
                Some(after) => after,
                None => calls.events.newest(deadline).await?,
            };
            calls.events.subscribe(Subscription::of_topics(topics, prefixes, after), None, deadline).await?
        } else {
            OfMethod { method, request, after, caller }.subscribe(&calls, timeout, weight).await?.0
        };
        calls.check_name()?;
        Ok(respond::<()>(host, subscriber, Form::Events, end).map(|()| tokio_stream::iter(Vec::new())))
    }

    async fn settings(&self, request: Request<GetEventSettings>) -> Result<Response<EventSettings>, Status> {
        let machine = &request.get_ref().machine;
        Who::of(request.extensions()).permit(&self.machines.shared().host, Permission::Inspect, machine)?;
        let calls = self.machines.named_for_calls(machine).await?;
        let deadline = calls.writes.deadline(timeout(request.metadata()));
        Ok(Response::new(settings(&calls, Consistency::Local, 0, deadline).await?))
    }

    async fn configure(&self, request: Request<ConfigureEvents>) -> Result<Response<EventSettings>, Status> {
        let (who, host) = (Who::of(request.extensions()), &self.machines.shared().host);
        who.permit(host, Permission::Machines, &request.get_ref().machine)?;
        let timeout = timeout(request.metadata());
        let ConfigureEvents { machine, events_bytes, events_age_us, add_tables, remove_tables } = request.into_inner();
        let set = SetEvents { events_bytes, events_age_us, add_tables, remove_tables };
        let calls = self.machines.named_for_calls(&machine).await?;
        let deadline = calls.writes.deadline(timeout);
        check_settings(&set, &settings(&calls, Consistency::Linearizable, 0, deadline).await?.tables)?;
        check_tables(&calls, &set.add_tables, deadline).await?;
        let action = Action { who: &who, name: "machine.events", machine: &machine, detail: detail(&set) };
        let submitted = calls.submit(Command { body: Some(Body::SetEvents(set)), ..Command::default() }, deadline);
        let (index, _) = action.audited((host, &self.directory), timeout, submitted).await?;
        let in_force = settings(&calls, Consistency::AtLeast, index, deadline).await;
        Ok(Response::new(in_force.map_err(|refusal| refusal.with_applied(Applied::Yes))?))
    }
}

fn check_selection(asked: &WatchEvents) -> Result<(), Refusal> {
    let mut texts = asked.topics.iter().chain(&asked.prefixes);
    let mistake = if asked.method.is_empty() && !asked.request.is_empty() {
        "`request` needs `method`".to_owned()
    } else if !asked.method.is_empty() && texts.clone().next().is_some() {
        "a subscription has either `method`, whose module selects the topics, or `topics` and `prefixes`".to_owned()
    } else if asked.method.len() > TOPIC_BYTES_MAX || texts.any(|text| text.len() > TOPIC_BYTES_MAX) {
        format!("a topic, a prefix or a method has at most {TOPIC_BYTES_MAX} bytes")
    } else {
        return Ok(());
    };
    Err(Refusal::bad_call(mistake))
}

/// Checks a change of the settings of a machine that has the tables `watched`.
fn check_settings(set: &SetEvents, watched: &[String]) -> Result<(), Refusal> {
    let (min, max) = (Window::MIN, Window::MAX);
    let time = |us| format_duration(std::time::Duration::from_micros(us));
    let too_many = || Refusal::bad_call(format!("the changes of at most {WATCHED_TABLES_MAX} tables can be events"));
    if set.events_bytes != 0 && !(min.bytes..=max.bytes).contains(&set.events_bytes) {
        let (min, max) = (format_size(min.bytes), format_size(max.bytes));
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
async fn check_tables(calls: &Named, added: &[String], deadline: Instant) -> Result<(), Refusal> {
    if added.is_empty() {
        return Ok(());
    }
    let (reader, added) = (calls.reader.clone(), added.to_vec());
    let query = Box::new(move |_: &_| {
        let (index, Selected { rows, complete }) = reader.columns()?;
        // A view has a row without a column.
        let exists = |name: &str| {
            let is_of = |row: &[Value]| matches!(row, [Value::Text(table), Value::Text(_), _] if table.eq_ignore_ascii_case(name));
            rows.values.chunks(rows.columns.len()).any(is_of)
        };
        Ok(Some((index, added.iter().find(|name| complete && !exists(name)).cloned())))
    });
    match calls.reads.run("events".to_owned(), query, Consistency::Linearizable, 0, deadline).await?.1 {
        Some(name) => Err(Refusal::bad_call(format!(
            "the machine has no table {name:?}: `telegraft sql --schema` lists its tables"
        ))),
        None => Ok(()),
    }
}

/// A change of the settings, for the audit log.
fn detail(set: &SetEvents) -> String {
    let numbers = [("events_bytes", set.events_bytes), ("events_age_us", set.events_age_us)];
    let numbers = numbers.into_iter().filter(|(_, value)| *value > 0).map(|(name, value)| format!("{name}={value}"));
    let added = set.add_tables.iter().map(|table| format!("+{table}"));
    numbers.chain(added).chain(set.remove_tables.iter().map(|table| format!("-{table}"))).collect::<Vec<_>>().join(", ")
}

async fn settings(
    calls: &Named,
    consistency: Consistency,
    min_index: Index,
    deadline: Instant,
) -> Result<EventSettings, Refusal> {
    let reader = calls.reader.clone();
    let query = Box::new(move |_: &_| reader.live().map(Some));
    let (index, live): (_, Live) =
        calls.reads.run("events".to_owned(), query, consistency, min_index, deadline).await?;
    calls.check_name()?;
    Ok(EventSettings {
        events_bytes: live.window.bytes,
        events_age_us: live.window.age_us,
        tables: live.watched.as_deref().unwrap_or_default().to_vec(),
        bytes_used: live.bytes_used,
        oldest: Position::end_of(live.removed).to_string(),
        index,
    })
}
