//! Whole-cluster tests of the command line: its JSON output, its errors, and its treatment of invalid configurations.

use std::{fs, io, process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use telegraft_modules::{BANK, CHAT, KV, POLL};
use telegraft_proto::v1::{ListModules, modules_client::ModulesClient};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, at, telegraft, telegraft_with},
    host::binary,
    polling::{PATIENCE, until},
    repository::in_repository,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_configuration_mistakes_are_reported_with_their_keys_and_exit_code_2() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("host.toml");
    let file_name = file.to_string_lossy().into_owned();
    fs::write(
        &file,
        "cluster = \"two words\"\nhost_id = 9\nlog = \"paper\"\nclient_listen = \"nowhere\"\ncolor = \"red\"\n\
         [[hosts]]\nid = 1\nclient = \"127.0.0.1:7400\"\npeer = \"127.0.0.1\"\n\
         [raft]\ntick = 10\nelection_min = \"20ms\"\n[requests]\npending_max = \"many\"\n[telemetry]\nlog_level = \"loud\"\n",
    )?;
    let ran = telegraft(&["serve", "--config", &file_name]).await?;
    ensure!(ran.code == 2, "{ran:?}");
    let keys = [
        "cluster",
        "log",
        "client_listen",
        "color",
        "hosts",
        "raft.tick",
        "requests.pending_max",
        "telemetry.log_level",
    ];
    for key in keys {
        ensure!(ran.stderr.contains(key), "{key} is not named:\n{}", ran.stderr);
    }
    ensure!(!ran.stderr.contains("panicked"), "{}", ran.stderr);

    for (what, text) in [("not TOML", "cluster = "), ("a mistyped key", "[raft]\nheart_beat = \"50ms\"\n")] {
        fs::write(&file, text)?;
        let ran = telegraft(&["serve", "--config", &file_name]).await?;
        ensure!(ran.code == 2 && !ran.stderr.is_empty(), "{what}: {ran:?}");
    }
    let ran = telegraft(&["serve", "--config", "/no/such/file.toml"]).await?;
    ensure!(ran.code == 2 && ran.stderr.contains("/no/such/file.toml"), "{ran:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_command_line_is_a_json_object_and_help_is_text() -> Result<()> {
    for (arguments, part) in [
        (&["--json", "no-such-command"][..], "no-such-command"),
        (&["module", "rehearse", "m.wasm", "--last", "0", "--json"], "--last <N>"),
        (&["--json", "machine"], "Usage: telegraft machine"),
        // There is no terminal for the confirmation, with JSON or without.
        (&["module", "rollback", "--discard-since-activation", "--json"], "--yes"),
    ] {
        let ran = telegraft(arguments).await?;
        let error: Value = serde_json::from_str(&ran.stderr).with_context(|| format!("not JSON: {ran:?}"))?;
        let message = error["error"]["message"].as_str().context("no message")?;
        ensure!(ran.code == 2 && message.contains(part) && ran.stdout.is_empty(), "{arguments:?}: {ran:?}");
    }
    let plain = telegraft(&["no-such-command"]).await?;
    ensure!(plain.code == 2 && plain.stderr.starts_with("error: "), "{plain:?}");
    let unconfirmed = telegraft(&["module", "rollback", "--discard-since-activation"]).await?;
    ensure!(unconfirmed.code == 2 && unconfirmed.stderr.contains("--yes confirms the loss"), "{unconfirmed:?}");
    let help = telegraft(&["--json", "module", "rehearse", "--help"]).await?;
    ensure!(help.code == 0 && help.stderr.is_empty(), "{help:?}");
    ensure!(help.stdout.contains("whichever modules were active"), "{help:?}");
    Ok(())
}

/// The writing end of a pipe without a reader.
fn closed_pipe() -> Result<Stdio> {
    let (_reader, writer) = io::pipe()?;
    Ok(writer.into())
}

#[tokio::test]
async fn the_version_of_a_program_from_a_clone_names_a_commit() -> Result<()> {
    let ran = telegraft(&["--version"]).await?;
    let commit = ran.stdout.split(['(', ')']).nth(1).unwrap_or_default();
    ensure!(commit.len() == 8 || !in_repository(".git").exists(), "{ran:?}");
    Ok(())
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_that_cannot_be_written_fails_the_command() -> Result<()> {
    let full = || fs::File::options().write(true).open("/dev/full");
    for arguments in [&["config"][..], &["config", "--json"], &["--help"], &["--version"]] {
        let ran = telegraft_with(arguments, full()?.into(), Stdio::piped()).await?;
        ensure!(ran.code == 1 && ran.stderr.contains("the output could not be written"), "{arguments:?}: {ran:?}");
        ensure!(ran.stderr.lines().count() == 1, "{arguments:?}: {ran:?}");
    }
    // The exit code is that of the command's own failure.
    let ran = telegraft_with(&["serve", "--config", "/no/such/file.toml"], full()?.into(), full()?.into()).await?;
    ensure!(ran.code == 2, "{ran:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_pipe_changes_no_exit_code() -> Result<()> {
    for arguments in [&["config"][..], &["config", "--json"], &["--help"]] {
        let ran = telegraft_with(arguments, closed_pipe()?, Stdio::piped()).await?;
        ensure!(ran.code == 0 && ran.stderr.is_empty(), "{arguments:?}: {ran:?}");
    }
    // The exit code after a panic would be 101.
    for (arguments, code) in [
        (&["no-such-command"][..], 2),
        (&["no-such-command", "--json"], 2),
        (&["serve", "--config", "/no/such/file.toml"], 2),
        (&["--host", "127.0.0.1:1", "module", "list"], 3),
    ] {
        let ran = telegraft_with(arguments, Stdio::piped(), closed_pipe()?).await?;
        ensure!(ran.code == code, "{arguments:?}: {ran:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn config_prints_the_effective_settings() -> Result<()> {
    let ran = telegraft(&["config"]).await?;
    ensure!(ran.code == 0, "{ran:?}");
    for part in ["election_min", "150ms", "heartbeat", "50ms", "7400"] {
        ensure!(ran.stdout.contains(part), "{part} is missing in\n{}", ran.stdout);
    }
    ensure!(ran.stdout.contains("read = \"read-index\""), "{}", ran.stdout);
    let lines: Vec<&str> = ran.stdout.lines().collect();
    let bare = lines.windows(2).find(|pair| pair[1].contains(" = ") && !pair[0].starts_with("# "));
    ensure!(bare.is_none(), "a setting without a description: {bare:?}");
    let lease = telegraft(&["config", "--raft-read", "lease"]).await?;
    ensure!(lease.code == 0 && lease.stdout.contains("read = \"lease\""), "{lease:?}");
    let unsafe_lease = telegraft(&["config", "--raft-read", "lease", "--raft-check-quorum", "false"]).await?;
    ensure!(
        unsafe_lease.code == 2 && unsafe_lease.stderr.contains("raft.read: lease needs raft.check_quorum"),
        "{unsafe_lease:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_cannot_listen_names_the_address_and_ends() -> Result<()> {
    let cluster = Cluster::start().await?;
    let taken = cluster.client(1)?.address().to_string();
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("host.toml");
    let data = folder.path().join("data");
    fs::write(
        &file,
        format!(
            "host_id = 1\ndata_dir = {data:?}\nclient_listen = {taken:?}\npeer_listen = \"127.0.0.1:0\"\n\
             http_listen = \"127.0.0.1:0\"\n[[hosts]]\nid = 1\nclient = {taken:?}\npeer = \"127.0.0.1:1\"\n"
        ),
    )?;
    let ran = telegraft(&["serve", "--config", &file.to_string_lossy()]).await?;
    ensure!(ran.code != 0 && (ran.stderr + &ran.stdout).contains(&taken), "the address is not named");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_a_bad_key_for_secrets_ends_before_it_has_any_data() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let [file, data, key] = ["host.toml", "data", "key"].map(|name| folder.path().join(name));
    let ports = ["client", "peer", "http"].map(|port| format!("{port}_listen = \"127.0.0.1:0\"\n")).concat();
    fs::write(&file, format!("data_dir = {data:?}\n{ports}secrets.key_file = {key:?}\n"))?;
    fs::write(&key, "too short")?;
    let ran = telegraft(&["serve", "--config", &file.to_string_lossy()]).await?;
    ensure!(ran.code != 0 && ran.stderr.contains("line 1 is not a key") && !data.exists(), "{ran:?}");
    Ok(())
}

async fn call(address: &str, method: &str, json: &str) -> Result<Ran> {
    telegraft(&["--host", address, "--json", "call", method, json]).await
}

/// Creates a user and a chat, sends a message and reads it, through two hosts.
async fn chat_by_hand(first: &str, second: &str) -> Result<()> {
    let user = call(first, "chat.v1.Chat/CreateUser", r#"{"name": "alice"}"#).await?.json()?;
    let user = user["reply"]["userId"].as_str().with_context(|| format!("no user id in {user}"))?.to_owned();
    let chat = call(second, "chat.v1.Chat/CreateChat", &format!(r#"{{"creatorId": "{user}", "title": "t"}}"#))
        .await?
        .json()?;
    let chat = chat["reply"]["chatId"].as_str().with_context(|| format!("no chat id in {chat}"))?.to_owned();
    let message = format!(r#"{{"userId": "{user}", "chatId": "{chat}", "content": "typed by hand"}}"#);
    let sent = call(first, "SendMessage", &message).await?.json()?;
    let index = sent["index"].as_u64().with_context(|| format!("no index in {sent}"))?;
    let at_least = format!("at-least:{index}");
    let request = format!(r#"{{"userId": "{user}"}}"#);
    let read = telegraft(&[
        "--host",
        second,
        "--json",
        "query",
        "--consistency",
        &at_least,
        "chat.v1.Chat/GetMessages",
        &request,
    ])
    .await?;
    ensure!(read.json()?["reply"]["messages"][0]["content"] == "typed by hand", "{read:?}");
    for command in ["query", "call"] {
        let level = ["--consistency", "linearizable"];
        let read = [&["--host", second, "--json", command][..], &level, &["chat.v1.Chat/GetMessages", &request]];
        let read = telegraft(&read.concat()).await?;
        ensure!(read.json()?["reply"]["messages"][0]["content"] == "typed by hand", "{read:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_run_by_hand_from_upload_to_message() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let chat_file = cluster.folder()?.join("chat.wasm");
    let kv_file = cluster.folder()?.join("kv.wasm");
    fs::write(&chat_file, CHAT)?;
    fs::write(&kv_file, KV)?;
    let chat_file = chat_file.to_string_lossy().into_owned();
    let kv_file = kv_file.to_string_lossy().into_owned();
    let first = cluster.client(1)?.address().to_string();
    let second = cluster.client(2)?.address().to_string();

    let inspected = telegraft(&["--json", "module", "inspect", &chat_file]).await?;
    ensure!(inspected.json()?.to_string().contains("SendMessage"), "{inspected:?}");

    let uploaded = telegraft(&["--host", &second, "--json", "module", "upload", &chat_file]).await?.json()?;
    let digest = uploaded["digest"].as_str().context("no digest")?.to_owned();
    let activated = telegraft(&["--host", &first, "--json", "module", "activate", &digest]).await?.json()?;
    ensure!(activated["module"]["digest"] == digest.as_str(), "{activated}");
    cluster.wait_for_module(&digest).await?;
    let listed = telegraft(&["--host", &second, "--json", "module", "list"]).await?.json()?;
    ensure!(listed["modules"][0]["digest"] == digest.as_str(), "{listed}");
    ensure!(listed["modules"][0]["active"] == true, "{listed}");

    let status = telegraft(&["--host", &second, "--json", "status", "--digest"]).await?.json()?;
    ensure!(status["ok"] == true, "{status}");
    let hosts = status["hosts"].as_array().context("no hosts")?;
    ensure!(hosts.len() == 3, "all hosts must be found through one address: {status}");
    let leaders = hosts.iter().filter(|host| host["machines"][0]["role"] == "leader").count();
    ensure!(leaders == 1, "{status}");

    chat_by_hand(&first, &second).await?;

    // Without --json the output is a table with the hosts.
    let table = telegraft(&["--host", &first, "status"]).await?;
    ensure!(table.code == 0 && table.stdout.contains(&second) && table.stdout.contains("leader"), "{table:?}");

    // A refused call exits with 1 and the reason, a mistyped one with 2, and one to an unreachable host with 3.
    let refused = call(&first, "chat.v1.Chat/CreateUser", r#"{"name": "alice"}"#).await?;
    ensure!(refused.code == 1 && refused.stderr.contains("ALREADY_EXISTS"), "{refused:?}");
    let mistyped = call(&first, "chat.v1.Chat/CreateUser", r#"{"nam": "alice"}"#).await?;
    ensure!(mistyped.code == 2 && !mistyped.stderr.is_empty(), "{mistyped:?}");
    let unknown = telegraft(&["no-such-command"]).await?;
    ensure!(unknown.code == 2, "{unknown:?}");
    let text = cluster.folder()?.join("text.wasm");
    fs::write(&text, "no module")?;
    let bad = telegraft(&["--host", &first, "module", "upload", &text.to_string_lossy()]).await?;
    ensure!(bad.code != 0 && !bad.stderr.is_empty(), "{bad:?}");

    // A file can be activated directly.
    let swapped = telegraft(&["--host", &second, "--json", "module", "activate", &kv_file]).await?.json()?;
    cluster.wait_for_module(swapped["module"]["digest"].as_str().unwrap_or_default()).await?;
    let put = call(&first, "kv.v1.Kv/Put", r#"{"key": "a", "value": "aGVsbG8="}"#).await?.json()?;
    ensure!(put["reply"]["version"] == "1" || put["reply"]["version"] == 1, "{put}");

    let gone = cluster.client(3)?.address().to_string();
    cluster.kill(3)?;
    let unreachable = telegraft(&["--host", &gone, "--timeout", "2s", "module", "list"]).await?;
    ensure!(unreachable.code == 3, "{unreachable:?}");
    let partly = telegraft(&["--host", &first, "--json", "status"]).await?;
    ensure!(
        partly.code == 1 && partly.stdout.contains("\"ok\""),
        "a cluster with an unreachable host must not be ok: {partly:?}"
    );
    cluster.passed()
}

/// Runs `telegraft bench` for a second with this module, and returns its JSON lines. Checks that it leaves only its
/// report.
async fn bench(module: &[u8], arguments: &str) -> Result<Vec<Value>> {
    let folder = tempfile::tempdir()?;
    let [file, data, report] = ["m.wasm", "data", "r.html"].map(|name| folder.path().join(name).display().to_string());
    fs::write(&file, module)?;
    let mut all = vec!["bench", "--module", &file, "--data", &data, "--report", &report];
    all.extend("--seconds 1 --warmup 0 --timeout 30s".split(' ').chain(arguments.split(' ')));
    let ran = telegraft(&all).await?;
    ensure!(ran.code == 0, "{ran:?}");
    if !arguments.starts_with("restart") && !arguments.starts_with("catch-up") {
        ensure!(ran.stderr.contains("CALLS/S"), "{ran:?}");
        ensure!(fs::read_to_string(report)?.contains("\"histogram\":[["), "the report has no latencies");
    }
    ensure!(fs::read_dir(data).map_or(0, Iterator::count) == 0, "data is left behind");
    ran.stdout.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_counts_the_writes_that_a_given_cluster_has_applied() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let host = cluster.client(1)?.address().to_string();
    let mut written = 0;
    for (scenario, preload) in [("throttle --rate 50 --to leader", 0), ("stream --sessions", 300)] {
        let runs = bench(CHAT, &format!("{scenario} --clients 2 --preload {preload} --hosts {host}")).await?;
        written += preload + runs[0]["operations"].as_u64().context("no operations")?;
        ensure!(runs[0]["errors"] == 0 && (preload > 0 || written == 50), "{runs:?}");
        let counted =
            telegraft(&["--json", "--host", &host, "sql", "SELECT count(*) AS n FROM messages"]).await?.json()?;
        ensure!(counted["rows"][0]["n"] == written, "{counted} after {runs:?}");
    }
    let runs = bench(CHAT, &format!("ramp --users 4 --rate 20 --hosts {host}")).await?;
    ensure!(
        runs[0]["errors"] == 0 && runs[0]["reads"].is_object() && runs[0]["operations"].as_u64() <= Some(20),
        "{runs:?}"
    );

    let count_messages = async |machine: &str| {
        let arguments = ["--json", "sql", "SELECT count(*) AS n FROM messages", "--machine", machine];
        at(cluster.client(1)?, &arguments).await?.json()?["rows"][0]["n"].as_u64().context("no count")
    };
    let in_main = count_messages("main").await?;
    at(cluster.client(1)?, &["--json", "machine", "create", "load"]).await?.json()?;
    let runs = bench(CHAT, &format!("throttle --rate 20 --to leader --machine load --hosts {host}")).await?;
    ensure!(runs[0]["operations"] == 20 && count_messages("load").await? == 20, "{runs:?}");
    ensure!(count_messages("main").await? == in_main, "the load on another machine has written to main");

    for (command, reason) in [
        ("bench many --machine load", "leave --machine out"),
        ("bench --own-cluster --module m.wasm --machine load", "leave --machine out"),
        ("bench stress --rate 5", "only for ramp, throttle, snapshot, join, rollout and scale"),
        ("bench stress --report .", "is a folder"),
        ("bench etcd --module m.wasm --rows 64 --systems health", "none of these systems"),
    ] {
        let refused = telegraft(&command.split(' ').collect::<Vec<_>>()).await?;
        ensure!(refused.code == 2 && refused.stderr.contains(reason), "{refused:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_of_the_polls_measures_writes_and_reads() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let [file, data] = ["rust.wasm", "data"].map(|name| folder.path().join(name).display().to_string());
    fs::write(&file, POLL)?;
    let mut arguments = vec!["bench", "polls", &file, "--data", &data];
    arguments.extend("--rounds 1 --seconds 1 --warmup 0 --timeout 30s".split(' '));
    let ran = telegraft(&arguments).await?;
    ensure!(ran.code == 0, "{ran:?}");
    let results = &ran.json()?["results"];
    for row in ["64", "list"] {
        ensure!(results[row]["operations_per_second"]["rust"].as_f64() > Some(0.0), "no calls in {row}: {results}");
        ensure!(results[row]["errors"]["rust"] == 0, "failed calls in {row}: {results}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_of_the_bank_fails_on_a_wrong_reply_and_on_a_wrong_sum() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let [file, data] = ["m.wasm", "data"].map(|name| folder.path().join(name).display().to_string());
    for (right, wrong, code, said) in [
        ("accounts SET balance = balance +", "accounts SET balance = balance +", 0, "half reads: calls/s"),
        ("accounts SET balance = balance +", "accounts SET balance = balance *", 1, "gave a wrong reply"),
        ("tellers SET balance = balance +", "tellers SET balance = balance *", 1, "do not add up"),
    ] {
        let at = BANK.windows(right.len()).position(|bytes| bytes == right.as_bytes()).context("no such statement")?;
        fs::write(&file, [&BANK[..at], wrong.as_bytes(), &BANK[at + right.len()..]].concat())?;
        let mut all = vec!["bench", "postgres", "--module", &file, "--data", &data];
        all.extend("--systems telegraft --rows mixed --clients 16 --accounts 30000".split(' '));
        all.extend("--rounds 1 --seconds 1 --warmup 0 --timeout 30s".split(' '));
        let ran = telegraft(&all).await?;
        ensure!(ran.code == code && ran.stderr.contains(said), "{ran:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_drops_its_machines_from_a_given_cluster_and_no_others() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let client = cluster.client(1)?;
    let host = cluster.client(1)?.address().to_string();
    let count = async || {
        anyhow::Ok(at(client, &["--json", "machine", "list"]).await?.json()?["machines"].as_array().map(Vec::len))
    };
    let found = bench(CHAT, &format!("many --machines 2 --clients 2 --hosts {host}")).await?.remove(0);
    ensure!(found["shares_of_one_machine"]["2"].is_number() && count().await? == Some(1), "{found}");

    let mut command = tokio::process::Command::new(binary()?);
    let report = cluster.folder()?.join("r.html");
    command.args(["bench", "many", "--machines", "200", "--seconds", "600", "--hosts", &host, "--report"]).arg(report);
    let running = command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    until("the benchmark to create machines", Duration::from_secs(60), async || {
        ensure!(count().await? > Some(1), "there is only main");
        Ok(())
    })
    .await?;
    kill(Pid::from_raw(running.id().context("it has ended")?.try_into()?), Signal::SIGINT)?;
    let ended = running.wait_with_output().await?;
    ensure!(ended.status.code() == Some(1) && count().await? == Some(1), "Ctrl-C left machines: {ended:?}");

    at(client, &["--json", "machine", "create", "bench/1"]).await?.json()?;
    let refused = telegraft(&["bench", "--machines", "2", "--hosts", &host]).await?;
    ensure!(refused.code == 1 && refused.stderr.contains("has the machine bench/1"), "{refused:?}");
    ensure!(count().await? == Some(2), "a machine was created or dropped");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_measures_and_restarts_a_cluster_of_its_own() -> Result<()> {
    let runs = bench(KV, "reads --own-cluster --cluster-size 1 --clients 1 --preload 10 --restart").await?;
    ensure!(runs.iter().map(|run| &run["consistency"]).eq(["local", "at-least", "linearizable"]), "{runs:?}");
    for run in runs {
        ensure!(
            run["errors"] == 0 && run["cpu_us_per_operation"].is_number() && run["restart_ms"].is_number(),
            "{run}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_measures_snapshots_restarts_and_catching_up() -> Result<()> {
    let one = "--own-cluster --cluster-size 1 --clients 2 --rounds 1";
    let found = bench(KV, &format!("snapshot {one} --megabytes 1 --rate 50")).await?.remove(0);
    ensure!(found["p99_ratio"].is_number() && found["snapshot_bytes"].as_u64() > Some(1_000_000), "{found}");
    let found = bench(KV, &format!("restart {one} --machines 2 --preload 200")).await?.remove(0);
    ensure!(found["ready_ms"].is_number() && found["entries"].as_u64() > Some(200), "{found}");
    let found = bench(KV, "catch-up --own-cluster --clients 2 --preload 200").await?.remove(0);
    ensure!(found["applied_per_second"].is_number() && found["entries"].as_u64() > Some(200), "{found}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_starts_hosts_that_do_not_all_vote_and_delays_their_messages() -> Result<()> {
    let found = bench(KV, "--own-cluster --cluster-size 4 --clients 1 --round-trip 60").await?.remove(0);
    ensure!(found["p50_ms"].as_f64() >= Some(60.0), "{found}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_measures_idle_hosts_and_two_rates() -> Result<()> {
    let mut command = tokio::process::Command::new(binary()?);
    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("chat.wasm"), CHAT)?;
    let line = "bench scale --own-cluster --module chat.wasm --cluster-size 10 --machines 4 --rate 5,20 --seconds 1 --warmup 0";
    command.args(line.split(' ')).current_dir(&folder).stdout(Stdio::piped()).stderr(Stdio::piped());
    let found = telegraft_tests::command::until_end_within(command, line, Duration::from_secs(300)).await?.json()?;
    ensure!(
        found["hosts"] == 10 && found["idle_cpu_percent_mean"].is_number() && found["cpu_us_per_write"][1].is_number(),
        "{found}"
    );
    let memory = |key: &str| found[key][0].as_u64().unwrap_or_default();
    ensure!((1..memory("idle_memory_mb")).contains(&memory("idle_own_memory_mb")), "{found}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_upgrades_machines_under_writes() -> Result<()> {
    let found = bench(CHAT, "rollout --own-cluster --cluster-size 1 --machines 4 --rate 20").await?.remove(0);
    ensure!(found["upgraded"] == 4 && found["writes"].as_u64() > Some(0) && found["failed_writes"] == 0, "{found}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_benchmark_compares_calls_with_writes() -> Result<()> {
    let arguments = "calls --own-cluster --cluster-size 1 --clients 2 --rounds 1 --pending 150";
    let found = bench(telegraft_modules::TELLER, arguments).await?.remove(0);
    let figures = ["calls_ratio", "calls_without_handler_ratio", "request_delay_ratio", "pending_ratio"];
    ensure!(figures.iter().all(|key| found[key].is_number()) && found["errors"] == 0, "{found}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_say_what_they_have_done_and_what_they_have_not() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(KV).await?;
    let host = cluster.client(1)?;
    let folder = cluster.folder()?;
    let run = async |line: &str| at(host, &line.split(' ').collect::<Vec<_>>()).await;
    // The last one is a valid component, which only a host refuses.
    for (name, bytes) in [("text", &b"no module"[..]), ("cut", &KV[..KV.len() / 2]), ("empty", &KV[..8])] {
        fs::write(folder.join(name), bytes)?;
        let ran = run(&format!("machine create {name} --module {}", folder.join(name).display())).await?;
        let truth = if name == "empty" { "the machine empty was created" } else { "no machine was created" };
        ensure!(ran.code != 0 && ran.stderr.contains(truth) && !ran.stderr.contains("nothing was written"), "{ran:?}");
    }
    let list = run("machine list").await?.stdout;
    let rows: Vec<String> =
        list.lines().skip(1).map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    ensure!(
        rows.len() == 2 && rows[0] == "empty 1 of 3 1 none 0 B" && rows[1].starts_with("main all hosts 1 "),
        "{list}"
    );

    let audit = run("audit").await?;
    ensure!(audit.code == 0 && audit.stderr.contains("this host is open"), "{audit:?}");
    for (line, is_write) in [
        ("sql wrong", false),
        ("module list --machine none", false),
        ("query kv.v1.Kv/None --raw 00", false),
        ("request kv.v1.Kv/None --raw 00", true),
    ] {
        let ran = run(line).await?;
        ensure!(ran.code == 1 && ran.stderr.contains("nothing was written") == is_write, "{line}: {ran:?}");
    }
    let mut modules = ModulesClient::new(host.channel());
    ensure!(modules.list(ListModules::default()).await?.get_ref().rollback_digest.is_empty());
    cluster.install(CHAT).await?;
    let listed = modules.list(ListModules::default()).await?.into_inner();
    ensure!(listed.rollback_digest == listed.modules[0].digest, "{listed:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_port_of_a_host_is_named_as_what_it_is() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    let addresses = cluster.host(1)?.addresses();
    cluster.host_mut(1)?.start()?;
    until("the refusal by a host without a cluster", PATIENCE, async || {
        let ran = telegraft(&["--host", &addresses.peer.to_string(), "cluster", "init"]).await?;
        ensure!(ran.code == 1 && ran.stderr.contains("answered as a host's peer port"), "{ran:?}");
        Ok(())
    })
    .await?;
    cluster.start_all().await?;
    for (address, port, of_status) in [(addresses.peer, "peer", 1), (addresses.http, "HTTP", 3)] {
        for (line, code) in [("status", of_status), ("machine list", 1), ("machine create a", 1), ("watch", 1)] {
            let line = format!("--host {address} {line}");
            let ran = telegraft(&line.split(' ').collect::<Vec<_>>()).await?;
            let said = format!("{}{}", ran.stdout, ran.stderr);
            ensure!(ran.code == code && said.contains(&format!("answered as a host's {port} port")), "{line}: {ran:?}");
            ensure!(said.contains("--host takes a host's client address, by default port 7400"), "{line}: {ran:?}");
            ensure!(!said.contains("not known"), "{line}: {ran:?}");
        }
    }
    // The next address is tried after a wrong port, and after one that only accepts connections, as a frozen host does.
    let frozen = std::net::TcpListener::bind("127.0.0.1:0")?;
    let hosts = format!("{},{},{},{}", addresses.peer, addresses.http, frozen.local_addr()?, addresses.client);
    let ran = telegraft(&["--host", &hosts, "machine", "list"]).await?;
    ensure!(ran.code == 0, "{ran:?}");
    cluster.passed()
}
