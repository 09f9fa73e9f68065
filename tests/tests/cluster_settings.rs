//! The keys that the cluster stores (docs/operating/cluster-settings.md).

use std::{
    fs::{self, OpenOptions},
    io::Write as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use telegraft_proto::{
    kv::PutRequest,
    v1::{Deployment, Project, WatchEvents, WriteCall, events_client::EventsClient, projects_client::ProjectsClient},
};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, at},
    http,
    issuer::IssuerSite,
    polling::{PATIENCE, until},
    ports::PortBlock,
    stream::{self, CallStream},
};
use tonic::Code;

use crate::tls::site::{Site, channel, failed, text};

/// Runs a command line of words without spaces, with JSON.
async fn run(cluster: &Cluster, id: u64, line: &str) -> Result<Ran> {
    let words: Vec<&str> = std::iter::once("--json").chain(line.split(' ')).collect();
    at(cluster.client(id)?, &words).await
}

/// Like [`run`], with the token in a file.
async fn run_as(cluster: &Cluster, id: u64, token_file: &Path, line: &str) -> Result<Ran> {
    run(cluster, id, &format!("--token-file {} {line}", text(token_file))).await
}

/// Changes the stored keys of an open cluster, and waits until all hosts use them.
async fn store(cluster: &Cluster, arguments: &str) -> Result<Value> {
    run(cluster, 1, &format!("cluster config {arguments}")).await?.json()?;
    until("the change on all hosts", PATIENCE, async || {
        let shown = run(cluster, 1, "cluster config").await?.json()?;
        ensure!(shown["pending_hosts"] == json!([]), "{shown}");
        Ok(shown)
    })
    .await
}

/// Creates a token in an open cluster, and returns its file.
async fn create_token(cluster: &Cluster, name: &str, role: &str) -> Result<PathBuf> {
    let created = run(cluster, 1, &format!("token create {name} --role {role}")).await?.json()?;
    let file = cluster.folder()?.join(format!("{name}.token"));
    fs::write(&file, created["token"].as_str().context("no token")?)?;
    Ok(file)
}

/// The subjects of the conditions of one kind in the output of `status`, whatever its exit code.
fn subjects(status: &Ran, kind: &str) -> Result<Vec<String>> {
    let status: Value = serde_json::from_str(&status.stdout).with_context(|| format!("{status:?}"))?;
    let conditions = status["conditions"].as_array().context("no conditions")?;
    let of_kind = conditions.iter().filter(|condition| condition["kind"] == kind);
    Ok(of_kind.map(|condition| condition["subject"].as_str().unwrap_or_default().to_owned()).collect())
}

/// The number of backups of `main` in a folder.
fn backup_count(folder: &Path) -> usize {
    let files = fs::read_dir(folder.join("main")).into_iter().flatten().flatten();
    files.filter(|file| file.path().extension().is_some_and(|extension| extension == "tar")).count()
}

async fn until_backups(folder: &Path, count: usize) -> Result<()> {
    until("a backup", PATIENCE, async || {
        ensure!(backup_count(folder) >= count, "{} has fewer than {count}", folder.display());
        Ok(())
    })
    .await
}

/// Whether any host runs the controller that writes backups.
fn writes_backups(status: &Ran) -> Result<bool> {
    let status: Value = serde_json::from_str(&status.stdout).with_context(|| format!("{status:?}"))?;
    Ok(status["controllers"].as_array().context("no controllers")?.iter().any(|one| one["name"] == "backups"))
}

fn new_folder(cluster: &Cluster, name: &str) -> Result<PathBuf> {
    let folder = cluster.folder()?.join(name);
    fs::create_dir(&folder)?;
    Ok(folder)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_begin_move_and_end_without_a_restart() -> Result<()> {
    let cluster = Cluster::start_with_chat().await?;
    let first = new_folder(&cluster, "first")?;
    let second = new_folder(&cluster, "second")?;
    store(&cluster, &format!("backups.folder={} backups.log_interval=1s", text(&first))).await?;
    until_backups(&first, 1).await?;

    let missing = cluster.folder()?.join("missing");
    let refused = run(&cluster, 2, &format!("cluster config backups.folder={}", text(&missing))).await?;
    failed(&refused, 1, &["nothing was changed", "cannot write to the new backups.folder"])?;

    store(&cluster, &format!("backups.folder={}", text(&second))).await?;
    until_backups(&second, 1).await?;
    ensure!(backup_count(&first) >= 1, "the old location has lost its backup");

    store(&cluster, "--unset backups.folder").await?;
    until("the end of backups", PATIENCE, async || {
        ensure!(!writes_backups(&run(&cluster, 1, "status --controllers").await?)?);
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_control_ends_open_streams_locks_nobody_out_and_survives_a_restart() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let admin = create_token(&cluster, "ada", "admin").await?;
    let operator = create_token(&cluster, "otto", "operator").await?;
    let mut events = EventsClient::new(cluster.client(2)?.channel()).watch(WatchEvents::default()).await?.into_inner();
    ensure!(events.message().await?.is_some());

    let close = "cluster config access.required=true";
    failed(&run(&cluster, 1, close).await?, 1, &["you would lose the permission"])?;
    failed(&run_as(&cluster, 1, &operator, close).await?, 1, &["you would lose the permission"])?;
    run_as(&cluster, 1, &admin, close).await?.json()?;
    let end = async {
        loop {
            match events.message().await {
                Ok(Some(_)) => {}
                ended => break ended,
            }
        }
    };
    let ended = tokio::time::timeout(PATIENCE, end).await?;
    ensure!(ended.as_ref().is_err_and(|status| status.message().contains("access control was turned on")), "{ended:?}");

    for line in ["cluster config", "cluster config --unset access.required"] {
        let refused = run_as(&cluster, 1, &operator, line).await?;
        ensure!(refused.code != 0 && format!("{refused:?}").contains("permission"), "{refused:?}");
    }
    let audit = run_as(&cluster, 1, &admin, "audit").await?.stdout;
    ensure!(audit.matches("config.set").count() == 1 && audit.contains("access.required"), "{audit}");

    // Alone, the host has only its own copy of the directory. It must never answer as an open one.
    cluster.ids().into_iter().try_for_each(|id| cluster.kill(id))?;
    cluster.host_mut(1)?.start()?;
    let identity = until("an answer", PATIENCE, async || run(&cluster, 1, "whoami").await?.json()).await?;
    ensure!(identity["open"] == false, "{identity}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_call_of_an_anonymous_stream_follows_the_stored_keys() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    let admin = create_token(&cluster, "ada", "admin").await?;
    let mut calls = CallStream::open(cluster.client(1)?).await?;
    let entry = PutRequest { key: "a".into(), value: "b".into() };
    let put = |request_id: u64| stream::write("main", "kv.v1.Kv/Put", &entry, request_id);
    calls.call(put(1)).await??;

    run_as(&cluster, 1, &admin, "cluster config access.required=true").await?.json()?;
    let answer = calls.call(put(2)).await?;
    ensure!(answer.as_ref().is_err_and(|status| status.code() == Code::Unauthenticated), "{answer:?}");

    run_as(&cluster, 1, &admin, "cluster config access.anonymous=write").await?.json()?;
    calls.call(put(3)).await??;

    run_as(&cluster, 1, &admin, "cluster config --unset access.anonymous").await?.json()?;
    let answer = calls.call(put(4)).await?;
    ensure!(answer.as_ref().is_err_and(|status| status.code() == Code::Unauthenticated), "{answer:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_issuer_is_added_changed_and_removed() -> Result<()> {
    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).ok().context("no key")?;
    let issuer = IssuerSite::start().await?;
    let key = json!({ "kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(pair.public_key()) });
    issuer.serve("/keys", &json!({ "keys": [key] })).await;
    let claims = json!({ "iss": "login", "aud": "shop", "sub": "grace", "exp": u32::MAX });
    let signed = [json!({ "alg": "EdDSA" }), claims].map(|part| BASE64.encode(part.to_string())).join(".");
    let jwt_file = cluster.folder()?.join("grace.jwt");
    fs::write(&jwt_file, format!("{signed}.{}", BASE64.encode(pair.sign(signed.as_bytes()))))?;
    let identity = async || run_as(&cluster, 1, &jwt_file, "whoami").await?.json();
    ensure!(identity().await?["principal"] == "");

    let keys = format!("access.jwt_issuer=login access.jwt_audience=shop access.jwt_keys_url={}/keys", issuer.url);
    store(&cluster, &format!("{keys} access.jwt_grants=write")).await?;
    let accepted = until("the issuer's keys", PATIENCE, async || identity().await).await?;
    ensure!(accepted["principal"] == "grace" && accepted["grants"] == json!(["write"]), "{accepted}");

    // The host has verified this JWT before, and must not remember its grants.
    store(&cluster, "access.jwt_grants=read").await?;
    ensure!(identity().await?["grants"] == json!(["read"]));

    store(&cluster, "--unset access.jwt_issuer --unset access.jwt_audience --unset access.jwt_keys_url").await?;
    ensure!(identity().await?["principal"] == "");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn origins_and_the_size_of_requests_change_at_once() -> Result<()> {
    let cluster = Cluster::start_with_chat().await?;
    let host = cluster.client(2)?;
    let status_for_page = async || {
        let headers = [("host", "localhost"), ("origin", "https://app.example"), ("content-type", "application/json")];
        anyhow::Ok(http::send(host.address(), "POST /telegraft.v1.Access/WhoAmI", &headers, "{}").await?.status)
    };
    // This is more than twice the default, so it also needs a higher limit of the transport.
    let is_too_large = async || {
        let call = WriteCall { method: "unknown".to_owned(), payload: vec![0; 3 << 20].into(), ..WriteCall::default() };
        host.request(call, PATIENCE).await.is_err_and(|status| status.message().contains("payload_bytes_max"))
    };
    ensure!(status_for_page().await? == 403 && is_too_large().await);

    store(&cluster, "web.allowed_origins=https://app.example requests.payload_bytes_max=4MiB").await?;
    ensure!(status_for_page().await? == 200 && !is_too_large().await);

    store(&cluster, "--unset web.allowed_origins --unset requests.payload_bytes_max").await?;
    ensure!(status_for_page().await? == 403 && is_too_large().await);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shorter_time_of_healing_counts_for_a_host_that_is_down_already() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan::default()).await?;
    until("a healthy cluster", PATIENCE, async || run(&cluster, 1, "status").await?.json()).await?;
    cluster.kill(3)?;
    until("the change", PATIENCE, async || {
        let changed = run(&cluster, 1, "cluster config heal.after=2s").await?.json()?;
        ensure!(changed["pending_hosts"] == json!([3]), "{changed}");
        Ok(())
    })
    .await?;
    until("a lost host", PATIENCE, async || {
        let metrics = http::get(cluster.host(1)?.addresses().http, "/metrics").await?;
        ensure!(metrics.body.contains("\ntelegraft_hosts_lost 1\n"));
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hosts_own_value_wins_and_one_that_it_cannot_use_does_not_stop_it() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan::default()).await?;
    let mut file = OpenOptions::new().append(true).open(cluster.host(2)?.config())?;
    file.write_all(b"\n[heal]\nafter = '10m'\n[raft]\nuncommitted_bytes_max = '2MiB'\n")?;
    cluster.start_all().await?;
    cluster.wait_for_leader().await?;

    let shown = store(&cluster, "heal.after=1m requests.payload_bytes_max=4MiB").await?;
    let expected = json!([
        { "key": "heal.after", "value": "1m", "overriding_hosts": [2], "failing_hosts": [] },
        { "key": "requests.payload_bytes_max", "value": "4MiB", "overriding_hosts": [], "failing_hosts": [2] },
    ]);
    ensure!(shown["keys"] == expected, "{shown}");

    cluster.kill(2)?;
    cluster.start_host(2).await?;
    until("the conditions", PATIENCE, async || {
        let status = run(&cluster, 2, "status").await?;
        ensure!(subjects(&status, "configuration_overridden")? == ["heal.after"], "{status:?}");
        ensure!(subjects(&status, "configuration_differs")? == ["heal.after"], "{status:?}");
        ensure!(subjects(&status, "configuration_unusable")? == ["requests.payload_bytes_max"], "{status:?}");
        Ok(())
    })
    .await?;

    store(&cluster, "heal.after=10m --unset requests.payload_bytes_max").await?;
    until("no difference", PATIENCE, async || {
        let status = run(&cluster, 1, "status").await?;
        ensure!(status.code == 0 && !status.stdout.contains("\"configuration_"), "{status:?}");
        Ok(())
    })
    .await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_change_stores_nothing_and_concurrent_ones_all_count() -> Result<()> {
    let cluster = Cluster::start().await?;
    for (bad, words) in [
        ("heal.aftre=1m", "did you mean heal.after?"),
        ("heal.after=soon", "is not a duration"),
        ("data_dir=/data", "belongs to each host"),
        ("backups.folder=", "--unset backups.folder"),
        ("access.jwt_issuer=https://login.example", "access.jwt_audience"),
        ("backups.kept=4", "set twice"),
        ("--unset backups.kept", "both set and unset"),
    ] {
        let refused = run(&cluster, 1, &format!("cluster config backups.kept=3 {bad}")).await?;
        ensure!(refused.code != 0 && format!("{refused:?}").contains(words), "{bad}: {refused:?}");
    }
    ensure!(run(&cluster, 1, "cluster config").await?.json()?["keys"] == json!([]));

    let change = async |id: u64, key: &str| run(&cluster, id, &format!("cluster config {key}")).await?.json();
    tokio::try_join!(
        change(1, "backups.kept=3"),
        change(2, "backups.interval=1h"),
        change(3, "web.allowed_names=db.example"),
        change(1, "web.trusted_proxies=10.0.0.0/8"),
    )?;
    let shown = store(&cluster, "heal.after=1m").await?;
    ensure!(shown["keys"].as_array().map(Vec::len) == Some(5), "{shown}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_is_closed_again_and_resumes_its_backups_at_its_release() -> Result<()> {
    let mut original = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    original.install(telegraft_modules::KV).await?;
    let folder = new_folder(&original, "backups")?;
    let admin = create_token(&original, "ada", "admin").await?;
    let keys = format!("cluster config backups.folder={} access.required=true", text(&folder));
    run_as(&original, 1, &admin, &keys).await?.json()?;
    until_backups(&folder, 1).await?;
    let file = original.folder()?.join("all.tar");
    run_as(&original, 1, &admin, &format!("backup {}", text(&file))).await?.json()?;
    original.kill(1)?;
    let count_before = backup_count(&folder);

    let mut restored = Cluster::prepare(Plan { hosts: 1, ..Plan::default() }).await?;
    restored.host_mut(1)?.start()?;
    until("a waiting host", PATIENCE, async || Ok(restored.client(1)?.status(false).await?)).await?;
    run(&restored, 1, &format!("cluster init --from {}", text(&file))).await?.json()?;
    ensure!(run(&restored, 1, "whoami").await?.json()?["open"] == false);
    let status = run_as(&restored, 1, &admin, "status --controllers").await?;
    ensure!(subjects(&status, "backup_folder_held")? == ["backups.folder"] && !writes_backups(&status)?, "{status:?}");

    run_as(&restored, 1, &admin, "machine calls release --machine main").await?.json()?;
    until_backups(&folder, count_before + 1).await?;
    restored.passed()?;
    original.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_records_of_another_cluster_neither_move_nor_shorten_the_backups_of_this_one() -> Result<()> {
    let mut other = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    other.install(telegraft_modules::KV).await?;
    let other_folder = new_folder(&other, "backups")?;
    store(&other, &format!("backups.folder={} backups.kept=1 heal.after=1m", text(&other_folder))).await?;
    let file = other.folder()?.join("all.tar");
    run(&other, 1, &format!("backup {}", text(&file))).await?.json()?;

    let cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    let folder = new_folder(&cluster, "backups")?;
    store(&cluster, &format!("backups.folder={}", text(&folder))).await?;
    run(&cluster, 1, &format!("restore {} --records --replace --yes", text(&file))).await?.json()?;

    let shown = run(&cluster, 1, "cluster config").await?.json()?;
    let expected = json!([
        { "key": "backups.folder", "value": text(&folder), "overriding_hosts": [], "failing_hosts": [] },
        { "key": "heal.after", "value": "1m", "overriding_hosts": [], "failing_hosts": [] },
    ]);
    ensure!(shown["keys"] == expected && shown["backup_folder_held"] == false, "{shown}");
    cluster.passed()?;
    other.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_follow_the_projects_only_while_the_cluster_stores_the_url() -> Result<()> {
    const MISSING: &str = "the certificate of shop.test is missing";
    let mut site = Site::prepare(1).await?;
    // Nothing listens there, so each order fails.
    let ports = PortBlock::reserve()?;
    let url = format!("https://{}/dir", ports.addresses(1).client);
    let key_file = site.cluster.folder()?.join("secrets.key");
    fs::write(&key_file, "ab".repeat(32))?;
    site.configure(1, 1, &format!("[tls.acme]\nurl = '{url}'\n[secrets]\nkey_file = {key_file:?}"))?;
    site.create().await?;
    site.ask(1, &["machine", "create", "shop"]).await?.json()?;
    let deploy = async |domain: &str| {
        let current = Some(Deployment { domains: vec![domain.to_owned()], ..Deployment::default() });
        let project = Project { name: "shop".into(), machines: vec!["shop".into()], current, ..Project::default() };
        let channel = channel(site.cluster.host(1)?.addresses().client, &site.client_ca(), None)?;
        anyhow::Ok(ProjectsClient::new(channel).set(project).await?)
    };
    deploy("shop.test").await?;
    let status = site.ask(1, &["status"]).await?;
    ensure!(status.code == 0 && !status.stdout.contains(MISSING), "{status:?}");

    site.ask(1, &["cluster", "config", &format!("tls.acme.url={url}")]).await?.json()?;
    site.wait_for_status(1, &format!("{MISSING}: an order has failed")).await?;

    deploy("store.test").await?;
    until("an order for the new domain only", PATIENCE, async || {
        let status = site.ask(1, &["status"]).await?.stdout;
        ensure!(status.contains("the certificate of store.test is missing") && !status.contains(MISSING), "{status}");
        Ok(())
    })
    .await?;

    site.ask(1, &["cluster", "config", "--unset", "tls.acme.url"]).await?.json()?;
    until("no missing certificate", PATIENCE, async || site.ask(1, &["status"]).await?.json()).await?;
    site.cluster.passed()
}
