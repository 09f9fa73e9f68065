//! What the command line says about a change whose reply does not come in time, and what an unfinished creation leaves.

use anyhow::{Result, ensure};
use prost::Message as _;
use serde_json::Value;
use telegraft_proto::{
    beacon::{Script, Step, step::Action},
    v1::WriteCall,
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{at, telegraft},
    polling::{PATIENCE, until},
};

/// Changes, each with what must be advised if its outcome is unknown.
const CHANGES: [(&str, &str); 17] = [
    ("module activate 0123456789 --machine a", "`telegraft machine history --machine a`"),
    ("module remove chat", "`telegraft module list`"),
    ("module prune", "`telegraft module list`"),
    ("machine create a", "`telegraft machine list a`"),
    ("machine rename a b", "`telegraft machine list`"),
    ("machine drop a --yes", "`telegraft machine list`"),
    ("machine snapshot", "run the command again"),
    ("machine events --age 1h", "`telegraft machine events`"),
    ("machine alarms retry --parked", "`telegraft machine alarms`"),
    ("cluster transfer-leader", "`telegraft status`"),
    ("cluster resume 1", "`telegraft cluster hosts`"),
    ("token create a --role read", "`telegraft token list`"),
    ("role set a", "`telegraft role list`"),
    ("grant remove a", "`telegraft grant list`"),
    ("webhook remove a", "`telegraft webhook list`"),
    ("request M --raw 00", "read the data"),
    ("request M --raw 00 --client-id me --request-id 1", "the same --client-id"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_without_a_reply_has_an_unknown_outcome_and_its_own_advice() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let address = cluster.client(1)?.address().to_string();
    cluster.host_mut(1)?.pause()?;
    let run = |line: &str| {
        let arguments: Vec<_> =
            line.split(' ').chain(["--host", &address, "--timeout", "2s"]).map(str::to_owned).collect();
        tokio::spawn(async move { telegraft(&arguments).await })
    };
    for (line, advice, running) in CHANGES.map(|(line, advice)| (line, advice, run(line))) {
        let ran = running.await??;
        let said = &ran.stderr;
        ensure!(ran.code == 1 && said.contains("is not known yet") && said.contains(advice), "{line}: {ran:?}");
        ensure!(!said.contains("refused") && said.contains("--client-id") == line.starts_with("request"), "{ran:?}");
    }
    let error: Value = serde_json::from_str(&run("machine drop a --yes --json").await??.stderr)?;
    ensure!(error["error"]["applied"] == "unknown", "{error}");
    cluster.host_mut(1)?.resume()?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_activation_and_a_rollback_wait_longer_than_the_host() -> Result<()> {
    let tables = "[requests]\ntimeout = \"300ms\"\ntimeout_max = \"300ms\"\n".to_owned();
    let cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    let host = cluster.client(1)?;
    let folder = cluster.folder()?;
    let address = host.address().to_string();
    let run =
        async |arguments: &[&str]| telegraft(&[&["--json", "--host", &address], arguments].concat()).await?.json();
    let patiently = async |arguments: &[&str]| until("a short change", PATIENCE, async || run(arguments).await).await;
    let mut digests = Vec::new();
    for module in [telegraft_modules::KV, telegraft_modules::BEACON] {
        let file = folder.join("module.wasm");
        std::fs::write(&file, module)?;
        let activated = patiently(&["module", "activate", &file.to_string_lossy()]).await?;
        digests.push(activated["module"]["digest"].as_str().unwrap_or_default().to_owned());
    }
    patiently(&["machine", "limits", "--set", "sql_steps=1000000000"]).await?;
    // The host gives up on this write, which then delays the next entry.
    let slow = "WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 6000000) SELECT max(i) FROM s";
    let steps = vec![Step { action: Some(Action::Sql(slow.to_owned())), ..Step::default() }];
    let payload = Script { steps }.encode_to_vec().into();
    let slow = WriteCall { method: "beacon.v1.Beacon/Run".to_owned(), payload, ..WriteCall::default() };

    let _ = host.request(slow.clone(), PATIENCE).await;
    let activated = run(&["module", "activate", &digests[1]]).await?;
    let history = patiently(&["machine", "history"]).await?;
    ensure!(activated["index"] == history["entries"][0]["index"], "{activated}, {history}");
    ensure!(activated["module"]["name"] == "beacon" && activated["module"]["active"] == true, "{activated}");

    let _ = host.request(slow, PATIENCE).await;
    let back = run(&["module", "rollback", "--discard-since-activation", "--yes"]).await?;
    ensure!(back["module"]["digest"] == digests[0] && back["from_digest"] == digests[1], "{back}");
    ensure!(back["data"] == "kept-state" && back["commands_lost"] == 2, "{back}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_whose_creation_has_not_set_its_limits_keeps_the_defaults() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let host = cluster.client(1)?;
    let run = async |line: &str| at(host, &line.split(' ').chain(["--json"]).collect::<Vec<_>>()).await?.json();
    // In this order, the machine is as after an interruption: it exists, and no entry has set its limits.
    run("machine create a").await?;
    run("machine limits --defaults --set rows=77").await?;
    run("machine create b --from a").await?;
    for line in ["--machine a", "--machine b", "--machine a --set fuel=500000000", "--machine a"] {
        let limits = run(&format!("machine limits {line}")).await?;
        ensure!(limits["limits"]["rows"] == 77, "{line}: {limits}");
    }
    // Now it has its own.
    run("machine limits --defaults --set rows=88").await?;
    let limits = run("machine limits --machine a --set sql_steps=5000000").await?;
    ensure!(limits["limits"]["rows"] == 77 && limits["limits"]["fuel"] == 500_000_000, "{limits}");
    cluster.passed()
}
