//! A cluster whose hosts require access from their first start.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, at, calls_cluster},
    polling::{PATIENCE, until},
};
use tempfile::{NamedTempFile, TempDir};
use tonic::Request;

/// The token in the hosts' settings.
pub const ADMIN: &str = "the-admin-token-of-the-tests";

/// The cluster, and the files that its settings name.
pub struct Closed {
    pub cluster: Cluster,
    folder: TempDir,
}

/// A request with a token; without one if it is empty.
pub fn with_token<T>(token: &str, message: T) -> Result<Request<T>> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse()?);
    }
    Ok(request)
}

/// Fails unless a command has failed with all of these words.
pub fn refused(ran: &Ran, words: &[&str]) -> Result<()> {
    ensure!(ran.code != 0 && words.iter().all(|word| ran.stderr.contains(word)), "expected {words:?}: {ran:?}");
    Ok(())
}

impl Closed {
    /// Starts hosts with further settings of `[access]`, and creates their cluster. `FOLDER` in the settings stands for
    /// the folder with `files`.
    pub async fn start(hosts: u64, settings: &str, files: &[(&str, &str)]) -> Result<Self> {
        let closed = Self::start_in_any_health(hosts, settings, files).await?;
        until("a healthy cluster", PATIENCE, async || closed.json(1, ADMIN, "status").await).await?;
        Ok(closed)
    }

    /// Like [`Self::start`], but does not wait until `status` succeeds.
    pub async fn start_in_any_health(hosts: u64, settings: &str, files: &[(&str, &str)]) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        for (name, text) in files.iter().chain(&[("admin.token", ADMIN)]) {
            fs::write(folder.path().join(name), text)?;
        }
        fs::write(folder.path().join("kv.wasm"), telegraft_modules::KV)?;
        let tables = format!("[access]\nrequired = true\nadmin_token_file = \"FOLDER/admin.token\"\n{settings}\n");
        let tables = tables.replace("FOLDER", &folder.path().to_string_lossy());
        let mut closed = Self { cluster: Cluster::prepare(Plan { hosts, tables, ..Plan::default() }).await?, folder };
        for id in 1..=hosts {
            closed.cluster.host_mut(id)?.start()?;
        }
        until("a stranger's `init` to be refused", PATIENCE, async || {
            refused(&closed.run(1, "", "cluster init").await?, &["UNAUTHENTICATED"])
        })
        .await?;
        closed.json(1, ADMIN, "cluster init").await?;
        // Like the next line of a script.
        closed.json(1, ADMIN, "token list").await?;
        until("all hosts to vote", PATIENCE, async || {
            let listed = closed.json(hosts, ADMIN, "cluster hosts").await?;
            let voting = listed["hosts"].as_array().context("no hosts")?.iter().filter(|host| host["votes"] == 2);
            ensure!(voting.count() as u64 == hosts, "{listed}");
            Ok(())
        })
        .await?;
        Ok(closed)
    }

    /// The path of a file that `FOLDER/NAME` stands for.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Runs a command against a host. Its arguments are separated by spaces. With an empty token it is anonymous.
    pub async fn run(&self, host: u64, token: &str, line: &str) -> Result<Ran> {
        let file = NamedTempFile::new()?;
        fs::write(&file, token)?;
        let line = line.replace("FOLDER", &self.folder.path().to_string_lossy());
        let credentials = if token.is_empty() || !calls_cluster(&line) {
            String::new()
        } else {
            format!("--token-file {}", file.path().display())
        };
        let arguments: Vec<&str> = line.split_whitespace().chain(credentials.split_whitespace()).collect();
        at(self.cluster.client(host)?, &arguments).await
    }

    /// Runs a command that must succeed.
    pub async fn json(&self, host: u64, token: &str, line: &str) -> Result<Value> {
        self.run(host, token, &format!("{line} --json")).await?.json()
    }

    /// The host of a machine that has one replica.
    pub async fn host_of(&self, name: &str) -> Result<u64> {
        let listed = self.json(1, ADMIN, "machine list").await?;
        let machine = listed["machines"].as_array().into_iter().flatten().find(|machine| machine["name"] == name);
        machine.and_then(|machine| machine["voters"][0].as_u64()).with_context(|| format!("no voter: {listed}"))
    }

    /// Creates a token.
    pub async fn token(&self, arguments: &str) -> Result<String> {
        let ran = self.run(1, ADMIN, &format!("token create {arguments}")).await?;
        ensure!(ran.code == 0 && ran.stdout.lines().count() == 1, "{ran:?}");
        Ok(ran.stdout.trim().to_owned())
    }

    /// A host's audit log, as lines of principal, action, target and outcome.
    pub async fn audit(&self, host: u64) -> Result<Vec<String>> {
        let ran = self.run(host, ADMIN, "audit --after 0 --json").await?;
        ensure!(ran.code == 0, "{ran:?}");
        let line = |line: &str| {
            let record: Value = serde_json::from_str(line)?;
            let is_machine = record["principal"].as_str().is_some_and(|name| name.starts_with("machine:"));
            ensure!(
                is_machine || record["principal"] == "" || record["address"].to_string().contains("127.0.0.1:"),
                "{record}"
            );
            Ok(["principal", "action", "target", "outcome"].map(|key| record[key].as_str().unwrap_or("?")).join(" "))
        };
        ran.stdout.lines().map(line).collect()
    }
}
