//! `telegraft request`, `query` and `call`: send one write or read, with JSON in and out. The Rust client makes the
//! attempts. `call` also prints the replies of a stream.

use std::{iter, num::NonZeroU64, path::Path, str::FromStr};

use bytes::Bytes;
use clap::Args;
use serde_json::{Value, json};
use telegraft_cli_base::{
    advice::for_machine,
    connect::{Connection, Target},
    descriptors::{Method, Service},
    error_details::{Reason, module_details},
    failure::{Failure, FailureKind, code_name},
    files, module_streams,
    operation::Operation,
    output::Output,
    safe_text::{SafeText, one_line},
    streams::{stderr_line, stdout_line},
    token,
};
use telegraft_client::{Client, Error, Options, WriteId};
use telegraft_proto::v1::{CallReply, Consistency, ListProjects};
use tonic::{Code, Status, TimeoutExpired};

use crate::cli::many::abbreviate_names;

/// Longest session name that the API accepts.
const CLIENT_ID_BYTES_MAX: usize = 64;
/// The metadata with which a stream asks for a consistency.
const CONSISTENCY_METADATA: &str = "telegraft-consistency";

/// The method and the message of a call.
#[derive(Args, Debug)]
pub struct Body {
    /// Method, for example chat.v1.Chat/SendMessage (or Chat/SendMessage, or SendMessage, if only
    /// one method has that name)
    method: String,
    /// The request in JSON, or @FILE, or @- for standard input
    #[arg(value_name = "JSON|@FILE", default_value = "{}")]
    message: String,
}

/// The option to send bytes instead of JSON.
#[derive(Args, Debug)]
pub struct Raw {
    /// Send these bytes (hexadecimal) unchanged, and print the bytes of the reply
    #[arg(long, value_name = "HEX", conflicts_with = "message")]
    raw: Option<Hex>,
}

/// The session of a write, so that a retried request is applied once.
#[derive(Args, Debug)]
pub struct Session {
    /// Session name: with it and --request-id, a request that is retried within a day is applied
    /// once
    #[arg(long, value_name = "NAME", requires = "request_id", value_parser = client_id)]
    client_id: Option<String>,
    /// Number of the request, higher than those of the session's earlier requests
    #[arg(long, value_name = "N", requires = "client_id", value_parser = clap::value_parser!(u64).range(1..))]
    request_id: Option<u64>,
}

/// How fresh a read must be.
#[derive(Args, Debug)]
pub struct Freshness {
    /// local (immediate, may be stale), at-least:INDEX (waits for that log index) or linearizable
    /// (reflects every write that was acknowledged before, by any host). The default is linearizable for `sql` and
    /// `export`, and local for a module's reads
    #[arg(long, value_name = "LEVEL")]
    consistency: Option<ConsistencyLevel>,
}

/// `telegraft request`
#[derive(Args, Debug)]
pub struct RequestArgs {
    #[command(flatten)]
    body: Body,
    #[command(flatten)]
    raw: Raw,
    #[command(flatten)]
    session: Session,
}

/// `telegraft query`
#[derive(Args, Debug)]
pub struct QueryArgs {
    #[command(flatten)]
    body: Body,
    #[command(flatten)]
    raw: Raw,
    #[command(flatten)]
    freshness: Freshness,
}

/// `telegraft call`
#[derive(Args, Debug)]
pub struct CallArgs {
    #[command(flatten)]
    body: Body,
    #[command(flatten)]
    session: Session,
    #[command(flatten)]
    freshness: Freshness,
    /// Keep a read live: print its result again whenever that differs, until Ctrl-C. With --json, each result is one
    /// line
    #[arg(long, conflicts_with_all = ["consistency", "client_id"])]
    live: bool,
}

impl Session {
    /// The id that the flags give the write. `None` if they give none, in which case the client chooses a session.
    fn id(&self) -> Option<WriteId> {
        Some(WriteId { client_id: self.client_id.clone()?, request_id: NonZeroU64::new(self.request_id?)? })
    }

    /// The operation for a write of `method`. Its advice for an unknown outcome depends on whether a session was given.
    fn operation(&self, method: &str) -> Operation {
        let advice = match self.client_id {
            Some(_) => {
                "repeat it within a day with the same --client-id and --request-id, which does not apply it twice"
            }
            None => {
                "read the data before you repeat it, or it may be applied twice. A write that has had --client-id and \
                 --request-id from its first attempt on can be repeated for a day"
            }
        };
        Operation::with_own_advice(method, advice)
    }
}

impl Freshness {
    /// The consistency and the minimum index of a request. Without the flag, the read is local.
    pub fn fields(&self) -> (Consistency, u64) {
        self.consistency.unwrap_or(ConsistencyLevel::Local).fields()
    }

    /// Like [`Self::fields`], but `None` without the flag, for a command that has another default.
    pub fn fields_if_given(&self) -> Option<(Consistency, u64)> {
        self.consistency.map(ConsistencyLevel::fields)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConsistencyLevel {
    Local,
    Linearizable,
    AtLeast(u64),
}

impl FromStr for ConsistencyLevel {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            None if text == "local" => Ok(Self::Local),
            None if text == "linearizable" => Ok(Self::Linearizable),
            Some(("at-least", index)) => {
                index.parse().map(Self::AtLeast).map_err(|_| format!("{index:?} is not a log index: write at-least:42"))
            }
            _ => Err("must be local, linearizable or at-least:INDEX".to_owned()),
        }
    }
}

impl ConsistencyLevel {
    fn fields(self) -> (Consistency, u64) {
        match self {
            Self::Local => (Consistency::Local, 0),
            Self::Linearizable => (Consistency::Linearizable, 0),
            Self::AtLeast(index) => (Consistency::AtLeast, index),
        }
    }

    /// The level as metadata spells it.
    fn text(self) -> String {
        match self {
            Self::Local => "local".to_owned(),
            Self::Linearizable => "linearizable".to_owned(),
            Self::AtLeast(index) => format!("at-least:{index}"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Hex(Bytes);

impl FromStr for Hex {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let digits: Option<Vec<u8>> =
            text.chars().filter(|c| !c.is_whitespace()).map(|c| c.to_digit(16).map(|digit| digit as u8)).collect();
        let digits = digits.ok_or("must be hexadecimal digits")?;
        if !digits.len().is_multiple_of(2) {
            return Err("must be an even number of hexadecimal digits".to_owned());
        }
        Ok(Self(digits.as_chunks().0.iter().map(|[high, low]| high << 4 | low).collect()))
    }
}

pub fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn client_id(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > CLIENT_ID_BYTES_MAX || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!("must be 1 to {CLIENT_ID_BYTES_MAX} ASCII letters, digits or punctuation characters"));
    }
    Ok(text.to_owned())
}

/// The JSON that an argument stands for: itself, or with `@` the content of a file or of standard input.
pub fn json_text(argument: &str) -> Result<String, Failure> {
    match argument.strip_prefix('@') {
        None => Ok(argument.to_owned()),
        Some(file) => files::read_text(Path::new(file)),
    }
}

/// A call that is ready to be sent.
struct PreparedCall {
    connection: Connection,
    /// The method's full name.
    name: String,
    payload: Bytes,
    /// The method's descriptor, with which the reply is decoded; `None` with `--raw`.
    method: Option<Method>,
}

impl Body {
    /// Connects, and encodes the request with the active module's descriptors, unless `raw` has its bytes.
    async fn prepare(&self, target: &Target, raw: &Raw) -> Result<PreparedCall, Failure> {
        if let Some(Hex(bytes)) = &raw.raw {
            return Ok(PreparedCall {
                connection: target.connect().await?,
                name: self.method.trim_start_matches('/').to_owned(),
                payload: bytes.clone(),
                method: None,
            });
        }
        let (connection, method) = connect_and_find_method(target, &self.method).await?;
        refuse_subscription(&method)?;
        let payload = method.encode(&json_text(&self.message)?)?;
        Ok(PreparedCall { connection, name: method.name.clone(), payload, method: Some(method) })
    }
}

/// Looks the method up at the first host that answers. If that connection breaks, the next host is tried.
async fn connect_and_find_method(target: &Target, name: &str) -> Result<(Connection, Method), Failure> {
    let mut untried = target.clone();
    loop {
        let connection = untried.connect().await?;
        untried.hosts.retain(|address| *address != connection.address);
        match find_method(&connection, name).await {
            Err(failure) if failure.kind == FailureKind::Unreachable && !untried.hosts.is_empty() => {}
            Err(failure) if failure.has_reason(Reason::NoModule) => {
                return Err(with_project_machines(&connection, failure).await);
            }
            method => return Ok((connection, method?)),
        }
    }
}

/// Adds the machines that the user may have meant to a failure, if the caller may list projects. They are only named
/// and not tried, because a write must never go to a guessed machine.
async fn with_project_machines(connection: &Connection, mut failure: Failure) -> Failure {
    let listed = connection.projects().list(connection.request(ListProjects {})).await;
    let projects = listed.map(|reply| reply.into_inner().projects).unwrap_or_default();
    let names: Vec<String> = projects.into_iter().flat_map(|project| project.machines).collect();
    if !names.is_empty() {
        let names = abbreviate_names(names.iter().map(String::as_str));
        failure.message =
            format!("{}\nThe machines of this cluster's projects, for --machine: {names}", failure.message);
    }
    failure
}

/// Finds the method in the active module's descriptors.
pub async fn find_method(connection: &Connection, name: &str) -> Result<Method, Failure> {
    let service = Service::active(connection).await?.ok_or_else(|| {
        Failure::usage(
            "the active module declares no service, so JSON cannot be encoded for it; send bytes with --raw HEX",
        )
    })?;
    service.method(name)
}

fn refuse_subscription(Method { name, streams, .. }: &Method) -> Result<(), Failure> {
    let advice = || format!("{name} is a subscription: use `telegraft watch --method {name} --request JSON`");
    if *streams { Err(Failure::usage(advice())) } else { Ok(()) }
}

fn refuse_general_stream(method: Option<&Method>) -> Result<(), Failure> {
    match method {
        Some(Method { name, is_general_stream: true, .. }) => {
            Err(Failure::usage(format!("{name} is a stream: use `telegraft call`")))
        }
        _ => Ok(()),
    }
}

/// Sends a write.
pub async fn request(target: &Target, args: &RequestArgs, output: Output) -> Result<(), Failure> {
    let call = args.body.prepare(target, &args.raw).await?;
    let PreparedCall { name, method, .. } = &call;
    refuse_general_stream(method.as_ref())?;
    if method.as_ref().is_some_and(|method| method.query) {
        return Err(Failure::usage(format!(
            "{name} is a read: use `telegraft query`, or `telegraft call`, which takes both"
        )));
    }
    print_reply(write(target, &call, &args.session).await?, method.as_ref(), output)
}

/// Sends a read.
pub async fn query(target: &Target, args: &QueryArgs, output: Output) -> Result<(), Failure> {
    let call = args.body.prepare(target, &args.raw).await?;
    let PreparedCall { name, method, .. } = &call;
    refuse_general_stream(method.as_ref())?;
    if method.as_ref().is_some_and(|method| !method.query) {
        return Err(Failure::usage(format!(
            "{name} is a write: use `telegraft request`, or `telegraft call`, which takes both"
        )));
    }
    print_reply(read(&call, &args.freshness).await?, method.as_ref(), output)
}

/// Sends a write or a read, or begins a stream, whichever the method is.
pub async fn call(target: &Target, args: &CallArgs, output: Output) -> Result<(), Failure> {
    let call = args.body.prepare(target, &Raw { raw: None }).await?;
    let reply = match &call.method {
        Some(method) if method.is_general_stream => return print_stream(target, &call, method, args, output).await,
        Some(method) if args.live => {
            return follow_live_read(target, &call.connection, method, call.payload.clone(), output).await;
        }
        Some(method) if method.query => read(&call, &args.freshness).await?,
        _ => write(target, &call, &args.session).await?,
    };
    print_reply(reply, call.method.as_ref(), output)
}

/// Sends one message to a general stream, and prints each reply on a line, until the stream ends or the output is
/// closed. A stream that breaks is not begun again, because only its module knows where it would continue.
async fn print_stream(
    target: &Target,
    call: &PreparedCall,
    method: &Method,
    args: &CallArgs,
    output: Output,
) -> Result<(), Failure> {
    let name = &method.name;
    if args.live || args.session.client_id.is_some() {
        return Err(Failure::usage(format!("{name} is a stream, so it takes neither --live nor --client-id")));
    }
    // Unlike the first connection, this one has pings, which notice a host that has vanished.
    let connection = Connection::reconnecting(&call.connection.address, target).map_err(Failure::usage)?;
    let mut request = connection.request_without_deadline(call.payload.clone());
    if let Some(timeout) = target.timeout.0 {
        request.set_timeout(timeout);
    }
    if let Some(level) = args.freshness.consistency
        && let Ok(level) = level.text().parse()
    {
        request.metadata_mut().insert(CONSISTENCY_METADATA, level);
    }
    let stream_failure = |status: Status| {
        let failure = if method.query {
            Failure::from_read_status(name, &status)
        } else {
            Failure::from_write_status(name, &status, "read the data before you repeat it, or it may be applied twice")
        };
        with_module_details(failure.for_machine(&target.machine), &status, Some(method))
    };
    let mut replies = module_streams::open(&connection, name, request).await.map_err(stream_failure)?;
    while let Some(reply) = replies.message().await.map_err(stream_failure)? {
        let reply = method.decode(reply)?;
        let line = if output.json { json!({ "reply": reply }) } else { reply };
        if !stdout_line(&SafeText::new(line)) {
            break;
        }
    }
    Ok(())
}

/// Adds the details that the module has given its failure: as JSON if the module of `method` declares their types, and
/// otherwise in hexadecimal.
fn with_module_details(mut failure: Failure, status: &Status, method: Option<&Method>) -> Failure {
    let mut entries = Vec::new();
    for detail in module_details(status) {
        let (key, value) = match method.and_then(|method| method.decode_detail(&detail)) {
            Some(message) => ("message", message),
            None => ("hex", Value::String(to_hex(&detail.value))),
        };
        failure.message.push_str(&format!("\n  detail: {} {value}", one_line(&detail.type_name)));
        entries.push(json!({ "type": detail.type_name, key: value }));
    }
    if !entries.is_empty() {
        failure.details.add("details", entries);
    }
    failure
}

/// Sends a write, with retries that apply it at most once. The retries go only to the hosts that the user has named.
async fn write(target: &Target, call: &PreparedCall, session: &Session) -> Result<CallReply, Failure> {
    let PreparedCall { connection, name, payload, method } = call;
    let client = client(connection, &fallback_connections(target, connection))?;
    let operation = session.operation(name);
    let reply = operation.wait(client.write_bytes(name, payload.clone(), session.id())).await;
    reply.map_err(|error| {
        let operation = if error.reason == "WRITE_EXPIRED" {
            Operation::with_own_advice(name, "read the data to find out whether the write was applied")
        } else {
            operation
        };
        let status = to_status(error);
        with_module_details(operation.failure(&status).with_entry(&connection.machine), &status, method.as_ref())
    })
}

/// Connections to the hosts that the user has named, except the connected one. The hosts that were named before that
/// one have just failed to answer, so they come last.
fn fallback_connections(target: &Target, connection: &Connection) -> Vec<Connection> {
    let next = target.hosts.iter().position(|address| *address == connection.address).map_or(0, |at| at + 1);
    let others = target.hosts[next..].iter().chain(&target.hosts[..next.saturating_sub(1)]);
    others.filter_map(|address| Connection::reconnecting(address, target).ok()).collect()
}

/// Prints the results of a live read, until the output is closed.
async fn follow_live_read(
    target: &Target,
    connection: &Connection,
    method: &Method,
    payload: Bytes,
    output: Output,
) -> Result<(), Failure> {
    let name = &method.name;
    if !method.query {
        return Err(Failure::usage(format!("{name} is a write, and only reads can be live")));
    }
    let mut reads = client(
        &Connection::reconnecting(&connection.address, target).map_err(Failure::usage)?,
        &fallback_connections(target, connection),
    )?
    .live();
    let read = reads.add_bytes(name, payload);
    loop {
        let index = match reads.next().await {
            // Once the read has had a result, it outlasts an outage.
            Err(error) if reads.index() > 0 && matches!(error.code, Code::Unavailable | Code::DeadlineExceeded) => {
                stderr_line(SafeText::new(format!("no host serves the read, trying again: {}", error.message)));
                continue;
            }
            next => next.map_err(|error| Failure::from_read_status(name, &to_status(error)))?,
        };
        let text = match (reads.get_bytes(&read), output.json) {
            (Some(Ok(reply)), true) => json!({ "index": index, "reply": method.decode(reply)? }).to_string(),
            (Some(Ok(reply)), false) => format!("index {index}: {:#}", method.decode(reply)?),
            (Some(Err(Error { code, message, .. })), true) => {
                json!({ "index": index, "rejected": { "code": code_name(code), "message": message } }).to_string()
            }
            (Some(Err(Error { code, message, .. })), false) => {
                format!("index {index}: rejected with {}: {}", code_name(code), for_machine(&message, &target.machine))
            }
            (None, _) => continue,
        };
        if !stdout_line(&SafeText::new(text)) {
            return Ok(());
        }
    }
}

/// Sends a read to the connected host only, because the consistency `local` means that host's state. There are no
/// retries, because the same host would refuse the read again.
async fn read(call: &PreparedCall, freshness: &Freshness) -> Result<CallReply, Failure> {
    let PreparedCall { connection, name, payload, method } = call;
    let (consistency, min_index) = freshness.fields();
    let client = client(connection, &[])?.without_retries().with_consistency(consistency);
    client.observe(min_index);
    client.read_bytes(name, payload.clone()).await.map_err(|error| {
        let status = to_status(error);
        with_module_details(Failure::from_read_status(name, &status), &status, method.as_ref())
    })
}

/// A client that calls `first`, and the others after a failure.
fn client(first: &Connection, others: &[Connection]) -> Result<Client, Failure> {
    // A session does not keep a long reply, so a retry could lose it. A slow attempt is therefore given up late, and
    // only if there is another host to try.
    let timeout = first.timeout.for_ordinary_call();
    let attempt_timeout = if others.is_empty() { timeout } else { timeout / 2 };
    let options = Options { token: token::current(), timeout, attempt_timeout, ..Options::default() };
    // The channels get names that are not addresses, so that the client cannot follow a hint to the leader. It stays
    // with a host that has answered, which forwards the call.
    let channels = iter::once(first).chain(others).map(|host| (format!("host {}", host.address), host.channel.clone()));
    Ok(Client::with_channels(channels, options).map_err(anyhow::Error::from)?.machine(&first.machine))
}

/// Converts an error of the client. Its own deadline becomes a timeout of the transport, so that it is reported as in
/// any other command.
fn to_status(error: Error) -> Status {
    let is_late = error.reason.is_empty() && error.code == Code::DeadlineExceeded;
    if is_late { Status::from_error(Box::new(TimeoutExpired(()))) } else { error.into() }
}

/// Prints the reply of a call as JSON, or in hexadecimal if there is no `method` to decode it with. Without `--json`,
/// the log index goes to standard error, so that standard output has only the reply.
fn print_reply(reply: CallReply, method: Option<&Method>, output: Output) -> Result<(), Failure> {
    let answer = match method {
        Some(method) => method.decode(reply.payload)?,
        None => Value::String(to_hex(&reply.payload)),
    };
    if output.json {
        return output.json(&json!({ "index": reply.index, "reply": answer }));
    }
    match answer {
        Value::String(bytes) => output.line(&bytes),
        message => {
            let text = serde_json::to_string_pretty(&message);
            output.line(&text.map_err(|error| Failure::refused(format!("cannot print the reply: {error}")))?);
        }
    }
    stderr_line(format_args!("index {}", reply.index));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_is_parsed() {
        let levels = [
            ("local", ConsistencyLevel::Local),
            ("linearizable", ConsistencyLevel::Linearizable),
            ("at-least:42", ConsistencyLevel::AtLeast(42)),
        ];
        for (text, level) in levels {
            assert_eq!(text.parse(), Ok(level));
            assert_eq!(level.text(), text);
        }
        for text in ["", "strong", "at-least", "at-least:", "at-least:x", "local:3"] {
            assert!(text.parse::<ConsistencyLevel>().is_err(), "{text}");
        }
    }

    #[test]
    fn hexadecimal_is_parsed_and_printed() {
        assert_eq!("0aFF 10".parse(), Ok(Hex(Bytes::from_static(&[0x0a, 0xff, 0x10]))));
        assert_eq!("".parse(), Ok(Hex(Bytes::new())));
        assert_eq!(to_hex(&[0x0a, 0xff]), "0aff");
        for text in ["0", "0g", "0x10", "ä"] {
            assert!(text.parse::<Hex>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_session_name_fits_in_metadata() {
        assert!(client_id("alice-1").is_ok());
        for name in ["", "two words", "ä", &"x".repeat(65)] {
            assert!(client_id(name).is_err(), "{name:?}");
        }
    }
}
