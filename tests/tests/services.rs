//! Whole-cluster tests of the services for any gRPC or HTTP client, on every host: the module's own service,
//! reflection, health and metrics.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use prost::Message;
use telegraft_modules::{CHAT, KV};
use telegraft_proto::{
    chat::{CreateChatRequest, CreateUserRequest, GetChatUsersRequest, GetMessagesRequest, JoinChatRequest},
    v1::{ReadCall, telegraft_client::TelegraftClient},
};
use telegraft_tests::{
    chat,
    client::{HostClient, may_try_again},
    cluster::Cluster,
    command::at,
    http,
    polling::{PATIENCE, until},
};
use tonic::{Code, Request, Response, Status, codec::CompressionEncoding};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

/// A request of an ordinary client. Its metadata, which any client can set, makes a retry safe.
fn in_session<T>(message: T, request_id: u64) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("telegraft-client-id", tonic::metadata::MetadataValue::from_static("native-client"));
    request.metadata_mut().insert("telegraft-request-id", request_id.into());
    request.set_timeout(Duration::from_secs(5));
    request
}

/// Repeats a call after transient errors.
async fn answered<T>(mut call: impl AsyncFnMut() -> Result<Response<T>, Status>) -> Result<Response<T>> {
    until("an answer", PATIENCE, async || match call().await {
        Err(status) if may_try_again(&status) => Err(status.into()),
        answer => Ok(answer),
    })
    .await?
    .map_err(Into::into)
}

/// The log index in a reply of the module's own service.
fn index_of<T>(response: &Response<T>) -> Result<u64> {
    let index = response.metadata().get("telegraft-index").context("no telegraft-index in the reply's metadata")?;
    Ok(index.to_str()?.parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unmodified_chat_client_works_against_every_host() -> Result<()> {
    let cluster = Cluster::start_with_chat().await?;
    let clients: Vec<_> = cluster.clients().iter().map(HostClient::chat).collect();
    let user = async |through: usize, name: &str, id: u64| {
        let request = CreateUserRequest { name: name.to_owned() };
        answered(async || clients[through].clone().create_user(in_session(request.clone(), id)).await).await
    };
    let alice = user(0, "alice", 1).await?.into_inner().user_id;
    let bob = user(1, "bob", 2).await?.into_inner().user_id;
    let request = CreateChatRequest { creator_id: alice.clone(), title: "lunch".to_owned() };
    let chat_id = answered(async || clients[2].clone().create_chat(in_session(request.clone(), 3)).await)
        .await?
        .into_inner()
        .chat_id;
    let request = JoinChatRequest { user_id: bob.clone(), chat_id: chat_id.clone() };
    let joined = answered(async || clients[0].clone().join_chat(in_session(request.clone(), 4)).await).await?;
    ensure!(joined.get_ref().joined);

    let mut newest = index_of(&joined)?;
    for (number, client) in clients.iter().enumerate() {
        let member = chat::Member { user: bob.clone(), chat: chat_id.clone() };
        let request = chat::message(&member, &format!("through host {}", number + 1));
        let sent =
            answered(async || client.clone().send_message(in_session(request.clone(), 10 + number as u64)).await)
                .await?;
        ensure!(!sent.get_ref().message_id.is_empty() && sent.get_ref().time_us > 0, "{sent:?}");
        ensure!(index_of(&sent)? > newest, "{} after {newest}", index_of(&sent)?);
        newest = index_of(&sent)?;
    }
    for client in &clients {
        let mut request = Request::new(GetMessagesRequest { user_id: alice.clone(), ..Default::default() });
        request.metadata_mut().insert("telegraft-consistency", format!("at-least:{newest}").parse()?);
        let seen = client.clone().get_messages(request).await?.into_inner().messages;
        let contents: Vec<&str> = seen.iter().map(|message| message.content.as_str()).collect();
        ensure!(contents == ["through host 1", "through host 2", "through host 3"], "{contents:?}");
        ensure!(seen.iter().all(|message| message.sender_name == "bob"), "{seen:?}");
        let request = GetChatUsersRequest { chat_id: chat_id.clone(), ..Default::default() };
        let users = client.clone().get_chat_users(request).await?.into_inner().users;
        let names: Vec<&str> = users.iter().map(|user| user.name.as_str()).collect();
        ensure!(names == ["alice", "bob"], "{names:?}");
    }

    // A retry of the same request on another host gets the same reply, and a name in use is
    // rejected with its code.
    let again = user(2, "bob", 2).await?.into_inner().user_id;
    ensure!(again == bob, "the retry created another user");
    let Err(error) = user(2, "bob", 99).await else { bail!("two users of one name") };
    let status = error.downcast_ref::<Status>().context("not a status")?;
    ensure!(status.code() == Code::AlreadyExists, "{status:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_modules_service_refuses_bad_calls_like_the_generic_one() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let mut client = cluster.client(2)?.chat();
    let mut request = Request::new(GetMessagesRequest::default());
    request.metadata_mut().insert("telegraft-consistency", "eventually".parse()?);
    let answer = client.get_messages(request).await;
    ensure!(answer.as_ref().is_err_and(|status| status.code() == Code::InvalidArgument), "{answer:?}");
    let mut request = Request::new(CreateUserRequest { name: "carol".to_owned() });
    request.metadata_mut().insert("telegraft-request-id", "many".parse()?);
    let answer = client.create_user(request).await;
    ensure!(answer.as_ref().is_err_and(|status| status.code() == Code::InvalidArgument), "{answer:?}");

    // When another module is active, its service is served instead of this one.
    cluster.install(KV).await?;
    let answer = client.create_user(CreateUserRequest { name: "dave".to_owned() }).await;
    ensure!(answer.as_ref().is_err_and(|status| status.code() == Code::Unimplemented), "{answer:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_has_missed_an_activation_does_not_deny_its_methods() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.install(KV).await?;
    cluster.kill(3)?;
    cluster.install(CHAT).await?;
    cluster.kill(1)?;
    cluster.kill(2)?;
    cluster.start_host(3).await?;
    let client = cluster.client(3)?.chat();
    let create =
        async || client.clone().create_user(in_session(CreateUserRequest { name: "erin".to_owned() }, 1)).await;
    let refusal = until("host 3 runs the machine", PATIENCE, async || {
        create()
            .await
            .err()
            .filter(|status| status.message().contains("has no method") || status.code() == Code::Unimplemented)
            .context("another answer")
    });
    let status = refusal.await?;
    ensure!(status.code() == Code::Unavailable, "{status:?}");
    cluster.start_host(1).await?;
    answered(create).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressed_messages_are_taken_up_to_the_same_size() -> Result<()> {
    let cluster = Cluster::start_with_chat().await?;
    for (number, host) in cluster.clients().iter().enumerate() {
        let client = host.chat().send_compressed(CompressionEncoding::Gzip);
        let request = CreateUserRequest { name: format!("user-{number}") };
        answered(async || client.clone().create_user(in_session(request.clone(), 1 + number as u64)).await).await?;
        let generic = TelegraftClient::new(host.channel()).send_compressed(CompressionEncoding::Gzip);
        let call = ReadCall { method: "chat.v1.Chat/GetMessages".to_owned(), ..Default::default() };
        let answer = generic.clone().client_query(call).await;
        ensure!(answer.as_ref().is_err_and(|status| status.code() != Code::Unimplemented), "{answer:?}");
    }
    // This reply has about ten kilobytes.
    let mut client = cluster.client(1)?.chat().send_compressed(CompressionEncoding::Gzip);
    let answer = client.create_user(CreateUserRequest { name: "a".repeat(16 << 20) }).await;
    let unread =
        |status: &Status| status.code() == Code::ResourceExhausted && status.message().contains("was not read");
    ensure!(answer.as_ref().is_err_and(unread), "{answer:?}");
    cluster.passed()
}

/// Sends one request to a host's reflection service.
async fn reflect(host: &HostClient, message: MessageRequest) -> Result<MessageResponse> {
    let request = ServerReflectionRequest { host: String::new(), message_request: Some(message) };
    let mut client = ServerReflectionClient::new(host.channel());
    let mut answers = client.server_reflection_info(tokio_stream::iter([request])).await?.into_inner();
    let answer = answers.message().await?.context("no reply from reflection")?;
    answer.message_response.context("an empty reply")
}

async fn services_of(host: &HostClient) -> Result<BTreeSet<String>> {
    match reflect(host, MessageRequest::ListServices(String::new())).await? {
        MessageResponse::ListServicesResponse(list) => {
            Ok(list.service.into_iter().map(|service| service.name).collect())
        }
        other => bail!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reflection_lists_the_services_of_machines_on_other_hosts() -> Result<()> {
    let cluster = Cluster::start_with_chat().await?;
    let module = cluster.folder()?.join("kv.wasm");
    std::fs::write(&module, telegraft_modules::KV)?;
    let create = ["--json", "machine", "create", "solo", "--replicas", "1", "--module", &module.to_string_lossy()];
    telegraft_tests::command::at(cluster.client(1)?, &create).await?.json()?;
    for host in cluster.clients() {
        let services = services_of(host).await?;
        ensure!(services.contains("chat.v1.Chat") && services.contains("kv.v1.Kv"), "{services:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reflection_lists_and_describes_the_service_of_the_active_module() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    for host in cluster.clients() {
        let services = services_of(host).await?;
        for name in [
            "chat.v1.Chat",
            "telegraft.v1.Telegraft",
            "telegraft.v1.Modules",
            "telegraft.v1.Cluster",
            "grpc.health.v1.Health",
        ] {
            ensure!(services.contains(name), "{name} is not in {services:?}");
        }
        let message = MessageRequest::FileContainingSymbol("chat.v1.Chat".to_owned());
        let MessageResponse::FileDescriptorResponse(files) = reflect(host, message).await? else {
            bail!("no descriptor of chat.v1.Chat");
        };
        let mut methods = BTreeSet::new();
        for file in files.file_descriptor_proto {
            let file = prost_types::FileDescriptorProto::decode(file.as_slice())?;
            methods
                .extend(file.service.into_iter().flat_map(|service| service.method).filter_map(|method| method.name));
        }
        ensure!(methods.contains("SendMessage") && methods.contains("GetMessages"), "{methods:?}");
        // Reflection also has the messages in error details, and health has every listed service.
        let message = MessageRequest::FileContainingSymbol("google.rpc.ErrorInfo".to_owned());
        ensure!(matches!(reflect(host, message).await?, MessageResponse::FileDescriptorResponse(_)));
        for name in &services {
            until("a healthy service", PATIENCE, async || {
                ensure!(health(host, name).await? == ServingStatus::Serving, "{name}");
                Ok(())
            })
            .await?;
        }
    }
    let request = HealthCheckRequest { service: "kv.v1.Kv".to_owned() };
    let mut changes = HealthClient::new(cluster.client(2)?.channel()).watch(request).await?.into_inner();
    let first = changes.message().await?.context("the stream has ended")?;
    ensure!(first.status() == ServingStatus::ServiceUnknown, "{first:?}");
    cluster.install(KV).await?;
    let second = tokio::time::timeout(PATIENCE, changes.message()).await??.context("the stream has ended")?;
    ensure!(second.status() == ServingStatus::Serving, "{second:?}");
    for host in cluster.clients() {
        let services = services_of(host).await?;
        ensure!(services.contains("kv.v1.Kv") && !services.contains("chat.v1.Chat"), "{services:?}");
    }
    // Without a machine's name, reflection has the services of all machines.
    let chat = cluster.folder()?.join("chat.wasm");
    std::fs::write(&chat, telegraft_modules::CHAT)?;
    let create = ["machine", "create", "chat", "--module", &*chat.to_string_lossy()];
    let created = at(cluster.client(1)?, &create).await?;
    ensure!(created.code == 0, "{created:?}");
    let services = services_of(cluster.client(1)?).await?;
    ensure!(services.contains("kv.v1.Kv") && services.contains("chat.v1.Chat"), "{services:?}");
    cluster.passed()
}

/// A host's health, from the standard service.
async fn health(host: &HostClient, service: &str) -> Result<ServingStatus, Status> {
    let request = HealthCheckRequest { service: service.to_owned() };
    Ok(HealthClient::new(host.channel()).check(request).await?.into_inner().status())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_follows_the_state_of_the_cluster() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    for id in cluster.ids() {
        until("a healthy host", PATIENCE, async || {
            let status = health(cluster.client(id)?, "").await?;
            ensure!(status == ServingStatus::Serving, "host {id}: {status:?}");
            let page = http::get(cluster.host(id)?.addresses().http, "/readyz").await?;
            ensure!(page.status == 200, "host {id}: {page:?}");
            Ok(())
        })
        .await?;
    }
    let unknown = health(cluster.client(1)?, "no.such.Service").await;
    ensure!(unknown.as_ref().is_err_and(|status| status.code() == Code::NotFound), "{unknown:?}");

    // A host without a majority is live, but not ready.
    cluster.kill(1)?;
    cluster.kill(2)?;
    until("a host that is not ready", PATIENCE, async || {
        let addresses = cluster.host(3)?.addresses();
        ensure!(http::get(addresses.http, "/livez").await?.status == 200, "it is not live");
        let ready = http::get(addresses.http, "/readyz").await?;
        ensure!(ready.status == 503 && !ready.body.trim().is_empty(), "{ready:?}");
        let status = health(cluster.client(3)?, "").await?;
        ensure!(status == ServingStatus::NotServing, "{status:?}");
        Ok(())
    })
    .await?;
    cluster.start_all().await?;
    until("a host that is ready again", PATIENCE, async || {
        let ready = http::get(cluster.host(3)?.addresses().http, "/readyz").await?;
        ensure!(ready.status == 200, "{ready:?}");
        ensure!(health(cluster.client(3)?, "").await? == ServingStatus::Serving);
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_have_terms_indexes_and_peers_and_follow_writes() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    let value = |page: &str, name: &str| -> Option<f64> {
        let line = page.lines().find(|line| line.starts_with(name) && !line.starts_with('#'))?;
        line.rsplit(' ').next()?.parse().ok()
    };
    let mut before = Vec::new();
    cluster.wait_until_applied().await?;
    for id in cluster.ids() {
        let page = http::get(cluster.host(id)?.addresses().http, "/metrics").await?;
        ensure!(page.status == 200, "{page:?}");
        for name in ["telegraft_raft_term", "telegraft_raft_commit_index", "telegraft_applied_index"] {
            ensure!(value(&page.body, name).is_some_and(|value| value > 0.0), "{name} in\n{}", page.body);
        }
        ensure!(page.body.matches("telegraft_peer_connected{").count() == 2, "{}", page.body);
        before.push(value(&page.body, "telegraft_applied_index").unwrap_or_default());
    }
    for count in 0..10 {
        chat::send(cluster.clients(), 0, &alice, &format!("message {count}")).await?;
    }
    cluster.wait_until_applied().await?;
    for (id, before) in cluster.ids().into_iter().zip(before) {
        let page = http::get(cluster.host(id)?.addresses().http, "/metrics").await?;
        let after = value(&page.body, "telegraft_applied_index").unwrap_or_default();
        ensure!(after >= before + 10.0, "host {id}: {after} after {before} and ten writes");
    }
    let page = http::get(cluster.host(1)?.addresses().http, "/no-such-page").await?;
    ensure!(page.status == 404, "{page:?}");
    cluster.passed()
}
