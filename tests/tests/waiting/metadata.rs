//! What a plain client gets by metadata, or without any: sessions, consistency, and the guard against late retries.

use anyhow::{Context, Result, bail, ensure};
use prost::Message as _;
use telegraft_modules::{BEACON, KV};
use telegraft_proto::{
    beacon::{self, ListenRequest, Script, step::Action},
    kv::{GetReply, GetRequest, PutReply, PutRequest},
    v1::{ReadCall, StreamCall, WriteCall},
};
use telegraft_tests::{
    alarms::step,
    cluster::{Cluster, Plan},
    polling::{PATIENCE, until},
};
use tonic::Code;

use super::caller::{Caller, MACHINES, callers, failure, index_of, next_message, now_us, plan, start_with_solo};

const CONSISTENCY: &str = "telegraft-consistency";
const FIRST_ATTEMPT: &str = "telegraft-first-attempt-ms";

fn put(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned(), ..PutRequest::default() }
}

fn get(key: &str) -> GetRequest {
    GetRequest { key: key.to_owned() }
}

fn put_by_name(key: &str) -> WriteCall {
    WriteCall { method: "kv.v1.Kv/Put".to_owned(), payload: put(key).encode_to_vec().into(), ..WriteCall::default() }
}

fn get_by_name(key: &str) -> ReadCall {
    ReadCall { method: "kv.v1.Kv/Get".to_owned(), payload: get(key).encode_to_vec().into(), ..ReadCall::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_host_honors_or_refuses_each_option_and_a_connection_reads_its_own_writes() -> Result<()> {
    let cluster = start_with_solo(Plan { network: true, ..plan(3) }, KV).await?;
    for caller in MACHINES.into_iter().flat_map(|machine| callers(&cluster, machine)) {
        check_session_by_name(&caller).await.with_context(|| caller.name.clone())?;
        check_refused_options(&caller).await.with_context(|| caller.name.clone())?;
        check_first_attempts(&caller).await.with_context(|| caller.name.clone())?;
        check_own_writes(&caller).await.with_context(|| caller.name.clone())?;
    }
    check_reads_at_an_isolated_host(&cluster).await?;
    cluster.passed()
}

/// The session in the metadata of `ClientRequest` is the same as on the module's own service.
async fn check_session_by_name(caller: &Caller) -> Result<()> {
    let session = caller.in_new_session();
    let first = session.telegraft().client_request(put_by_name(&caller.name)).await?.into_inner();
    let second = session.telegraft().client_request(put_by_name(&caller.name)).await?.into_inner();
    ensure!(second == first, "{second:?} after {first:?}");
    ensure!(PutReply::decode(second.payload)?.version == 1);

    let third = session.kv().put(put(&caller.name)).await?;
    ensure!(third.get_ref().version == 1 && index_of(&third)? == first.index, "{third:?}");
    Ok(())
}

async fn check_refused_options(caller: &Caller) -> Result<()> {
    let unknown_level = caller.with(CONSISTENCY, "nonsense");
    failure(unknown_level.telegraft().client_query(get_by_name(&caller.name)).await, Code::InvalidArgument)?;

    let expired = caller.in_new_session().with("telegraft-expires-index", 1);
    let info = failure(expired.telegraft().client_request(put_by_name("refused")).await, Code::Aborted)?;
    ensure!(info["reason"] == "WRITE_EXPIRED", "{info:?}");

    // One session cannot stand for all calls of a stream.
    let no_calls = tokio_stream::empty::<StreamCall>();
    let opened = caller.in_new_session().telegraft().client_stream(no_calls).await;
    failure(opened.map(drop), Code::InvalidArgument)?;
    Ok(())
}

async fn check_first_attempts(caller: &Caller) -> Result<()> {
    let now_ms = now_us()? / 1_000;
    let without_session = caller.with(FIRST_ATTEMPT, now_ms);
    let not_a_number = caller.in_new_session().with(FIRST_ATTEMPT, "yesterday");
    let an_hour_ahead = caller.in_new_session().with(FIRST_ATTEMPT, now_ms + 3_600_000);
    for wrong in [without_session, not_a_number, an_hour_ahead] {
        failure(wrong.kv().put(put("refused")).await, Code::InvalidArgument)?;
        failure(wrong.telegraft().client_request(put_by_name("refused")).await, Code::InvalidArgument)?;
    }
    failure(caller.with(CONSISTENCY, "linearizable").kv().get(get("refused")).await, Code::NotFound)?;

    let key = format!("{}/guarded", caller.name);
    let guarded = caller.in_new_session().with(FIRST_ATTEMPT, now_ms);
    for _ in 0..2 {
        ensure!(guarded.kv().put(put(&key)).await?.get_ref().version == 1);
    }
    Ok(())
}

/// A follower has often not applied a write when the leader's reply arrives, so a few rounds meet that case.
async fn check_own_writes(caller: &Caller) -> Result<()> {
    let key = format!("{}/own", caller.name);
    for round in 0..40 {
        let written = caller.in_new_session().kv().put(put(&key)).await?.into_inner();
        let read = if round % 2 == 0 {
            caller.kv().get(get(&key)).await?.into_inner()
        } else {
            GetReply::decode(caller.telegraft().client_query(get_by_name(&key)).await?.into_inner().payload)?
        };
        ensure!(read.version == written.version, "{read:?} after {written:?}");
    }
    Ok(())
}

async fn check_reads_at_an_isolated_host(cluster: &Cluster) -> Result<()> {
    let isolated = Caller::new(cluster.client(3)?, "main");
    isolated.in_new_session().kv().put(put("overwritten")).await?;
    isolated.kv().get(get("overwritten")).await?;
    cluster.cut([(1, 3), (3, 1), (2, 3), (3, 2)])?;
    let session = Caller::new(cluster.client(1)?, "main").in_new_session();
    let written = until("a write", PATIENCE, async || Ok(session.kv().put(put("overwritten")).await?)).await?;
    let index = index_of(&written)?;

    let local = isolated.with(CONSISTENCY, "local").telegraft().client_query(get_by_name("overwritten")).await?;
    ensure!(GetReply::decode(local.into_inner().payload)?.version == 1);

    let impatient = isolated.with("grpc-timeout", "500m");
    for level in ["linearizable".to_owned(), format!("at-least:{index}")] {
        let read = impatient.with(CONSISTENCY, &level).telegraft().client_query(get_by_name("overwritten")).await;
        // The stub cancels the call itself if it notices the deadline before the host does.
        let codes = [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled];
        ensure!(read.as_ref().is_err_and(|status| codes.contains(&status.code())), "{level}: {read:?}");
    }
    let without_level = ReadCall { min_index: index, ..get_by_name("overwritten") };
    let read = impatient.telegraft().client_query(without_level).await;
    ensure!(read.is_err(), "min_index was ignored: {read:?}");
    Ok(())
}

fn signal(key: &str, text: &str) -> Script {
    Script { steps: vec![step(Action::Send(beacon::Send { key: key.to_owned(), text: text.to_owned() }))] }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_write_has_its_first_index_so_a_subscription_after_it_misses_nothing() -> Result<()> {
    let cluster = start_with_solo(plan(3), BEACON).await?;
    for machine in MACHINES {
        let callers = callers(&cluster, machine);
        let first = callers[0].in_session("asker").beacon().run(signal("lock", "asked")).await?;
        callers[0].in_new_session().beacon().run(signal("lock", "granted")).await?;
        for caller in &callers {
            let retry = caller.in_session("asker").beacon().run(signal("lock", "asked")).await?;
            let index = index_of(&retry)?;
            ensure!(index == first.get_ref().index, "{}: {retry:?} after {first:?}", caller.name);

            let request = ListenRequest { key: "lock".to_owned(), after: index.to_string(), prefixes: Vec::new() };
            let mut signals = caller.beacon().listen(request).await?.into_inner();
            ensure!(next_message(&mut signals).await?.text == "granted", "{}", caller.name);
        }
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_gets_the_first_reply_until_it_is_refused_as_too_late() -> Result<()> {
    const SESSION_ENTRIES: u64 = 64;
    let mut cluster = Cluster::prepare(plan(1)).await?;
    cluster.host(1)?.simulate(&format!("session_entries = {SESSION_ENTRIES}"))?;
    cluster.start_all().await?;
    cluster.install(KV).await?;
    let caller = Caller::new(cluster.client(1)?, "main");
    let guarded = caller.in_new_session().with(FIRST_ATTEMPT, now_us()? / 1_000);

    // Each retry is an entry too, so the retries themselves make the machine forget the first attempt.
    for _ in 0..4 * SESSION_ENTRIES {
        let retry = guarded.kv().put(put("once")).await;
        if let Ok(reply) = &retry {
            ensure!(reply.get_ref().version == 1, "the write was applied twice");
            continue;
        }
        let info = failure(retry, Code::Aborted)?;
        ensure!(info["reason"] == "WRITE_EXPIRED" && info["applied"] == "unknown", "{info:?}");
        ensure!(caller.kv().get(get("once")).await?.get_ref().version == 1);
        return cluster.passed();
    }
    bail!("the machine has not forgotten the session")
}
