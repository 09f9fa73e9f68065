//! `telegraft watch`: prints a machine's events as they are committed, and resumes at another host when its own one fails.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use prost::Message as _;
use serde_json::{Map, Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    descriptors::{Method, Service},
    failure::{Failure, in_one_line},
    output::Output,
    shown::Shown,
    streams::{stderr_line, stdout_line},
    token,
};
use telegraft_machine::{BadPosition, CHANGES_PREFIX, Position};
use telegraft_proto::v1::{Event, RowChange, SqlValue, WatchEvents};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use super::{
    call::{json_text, to_hex, typed},
    monitor::{each_host::list, logs::time_text},
    sql::{json_value, printable},
};

/// Pauses before the next host is tried. They grow while no host serves the subscription.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// `telegraft watch`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft watch                                            all events, from now on
  telegraft watch --prefix changes/ --after 4711             the row feed, after that log index
  telegraft watch --method Subscribe --request '{\"userId\": \"…\"}'
  telegraft watch orders/paid --json | jq .text

If its host fails, the command resumes at another one, without a gap or a duplicate. See docs/clients/events.md.")]
pub struct WatchArgs {
    /// Topics to show [default: all]
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    /// Also show the topics that begin with this; may be given several times
    #[arg(long, value_name = "TEXT")]
    prefix: Vec<String>,
    /// Instead of topics: a streaming method of the module, which selects them
    #[arg(long, conflicts_with_all = ["topics", "prefix"])]
    method: Option<String>,
    /// The method's request in JSON, or @FILE, or @- for standard input [default: {}]
    #[arg(long, value_name = "JSON|@FILE", requires = "method")]
    request: Option<String>,
    /// Begin after this position, such as 4711 or 4711.2; with @ORIGIN, only if it belongs to the machine's log [default: after
    /// the newest write]
    #[arg(long, value_name = "POSITION[@ORIGIN]", value_parser = position)]
    after: Option<String>,
    /// End after so many events
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

fn position(text: &str) -> Result<String, BadPosition> {
    text.split_once('@').map_or(text, |(position, _)| position).parse::<Position>().map(|_| text.to_owned())
}

/// A subscription that outlasts its streams.
struct Watch {
    /// Its `after` is the last position that was received.
    asked: WatchEvents,
    /// The origin of the positions.
    origin: String,
    /// The streaming methods of the active module, whose messages are decoded.
    methods: Vec<Method>,
    /// Addresses at which it may be resumed.
    hosts: Vec<String>,
    /// Number of events that are still to be printed.
    left: u64,
    /// Number of streams that have begun.
    streams: u64,
    output: Output,
}

/// Prints events until there were enough, the output is closed, or the subscription cannot be resumed.
pub async fn run(target: &Target, args: &WatchArgs, output: Output) -> Result<(), Failure> {
    let mut watch = Watch::new(target, args, output).await?;
    let (mut pause, mut attempt) = (PAUSE_MIN, 0);
    loop {
        let (address, streams) = (watch.hosts[attempt % watch.hosts.len()].clone(), watch.streams);
        let ended = match Connection::lasting(&address, target).await {
            Ok(connection) => watch.stream(&connection, &address).await,
            Err(why) => Err(Status::unavailable(format!("cannot reach {address}: {why}"))),
        };
        let Err(status) = ended else { return Ok(()) };
        attempt += 1;
        if !may_resume(&status) || (watch.streams == 0 && attempt >= watch.hosts.len()) {
            return Err(Failure::of_read("watching", &status));
        }
        if watch.streams > streams {
            let why =
                if status.details().is_empty() { "the connection broke".to_owned() } else { in_one_line(&status) };
            stderr_line(format_args!("warning: the stream from {address} has ended ({why}); resuming"));
            pause = PAUSE_MIN;
        }
        tokio::time::sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
}

/// Whether another stream may succeed. A status without details comes from the transport.
fn may_resume(status: &Status) -> bool {
    match status.get_details_error_info() {
        Some(info) if info.reason == "REJECTED" => false,
        Some(_) => matches!(status.code(), Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded),
        None => matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled | Code::Internal),
    }
}

impl Watch {
    async fn new(target: &Target, args: &WatchArgs, output: Output) -> Result<Self, Failure> {
        let connection = target.connect().await?;
        let mut asked = WatchEvents {
            machine: target.machine.clone(),
            topics: args.topics.clone(),
            prefixes: args.prefix.clone(),
            after: args.after.clone().unwrap_or_default(),
            ..WatchEvents::default()
        };
        if let Some(name) = &args.method {
            let method = typed(&connection, name).await?;
            asked.request = method.encode(&json_text(args.request.as_deref().unwrap_or("{}"))?)?;
            asked.method = method.name;
        }
        // A caller that may not list the hosts has those of its command line.
        let listed = list(&connection).await.unwrap_or_default().hosts.into_iter().map(|host| host.client_address);
        let others = listed.filter(|address| !target.hosts.contains(address));
        let hosts = target.hosts.iter().cloned().chain(others).collect();
        Ok(Self {
            asked,
            origin: String::new(),
            methods: Vec::new(),
            hosts,
            left: args.count.unwrap_or(u64::MAX),
            streams: 0,
            output,
        })
    }

    /// Prints the events of one stream. Succeeds if no more are wanted.
    async fn stream(&mut self, connection: &Connection, address: &str) -> Result<(), Status> {
        // The call has no deadline, which would end the stream.
        let mut client = connection.events();
        let begun = tokio::time::timeout(connection.timeout.usual(), client.watch(token::request(self.asked.clone())));
        let late = |_| Status::unavailable(format!("{address} did not begin the stream in time"));
        let mut events = begun.await.map_err(late)??.into_inner();
        if let Ok(Some(service)) = Service::active(connection).await {
            self.methods = service.methods().filter(|method| method.streams).collect();
        }
        let mut is_first = true;
        while let Some(event) = events.message().await? {
            if std::mem::take(&mut is_first) {
                self.streams += 1;
                self.origin.clone_from(&event.origin);
                stderr_line(format_args!("watching after {}@{}", event.position, self.origin));
            }
            if !event.topic.is_empty() {
                // A closed pipe ends the command too.
                self.left = if stdout_line(&Shown::new(self.line(&event))) { self.left - 1 } else { 0 };
            }
            if self.left == 0 {
                return Ok(());
            }
            self.asked.after = format!("{}@{}", event.position, self.origin);
        }
        Err(Status::unavailable("the stream has ended"))
    }

    fn line(&self, event: &Event) -> String {
        let (Event { position, topic, .. }, time) = (event, time_text(event.time_us));
        let (kind, payload) = self.decoded(event);
        if self.output.json {
            return json!({ "position": position, "origin": self.origin, "time": time, "topic": topic, kind: payload })
                .to_string();
        }
        let payload = match payload {
            Value::String(bytes) if kind == "hex" => format!("x'{bytes}'"),
            Value::String(text) => printable(&text),
            message => message.to_string(),
        };
        format!("{position}  {time}  {}  {payload}", printable(topic))
    }

    /// An event's payload, and the name of its form.
    fn decoded(&self, Event { topic, payload, .. }: &Event) -> (&'static str, Value) {
        let is_of = |method: &&Method| topic.strip_prefix(&method.name).is_some_and(|rest| rest.starts_with('/'));
        if let Some(Ok(mut message)) = self.methods.iter().find(is_of).map(|method| method.decode(payload.clone())) {
            // Only the method's own stream has a value in it.
            message.as_object_mut().map(|fields| fields.remove("position"));
            return ("message", message);
        }
        if let Some(change) = topic.starts_with(CHANGES_PREFIX).then(|| row_change(payload.clone())).flatten() {
            return ("change", change);
        }
        match str::from_utf8(payload) {
            Ok(text) => ("text", text.into()),
            Err(_) => ("hex", to_hex(payload).into()),
        }
    }
}

fn row_change(payload: Bytes) -> Option<Value> {
    let change = RowChange::decode(payload).ok()?;
    let kind = change.kind().as_str_name().trim_start_matches("KIND_").to_lowercase();
    let row =
        |values: &[SqlValue]| change.columns.iter().cloned().zip(values.iter().map(json_value)).collect::<Map<_, _>>();
    let mut shown = json!({ "kind": kind });
    for (name, values) in [("old", &change.old), ("new", &change.new)] {
        if !values.is_empty() {
            shown[name] = row(values).into();
        }
    }
    Some(shown)
}
