//! Writes to the module `beacon`, and subscribers of its events.

use std::collections::HashMap;

use anyhow::{Context, Result, bail, ensure};
use prost::Message as _;
use telegraft_proto::{
    MACHINE_METADATA,
    beacon::{Done, Emit, Link, ListenRequest, Script, Send, Signal, Step, beacon_client::BeaconClient, step::Action},
    v1::{Event, WatchEvents, events_client::EventsClient},
};
use telegraft_tests::{
    client::{HostClient, Session, reason},
    cluster::{Cluster, Plan},
    http,
    polling::{PATIENCE, until},
};
use tokio::time::timeout;
use tonic::{Code, Request, Status, Streaming};

pub const RUN: &str = "beacon.v1.Beacon/Run";
pub const LISTEN: &str = "beacon.v1.Beacon/Listen";

/// Starts a cluster with the module.
pub async fn start(plan: Plan) -> Result<Cluster> {
    let mut cluster = Cluster::start_with(plan).await?;
    cluster.install(telegraft_modules::BEACON).await?;
    Ok(cluster)
}

/// The plan of one host with further settings.
pub fn one_host(tables: &str) -> Plan {
    Plan { hosts: 1, tables: tables.to_owned(), ..Plan::default() }
}

pub fn emit(topic: &str, payload: impl Into<Vec<u8>>) -> Action {
    Action::Emit(Emit { topic: topic.to_owned(), payload: payload.into().into() })
}

pub fn send(key: &str, text: &str) -> Action {
    Action::Send(Send { key: key.to_owned(), text: text.to_owned() })
}

pub fn link(key: &str, other: &str) -> Link {
    Link { key: key.to_owned(), other: other.to_owned() }
}

pub fn script(actions: impl IntoIterator<Item = Action>) -> Script {
    Script { steps: actions.into_iter().map(|action| Step { action: Some(action), repeats: 0 }).collect() }
}

/// Carries out actions in one write to a machine, through any of the hosts. Returns its index.
pub async fn write_to(
    machine: &str,
    hosts: &[HostClient],
    actions: impl IntoIterator<Item = Action>,
) -> Result<u64, Status> {
    let script = script(actions);
    let done = Session::with_machine("events", machine).write::<Done>(hosts, 0, RUN, &script, PATIENCE).await?;
    Ok(done.index)
}

/// Like [`write_to`], for the machine `main`.
pub async fn write(cluster: &Cluster, actions: impl IntoIterator<Item = Action>) -> Result<u64, Status> {
    write_to("", cluster.clients(), actions).await
}

/// The request for some topics; without any, for all events.
pub fn topics(topics: &[&str], after: impl ToString) -> WatchEvents {
    let topics = topics.iter().map(|topic| (*topic).to_owned()).collect();
    WatchEvents { topics, after: after.to_string(), ..WatchEvents::default() }
}

pub fn listening(key: &str, after: impl ToString) -> ListenRequest {
    ListenRequest { key: key.to_owned(), after: after.to_string(), prefixes: Vec::new() }
}

/// The request for the module's method in the generic form.
pub fn of_method(key: &str, after: impl ToString) -> WatchEvents {
    WatchEvents { method: LISTEN.to_owned(), request: listening(key, "").encode_to_vec().into(), ..topics(&[], after) }
}

pub async fn watch(host: &HostClient, asked: WatchEvents) -> Result<Streaming<Event>, Status> {
    Ok(EventsClient::new(host.channel()).watch(asked).await?.into_inner())
}

/// Calls the module's own method. Returns the position at which the stream begins, too.
pub async fn listen(host: &HostClient, machine: &str, asked: ListenRequest) -> Result<(String, Streaming<Signal>)> {
    let mut request = Request::new(asked);
    request.metadata_mut().insert(MACHINE_METADATA, machine.parse()?);
    let response = BeaconClient::new(host.channel()).listen(request).await?;
    let begins = response.metadata().get("telegraft-position").context("no position")?.to_str()?.to_owned();
    Ok((begins, response.into_inner()))
}

/// The next message of a stream.
pub async fn next<T>(stream: &mut Streaming<T>) -> Result<T> {
    timeout(PATIENCE, stream.message()).await.context("no message")??.context("the stream has ended")
}

/// The next events of a stream, without reports of progress.
pub async fn events(stream: &mut Streaming<Event>, count: usize) -> Result<Vec<Event>> {
    let mut events = Vec::new();
    let read = async {
        while events.len() < count {
            events.extend(Some(next(stream).await?).filter(|event| !event.topic.is_empty()));
        }
        anyhow::Ok(())
    };
    timeout(PATIENCE, read).await.with_context(|| format!("only {} of {count} events", events.len()))??;
    Ok(events)
}

/// The payloads of the next events, as texts.
pub async fn texts(stream: &mut Streaming<Event>, count: usize) -> Result<Vec<String>> {
    events(stream, count).await?.iter().map(|event| Ok(String::from_utf8(event.payload.to_vec())?)).collect()
}

/// Reads a stream to its end. Returns its messages, and the error that ends it.
pub async fn rest<T>(mut stream: Streaming<T>) -> Result<(Vec<T>, Status)> {
    let read = async {
        let mut messages = Vec::new();
        loop {
            match stream.message().await {
                Ok(Some(message)) => messages.push(message),
                Ok(None) => bail!("the stream has ended without an error"),
                Err(status) => return Ok((messages, status)),
            }
        }
    };
    timeout(PATIENCE, read).await.context("the stream does not end")?
}

/// Checks the code and the reason of an error. Returns its metadata.
pub fn because(status: &Status, code: Code, expected: &str) -> Result<HashMap<String, String>> {
    let (found, metadata) = reason(status).unwrap_or_default();
    ensure!(status.code() == code && found == expected, "not {expected}: {status:?}");
    Ok(metadata)
}

/// Like [`because`], for a call that must fail.
pub fn refused<T>(result: Result<T, Status>, code: Code, expected: &str) -> Result<HashMap<String, String>> {
    because(&result.err().with_context(|| format!("not refused with {expected}"))?, code, expected)
}

/// The value of one of a host's metrics.
pub async fn metric(cluster: &Cluster, id: u64, name: &str) -> Result<u64> {
    let page = http::get(cluster.host(id)?.addresses().http, "/metrics").await?.body;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("no {name} in\n{page}"))?.parse()?)
}

/// Waits until a metric has a value.
pub async fn until_metric(cluster: &Cluster, id: u64, name: &str, expected: u64) -> Result<()> {
    until(name, PATIENCE, async || {
        let value = metric(cluster, id, name).await?;
        ensure!(value == expected, "it is {value}, not {expected}");
        Ok(())
    })
    .await
}
