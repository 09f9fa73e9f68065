//! The host's log, and the commands `logs`, `top` and `debug bundle`.

use std::{fs, process::Stdio, time::Duration};

use telegraft_proto::v1::{ReadCall, WriteCall};
use telegraft_tests::{host, process};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, Command},
    time::timeout,
};

use super::*;

/// The method of the hostile modules.
const ATTACK: &str = "hostile.v1.Hostile/Attack";

fn hostile(name: &str) -> Result<&'static [u8]> {
    Ok(telegraft_fixtures::HOSTILE.iter().find(|(known, _)| *known == name).context("no such module")?.1)
}

/// Has a hostile module run its attack as a command. Returns the entry's index.
async fn attack(cluster: &Cluster) -> Result<u64> {
    let call = WriteCall { method: ATTACK.to_owned(), ..WriteCall::default() };
    Ok(cluster.client(2)?.write(call, PATIENCE).await?.index)
}

fn spawn(mut command: Command) -> Result<Child> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
    process::prepare(command.as_std_mut());
    Ok(command.spawn()?)
}

fn json_lines(text: &str) -> Vec<Value> {
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_has_request_ids_slow_calls_and_slow_commands() -> Result<()> {
    let tables =
        "[telemetry]\nlog_format = \"json\"\nlog_level = \"info,telegraft::calls=debug\"\nslow_time = \"1us\"\n";
    let cluster = start(tables, telegraft_modules::KV).await?;
    let owner = create_machine(&cluster, "solo", 1).await?[0];
    let other = owner % 3 + 1;
    let find = |id, message: &str, key: &str, value: &str| {
        let lines = json_lines(&cluster.host(id)?.output()?);
        let line = lines.into_iter().find(|line| line["message"] == message && line[key] == value);
        line.with_context(|| format!("host {id} has no {message} with the {key} {value}"))
    };
    until("the lines of a forwarded call", PATIENCE, async || {
        let reply =
            put_with(cluster.client(other)?, &[("x-request-id", "order-7"), ("telegraft-machine", "solo")]).await?;
        ensure!(reply.get("x-request-id").is_some_and(|id| id == "order-7"), "{reply:?}");
        for id in [other, owner] {
            ensure!(find(id, "call", "request_id", "order-7")?["milliseconds"].is_number());
        }
        let call = find(owner, "slow call", "request_id", "order-7")?;
        let command = find(owner, "slow command", "method", "kv.v1.Kv/Put")?;
        ensure!(call["machine"] == "solo" && call["kind"] == "write" && call["method"] == "kv.v1.Kv/Put", "{call}");
        ensure!(command["machine"] == "solo" && command["fuel"].as_u64() > Some(0), "{command}");
        Ok(())
    })
    .await?;

    // A call that fails tells its client the id that the host has drawn.
    let refused = cluster.client(1)?.request(WriteCall::default(), PATIENCE).await.err().context("an empty call")?;
    let id = refused.metadata().get("x-request-id").context("no id")?.to_str()?;
    let line = until("its line", PATIENCE, async || find(1, "call", "request_id", id)).await?;
    ensure!(line["code"] == "InvalidArgument", "{line}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_shows_each_line_of_a_guest_once_and_follows_while_a_host_dies() -> Result<()> {
    let mut cluster = start("[telemetry]\nslow_time = \"0s\"\n", hostile("log_flood")?).await?;
    let first = attack(&cluster).await?;
    cluster.wait_until_applied().await?;
    let host = cluster.client(1)?.clone();
    let lines = json_lines(&at(&host, &["--json", "logs", "-n", "1000"]).await?.stdout);
    let texts: Vec<&str> = lines.iter().filter_map(|line| line["text"].as_str()).collect();
    ensure!(texts == (0..100).map(|number| format!("flood {number}")).collect::<Vec<_>>(), "{texts:?}");
    ensure!(
        lines[0]["index"] == first && lines[0]["level"] == "error" && lines[0]["source"] == "command",
        "{}",
        lines[0]
    );
    ensure!(at(&host, &["logs", "-n", "1000", "--every-replica"]).await?.stdout.lines().count() == 300);
    let unknown = at(&host, &["logs", "--machine", "nowhere"]).await?;
    ensure!(unknown.code == 1 && unknown.stderr.contains("nowhere"), "{unknown:?}");

    let mut command = Command::new(host::binary()?);
    command.args(["--host", &host.address().to_string(), "--json", "logs", "--machine", "main", "--follow", "-n", "1"]);
    let mut child = spawn(command)?;
    let mut followed = BufReader::new(child.stdout.take().context("no output")?).lines();
    let mut expect = async |numbers: std::ops::Range<u32>, key: &str, value: Value| {
        for number in numbers {
            let line: Value =
                serde_json::from_str(&timeout(PATIENCE, followed.next_line()).await??.context("it ended")?)?;
            ensure!(line["text"] == format!("flood {number}") && line[key] == value, "{number}, {key} {value}: {line}");
        }
        Ok(())
    };
    expect(99..100, "index", first.into()).await?;
    cluster.kill(1)?;
    expect(0..100, "index", attack(&cluster).await?.into()).await?;
    cluster.client(3)?.query(ReadCall { method: ATTACK.to_owned(), ..ReadCall::default() }, PATIENCE).await?;
    expect(0..1, "host_id", 3.into()).await?;
    expect(1..100, "source", "read".into()).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_shows_hosts_and_machines_and_sorts_by_keys() -> Result<()> {
    let mut cluster = start("", telegraft_modules::KV).await?;
    create_machine(&cluster, "aardvark", 3).await?;
    put(&cluster, "large", 50_000).await?;
    cluster.kill(3)?;
    let host = cluster.client(1)?.clone();
    let writing = async {
        loop {
            let _ = put(&cluster, "small", 1).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let seeing = until("the writes to show", PATIENCE, async || {
        let top = at(&host, &["--json", "top", "--interval", "500ms"]).await?.json()?;
        let hosts = &top["hosts"];
        let busiest = &top["machines"][0];
        ensure!(hosts[0]["writes_per_second"].as_f64() > Some(0.0) && hosts[2]["reachable"] == false, "{top}");
        ensure!(busiest["name"] == "main" && busiest["entries_per_second"].as_f64() > Some(0.0), "{top}");
        ensure!(busiest["database_bytes"].as_u64() > Some(50_000) && top["machines"][1]["name"] == "aardvark", "{top}");
        Ok(())
    });
    tokio::select! { seen = seeing => seen?, () = writing => {} }

    // `script` (util-linux) gives the command a terminal.
    let top = format!("'{}' --host {} top --sort data --interval 1h", host::binary()?.display(), host.address());
    let mut command = Command::new("script");
    command.args(["-qec", &format!("stty rows 20 cols 160; exec {top}"), "/dev/null"]).env("SHELL", "/bin/sh");
    let mut child = spawn(command)?;
    let mut keys = child.stdin.take().context("no input")?;
    let mut screen = child.stdout.take().context("no output")?;
    for (order, upper, lower, key) in [("data", "main", "aardvark", b"n"), ("name", "aardvark", "main", b"q")] {
        let mut frame = Vec::new();
        while !frame.ends_with(b"q quit") {
            frame.push(
                timeout(PATIENCE, screen.read_u8())
                    .await?
                    .with_context(|| String::from_utf8_lossy(&frame).into_owned())?,
            );
        }
        let frame = String::from_utf8(frame)?;
        ensure!(frame.contains(&format!("sorted by {order}")) && frame.contains("cannot reach"), "{frame}");
        ensure!(frame.find(upper).is_some() && frame.find(upper) < frame.find(lower), "{frame}");
        keys.write_all(key).await?;
    }
    let mut rest = String::new();
    timeout(PATIENCE, screen.read_to_string(&mut rest)).await??;
    ensure!(child.wait().await?.success() && rest.contains("\u{1b}[?1049l"), "the screen was not given back: {rest:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bundle_has_all_hosts_that_answer_and_nothing_of_the_machines_data() -> Result<()> {
    let mut cluster = start("[telemetry]\nlog_level = \"info,telegraft=debug\"\n", telegraft_modules::KV).await?;
    let host = cluster.client(1)?.clone();
    until("a write", PATIENCE, async || put_with(&host, &[("x-private", "private-header")]).await).await?;
    cluster.install(hostile("log_flood")?).await?;
    attack(&cluster).await?;
    cluster.wait_until_applied().await?;
    // The host's own log has the guest's lines.
    cluster.host(1)?.until_logged("flood 7").await?;
    cluster.kill(3)?;

    let folder = cluster.folder()?;
    let file = cluster.folder()?.join("bundle.tar.gz").display().to_string();
    let written = at(&host, &["--json", "debug", "bundle", &file]).await?.json()?;
    ensure!(written["hosts"] == serde_json::json!([1, 2]) && written["missing"][0]["host_id"] == 3, "{written}");
    ensure!(at(&host, &["debug", "bundle", &file]).await?.code == 1, "it replaces no file");
    ensure!(Command::new("tar").args(["-xzf", &file]).current_dir(&folder).status().await?.success());
    for (name, part) in [
        ("metrics.txt", "telegraft_build_info"),
        ("settings.toml", "election_min"),
        ("host.log", "this host is up"),
        ("ready.txt", "sync"),
        ("system.txt", "VmRSS"),
        ("status.json", "log_flood"),
        ("hosts.json", "peerAddress"),
        ("activity.json", "residentBytes"),
    ] {
        for id in [1, 2] {
            let text = fs::read_to_string(folder.join(format!("telegraft-debug/host-{id}/{name}")))?;
            ensure!(text.contains(part) && !text.contains("flood 7") && !text.contains("private-"), "{name}:\n{text}");
        }
    }
    cluster.passed()
}
