//! A call reaches the machine that it names, in its metadata or in its message, or is refused.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::Version;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use serde_json::{Value, json};
use telegraft_modules::KV;
use telegraft_proto::v1::FILE_DESCRIPTOR_SET;
use telegraft_tests::{
    cluster::Cluster,
    command::at,
    polling::{PATIENCE, until},
};

use super::{
    GET, PUT, STREAM, put, stream_of,
    wire::{Call, checked, compressed, framed, one_host},
};

const HEADER: &str = "telegraft-machine";

/// A method whose request names a machine in its first field.
struct Method {
    path: String,
    field: String,
    streams: bool,
}

/// All of them, according to the .proto files.
fn methods() -> Result<Vec<Method>> {
    let files = FileDescriptorSet::decode(FILE_DESCRIPTOR_SET)?.file;
    let mut all = Vec::new();
    for service in files.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            let mut messages = files.iter().flat_map(|file| &file.message_type);
            let input = messages.find(|message| method.input_type().rsplit('.').next() == Some(message.name()));
            let name = format!("{}/{}", service.name(), method.name());
            // It is about a host, whatever the metadata says.
            if name == "Monitor/Replicas" {
                continue;
            }
            let wanted =
                if ["Machines/Rebuild", "Machines/Survivor", "Machines/Salvage", "Machines/Drop", "Machines/Rename"]
                    .contains(&&*name)
                {
                    "name"
                } else {
                    "machine"
                };
            if let Some(field) = input.context("no request")?.field.iter().find(|field| field.name() == wanted) {
                ensure!(field.number() == 1, "{name}");
                let streams = method.client_streaming() || method.server_streaming();
                all.push(Method { path: format!("/telegraft.v1.{name}"), field: wanted.to_owned(), streams });
            }
        }
    }
    ensure!(all.len() >= 29, "only {} methods", all.len());
    Ok(all)
}

impl Method {
    /// Calls the method in each protocol. Returns the text of each answer, wherever the protocol has that of an error.
    async fn call(&self, host: SocketAddr, in_headers: &[&str], in_field: &str) -> Result<Vec<String>> {
        let mut binary = Vec::new();
        let mut json = json!({});
        prost::encoding::string::encode(1, &in_field.to_owned(), &mut binary);
        json[&self.field] = in_field.into();
        // These are checked before the machine is looked for.
        if self.path.ends_with("Webhooks/Create") {
            for (number, name, value) in [(2, "name", "hook"), (3, "url", "http://127.0.0.1:9/")] {
                prost::encoding::string::encode(number, &value.to_owned(), &mut binary);
                json[name] = value.into();
            }
        }
        let zipped = framed(1, &compressed("gzip", &binary)?);
        let calls = [
            Call::post(&self.path, "application/grpc", framed(0, &binary)),
            Call::post(&self.path, "application/grpc", zipped).with("grpc-encoding", "gzip"),
            Call::post(&self.path, "application/grpc-web", framed(0, &binary)),
            if self.streams {
                Call::post(&self.path, STREAM, stream_of([json]))
            } else {
                Call::json(&self.path, &json)
            },
        ];
        let mut texts = Vec::new();
        for call in calls {
            let call = in_headers.iter().fold(call, |call, name| call.with(HEADER, name));
            let answer = call.send_over(Version::HTTP_2, host).await?;
            let in_header = answer.header("grpc-message").replace("%20", " ");
            texts.push(format!("{in_header}{}", String::from_utf8_lossy(&answer.body)));
        }
        Ok(texts)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_method_takes_a_call_for_another_machine_as_one_for_main() -> Result<()> {
    let (cluster, host) = one_host(KV, "").await?;
    for method in methods()? {
        let needs_field = method.path.ends_with("Machines/Drop") || method.path.ends_with("Machines/Rename");
        let cases: [(&[&str], &str, &str); 6] = [
            (&["nowhere"], "", if needs_field { "needs the machine in its field" } else { "nowhere" }),
            (&["nowhere", "nowhere"], "nowhere", "nowhere"),
            (&["other"], "nowhere", if needs_field { "nowhere" } else { "names two machines" }),
            (&["main"], "nowhere", if needs_field { "nowhere" } else { "names two machines" }),
            (&["main", "nowhere"], "", "different values"),
            (&["", "nowhere"], "", "different values"),
        ];
        for (in_headers, in_field, words) in cases {
            let texts = method.call(host, in_headers, in_field).await?;
            ensure!(
                texts.iter().all(|text| text.contains(words)),
                "{} {in_headers:?} {in_field}: {texts:?}",
                method.path
            );
        }
    }
    let of_module = Call::json(PUT, &json!({"key": "a"}));
    of_module.clone().with(HEADER, "main").with(HEADER, "nowhere").send(host).await?.error(
        400,
        "invalid_argument",
        "once",
    )?;
    of_module.with(HEADER, "mäin").send(host).await?.error(400, "invalid_argument", "ASCII")?;
    let parts = stream_of([json!({"data": "AA=="}), json!({"machine": "nowhere"})]);
    let (_, end) = Call::post("/telegraft.v1.Modules/Upload", STREAM, parts).send(host).await?.streamed()?;
    checked(&end["error"], "invalid_argument", "names two machines")?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_metadata_alone_reaches_a_machine_through_every_host() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.install(KV).await?;
    at(cluster.client(1)?, &["--json", "machine", "create", "solo", "--replicas", "1", "--from", "main"])
        .await?
        .json()?;
    let write = json!({"method": &PUT[1..], "payload": STANDARD.encode(put("a", b""))});
    let mut for_main = write.clone();
    for_main["machine"] = "main".into();
    for (host, round) in cluster.clients().iter().map(|client| client.address()).zip(1..) {
        let send = async |call: Call| call.with(HEADER, "solo").send(host).await;
        until("the machine", PATIENCE, async || send(Call::get("/kv.v1.Kv/Scan", &json!({}))).await?.reply()).await?;
        send(Call::json("/telegraft.v1.Telegraft/ClientRequest", &write)).await?.reply()?;
        let own = send(Call::json("/telegraft.v1.Monitor/Replicas", &json!({"machines": ["main"]}))).await?.reply()?;
        ensure!(own["status"]["clientAddress"] == host.to_string().as_str(), "another host has answered: {own}");

        let calls = stream_of([json!({"id": 1, "write": write}), json!({"id": 2, "write": for_main})]);
        let (replies, _) = send(Call::post("/telegraft.v1.Telegraft/ClientStream", STREAM, calls)).await?.streamed()?;
        let of = |id: &str| replies.iter().find(|reply| reply["id"] == id).unwrap_or(&Value::Null);
        ensure!(of("1")["reply"].is_object() && of("2")["failure"]["code"] == 3, "{replies:?}");

        let parts = stream_of(KV.chunks(64 << 10).map(|part| json!({"data": STANDARD.encode(part)})));
        let (replies, end) = send(Call::post("/telegraft.v1.Modules/Upload", STREAM, parts)).await?.streamed()?;
        ensure!(replies.len() == 1 && replies[0]["existed"] == true, "{replies:?} {end}");

        let read = Call::json(GET, &json!({"key": "a"})).with("telegraft-consistency", "linearizable");
        let in_solo = send(read.clone()).await?.reply()?;
        ensure!(in_solo["version"] == format!("{}", 2 * round), "{in_solo}");
        read.send(host).await?.error(404, "not_found", "")?;
    }
    cluster.passed()
}
