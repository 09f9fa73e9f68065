//! A write that has only a session is not applied twice, however late its retry is.

use anyhow::{Result, ensure};
use telegraft_modules::KV;
use telegraft_proto::kv::{GetRequest, PutRequest};
use telegraft_tests::{cluster::Cluster, command::at};
use tonic::Code;

use super::caller::{Caller, failure, plan};

const SESSION_ENTRIES: u64 = 32;

fn put(key: &str) -> PutRequest {
    PutRequest { key: key.to_owned(), ..PutRequest::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forgotten_write_is_refused_by_every_host_whether_a_stub_or_the_command_repeats_it() -> Result<()> {
    let mut cluster = Cluster::prepare(plan(3)).await?;
    for id in cluster.ids() {
        cluster.host(id)?.simulate(&format!("session_entries = {SESSION_ENTRIES}"))?;
    }
    cluster.start_all().await?;
    cluster.install(KV).await?;
    let command = ["call", "Put", r#"{"key": "by-command"}"#, "--client-id", "me", "--request-id", "1"];
    let caller = Caller::new(cluster.client(1)?, "main");
    caller.in_session("app").kv().put(put("by-stub")).await?;
    let first = at(cluster.client(1)?, &command).await?;
    ensure!(first.code == 0, "{first:?}");
    for _ in 0..SESSION_ENTRIES {
        caller.in_new_session().kv().put(put("other")).await?;
    }

    for host in cluster.clients() {
        let retry = Caller::new(host, "main").in_session("app").kv().put(put("by-stub")).await;
        let info = failure(retry, Code::Aborted)?;
        ensure!(info["reason"] == "WRITE_EXPIRED" && info["applied"] == "unknown", "{info:?}");
        let repeated = at(host, &command).await?;
        ensure!(repeated.code != 0 && repeated.stderr.contains("WRITE_EXPIRED"), "{repeated:?}");
        ensure!(!repeated.stderr.contains("repeat it"), "no repetition can succeed: {repeated:?}");
    }
    let reader = caller.with("telegraft-consistency", "linearizable");
    for key in ["by-stub", "by-command"] {
        let read = reader.kv().get(GetRequest { key: key.to_owned() }).await?;
        ensure!(read.get_ref().version == 1, "{key} was applied twice");
    }
    let next = caller.with("telegraft-client-id", "app").with("telegraft-request-id", 2);
    ensure!(next.kv().put(put("by-stub")).await?.get_ref().version == 2);
    cluster.wait_for_agreement().await?;
    cluster.passed()
}
