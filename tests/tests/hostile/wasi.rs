//! A module that misuses WASI, on a cluster. All hosts come to the same outcome, and go on serving.

use anyhow::{Result, ensure};
use telegraft_proto::v1::{Consistency, ReadCall, WriteCall};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
};
use tonic::Status;
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

use super::{ATTACK_WITHIN, LIMITS, check_equal_and_running, logs_are_bounded_and_not_forged};

const METHOD: &str = "wasi/attack";
const TOO_MANY_BYTES: Option<&str> = Some("the call passed more than");
const TOO_MANY_HANDLES: Option<&str> = Some("too many handles");

/// The instructions of each attack, and words of its failure if it fails. The payload's length selects one.
const ATTACKS: [(&str, Option<&str>); 10] = [
    ("(call $random_bytes (i64.const -1) (i32.const 0x100))", TOO_MANY_BYTES),
    ("(call $write_zeroes (call $stdout) (i64.const -1) (i32.const 0x100))", TOO_MANY_BYTES),
    ("(call $write_zeroes (call $stderr) (i64.const 200000000) (i32.const 0x100))", None),
    ("(loop $again (drop (call $stdout)) (br $again))", TOO_MANY_HANDLES),
    ("(call $poll_copies (call $timer (i64.const 1)) (i32.const 30000))", TOO_MANY_HANDLES),
    ("(call $block (call $timer (i64.const -1))) (call $put (call $monotonic))", None),
    ("(call $exit (i32.const 0))", Some("it called exit")),
    ("(drop (call $new_headers))", Some("telegraft:machine/calls")),
    // The replies are a part of the effects, which the hosts compare.
    ("(call $put_32 (call $stdout))", None),
    ("(call $put (call $random)) (call $put (call $monotonic))", None),
];

fn component() -> Result<Vec<u8>> {
    let branch = |(number, (instructions, _))| {
        format!("(if (i32.eq (local.get $payload_bytes) (i32.const {number})) (then {instructions}))")
    };
    let branches: Vec<String> = ATTACKS.into_iter().enumerate().map(branch).collect();
    let text = include_str!("../../modules/wasi/module.wat").replace("{start}", "");
    let mut core = wat::parse_str(text.replace("{call}", &branches.concat()))?;
    let mut resolve = Resolve::default();
    resolve.push_str("machine.wit", include_str!("../../modules/contract-0.1/machine.wit"))?;
    let package = resolve.push_str("imports.wit", include_str!("../../modules/wasi/imports.wit"))?;
    let world = resolve.select_world(&[package], Some("module"))?;
    embed_component_metadata(&mut core, &resolve, world, StringEncoding::UTF8, /* canonical_names */ false)?;
    ComponentEncoder::default().module(&core)?.encode()
}

async fn write(host: &HostClient, number: usize) -> Result<(), Status> {
    let call = WriteCall {
        method: METHOD.to_owned(),
        payload: vec![0; number].into(),
        client_id: format!("attack-{number}"),
        request_id: 1,
        ..Default::default()
    };
    host.write(call, ATTACK_WITHIN).await.map(drop)
}

async fn read(host: &HostClient, number: usize) -> Result<(), Status> {
    let call = ReadCall {
        method: METHOD.to_owned(),
        payload: vec![0; number].into(),
        consistency: Consistency::Linearizable.into(),
        ..Default::default()
    };
    host.query(call, ATTACK_WITHIN).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misuses_of_wasi_have_the_same_outcome_on_every_host() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { tables: LIMITS.to_owned(), ..Plan::default() }).await?;
    cluster.install(&component()?).await?;
    for (number, (instructions, failure)) in ATTACKS.into_iter().enumerate() {
        let host = cluster.client(1 + number as u64 % 3)?;
        for answer in [write(host, number).await, read(host, number).await] {
            let is_right = match failure {
                Some(words) => answer.as_ref().is_err_and(|status| status.message().contains(words)),
                None => answer.is_ok(),
            };
            ensure!(is_right, "{instructions}: {answer:?}");
        }
    }
    check_equal_and_running(&mut cluster).await?;
    logs_are_bounded_and_not_forged(&cluster)?;
    cluster.passed()
}
