//! Subscriptions at the host that the client is connected to: permissions, machines on other hosts, Connect and
//! gRPC-Web.

use std::{fs, net::SocketAddr};

use anyhow::{Context, Result, ensure};
use prost::Message as _;
use serde_json::{Value, json};
use telegraft_proto::{
    MACHINE_METADATA,
    beacon::{Signal, beacon_client::BeaconClient},
    v1::{Event, WatchEvents, events_client::EventsClient},
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
};
use tonic::{Code, Status, Streaming};

use super::{
    beacon::*,
    bounds::{SLOW, burst, narrow, resumes_after_slow},
};
use crate::{
    access::closed::{ADMIN, Closed, with_token},
    web::wire::{Call, VERSIONS, checked, framed, frames},
};

/// The one host that has the machine `far`, from the output of `machine list`.
fn owner(list: &Value) -> Result<u64> {
    list["machines"][0]["voters"][0].as_u64().with_context(|| format!("no voter: {list}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscription_needs_a_permission_and_ends_with_its_token() -> Result<()> {
    let closed = Closed::start(3, "", &[]).await?;
    fs::write(closed.file("beacon.wasm"), telegraft_modules::BEACON)?;
    closed.json(1, ADMIN, "machine create far --replicas 1 --module FOLDER/beacon.wasm").await?;
    closed.json(1, ADMIN, "role set analyst --permissions sql").await?;
    let reader = closed.token("reader --role read@far").await?;
    let analyst = closed.token("a --role analyst@far").await?;
    let watch = async |id: u64, token: &str, asked: WatchEvents| -> Result<Result<Streaming<Event>, Status>> {
        let request = with_token(token, WatchEvents { machine: "far".into(), ..asked })?;
        Ok(EventsClient::new(closed.cluster.client(id)?.channel()).watch(request).await.map(|reply| reply.into_inner()))
    };
    let mut of_reader = Vec::new();
    let mut own = Vec::new();
    let mut of_analyst = Vec::new();
    for id in 1..=3 {
        of_analyst.push(until("the token", PATIENCE, async || Ok(watch(id, &analyst, topics(&[], "")).await??)).await?);
        of_reader.push(watch(id, &reader, of_method("k", "")).await??);
        let mut request = with_token(&reader, listening("k", ""))?;
        request.metadata_mut().insert(MACHINE_METADATA, "far".parse()?);
        own.push(BeaconClient::new(closed.cluster.client(id)?.channel()).listen(request).await?.into_inner());
        refused(watch(id, &reader, topics(&[], "")).await?, Code::PermissionDenied, "DENIED")?;
        refused(watch(id, &analyst, of_method("k", "")).await?, Code::PermissionDenied, "DENIED")?;
        refused(watch(id, "", of_method("k", "")).await?, Code::Unauthenticated, "UNAUTHENTICATED")?;
    }
    let denied = closed.run(1, &reader, "machine events --machine far --age 1h").await?;
    ensure!(denied.stderr.contains("PERMISSION_DENIED"), "{denied:?}");
    closed.json(1, ADMIN, "machine events --machine far --age 1h").await?;

    closed.json(1, ADMIN, "token revoke reader").await?;
    for (generic, own) in of_reader.into_iter().zip(own) {
        because(&rest(generic).await?.1, Code::Unauthenticated, "UNAUTHENTICATED")?;
        because(&rest(own).await?.1, Code::Unauthenticated, "UNAUTHENTICATED")?;
    }
    closed.json(1, ADMIN, r#"call Run {"steps":[{"emit":{"topic":"t","payload":"aGk="}}]} --machine far"#).await?;
    for stream in &mut of_analyst {
        ensure!(texts(stream, 1).await? == ["hi"]);
    }
    closed.json(1, ADMIN, "role set analyst --permissions read").await?;
    for stream in of_analyst {
        because(&rest(stream).await?.1, Code::Unavailable, "RESUME")?;
    }
    let mut number = 0;
    let brief = until("a subscription before its token expires", PATIENCE, async || {
        number += 1;
        let token = closed.token(&format!("brief{number} --role read --expires {}s", 2 * number)).await?;
        Ok(watch(1, &token, of_method("k", "")).await??)
    });
    let (_, end) = rest(brief.await?).await?;
    ensure!(end.code() == Code::Unauthenticated && end.message().contains("expired"), "{end:?}");
    until("the record", PATIENCE, async || {
        let records = closed.audit(1).await?;
        ensure!(records.iter().any(|line| line == "admin machine.events far done"), "{records:?}");
        Ok(())
    })
    .await?;
    closed.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_without_a_replica_passes_subscriptions_on_in_all_protocols() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan::default()).await?;
    let file = cluster.folder()?.join("beacon.wasm").display().to_string();
    fs::write(&file, telegraft_modules::BEACON)?;
    at(cluster.client(1)?, &["machine", "create", "far", "--replicas", "1", "--module", &file, "--json"])
        .await?
        .json()?;
    let near = owner(&at(cluster.client(1)?, &["machine", "list", "far", "--json"]).await?.json()?)?;
    let other = near % 3 + 1;
    let hosts = [cluster.client(near)?.clone()];
    let host = cluster.client(other)?.clone();
    let far = |asked| WatchEvents { machine: "far".into(), ..asked };
    let (_, mut own) = until("the machine", PATIENCE, async || listen(&host, "far", listening("k", "")).await).await?;
    let index = write_to("far", &hosts, [send("k", "hello")]).await?;
    let signal = Signal { position: format!("{index}.0"), key: "k".into(), text: "hello".into() };
    ensure!(next(&mut own).await? == signal);

    let slow = narrow(&host, far(topics(&["t"], ""))).await?;
    let positions = burst("far", &hosts, 40).await?;
    until_metric(&cluster, other, SLOW, 1).await?;
    resumes_after_slow(&host, "far", slow, &positions).await?;

    tokio::try_join!(over_web(hosts[0].address(), &signal), over_web(host.address(), &signal))?;

    cluster.kill(near)?;
    let metadata = because(&rest(own).await?.1, Code::Unavailable, "LEADER_CHANGED")?;
    ensure!(metadata["position"] == signal.position, "{metadata:?}");
    cluster.passed()
}

/// Subscribes to the machine `far` over Connect and gRPC-Web, and expects its one signal.
async fn over_web(host: SocketAddr, signal: &Signal) -> Result<()> {
    let listen = &format!("/{LISTEN}");
    let binary = framed(0, &listening("k", 0).encode_to_vec());
    let call = |path: &str, kind, body: Vec<u8>| Call::post(path, kind, body).with(MACHINE_METADATA, "far");
    // Only its deadline ends a stream. A busy computer may need a longer one for the first message.
    let mut time_ms = 150;
    until("the streams", PATIENCE, async || {
        time_ms *= 2;
        let connect = |path, kind, body| call(path, kind, body).with("connect-timeout-ms", &time_ms.to_string());
        let json =
            |path, request: Value| connect(path, "application/connect+json", framed(0, request.to_string().as_bytes()));
        let generic = json!({"machine": "far", "prefixes": [LISTEN], "after": "0"});
        let (own, generic, proto, web) = tokio::try_join!(
            json(listen, json!({"key": "k", "after": "0"})).send_over(VERSIONS[0], host),
            json("/telegraft.v1.Events/Watch", generic).send_over(VERSIONS[1], host),
            connect(listen, "application/connect+proto", binary.clone()).send(host),
            call(listen, "application/grpc-web", binary.clone())
                .with("grpc-timeout", &format!("{time_ms}m"))
                .send(host),
        )?;
        let (replies, end) = own.streamed()?;
        ensure!(replies == [json!({"position": signal.position, "key": "k", "text": "hello"})], "{replies:?} {end}");
        ensure!(own.header("telegraft-position") == "0", "{own:?}");
        checked(&end["error"], "deadline_exceeded", "deadline")?;
        let (replies, _) = generic.streamed()?;
        let first = json!({"position": "0", "origin": own.header("telegraft-origin")});
        ensure!(replies.first() == Some(&first), "{replies:?}");
        ensure!(replies.get(1).is_some_and(|event| event["position"] == signal.position), "{replies:?}");
        for (answer, last_flags) in [(proto, 2), (web, 0x80)] {
            let frames = frames(&answer.body)?;
            ensure!(frames.len() == 2 && frames[1].0 == last_flags, "{answer:?}");
            ensure!(Signal::decode(&*frames[0].1)? == *signal, "{answer:?}");
        }
        Ok(())
    })
    .await?;
    for (kind, body) in [("application/json", b"{}".to_vec()), ("application/proto", Vec::new())] {
        call(listen, kind, body).send(host).await?.error(415, "unknown", "streams")?;
    }
    let unary = call(&format!("/{RUN}"), "application/connect+proto", framed(0, &[]));
    unary.send(host).await?.error(415, "unknown", "does not stream").map(drop)
}
