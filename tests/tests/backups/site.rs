//! What tests of lost clusters share: the files that outlast them, an endpoint, and a shell.

use std::{
    fs,
    path::PathBuf,
    process::Stdio,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, until_end_within},
    host,
    polling::{PATIENCE, until},
};
use tempfile::TempDir;
use tokio::{net::TcpListener, process::Command};

/// Time limit of a step that concerns all machines.
pub const LONG: Duration = Duration::from_secs(300);
pub const WEBHOOK_SECRET: &str = "the-secret-of-the-webhook";

/// What outlasts a cluster: its backups, the files that its settings name, and an endpoint of webhooks.
pub struct Site {
    folder: TempDir,
    pub url: String,
    /// The topics of the events that the endpoint has had, and the paths of the charges.
    topics: Arc<Mutex<Vec<String>>>,
}

impl Site {
    pub async fn new() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        fs::create_dir(folder.path().join("backups"))?;
        let key = "5a".repeat(32);
        let signer =
            format!("-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEA{}=\n-----END PUBLIC KEY-----\n", "Q".repeat(43));
        for (name, content) in [
            ("admin.token", &b"the-admin-token-of-the-tests"[..]),
            ("secrets.key", key.as_bytes()),
            ("webhook.key", WEBHOOK_SECRET.as_bytes()),
            ("signer.pem", signer.as_bytes()),
            ("kv.wasm", telegraft_modules::KV),
            ("teller.wasm", telegraft_modules::TELLER),
            ("beacon.wasm", telegraft_modules::BEACON),
        ] {
            fs::write(folder.path().join(name), content)?;
        }
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let topics = Arc::<Mutex<Vec<String>>>::default();
        let url = format!("http://{}", listener.local_addr()?);
        let seen = topics.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let seen = seen.clone();
                let service = service_fn(move |request| receive(request, seen.clone()));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(socket), service));
            }
        });
        Ok(Self { folder, url, topics })
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// All that the endpoint has had, in its order.
    pub fn had(&self) -> Vec<String> {
        self.topics.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn has_had(&self, topic: &str) -> bool {
        self.had().iter().any(|seen| seen == topic)
    }

    pub async fn until_had(&self, events: &[&str]) -> Result<()> {
        until("the events", PATIENCE, async || {
            ensure!(events.iter().all(|event| self.has_had(event)), "{events:?}");
            Ok(())
        })
        .await
    }

    /// Starts the first host of a cluster that does not exist yet.
    pub async fn first_host(&self, hosts: u64, has_key: bool) -> Result<Cluster> {
        self.first_host_with(hosts, has_key, "").await
    }

    /// The same, with further lines of the table `backups`.
    pub async fn first_host_with(&self, hosts: u64, has_key: bool, schedule: &str) -> Result<Cluster> {
        let [admin, backups, key] = ["admin.token", "backups", "secrets.key"].map(|name| self.file(name));
        let secrets = if has_key { format!("[secrets]\nkey_file = {key:?}\n") } else { String::new() };
        let tables = format!(
            "[access]\nrequired = true\nadmin_token_file = {admin:?}\n[backups]\nfolder = {backups:?}\nlog_interval = \"1s\"\n{schedule}\n{secrets}"
        );
        let mut cluster = Cluster::prepare(Plan { hosts, tables, ..Plan::default() }).await?;
        cluster.host_mut(1)?.start()?;
        until("the host to answer", PATIENCE, async || {
            let asked = self.try_sh(&cluster, "telegraft status").await?;
            ensure!(asked.code != 3, "{asked:?}");
            Ok(())
        })
        .await?;
        Ok(cluster)
    }

    /// Runs lines of `sh` in the site's folder, without a token.
    pub async fn script(&self, cluster: &Cluster, lines: &str) -> Result<Ran> {
        let function = telegraft_tests::command::shell_function("--timeout 60s");
        let script = format!("{function}\nexport TELEGRAFT_HOST={}\n{lines}", cluster.client(1)?.address());
        let mut command = Command::new("sh");
        command.args(["-ec", &script]).arg(host::binary()?).current_dir(self.folder.path());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        until_end_within(command, lines, LONG).await
    }

    /// Runs lines as the admin.
    pub async fn try_sh(&self, cluster: &Cluster, lines: &str) -> Result<Ran> {
        self.script(cluster, &format!("export TELEGRAFT_TOKEN=$(cat admin.token)\n{lines}")).await
    }

    /// Runs lines that must succeed, and returns their output.
    pub async fn sh(&self, cluster: &Cluster, lines: &str) -> Result<String> {
        let ran = self.try_sh(cluster, lines).await?;
        ensure!(ran.code == 0, "{lines}: {ran:?}");
        Ok(ran.stdout)
    }

    pub async fn json(&self, cluster: &Cluster, line: &str) -> Result<Value> {
        self.try_sh(cluster, &format!("{line} --json")).await?.json()
    }

    /// Returns when a webhook of a released machine has sent an event. What is not held has had the time to send, too.
    /// `main` must have the module `beacon`.
    pub async fn probe(&self, cluster: &Cluster) -> Result<()> {
        let topic = format!("probed-{}", self.had().len());
        let lines = format!(
            "telegraft machine create probe --from main; telegraft machine calls release --machine probe
            telegraft webhook create probe {} --secret-file webhook.key --machine probe; {} --machine probe",
            self.url,
            emit(&topic)
        );
        self.sh(cluster, &lines).await?;
        self.until_had(&[&format!("probe {topic}")]).await?;
        self.sh(cluster, "telegraft machine drop probe --yes").await.map(drop)
    }

    /// Starts the other hosts, and waits until they vote for every machine.
    pub async fn add_hosts(&self, cluster: &mut Cluster) -> Result<()> {
        for id in cluster.ids().into_iter().skip(1) {
            cluster.host_mut(id)?.start()?;
        }
        until("all hosts to vote", LONG, async || {
            let listed = self.json(cluster, "telegraft cluster hosts").await?;
            let hosts = listed["hosts"].as_array().context("no hosts")?;
            ensure!(
                hosts.iter().all(|host| host["state"] == "active" && host["votes"] == host["replicas"]),
                "{listed}"
            );
            Ok(())
        })
        .await
    }

    /// Waits until the backups have all that the cluster has now, which changes nothing more.
    pub async fn until_saved(&self, cluster: &Cluster, tokens: u64) -> Result<()> {
        let live = self.json(cluster, "telegraft sql --machine '*' --consistency linearizable 'SELECT 1'").await?;
        let live = live["machines"].as_array().context("no machines")?;
        until("the backups", LONG, async || {
            let listed = self.json(cluster, "telegraft backup list backups").await?;
            ensure!(listed["clusters"][0]["records"]["token"] == tokens, "{listed}");
            let mut saved = listed["clusters"][0]["machines"].as_array().context("no machines")?.clone();
            saved.retain(|machine| machine["until"].is_null());
            ensure!(saved.len() == live.len(), "{} machines", saved.len());
            for (saved, live) in saved.iter().zip(live) {
                let end = saved["ranges"].as_array().and_then(|ranges| ranges.last()?["to"]["index"].as_u64());
                ensure!(end.is_some() && end >= live["index"].as_u64(), "{saved} {live}");
            }
            Ok(())
        })
        .await
    }
}

async fn receive(request: Request<Incoming>, topics: Arc<Mutex<Vec<String>>>) -> Result<Response<Full<Bytes>>> {
    if let Some(path) = request.uri().path().strip_prefix("/charge/") {
        topics.lock().unwrap_or_else(PoisonError::into_inner).push(format!("charge {path}"));
        return Ok(Response::default());
    }
    let is_signed = request.headers().contains_key("webhook-signature");
    let body: Value = serde_json::from_slice(&request.into_body().collect().await?.to_bytes())?;
    let events = body["events"].as_array().into_iter().flatten();
    let new = events.filter_map(|event| Some(format!("{} {}", body["webhook"].as_str()?, event["topic"].as_str()?)));
    if is_signed {
        topics.lock().unwrap_or_else(PoisonError::into_inner).extend(new);
    }
    Ok(Response::default())
}

pub fn emit(topic: &str) -> String {
    format!(r#"telegraft call beacon.v1.Beacon/Run '{{"steps":[{{"emit":{{"topic":"{topic}"}}}}]}}'"#)
}
