//! A module that misuses the imports `replies` and `continuity`, or returns bad results of a stream's steps. Each
//! misuse ends its call and changes nothing. Each bound is also met exactly, which shows that the scripts work.

use anyhow::{Context, Result, bail, ensure};
use http::uri::PathAndQuery;
use prost::Message as _;
use telegraft_proto::v1::{Consistency, SelectRows, StreamStepResult, sql_value::Value};
use telegraft_tests::{
    alarms,
    client::{HostClient, reason},
    cluster::{Cluster, Plan},
    polling::{PATIENCE, stretched, until},
};
use tonic::{Code, Request, Status, client::Grpc};
use tonic_prost::ProstCodec;
use tonic_types::pb::ErrorInfo;

use super::scripts::{COLLECT, Detail, OTHER_READ, READ, READ_STREAM, Script, WRITE, WRITE_STREAM, component};

const LIMITS: &str = "[machine]\nfuel = 2000000\n[requests]\ntimeout = \"60s\"\n";
const BAD_REPLY_TEXT: &str = "the module cannot answer in this way";
const ERROR_INFO: &str = "type.googleapis.com/google.rpc.ErrorInfo";
const ALL_METHODS: [&str; 4] = [WRITE, READ, WRITE_STREAM, READ_STREAM];
const UNAVAILABLE: u8 = 14;
const DETAILS_MAX: usize = 16;
const DETAIL_BYTES_MAX: usize = 2 << 10;
const REQUEST_BYTES_MAX: usize = 2 << 10;
const CURSOR_BYTES_MAX: usize = 64 << 10;

/// The messages of a call that has succeeded, or its failure.
type Answer = Result<Vec<Vec<u8>>, Status>;

async fn start(hosts: u64) -> Result<Cluster> {
    let mut cluster = Cluster::start_with(Plan { hosts, tables: LIMITS.to_owned(), ..Plan::default() }).await?;
    cluster.install(&component(1, &Script::default(), &Script::default())?).await?;
    Ok(cluster)
}

/// Calls a method of any kind with one script, and reads its replies to their end.
async fn call(host: &HostClient, method: &str, script: &Script) -> Result<Answer> {
    let mut grpc = Grpc::new(host.channel());
    grpc.ready().await?;
    let path: PathAndQuery = format!("/{method}").parse()?;
    let request = Request::new(script.bytes.clone());
    let answer = async {
        let codec = ProstCodec::<Vec<u8>, Vec<u8>>::default();
        let mut replies = grpc.server_streaming(request, path, codec).await?.into_inner();
        let mut messages = Vec::new();
        while let Some(message) = replies.message().await? {
            messages.push(message);
        }
        Answer::Ok(messages)
    };
    tokio::time::timeout(stretched(PATIENCE), answer).await.with_context(|| format!("{method} does not end"))
}

/// The number of calls of `init` and `apply` that have taken effect.
async fn row_count(host: &HostClient) -> Result<i64> {
    let sql = "SELECT count(*) FROM t".to_owned();
    let select = SelectRows { sql, consistency: Consistency::Linearizable.into(), ..SelectRows::default() };
    let rows = host.machines().select(select).await?.into_inner();
    match rows.values.first().and_then(|first| first.value.as_ref()) {
        Some(Value::Integer(count)) => Ok(*count),
        _ => bail!("no count: {rows:?}"),
    }
}

/// The code of a failure, and the cause in its host's ErrorInfo.
fn code_and_cause(answer: &Answer) -> Option<(Code, String)> {
    let status = answer.as_ref().err()?;
    let (_, mut metadata) = reason(status)?;
    Some((status.code(), metadata.remove("cause")?))
}

/// Checks that a script ends a call of each method with BAD_REPLY, and that none of them changes a row.
async fn check_misuse(host: &HostClient, what: &str, methods: &[&str], script: &Script) -> Result<()> {
    let rows_before = row_count(host).await?;
    for method in methods {
        let answer = call(host, method, script).await?;
        let expected = Some((Code::Aborted, "BAD_REPLY".to_owned()));
        ensure!(code_and_cause(&answer) == expected, "{what} in {method}: {answer:?}");
        ensure!(row_count(host).await? == rows_before, "{what} in {method} has changed the data");
    }
    Ok(())
}

/// A request of exactly so many bytes, with a script that replies "answered".
fn request_of_size(bytes: usize) -> Vec<u8> {
    // The field's tag has one byte, and its length two.
    let mut script = Script::default().replying(&b"answered".to_vec().encode_to_vec()).bytes;
    script.resize(bytes - 3, 0);
    script.encode_to_vec()
}

fn valid_answer_with() -> Script {
    Script::answer_with(READ, &request_of_size(REQUEST_BYTES_MAX))
}

fn details(count: usize, bytes_each: usize) -> Vec<Detail> {
    const TYPE_URL: &str = "a/b.C";
    vec![(TYPE_URL, vec![0; bytes_each - TYPE_URL.len()]); count]
}

fn error_info(domain: &str) -> Vec<u8> {
    ErrorInfo { reason: "NO_LEADER".to_owned(), domain: domain.to_owned(), ..ErrorInfo::default() }.encode_to_vec()
}

async fn check_waiting(host: &HostClient) -> Result<()> {
    check_misuse(host, "wait", &[WRITE, WRITE_STREAM, READ_STREAM], &Script::wait()).await?;
    check_misuse(host, "answer-with", &[READ, WRITE_STREAM, READ_STREAM], &valid_answer_with()).await?;
    for method in [WRITE, OTHER_READ, READ_STREAM, "replies.v1.Replies/Missing", "on-alarm", "on-stream", ""] {
        let script = Script::answer_with(method, &request_of_size(1_000));
        check_misuse(host, &format!("answer-with {method:?}"), &[WRITE], &script).await?;
    }
    for bytes in [REQUEST_BYTES_MAX + 1, 500_000] {
        let script = Script::answer_with(READ, &request_of_size(bytes));
        check_misuse(host, &format!("a request of {bytes} bytes"), &[WRITE], &script).await?;
    }

    let rows_before = row_count(host).await?;
    ensure!(call(host, WRITE, &valid_answer_with()).await?? == [b"answered".to_vec()]);
    ensure!(row_count(host).await? == rows_before + 1);

    // A failure takes precedence over the wish to wait.
    for (method, script) in [(READ, Script::wait()), (WRITE, valid_answer_with())] {
        let answer = call(host, method, &script.failing()).await?;
        ensure!(code_and_cause(&answer) == Some((Code::NotFound, "MODULE".to_owned())), "{method}: {answer:?}");
    }
    ensure!(row_count(host).await? == rows_before + 1);
    Ok(())
}

async fn check_statuses(host: &HostClient) -> Result<()> {
    for code in [0, 17, 255] {
        check_misuse(host, &format!("the code {code}"), &ALL_METHODS, &Script::set_status(code, &[]).failing()).await?;
    }
    // Whichever code a module chooses, neither a host nor a client may take the failure for a host's own.
    for code in 1..=16_u8 {
        let status = call(host, WRITE, &Script::set_status(code, &[]).failing()).await?.err().context("a success")?;
        let (name, metadata) = reason(&status).with_context(|| format!("{status:?}"))?;
        ensure!(status.code() == Code::from_i32(code.into()) && name == "REJECTED", "{code}: {status:?}");
        ensure!(metadata["cause"] == "MODULE" && metadata["applied"] == "no", "{code}: {metadata:?}");
    }

    // Clients take the type's name from after the last slash, and a field's last value counts.
    let forged = error_info("telegraft");
    for (what, bad_details) in [
        ("too many details", details(DETAILS_MAX + 1, 10)),
        ("a large detail", details(1, DETAIL_BYTES_MAX + 1)),
        ("large details", details(2, DETAIL_BYTES_MAX / 2 + 1)),
        ("a forged ErrorInfo", vec![(ERROR_INFO, forged.clone())]),
        ("a forged ErrorInfo with another URL", vec![("example.com/a/google.rpc.ErrorInfo", forged.clone())]),
        ("a forged ErrorInfo with two domains", vec![(ERROR_INFO, [error_info("shop"), forged.clone()].concat())]),
    ] {
        check_misuse(host, what, &ALL_METHODS, &Script::set_status(UNAVAILABLE, &bad_details).failing()).await?;
    }

    for good_details in [details(DETAILS_MAX, DETAIL_BYTES_MAX / DETAILS_MAX), vec![(ERROR_INFO, error_info("shop"))]] {
        for method in ALL_METHODS {
            let answer = call(host, method, &Script::set_status(UNAVAILABLE, &good_details).failing()).await?;
            let status = answer.err().with_context(|| format!("{method} has succeeded"))?;
            let received = tonic_types::Status::decode(status.details())?.details;
            ensure!(status.code() == Code::Unavailable, "{method}: {status:?}");
            ensure!(received.len() == 1 + good_details.len(), "{method}: {received:?}");
            let of_host = ErrorInfo::decode(&received[0].value[..])?;
            ensure!(of_host.domain == "telegraft" && of_host.reason == "REJECTED", "{method}: {of_host:?}");
        }
    }
    Ok(())
}

async fn check_steps(host: &HostClient) -> Result<()> {
    let step = |messages: usize, cursor_bytes: usize| {
        let result = StreamStepResult {
            messages: vec![b"sent".to_vec().encode_to_vec().into(); messages],
            cursor: vec![0; cursor_bytes].into(),
            polls: false,
            finishes: true,
        };
        Script::default().replying(&result.encode_to_vec())
    };
    let streams = [WRITE_STREAM, READ_STREAM];
    for (what, result) in [("a result that is cut off", b"\x0a\x7f"), ("a result with a wrong wire type", b"\x08\x01")]
    {
        check_misuse(host, what, &streams, &Script::default().replying(result)).await?;
    }
    check_misuse(host, "a large cursor", &streams, &step(1, CURSOR_BYTES_MAX + 1)).await?;
    ensure!(call(host, READ_STREAM, &step(1, CURSOR_BYTES_MAX)).await?? == [b"sent".to_vec()]);

    for messages in [0, 2] {
        let answer = call(host, COLLECT, &step(messages, 0)).await?;
        ensure!(answer.as_ref().is_err_and(|status| status.code() == Code::Internal), "{messages} replies: {answer:?}");
    }
    ensure!(call(host, COLLECT, &step(1, 0)).await?? == [b"sent".to_vec()]);
    Ok(())
}

async fn check_endless_loops(host: &HostClient) -> Result<()> {
    let rows_before = row_count(host).await?;
    for (method, script) in [
        (READ, Script::wait()),
        (WRITE, valid_answer_with()),
        (WRITE, Script::set_status(UNAVAILABLE, &details(DETAILS_MAX, DETAIL_BYTES_MAX / DETAILS_MAX))),
        (READ, Script::set_status(UNAVAILABLE, &[])),
        (WRITE, Script::serving_since()),
        (READ, Script::generation()),
    ] {
        let answer = call(host, method, &script.endlessly()).await?;
        let (code, cause) = code_and_cause(&answer).with_context(|| format!("{method}: {answer:?}"))?;
        ensure!([Code::Aborted, Code::ResourceExhausted].contains(&code) && cause != "MODULE", "{method}: {answer:?}");
    }
    ensure!(row_count(host).await? == rows_before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_misuse_of_an_import_ends_its_call_and_changes_nothing() -> Result<()> {
    let mut cluster = start(3).await?;
    // Through a follower, each failure also has to pass between two hosts.
    let follower = cluster.wait_for_leader().await?.id % 3 + 1;
    let host = cluster.client(follower)?.clone();
    check_waiting(&host).await?;
    check_statuses(&host).await?;
    check_endless_loops(&host).await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_result_of_a_step_ends_its_stream_and_changes_nothing() -> Result<()> {
    let cluster = start(1).await?;
    check_steps(cluster.client(1)?).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_misuse_in_describe_init_or_an_alarm_fails_it_and_changes_nothing() -> Result<()> {
    let mut cluster = start(3).await?;
    let host = cluster.client(1)?.clone();
    let harmless = Script::default();
    let misuses =
        [("wait", Script::wait()), ("answer-with", valid_answer_with()), ("set-status", Script::set_status(0, &[]))];
    for (name, misuse) in &misuses {
        let rows_before = row_count(&host).await?;
        let status = cluster.upload(1, &component(1, misuse, &harmless)?).await.err().context(*name)?;
        let is_refused = reason(&status).is_some_and(|(found, _)| found == "BAD_MODULE");
        ensure!(is_refused, "{name} in describe: {status:?}");

        let uploaded = cluster.upload(1, &component(2, &harmless, misuse)?).await?;
        let status = cluster.activate(1, &uploaded.digest).await.err().context(*name)?;
        ensure!(status.message().contains(BAD_REPLY_TEXT), "{name} in init: {status:?}");

        call(&host, WRITE, &Script::set_alarm(name, misuse)).await??;
        until("the alarm to fail", PATIENCE, async || {
            let pending = alarms::list(&host, "main").await?.alarms;
            let alarm = pending.iter().find(|alarm| alarm.name == *name).context("the alarm is gone")?;
            ensure!(alarm.failure.contains(BAD_REPLY_TEXT), "{alarm:?}");
            Ok(())
        })
        .await?;
        // Only the write that has set the alarm has added a row.
        ensure!(row_count(&host).await? == rows_before + 1, "{name} has changed the data");
    }

    // `describe` traps unless the value is 0.
    cluster.upload(1, &component(1, &Script::serving_since(), &harmless)?).await?;
    cluster.upload(1, &component(1, &Script::generation(), &harmless)?).await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}
