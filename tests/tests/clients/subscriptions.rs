//! What the subscriptions of every client library must do, on a machine with the module `beacon`.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use telegraft_client::{Client, Options};
use telegraft_proto::v1::{ConfigureEvents, WatchEvents, events_client::EventsClient};
use telegraft_tests::{
    cluster::Cluster,
    command::at,
    polling::{PATIENCE, until},
};
use tonic::Code;

use crate::{
    beacon::{self, BeaconClient, Emit, Script, Step, step::Action},
    checks::addresses,
    driver::Driver,
};

pub const MACHINE: &str = "beacon";

/// A script that sends each text to a key of `Listen`, and emits it with the key as its topic.
pub fn script(key: &str, texts: &[&str]) -> Script {
    let actions = texts.iter().flat_map(|text| {
        let send = beacon::Send { key: key.to_owned(), text: (*text).to_owned() };
        [Action::Send(send), Action::Emit(Emit { topic: key.to_owned(), payload: text.as_bytes().to_vec() })]
    });
    Script { steps: actions.map(|action| Step { action: Some(action), repeats: 0 }).collect() }
}

/// A library's client, and another one that writes.
struct Both<'a> {
    driver: &'a Driver,
    client: Value,
    writer: BeaconClient,
}

impl Both<'_> {
    async fn subscribe(&self, name: &str, kind: &str, key: &str, after: &str) -> Result<Value> {
        let call = json!({ "client": self.client, "subscription": name, "kind": kind, "key": key, "after": after });
        self.driver.call(call).await
    }

    async fn next(&self, name: &str) -> Result<Value> {
        self.driver.call(json!({ "client": self.client, "subscription": name })).await
    }

    /// Checks the next events of a subscription, and returns their positions.
    async fn expect(&self, name: &str, texts: &[&str]) -> Result<Vec<String>> {
        let mut positions = Vec::new();
        for text in texts {
            let answer = self.next(name).await?;
            ensure!(answer["event"] == *text, "{name} should get {text}: {answer}");
            positions.push(answer["position"].as_str().unwrap_or_default().to_owned());
        }
        Ok(positions)
    }

    async fn write(&self, key: &str, texts: &[&str]) -> Result<u64> {
        Ok(self.writer.run(script(key, texts)).await?.index)
    }
}

/// Runs all checks.
pub async fn all(driver: &Driver, cluster: &mut Cluster) -> Result<()> {
    let file = cluster.folder()?.join("beacon.wasm");
    fs::write(&file, telegraft_modules::BEACON)?;
    let create = ["machine", "create", MACHINE, "--json", "--module", &file.to_string_lossy()];
    at(cluster.client(1)?, &create).await?.json()?;
    for host in cluster.clients() {
        let beacon = BeaconClient(Client::new([host.address().to_string()], Options::default())?.machine(MACHINE));
        until("the module on every host", PATIENCE, async || Ok(beacon.r#try(Script::default()).await?)).await?;
    }
    let writer = BeaconClient(Client::new(addresses(cluster), Options::default())?.machine(MACHINE));
    let client = json!({ "hosts": addresses(cluster), "stream": false, "machine": MACHINE, "attempt_ms": 30_000 });
    let both = Both { driver, client, writer };
    subscriptions_resume_at_another_host(&both, cluster).await?;
    the_state_is_read_again_when_the_position_is_too_old(&both, cluster).await?;
    the_state_is_read_again_after_a_restore(&both, cluster).await
}

async fn subscriptions_resume_at_another_host(both: &Both<'_>, cluster: &mut Cluster) -> Result<()> {
    let refused = both.subscribe("refused", "method", "forbidden", "").await?;
    ensure!(refused["code"] == Code::PermissionDenied as i32 && refused["reason"] == "REJECTED", "{refused}");
    both.write("a", &["before"]).await?;
    // The client has not written, so all of these are at its first host. The last one gets no event there.
    for (name, kind, key) in [("topics", "topics", "a"), ("method", "method", "a"), ("quiet", "method", "b")] {
        let begun = both.subscribe(name, kind, key, "").await?;
        ensure!(begun["position"].is_string(), "{begun}");
    }
    let index = both.write("a", &["1", "2"]).await?;
    ensure!(both.expect("topics", &["1"]).await? == [format!("{index}.1")]);
    ensure!(both.expect("method", &["1"]).await? == [format!("{index}.0")]);

    cluster.kill(1)?;
    both.write("a", &["3", "4"]).await?;
    both.write("b", &["other"]).await?;
    both.write("a", &["5"]).await?;
    both.subscribe("later", "method", "a", &format!("{index}.0")).await?;
    for name in ["topics", "method", "later"] {
        both.expect(name, &["2", "3", "4", "5"]).await?;
    }
    both.expect("quiet", &["other"]).await?;
    let index = both.write("a", &["6"]).await?;
    let answer = both.next("topics").await?;
    ensure!(answer["event"] == "6" && answer["index"].as_u64() >= Some(index), "reads see what events say: {answer}");
    cluster.start_host(1).await
}

async fn the_state_is_read_again_when_the_position_is_too_old(both: &Both<'_>, cluster: &Cluster) -> Result<()> {
    let window = ConfigureEvents { machine: MACHINE.to_owned(), events_bytes: 4 << 10, ..ConfigureEvents::default() };
    let mut events = EventsClient::new(cluster.client(2)?.channel());
    until("a small window", PATIENCE, async || Ok(events.configure(window.clone()).await?)).await?;
    both.subscribe("state", "state", "c", "").await?;
    let first = both.next("state").await?;
    ensure!(first["state"].is_u64(), "{first}");

    // A library continues after the state only when it is asked for the next update.
    let flooded = both.write("flood", &[&"x".repeat(8 << 10)]).await?;
    for host in cluster.clients() {
        let beacon = BeaconClient(Client::new([host.address().to_string()], Options::default())?.machine(MACHINE));
        beacon.0.observe(flooded);
        beacon.r#try(Script::default()).await?;
    }
    let second = both.next("state").await?;
    ensure!(second["state"].as_u64() >= Some(flooded), "{first}, then {second}");
    both.write("c", &["after"]).await?;
    let positions = both.expect("state", &["while reading", "after"]).await?;

    // A process that restarts with a stored position reads the state only if it cannot continue there.
    both.subscribe("stored", "state", "c", &positions[0]).await?;
    both.expect("stored", &["after"]).await?;
    for (name, stored) in [("too old", "1"), ("ahead", "1000000000")] {
        both.subscribe(name, "state", name, stored).await?;
        let update = both.next(name).await?;
        ensure!(update["state"].as_u64() >= Some(flooded), "{name}: {update}");
        both.expect(name, &["while reading"]).await?;
    }

    let refused = both.subscribe("old", "topics", "a", "1").await?;
    ensure!(refused["code"] == Code::OutOfRange as i32 && refused["reason"] == "POSITION_TOO_OLD", "{refused}");
    Ok(())
}

async fn the_state_is_read_again_after_a_restore(both: &Both<'_>, cluster: &Cluster) -> Result<()> {
    let host = cluster.client(2)?;
    let file = cluster.folder()?.join("beacon.tar").display().to_string();
    at(host, &["backup", &file, "--machine", MACHINE, "--json"]).await?.json()?;
    both.subscribe("restored", "state", "d", "").await?;
    // The library's client sees indexes that the restored machine does not have.
    for _ in 0..30 {
        both.write("other", &["undone"]).await?;
    }
    let begun = both.subscribe("undone", "method", "other", "").await?;
    ensure!(both.next("restored").await?["state"].is_u64());
    both.expect("restored", &["while reading"]).await?;
    at(host, &["restore", &file, "--into", MACHINE, "--replace", "--yes", "--json"]).await?.json()?;
    let stored = begun["position"].as_str().unwrap_or_default();
    for host in cluster.clients() {
        let asked = WatchEvents { machine: MACHINE.to_owned(), after: stored.to_owned(), ..WatchEvents::default() };
        until("the restored machine on every host", PATIENCE, async || {
            let answer = EventsClient::new(host.channel()).watch(asked.clone()).await;
            ensure!(answer.is_err_and(|status| status.code() == Code::OutOfRange));
            Ok(())
        })
        .await?;
    }

    let update = both.next("restored").await?;
    ensure!(update["state"].is_u64(), "{update}");
    both.expect("restored", &["while reading"]).await?;
    for refused in [both.next("undone").await?, both.subscribe("stale", "topics", "d", stored).await?] {
        ensure!(refused["reason"] == "OTHER_ORIGIN", "{refused}");
    }
    Ok(())
}
