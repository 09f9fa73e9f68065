//! [`Step`]: one use of the store by a module.

use anyhow::{Result, bail};
use prost::Message as _;
use telegraft_ports::{
    Cause,
    cause::{BadOutgoing, BadOutput},
};
use telegraft_sqlite::{Database, FileUse, Output, Rows, SqlEnd, Value, stored_files::StoredFile};
use telegraft_wasm::outgoing::{self, Callback, Header, HttpRequest, Retry};

use crate::frame::Arguments;

/// The result of a request.
pub(crate) type Answer = Result<Vec<Value>, SqlEnd>;

/// A request that stands for one use of the store by a module. Steps are kept, so that a call can be replayed.
pub(crate) enum Step {
    Execute(String, Vec<Value>),
    Query(String, Vec<Value>),
    Select(String, Vec<Value>),
    Prepare(String),
    Output(Output),
    File(String, FileUse),
    /// The id of a file, and whether the link is for a download.
    Link(String, bool),
    /// An encoded outgoing call, or why it is refused.
    Call(Result<Vec<u8>, BadOutgoing>),
}

impl Step {
    /// Builds the step for the request with this name; the crate's documentation lists their arguments.
    pub(crate) fn parse(name: &str, mut arguments: Arguments) -> Result<Step> {
        Ok(match name {
            "execute" => Step::Execute(arguments.text()?, arguments.0.collect()),
            "query" => Step::Query(arguments.text()?, arguments.0.collect()),
            "select" => Step::Select(arguments.text()?, arguments.0.collect()),
            "prepare" => Step::Prepare(arguments.text()?),
            "emit" => Step::Output(Output::Emit { topic: arguments.text()?, payload: arguments.bytes()? }),
            "follow" => Step::Output(Output::Follow { topic: arguments.text()?, other: arguments.text()? }),
            "set-alarm" => {
                Step::Output(Output::SetAlarm { name: arguments.text()?, at_us: 0, payload: arguments.bytes()? })
            }
            "attach-file" => Step::File(arguments.text()?, FileUse::Attach),
            "describe-file" => Step::File(arguments.text()?, FileUse::Describe),
            "delete-file" => Step::File(arguments.text()?, FileUse::Delete),
            "link-file" => Step::Link(arguments.text()?, arguments.number()? != 0),
            "http" | "write" => {
                let handler = arguments.text_or_null()?;
                let value = arguments.bytes()?;
                let callback = handler.map(|handler| Callback { handler, value });
                let checked = if name == "http" {
                    outgoing::request(http_request(arguments)?, callback)
                } else {
                    outgoing::write(arguments.text()?, arguments.text()?, arguments.bytes()?, callback)
                };
                Step::Call(checked.map(|call| call.encode_to_vec()))
            }
            _ => bail!("this program does not know the request; build the module with it, which updates the library"),
        })
    }

    /// Runs the step on a connection that is lent to a guest. In a read it changes nothing, even on the writing one.
    pub(crate) fn run(&self, database: &mut Database, is_read: bool) -> Answer {
        let add = |database: &Database, output: Output| {
            if is_read { Err(BadOutput::OutsideWrite) } else { database.add_output(output) }
        };
        let to_answer =
            |to_answer: Result<(), Cause>| to_answer.map(|()| Vec::new()).map_err(|cause| SqlEnd::Ended(cause.into()));
        match self {
            Step::Execute(sql, params) if is_read => database.select(sql, params).map(|_| vec![Value::Integer(0)]),
            Step::Execute(sql, params) => Ok(vec![Value::Integer(database.execute(sql, params)? as i64)]),
            Step::Query(sql, params) if !is_read => database.query(sql, params).map(row_values),
            Step::Query(sql, params) | Step::Select(sql, params) => database.select(sql, params).map(row_values),
            Step::Prepare(sql) => {
                database.describe(sql).map(|(parameters, columns)| count_and_names(parameters, columns).collect())
            }
            Step::Output(output) => to_answer(add(database, output.clone()).map_err(Cause::BadOutput)),
            Step::File(id, how) => {
                Ok(database.use_file(id, *how, is_read).map_err(SqlEnd::Ended)?.map(file_values).unwrap_or_default())
            }
            Step::Link(id, is_download) => {
                let stored_file = database.use_file(id, FileUse::Link, is_read).map_err(SqlEnd::Ended)?;
                Ok(Vec::from_iter(stored_file.and_then(|file| database.link(&file, *is_download)).map(Value::Text)))
            }
            Step::Call(checked) => {
                let send = |encoded| add(database, Output::Call { encoded }).map_err(BadOutgoing::Output);
                to_answer(checked.clone().and_then(send).map_err(Cause::BadOutgoing))
            }
        }
    }
}

fn file_values(StoredFile { id, name, content_type, size, sha256, uploader, .. }: StoredFile) -> Vec<Value> {
    use Value::{Integer, Text};
    vec![Text(id), Text(name), Text(content_type), Integer(size.cast_signed()), Text(sha256), Text(uploader)]
}

/// Decodes the arguments of a module's HTTP request: the method, the URL, the body and the timeout, and then a name, a
/// value and an optional secret for each header.
fn http_request(mut arguments: Arguments) -> Result<HttpRequest> {
    let method = arguments.text()?;
    let url = arguments.text()?;
    let body = arguments.bytes()?;
    let timeout_ms = u32::try_from(arguments.number()?).unwrap_or(u32::MAX);
    let mut headers = Vec::new();
    while !arguments.0.as_slice().is_empty() {
        headers.push(Header { name: arguments.text()?, value: arguments.text()?, secret: arguments.text_or_null()? });
    }
    // A host accepts any retry policy, so the parent does not send one.
    let retry = Retry { attempts: 0, first_pause_ms: 0, pause_max_ms: 0, give_up_after_ms: 0, statuses: Vec::new() };
    Ok(HttpRequest { method, url, headers, body, timeout_ms, retry })
}

/// The rows of a query as a reply has them: the number of columns, their names, and all values.
pub(crate) fn row_values(Rows { columns, values }: Rows) -> Vec<Value> {
    count_and_names(columns.len(), columns).chain(values).collect()
}

fn count_and_names(count: usize, names: Vec<String>) -> impl Iterator<Item = Value> {
    std::iter::once(Value::Integer(count as i64)).chain(names.into_iter().map(Value::Text))
}
