//! Whole-cluster tests of access control: tokens, JWTs, roles, signed modules, and the audit log.

mod alarms;
mod calls;
pub mod closed;
mod configuration;
mod issuers;
mod profiles;
mod repair;
mod revocation;
mod rollouts;
mod rotation;
mod rules;
mod templates;

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use prost::Message as _;
use prost_types::FileDescriptorSet;
use serde_json::{Value, json};
use telegraft_proto::{
    MACHINE_METADATA,
    internal::{Actor, Identity},
    kv::{PutRequest, kv_client::KvClient},
    v1::{StreamCall, stream_reply::Outcome, telegraft_client::TelegraftClient},
};
use telegraft_tests::{
    polling::{PATIENCE, until},
    stream,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, client::Grpc, metadata::MetadataValue};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_prost::ProstCodec;

use self::closed::{ADMIN, Closed, refused, with_token};

const PUT: &str = r#"call kv.v1.Kv/Put {"key":"a","value":"cmVk"}"#;
const GET: &str = r#"call kv.v1.Kv/Get {"key":"a"} --consistency linearizable"#;

/// Calls any method with one empty message, which names the machine `main`. Returns the code of the reply's head.
async fn code_of(closed: &Closed, token: &str, path: &str) -> Result<Code> {
    let mut grpc = Grpc::new(closed.cluster.client(1)?.channel());
    grpc.ready().await?;
    let request = with_token(token, tokio_stream::once(()))?;
    let reply = grpc.streaming(request, path.parse()?, ProstCodec::<(), ()>::default()).await;
    Ok(reply.map_or_else(|status| status.code(), |_| Code::Ok))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_method_serves_a_stranger_or_the_admin_of_another_machine() -> Result<()> {
    let closed = Closed::start(1, "", &[]).await?;
    closed.json(1, ADMIN, "module activate FOLDER/kv.wasm").await?;
    closed.json(1, ADMIN, "machine create other").await?;
    let other = closed.token("tenant --role admin@other*").await?;
    let files = FileDescriptorSet::decode(telegraft_proto::v1::FILE_DESCRIPTOR_SET)?.file;
    let own = files.iter().flat_map(|file| &file.service).flat_map(|service| {
        service.method.iter().map(|method| format!("/telegraft.v1.{}/{}", service.name(), method.name()))
    });
    // These name no machine, and show only the caller's.
    let filtered = [
        "Cluster/Status",
        "Cluster/Hosts",
        "Machines/List",
        "Rollouts/List",
        "Telegraft/ClientStream",
        "Access/WhoAmI",
        "Monitor/Replicas",
        "Templates/List",
        "Machines/ListAwaited",
    ];
    // These name their machines in a list, which must not be empty.
    let without_default = ["Machines/BeginRestore", "Machines/EndRestore"];
    for path in own
        .chain(["/kv.v1.Kv/Put", "/kv.v1.Kv/Get", "/no.Such/Method", "/grpc.reflection.v1.No/Such"].map(str::to_owned))
    {
        let stranger = if path.ends_with("WhoAmI") { Code::Ok } else { Code::Unauthenticated };
        ensure!(code_of(&closed, "", &path).await? == stranger, "{path} for a stranger");
        ensure!(code_of(&closed, "a-wrong-token", &path).await? == Code::Unauthenticated, "{path} with a wrong token");
        let is_among = |methods: &[&str]| methods.iter().any(|one| path.ends_with(one));
        let tenant = if is_among(&filtered) {
            Code::Ok
        } else if is_among(&without_default) {
            Code::InvalidArgument
        } else if path.ends_with("Authorities/Profile") {
            // Every caller with a role may ask for the addresses and the CA, but this cluster has no managed CA.
            Code::FailedPrecondition
        } else {
            Code::PermissionDenied
        };
        let got = code_of(&closed, &other, &path).await?;
        ensure!(got == tenant, "{path} for the admin of another machine: {got:?}");
    }
    let reflection = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
    ensure!(code_of(&closed, "", reflection).await? == Code::Unauthenticated);
    ensure!(code_of(&closed, "", "/grpc.health.v1.Health/Check").await? == Code::Ok);

    let long = HealthCheckRequest { service: "a".repeat(2_000) };
    let checked = HealthClient::new(closed.cluster.client(1)?.channel()).check(long).await;
    ensure!(checked.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted), "{checked:?}");

    refused(&closed.run(1, "", "status").await?, &["the status was refused", "UNAUTHENTICATED"])?;
    for shown in ["machine list", "status --machine other"] {
        let shown = closed.json(1, &other, shown).await?.to_string();
        ensure!(shown.contains("\"other\"") && !shown.contains("\"main\""), "{shown}");
    }
    refused(
        &closed.run(1, &other, "backup FOLDER/all.tar").await?,
        &["for the whole cluster", "PERMISSION_DENIED", "--machine"],
    )?;
    for unknown in ["module list --machine others", "machine drop others --yes", "machine rebuild others"] {
        let ran = closed.run(1, &other, unknown).await?;
        ensure!(ran.stderr.contains("no machine others") && !ran.stderr.contains("did you mean"), "{ran:?}");
    }
    let again = closed.run(1, &other, "machine create other").await?;
    ensure!(again.stderr.contains("already exists") && !again.stderr.contains("has created"), "{again:?}");
    refused(&closed.run(1, &other, "cluster abandon-restore").await?, &["PERMISSION_DENIED"])?;
    refused(&closed.run(1, &other, "machine create other2 --from main").await?, &["PERMISSION_DENIED"])?;
    refused(&closed.run(1, &other, "machine rename other main --replace --yes").await?, &["PERMISSION_DENIED"])?;
    closed.cluster.passed()
}

/// `author` and `reader` are tokens for the machine `shop/1`. Both have the permission `sql`.
async fn entries_are_explained_to_those_who_may_read_all_data(
    closed: &Closed,
    author: &str,
    reader: &str,
) -> Result<()> {
    let index = closed.json(1, author, &format!("{PUT} --machine shop/1")).await?["index"].clone();
    let explain = format!("machine explain {index} --machine shop/1");
    let operator = closed.token("ops --role operator").await?;
    for host in 1..=3 {
        let told = closed.json(host, reader, &explain).await?;
        ensure!(told["caller"]["principal"] == "grace" && told["caller"]["roles"] == json!(["author"]), "{told}");
        refused(&closed.run(host, &operator, &explain).await?, &["PERMISSION_DENIED", "`sql`"])?;
    }
    refused(&closed.run(1, reader, "machine explain 1").await?, &["PERMISSION_DENIED", "`sql`"])?;
    for (token, code) in [(&*operator, Code::PermissionDenied), (reader, Code::PermissionDenied), (ADMIN, Code::Ok)] {
        ensure!(code_of(closed, token, "/telegraft.v1.Monitor/Journal").await? == code);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_hold_on_every_host_and_changes_are_audited() -> Result<()> {
    let mut closed = Closed::start(3, "anonymous = [\"read@main\"]", &[]).await?;
    // Two of the hosts forward the calls of this machine.
    closed.json(1, ADMIN, "machine create shop/1 --replicas 1").await?;
    closed.json(1, ADMIN, "role set analyst --permissions sql").await?;
    let author = closed.token("grace --role author@shop/*").await?;
    let reader = closed.token("web --role read --role analyst --machine shop/1").await?;
    for host in 1..=3 {
        let run = async |token, line: &str| closed.run(host, token, &format!("{line} --machine shop/1")).await;
        for (token, line) in [(&author, "module activate FOLDER/kv.wasm"), (&author, PUT), (&reader, GET)] {
            let ran = run(token, line).await?;
            ensure!(ran.code == 0, "{line} through host {host}: {ran:?}");
        }
        ensure!(run(&reader, "sql --schema").await?.code == 0);
        refused(&run(&reader, PUT).await?, &["PERMISSION_DENIED", "`write`", "\"web\""])?;
        refused(&run(&author, "machine limits --set rows=5").await?, &["PERMISSION_DENIED", "`machines`"])?;
        refused(&run("", GET).await?, &["UNAUTHENTICATED", "TELEGRAFT_TOKEN"])?;
        forged_identity_is_ignored(&closed, host).await?;
    }
    entries_are_explained_to_those_who_may_read_all_data(&closed, &author, &reader).await?;
    closed.json(1, ADMIN, "module activate FOLDER/kv.wasm").await?;
    closed.json(1, ADMIN, PUT).await?;
    closed.json(2, "", GET).await?;
    refused(&closed.run(2, "", PUT).await?, &["UNAUTHENTICATED"])?;
    streams_end_with_their_token(&closed, &author).await?;
    let brief = closed.token("brief --role read --expires 1s").await?;
    until("a token to expire", PATIENCE, async || refused(&closed.run(2, &brief, GET).await?, &["expired"])).await?;
    closed.json(2, ADMIN, "machine limits --set rows=5 --machine shop/1").await?;
    closed.json(2, ADMIN, "cluster drain 3").await?;

    closed.cluster.kill(3)?;
    closed.cluster.host_mut(3)?.start()?;
    let expected = [
        "admin machine.create shop/1 done",
        "admin role.set analyst done",
        "admin token.create grace done",
        "grace module.upload shop/1 done",
        "grace module.activate shop/1 done",
        "admin token.revoke grace done",
        "admin machine.limits shop/1 done",
        "admin host.drain 3 done",
    ];
    until("the audit log on a restarted host", PATIENCE, async || {
        let audit = closed.audit(3).await?;
        let mut rest = audit.iter();
        ensure!(expected.iter().all(|line| rest.any(|one| one == line)), "{audit:#?}");
        ensure!(!audit.iter().any(|line| line.starts_with("grace machine.limits")), "{audit:#?}");
        closed.json(3, &reader, &format!("{GET} --machine shop/1")).await
    })
    .await?;
    let directory = closed.cluster.host(3)?.data_dir().join("directory");
    let kept = [fs::read(directory.join("directory.db"))?, fs::read(directory.join("directory.db-wal"))?].concat();
    let has = |text: &str| kept.windows(text.len()).any(|part| part == text.as_bytes());
    ensure!(has("analyst@shop/1") && !has(&reader), "only a token's hash is kept");
    closed.cluster.passed()
}

/// A client sends the metadata with which hosts tell each other who a caller is.
async fn forged_identity_is_ignored(closed: &Closed, host: u64) -> Result<()> {
    let actor = Some(Actor { principal: "mallory".into(), proof: "token".into(), ..Actor::default() });
    let forged = Identity { actor, grants: vec!["admin".into()], ..Identity::default() };
    let mut request = with_token("", PutRequest { key: "a".into(), value: "forged".into() })?;
    request.metadata_mut().insert(MACHINE_METADATA, "shop/1".parse()?);
    request.metadata_mut().insert_bin("telegraft-identity-bin", MetadataValue::from_bytes(&forged.encode_to_vec()));
    let reply = KvClient::new(closed.cluster.client(host)?.channel()).put(request).await;
    ensure!(reply.as_ref().is_err_and(|status| status.code() == Code::Unauthenticated), "{reply:?}");
    Ok(())
}

/// Opens a stream to each host, and revokes the token `grace`.
async fn streams_end_with_their_token(closed: &Closed, token: &str) -> Result<()> {
    let mut streams = Vec::new();
    for client in closed.cluster.clients() {
        let (calls, queued) = mpsc::unbounded_channel();
        let request = with_token(token, UnboundedReceiverStream::new(queued))?;
        streams.push((calls, TelegraftClient::new(client.channel()).client_stream(request).await?.into_inner()));
    }
    let mut id = 0;
    let mut write = async |position: usize, machine: &str| {
        id += 1;
        let (calls, replies) = &mut streams[position];
        let call = stream::write(machine, "kv.v1.Kv/Put", &PutRequest { key: "b".into(), value: "b".into() }, id);
        calls.send(StreamCall { id, timeout_ms: 20_000, call: Some(call) })?;
        anyhow::Ok(match replies.message().await?.and_then(|reply| reply.outcome).context("no reply")? {
            Outcome::Reply(_) => Code::Ok,
            Outcome::Failure(failure) => failure.code.into(),
        })
    };
    for position in 0..3 {
        ensure!(write(position, "shop/1").await? == Code::Ok);
        ensure!(write(position, "main").await? == Code::PermissionDenied);
    }
    closed.json(1, ADMIN, "token revoke grace").await?;
    for position in 0..3 {
        let refused = async {
            while write(position, "shop/1").await? != Code::Unauthenticated {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(PATIENCE, refused).await.context("a stream outlasts its token")??;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_jwt_counts_only_with_the_right_key_issuer_audience_and_time() -> Result<()> {
    let cases: Value = serde_json::from_str(include_str!("jwts.json"))?;
    let settings = "jwt_keys_file = \"FOLDER/keys.json\"\njwt_issuer = \"https://issuer.example\"\n\
                    jwt_audience = \"telegraft\"\njwt_grants = [\"write@chat\"]\njwt_grants_claim = \"grants\"";
    let closed = Closed::start(1, settings, &[("keys.json", &json!({ "keys": cases["keys"] }).to_string())]).await?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    for (algorithm, jwt) in cases["accepted"].as_object().context("no cases")? {
        let me = closed.json(1, &text(jwt), "whoami").await.context(algorithm.clone())?;
        ensure!(me["principal"] == "ada" && me["grants"] == json!(["write@chat", "read@main"]), "{algorithm}: {me}");
    }
    for case in cases["refused"].as_array().context("no cases")? {
        refused(&closed.run(1, &text(&case[1]), "whoami").await?, &["UNAUTHENTICATED", &text(&case[0])])?;
    }

    // A broken file changes nothing. A key that is withdrawn ends its JWTs, also those that were verified before.
    let by_rsa = text(&cases["accepted"]["RS256"]);
    let by_ed25519 = text(&cases["accepted"]["EdDSA"]);
    fs::write(closed.file("keys.json"), "{\"keys\": [")?;
    until("the host to report the file", PATIENCE, async || {
        ensure!(fs::read_to_string(closed.cluster.host(1)?.log_file())?.contains("earlier content stays valid"));
        closed.json(1, &by_ed25519, "whoami").await
    })
    .await?;
    fs::write(closed.file("keys.json"), json!({ "keys": [cases["keys"][0]] }).to_string())?;
    until("a key to be withdrawn", PATIENCE, async || {
        refused(&closed.run(1, &by_ed25519, "whoami").await?, &["no key"])
    })
    .await?;
    closed.json(1, &by_rsa, "whoami").await?;
    closed.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_module_knows_who_writes_and_who_reads_through_any_host() -> Result<()> {
    let closed = Closed::start(3, "", &[]).await?;
    fs::write(closed.file("chat.wasm"), telegraft_modules::CHAT)?;
    closed.json(1, ADMIN, "machine create chat --replicas 1 --module FOLDER/chat.wasm").await?;
    let ada = closed.token("ada --role write@chat").await?;
    let bob = closed.token("bob --role write --role admin@main").await?;
    let call = async |host, token, line: &str| {
        closed.run(host, token, &format!("call chat.v1.Chat/{line} --machine chat --json")).await
    };
    let mode = r#"SetMode {"selfOnly":true}"#;
    // Only the roles for the machine that is called count.
    refused(&call(2, &bob, mode).await?, &["PERMISSION_DENIED", "REJECTED"])?;
    let created = call(3, &ada, r#"CreateUser {"name":"ada"}"#).await?.json()?;
    let read = format!(r#"GetMessages {{"userId":{}}}"#, created["reply"]["userId"]);
    for host in 1..=3 {
        refused(&call(host, &bob, r#"CreateUser {"name":"eve"}"#).await?, &["PERMISSION_DENIED", "REJECTED"])?;
        refused(&call(host, &bob, &read).await?, &["PERMISSION_DENIED", "REJECTED"])?;
        call(host, &ada, &read).await?.json()?;
    }
    closed.json(1, ADMIN, "role set impersonator").await?;
    let backend = closed.token("backend --role write@chat --role impersonator@chat").await?;
    for token in [ADMIN, &backend] {
        call(1, token, &read).await?.json()?;
    }
    call(2, ADMIN, mode).await?.json()?;
    for token in [ADMIN, &backend] {
        refused(&call(2, token, &read).await?, &["PERMISSION_DENIED", "REJECTED"])?;
    }
    closed.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_a_signer_takes_only_its_modules() -> Result<()> {
    let closed = Closed::start(1, "", &[]).await?;
    let admin = async |line: &str| closed.run(1, ADMIN, line).await;
    for line in ["signer keygen FOLDER/ours", "signer keygen FOLDER/theirs", "signer add release FOLDER/ours.pub"] {
        closed.json(1, ADMIN, line).await?;
    }
    refused(&admin("signer keygen FOLDER/ours").await?, &["exists already"])?;
    refused(&admin("signer add oops FOLDER/ours").await?, &["no Ed25519 public key"])?;
    let activate = "module activate FOLDER/kv.wasm";
    refused(&admin(activate).await?, &["PERMISSION_DENIED", "telegraft module sign"])?;
    closed.json(1, ADMIN, "module sign FOLDER/kv.wasm --signing-key FOLDER/theirs").await?;
    refused(&admin(activate).await?, &["telegraft signer list"])?;
    closed.json(1, ADMIN, "module sign FOLDER/kv.wasm --signing-key FOLDER/ours").await?;
    let mut changed = fs::read(closed.file("kv.wasm"))?;
    changed[1_000] ^= 1;
    fs::write(closed.file("changed.wasm"), changed)?;
    refused(&admin("module upload FOLDER/changed.wasm").await?, &["changed after it was signed"])?;
    for line in [activate, PUT] {
        closed.json(1, ADMIN, line).await?;
    }
    ensure!(admin("audit").await?.stdout.contains("signed by release"));
    ensure!(admin("signer remove release").await?.stdout.contains("unsigned modules again"));
    closed.cluster.passed()
}
