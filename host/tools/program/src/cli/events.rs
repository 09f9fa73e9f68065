//! `telegraft watch`: prints a machine's events as they are committed, and resumes at another host when its own one
//! fails.

use bytes::Bytes;
use clap::Args;
use prost::Message as _;
use serde_json::{Map, Value, json};
use telegraft_cli_base::{
    connect::{Connection, Target},
    descriptors::{Method, Service},
    failure::{Failure, in_one_line, wrong_port},
    output::Output,
    safe_text::SafeText,
    streams::{stderr_line, stdout_line},
    token,
};
use telegraft_client::{Client, Error, Options, Step};
use telegraft_machine::{BadPosition, CHANGES_PREFIX, Position};
use telegraft_proto::v1::{Event, RowChange, SqlValue, WatchEvents};
use tonic::{Code, Status};

use super::{
    call::{find_method, json_text, to_hex},
    monitor::{each_host::list_hosts, logs::time_text},
    sql::{json_value, printable},
};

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
    /// Begin after this position, such as 4711 or 4711.2; with @ORIGIN, only if it belongs to the machine's log
    /// [default: after the newest write]
    #[arg(long, value_name = "POSITION[@ORIGIN]", value_parser = position)]
    after: Option<String>,
    /// End after so many events
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

fn position(text: &str) -> Result<String, BadPosition> {
    text.split_once('@').map_or(text, |(position, _)| position).parse::<Position>().map(|_| text.to_owned())
}

/// Prints the events of a subscription.
struct Printer {
    /// The origin of the positions.
    origin: String,
    /// The subscriptions of the active module, whose messages are decoded.
    methods: Vec<Method>,
    output: Output,
}

/// Prints events until there were enough, the output is closed, or the subscription cannot be resumed.
pub async fn run(target: &Target, args: &WatchArgs, output: Output) -> Result<(), Failure> {
    let connection = target.connect().await?;
    let request = args.to_request(&connection).await?;
    let hosts = candidate_hosts(target, &connection).await?;
    // Hosts that do not answer leave time for others.
    let attempt_timeout = target.timeout.for_ordinary_call();
    let timeout = attempt_timeout.saturating_mul(hosts.len().min(3) as u32);
    let options = Options { token: token::current(), timeout, attempt_timeout, ..Options::default() };
    let channels = hosts.iter().map(|(address, host)| (address.clone(), host.channel.clone()));
    let client = Client::with_channels(channels, options).map_err(anyhow::Error::from)?;
    let mut events = client.machine(&target.machine).events(request).await.map_err(watch_failure)?;
    let mut printer = Printer { origin: String::new(), methods: Vec::new(), output };
    // The start of the subscription is handled like a resumption.
    let mut step = Ok::<_, Error>(Step::Resumed);
    let mut events_left = args.count.unwrap_or(u64::MAX);
    loop {
        match step {
            Ok(Step::Resumed) => {
                if let Some((_, host)) = hosts.iter().find(|(address, _)| address == events.host())
                    && let Ok(Some(service)) = Service::active(host).await
                {
                    printer.methods = service.methods().filter(|method| method.streams).collect();
                }
                events.position().split_once('@').unwrap_or_default().1.clone_into(&mut printer.origin);
                stderr_line(format_args!("watching after {}", events.position()));
            }
            Ok(Step::Event(event)) => {
                events_left -= 1;
                // A closed pipe ends the command too.
                if !stdout_line(&SafeText::new(printer.line(&event))) || events_left == 0 {
                    return Ok(());
                }
            }
            Ok(Step::Ended(address, error)) => {
                let why = if error.reason.is_empty() {
                    "the connection broke".to_owned()
                } else {
                    in_one_line(&error.into())
                };
                stderr_line(format_args!("warning: the stream from {address} has ended ({why}); resuming"));
            }
            // A subscription that has begun outlasts any outage.
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(watch_failure(error)),
        }
        step = events.step().await;
    }
}

/// The hosts at which the subscription may be resumed, each with its address: those of the command line, and the
/// cluster's other hosts if the caller may list them.
async fn candidate_hosts(target: &Target, connection: &Connection) -> Result<Vec<(String, Connection)>, Failure> {
    let listed = match list_hosts(connection).await {
        Err(status) if wrong_port(&status).is_some() => return Err(Failure::from_read_status("watching", &status)),
        listed => listed.unwrap_or_default().hosts.into_iter().map(|host| host.client_address),
    };
    let all = target.hosts.iter().cloned().chain(listed.filter(|address| !target.hosts.contains(address)));
    Ok(all.filter_map(|address| Connection::reconnecting(&address, target).ok().map(|host| (address, host))).collect())
}

/// Converts an error of the client. A host that does not begin the stream in time counts as unreachable.
fn watch_failure(error: Error) -> Failure {
    let is_late = error.reason.is_empty() && error.code == Code::DeadlineExceeded;
    Failure::from_read_status("watching", &if is_late { Status::unavailable(error.message) } else { error.into() })
}

impl WatchArgs {
    /// Builds the subscription's request. If the arguments name a method, it is looked up through `connection`, to
    /// encode its JSON request.
    async fn to_request(&self, connection: &Connection) -> Result<WatchEvents, Failure> {
        let topics = self.topics.clone();
        let prefixes = self.prefix.clone();
        let after = self.after.clone().unwrap_or_default();
        let mut request = WatchEvents { topics, prefixes, after, ..WatchEvents::default() };
        if let Some(name) = &self.method {
            let method = find_method(connection, name).await?;
            if method.is_general_stream {
                let name = &method.name;
                return Err(Failure::usage(format!("{name} is not a subscription: use `telegraft call {name} JSON`")));
            }
            request.request = method.encode(&json_text(self.request.as_deref().unwrap_or("{}"))?)?;
            request.method = method.name;
        }
        Ok(request)
    }
}

impl Printer {
    /// Formats an event as one line of text or JSON, with its payload decoded if its type is known.
    fn line(&self, event: &Event) -> String {
        let Event { position, topic, .. } = event;
        let time = time_text(event.time_us);
        let payload = decode_event(&self.methods, topic, &event.payload);
        if self.output.json {
            let (key, value) = payload.into_json_entry();
            return json!({ "position": position, "origin": self.origin, "time": time, "topic": topic, key: value })
                .to_string();
        }
        format!("{position}  {time}  {}  {}", printable(topic), payload.text())
    }
}

/// A payload in the most readable form that is known for it.
pub enum DecodedPayload {
    /// A message of the module's service.
    Message(Value),
    /// A change of a row, from the row feed.
    RowChange(Value),
    /// Other bytes that are UTF-8.
    Text(String),
    /// Any other bytes, in hexadecimal.
    Hex(String),
}

impl DecodedPayload {
    /// The form for bytes of no known type.
    pub fn from_bytes(payload: &[u8]) -> Self {
        match str::from_utf8(payload) {
            Ok(text) => Self::Text(text.to_owned()),
            Err(_) => Self::Hex(to_hex(payload)),
        }
    }

    /// The key under which `--json` has this form, and its value.
    pub fn into_json_entry(self) -> (&'static str, Value) {
        match self {
            Self::Message(message) => ("message", message),
            Self::RowChange(change) => ("change", change),
            Self::Text(text) => ("text", text.into()),
            Self::Hex(digits) => ("hex", digits.into()),
        }
    }

    /// The payload for people, in one line.
    pub fn text(&self) -> String {
        match self {
            Self::Hex(digits) => format!("x'{digits}'"),
            // The JSON of a well-known type such as a timestamp is a string.
            Self::Text(text) | Self::Message(Value::String(text)) => printable(text),
            Self::Message(value) | Self::RowChange(value) => value.to_string(),
        }
    }
}

/// Decodes an event's payload. If its topic is `METHOD/…` for one of the module's `methods`, the payload is that
/// method's reply.
pub fn decode_event(methods: &[Method], topic: &str, payload: &Bytes) -> DecodedPayload {
    let owns_topic = |method: &&Method| topic.strip_prefix(&method.name).is_some_and(|rest| rest.starts_with('/'));
    if let Some(Ok(mut message)) = methods.iter().find(owns_topic).map(|method| method.decode(payload.clone())) {
        // This field has a value only in the method's own stream, and would be shown as empty here.
        message.as_object_mut().map(|fields| fields.remove("position"));
        return DecodedPayload::Message(message);
    }
    if topic.starts_with(CHANGES_PREFIX)
        && let Some(change) = row_change(payload.clone())
    {
        return DecodedPayload::RowChange(change);
    }
    DecodedPayload::from_bytes(payload)
}

/// An event of the row feed as JSON. `None` if the payload is no such event.
fn row_change(payload: Bytes) -> Option<Value> {
    let change = RowChange::decode(payload).ok()?;
    let kind = change.kind().as_str_name().trim_start_matches("KIND_").to_lowercase();
    let row =
        |values: &[SqlValue]| change.columns.iter().cloned().zip(values.iter().map(json_value)).collect::<Map<_, _>>();
    let mut object = json!({ "kind": kind });
    for (name, values) in [("old", &change.old), ("new", &change.new)] {
        if !values.is_empty() {
            object[name] = row(values).into();
        }
    }
    Some(object)
}
