//! Whole-cluster tests of subscriptions. Here: what a subscriber gets, and the command line. `resume` has hosts that
//! fail, `origins` restores and recoveries, `bounds` the window and slow subscribers, and `edge` permissions, hosts
//! without a replica, Connect and gRPC-Web. `live` has live reads, and the checks that modules ask for.

mod beacon;
mod bounds;
mod edge;
mod live;
mod origins;
mod resume;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use prost::Message as _;
use serde_json::{Value, json};
use telegraft_proto::{
    beacon::{Signal, beacon_client::BeaconClient, step::Action},
    v1::{ReadCall, WatchEvents, WriteCall, events_client::EventsClient},
};
use telegraft_tests::{client::HostClient, command::at, polling::PATIENCE};
use tonic::{Code, Request};

use self::beacon::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscriber_gets_the_committed_events_of_its_topics_after_any_position() -> Result<()> {
    let cluster = start(one_host("")).await?;
    let host = cluster.client(1)?;
    let before = write(&cluster, [emit("a", "before")]).await?;
    let chosen = |after: &str| WatchEvents { prefixes: vec!["b/".into(), "a".into()], ..topics(&["a", "c"], after) };
    let mut live = watch(host, chosen("")).await?;
    let first = next(&mut live).await?;
    ensure!(first.topic.is_empty() && first.position.parse::<u64>()? >= before, "{first:?}");
    let reads = metric(&cluster, 1, "telegraft_event_reads_total").await?;

    let index = write(&cluster, [emit("a", "1"), emit("b", "no"), emit("b/x", "2"), emit("c", "3")]).await?;
    refused(
        write(&cluster, [emit("a", "undone"), Action::Fail("no".into())]).await,
        Code::FailedPrecondition,
        "REJECTED",
    )?;
    let last = write(&cluster, [emit("c/", "no"), emit("ab", "4")]).await?;
    let all = events(&mut live, 4).await?;
    let found: Vec<String> =
        all.iter().map(|one| format!("{} {} {:?}", one.position, one.topic, one.payload)).collect();
    let expected = [(index, "0 a", 1), (index, "2 b/x", 2), (index, "3 c", 3), (last, "1 ab", 4)];
    ensure!(found == expected.map(|(index, rest, text)| format!("{index}.{rest} b\"{text}\"")), "{found:?}");
    ensure!(all[0].time_us > 1_600_000_000_000_000 && all[0].time_us == all[2].time_us, "{all:?}");
    ensure!(metric(&cluster, 1, "telegraft_event_reads_total").await? == reads, "new events came from the database");

    for (had, position) in [&first].into_iter().chain(&all[..3]).map(|event| &event.position).enumerate() {
        ensure!(events(&mut watch(host, chosen(position)).await?, 4 - had).await? == all[had..], "after {position}");
    }
    ensure!(texts(&mut watch(host, topics(&[], 0)).await?, 3).await? == ["before", "1", "no"]);
    let many = WatchEvents { prefixes: vec!["a".into(); 65], ..topics(&[], "") };
    for wrong in [topics(&[], "soon"), many, WatchEvents { topics: vec!["a".into()], ..of_method("a", "") }] {
        refused(watch(host, wrong).await, Code::InvalidArgument, "BAD_CALL")?;
    }
    refused(watch(host, topics(&[], last + 1_000)).await, Code::OutOfRange, "POSITION_AHEAD")?;

    let mut brief = Request::new(topics(&["quiet"], last));
    brief.set_timeout(Duration::from_secs(3));
    let (_, end) = rest(EventsClient::new(host.channel()).watch(brief).await?.into_inner()).await?;
    ensure!(because(&end, Code::DeadlineExceeded, "DEADLINE")?["position"].parse::<u64>()? >= last);
    drop(live);
    until_metric(&cluster, 1, "telegraft_subscribers", 0).await?;
    until_metric(&cluster, 1, "telegraft_subscriber_bytes", 0).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_method_s_stream_follows_its_selection_and_resumes_with_the_one_that_it_had() -> Result<()> {
    let mut cluster = start(one_host("")).await?;
    let host = &cluster.client(1)?.clone();
    let (begins, mut live) = listen(host, "", listening("me", "")).await?;
    let follow = |other| Action::Follow(link("me", other));
    let unfollow = |other| Action::Unfollow(link("me", other));
    for actions in [
        vec![send("x", "no"), send("me", "1")],
        vec![send("x", "no"), follow("x"), send("x", "2")],
        vec![send("x", "3"), send("y", "no")],
        vec![follow("y")],
        vec![send("y", "4"), unfollow("x"), send("x", "no")],
        vec![send("x", "no"), send("y", "5")],
    ] {
        write(&cluster, actions).await?;
    }
    let mut all: Vec<Signal> = Vec::new();
    for text in ["1", "2", "3", "4", "5"] {
        all.push(next(&mut live).await?);
        ensure!(all.last().is_some_and(|signal| signal.text == text), "{all:?}");
    }
    for (had, position) in [&begins].into_iter().chain(all[..4].iter().map(|signal| &signal.position)).enumerate() {
        let (begins, mut own) = listen(host, "", listening("me", position)).await?;
        let generic = events(&mut watch(host, of_method("me", position)).await?, 5 - had).await?;
        for (signal, event) in all[had..].iter().zip(generic) {
            ensure!(begins == *position && next(&mut own).await? == *signal, "after {position}");
            ensure!(
                Signal { position: event.position, ..Signal::decode(event.payload)? } == *signal,
                "after {position}"
            );
        }
    }

    let forbidden = BeaconClient::new(host.channel()).listen(listening("forbidden", "")).await;
    refused(forbidden, Code::PermissionDenied, "REJECTED")?;
    refused(
        watch(host, WatchEvents { method: RUN.into(), ..topics(&[], "") }).await,
        Code::InvalidArgument,
        "BAD_CALL",
    )?;
    let read = host.query(ReadCall { method: LISTEN.into(), ..ReadCall::default() }, PATIENCE).await;
    ensure!(read.as_ref().is_err_and(|status| status.message().contains("is a subscription")), "{read:?}");
    let written = host.request(WriteCall { method: LISTEN.into(), ..WriteCall::default() }, PATIENCE).await;
    ensure!(written.as_ref().is_err_and(|status| status.message().contains("is a subscription")), "{written:?}");

    let mut plain = watch(host, topics(&["t"], "")).await?;
    cluster.install(telegraft_modules::KV).await?;
    let (more, end) = rest(live).await?;
    ensure!(more.is_empty() && because(&end, Code::Unavailable, "RESUME").is_ok(), "{more:?} {end:?}");
    cluster.install(telegraft_modules::BEACON).await?;
    write(&cluster, [emit("t", "still here")]).await?;
    ensure!(texts(&mut plain, 1).await? == ["still here"]);
    cluster.passed()
}

/// Runs `telegraft watch --json`. Returns its lines without their times and origins.
async fn watched(host: &HostClient, line: &str) -> Result<Vec<Value>> {
    let ran = at(host, &["watch", "--json"].into_iter().chain(line.split(' ')).collect::<Vec<_>>()).await?;
    ensure!(ran.code == 0, "{ran:?}");
    let parsed = |line| {
        let mut event: Value = serde_json::from_str(line)?;
        for name in ["time", "origin"] {
            event.as_object_mut().and_then(|fields| fields.remove(name)).context(name)?;
        }
        Ok(event)
    };
    ran.stdout.lines().map(parsed).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_line_sets_the_row_feed_and_decodes_events() -> Result<()> {
    let cluster = start(one_host("")).await?;
    let host = cluster.client(1)?;
    let sql = |sql: &str| Action::Sql(sql.to_owned());
    write(&cluster, [sql("INSERT INTO links VALUES ('not', 'watched')")]).await?;
    let set = at(host, &["machine", "events", "--add-table", "links", "--age", "2h", "--json"]).await?.json()?;
    ensure!(set["tables"] == json!(["links"]) && set["events_age_us"] == 7_200_000_000_u64, "{set}");
    let index = write(&cluster, [sql("INSERT INTO links VALUES ('a', 'b')")]).await?;
    write(&cluster, [sql("UPDATE links SET other = 'c' WHERE key = 'a'")]).await?;
    write(&cluster, [sql("DELETE FROM links WHERE key = 'a'")]).await?;
    let changes = watched(host, "changes/links --after 0 --count 3").await?;
    let row = |other| json!({"key": "a", "other": other});
    let expected = [
        json!({"kind": "insert", "new": row("b")}),
        json!({"kind": "update", "old": row("b"), "new": row("c")}),
        json!({"kind": "delete", "old": row("c")}),
    ];
    ensure!(changes.iter().map(|event| &event["change"]).eq(&expected), "{changes:?}");
    ensure!(changes[0]["position"] == format!("{index}.0"));

    let index = write(&cluster, [emit("t/1", "a\x1b[2J"), emit("t/2", [0xff]), send("k", "hello")]).await?;
    let signal = json!({
        "position": format!("{index}.2"), "topic": format!("{LISTEN}/k"), "message": {"key": "k", "text": "hello"},
    });
    ensure!(watched(host, r#"--method Listen --request {"key":"k"} --after 0 --count 1"#).await? == [signal]);
    let ran = at(host, &["watch", "--prefix", "t/", "--after", "0", "--count", "2"]).await?;
    ensure!(ran.stdout.contains(r#"Z  t/1  "a\u{1b}[2J""#) && ran.stdout.ends_with("Z  t/2  x'ff'\n"), "{ran:?}");

    let shown = at(host, &["machine", "events", "--remove-table", "LINKS"]).await?;
    ensure!(shown.stdout.contains("64MiB, for 2h") && shown.stdout.contains("no tables"), "{shown:?}");
    for (line, words) in [
        ("machine events --bytes 10", "must be 4KiB to 16GiB"),
        ("machine events --add-table link", "no table \"link\""),
        ("machine limits --set events_bytes=1GiB", "telegraft machine events --bytes 1GiB"),
        ("call Listen", "telegraft watch --method"),
        ("watch --after 99999", "POSITION_AHEAD"),
    ] {
        let ran = at(host, &line.split(' ').collect::<Vec<_>>()).await?;
        ensure!(ran.code != 0 && ran.stderr.contains(words), "{line}: {ran:?}");
    }
    cluster.passed()
}
