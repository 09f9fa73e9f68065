//! What every client library must do with a function for fresh tokens. The function of these checks fails if it is
//! called once too often.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use telegraft_client::{Client, Options};
use telegraft_tests::{cluster::Cluster, command::at};
use tonic::Code;

use crate::{
    beacon::BeaconClient,
    driver::Driver,
    proxy::{Proxy, TOKEN},
    subscriptions::{MACHINE, script},
};

/// Runs all checks on a cluster with the key-value module, and with the machine of the checks of subscriptions.
pub async fn all(driver: &Driver, cluster: &Cluster) -> Result<()> {
    for stream in [false, true] {
        a_write_goes_on_only_with_a_token_of_its_principal(driver, cluster, stream).await?;
    }
    calls_and_subscriptions_outlast_a_secret(driver, cluster).await
}

async fn a_write_goes_on_only_with_a_token_of_its_principal(
    driver: &Driver,
    cluster: &Cluster,
    stream: bool,
) -> Result<()> {
    let proxy = Proxy::start(cluster.client(1)?.clone()).await?;
    // The events, the tokens, those of the attempts, and the error's `applied`.
    for (number, (events, tokens, sent, applied)) in [
        ("expired", "1/ada 2/bob", "1/ada 2/bob", None),
        ("lost expired", "1/ada 2/ada", "1/ada 1/ada 2/ada", None),
        ("lost expired", "1/ada 2/bob", "1/ada 1/ada", Some("unknown")),
        ("lost expired", "1/ada", "1/ada 1/ada", Some("unknown")),
        ("expired expired", "1/ada 2/ada 3/ada", "1/ada 2/ada", Some("no")),
        ("expired", "1/ada", "1/ada", Some("no")),
    ]
    .into_iter()
    .enumerate()
    {
        let list = |tokens: &str| tokens.split(' ').map(|token| format!("{TOKEN}{token}")).collect::<Vec<_>>();
        let client = json!({
            "hosts": [proxy.address], "stream": stream, "tokens": list(tokens), "grpc": true, "attempt_ms": 30_000, "name": number,
        });
        let answer = driver.put(&client, &format!("{events}:{number} {stream}")).await?;
        let seen = proxy.take_seen().await;
        let all = format!("{events} with {tokens}: {answer} after {seen:#?}");
        match applied {
            None => ensure!(answer["version"] == 1, "{all}"),
            Some(applied) => {
                ensure!(answer["code"] == Code::Unauthenticated as i32 && answer["applied"] == applied, "{all}")
            }
        }
        ensure!(seen.iter().map(|one| &one.token).eq(&list(sent)), "{all}");
        ensure!(!events.starts_with("lost") || seen.iter().all(|one| one.call == seen[0].call), "{all}");
    }
    Ok(())
}

async fn calls_and_subscriptions_outlast_a_secret(driver: &Driver, cluster: &Cluster) -> Result<()> {
    let host = cluster.client(2)?;
    let token = async |line: &str| {
        let arguments: Vec<&str> = ["token", "--json"].into_iter().chain(line.split(' ')).collect();
        anyhow::Ok(at(host, &arguments).await?.json()?["token"].clone())
    };
    let tokens = [token("create app --role write").await?, token("rotate app").await?];
    let hosts = [host.address().to_string()];
    let writer = BeaconClient(Client::new(&hosts, Options::default())?.machine(MACHINE));
    let [plain, streamed, listener] = [(false, "main"), (true, "main"), (false, MACHINE)].map(|(stream, machine)| {
        json!({ "hosts": hosts, "stream": stream, "machine": machine, "tokens": tokens, "attempt_ms": 30_000 })
    });
    let next = async || driver.call(json!({ "client": listener, "subscription": "fresh" })).await;
    let write_twice = async |client: &Value, version: u64| {
        let keys = [1, 2].map(|number| format!("fresh {number} {}", client["stream"]));
        let (one, other) = tokio::try_join!(driver.put(client, &keys[0]), driver.put(client, &keys[1]))?;
        ensure!(one["version"] == version && other["version"] == version, "{one}, {other}");
        Ok(())
    };

    driver
        .call(json!({ "client": listener, "subscription": "fresh", "kind": "topics", "key": "t", "after": "" }))
        .await?;
    writer.run(script("t", &["1", "2"])).await?;
    ensure!(next().await?["event"] == "1");
    tokio::try_join!(write_twice(&plain, 1), write_twice(&streamed, 1))?;
    // The first secret ends.
    token("rotate app --keep newer").await?;
    writer.run(script("t", &["3"])).await?;
    tokio::try_join!(write_twice(&plain, 2), write_twice(&streamed, 2))?;
    writer.run(script("t", &["4"])).await?;
    for text in ["2", "3", "4"] {
        let answer = next().await?;
        ensure!(answer["event"] == text, "{text}: {answer}");
    }
    token("revoke app").await?;
    for answer in [next().await?, driver.get(&plain, "a").await?] {
        let is_of_function = answer["text"].to_string().contains("the function for tokens has failed");
        ensure!(answer["code"] == Code::Unauthenticated as i32 && is_of_function, "{answer}");
    }
    Ok(())
}
