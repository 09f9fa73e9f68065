//! The data folders of `tests/releases/21d23c1`, and the comparison with what that release had answered.
//!
//! That release wrote them, and they are never regenerated. Each cluster ran the chat and `kv` in turns, with sessions,
//! rejected writes, changed limits and kept states; a third host was killed early. `NAME.tar.zst` has each
//! `host-N/host.toml` and `host-N/data`, without compiled modules and RocksDB's text logs. `stopped` hosts ended by
//! SIGTERM, the others by SIGKILL. After a `power-loss`, the databases are older copies, because that release synced
//! its log, but not each commit.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use rusqlite::{Connection, OpenFlags};
use serde_json::Value;
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    command::at,
    polling::{PATIENCE, until},
    ports::Addresses,
};

/// The folders of one cluster.
pub struct Old {
    name: &'static str,
    /// What the release had answered, from `NAME.json`.
    pub expected: Value,
}

fn file(name: &str, ending: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("releases/21d23c1/{name}.{ending}"))
}

impl Old {
    pub fn named(name: &'static str) -> Result<Self> {
        Ok(Self { name, expected: serde_json::from_slice(&fs::read(file(name, "json"))?)? })
    }

    fn list(&self, key: &str) -> Result<&Vec<Value>> {
        self.expected[key].as_array().filter(|list| !list.is_empty()).with_context(|| format!("no {key}"))
    }

    /// Writes the folders `host-N`.
    pub fn unpack(&self, folder: &Path) -> Result<()> {
        Ok(tar::Archive::new(zstd::Decoder::new(File::open(file(self.name, "tar.zst"))?)?).unpack(folder)?)
    }

    /// Hosts that do not run yet, with the old folders.
    pub async fn prepare(&self) -> Result<Cluster> {
        let mut cluster = Cluster::prepare(Plan { hosts: self.list("ports")?.len() as u64, ..Plan::default() }).await?;
        self.put_into(&mut cluster)?;
        Ok(cluster)
    }

    /// Gives the hosts the old folders, and the old settings files with their own ports and paths.
    pub fn put_into(&self, cluster: &mut Cluster) -> Result<()> {
        self.unpack(&cluster.folder()?)?;
        let mut moves = Vec::new();
        for (id, port) in (1..).zip(self.list("ports")?) {
            let port = port.as_u64().context("no port")?.try_into()?;
            moves.push((Addresses::from_port(port), cluster.host(id)?.addresses()));
        }
        // Through ports that no host has, because a new one may be another host's old one.
        let between = |host: u16| Addresses::from_port(60_000 + 10 * host);
        let out = (0..).zip(&moves).map(|(host, (from, _))| (*from, between(host)));
        let moves: Vec<_> = out.chain((0..).zip(&moves).map(|(host, (_, to))| (between(host), *to))).collect();
        for id in cluster.ids() {
            let host = cluster.host_mut(id)?;
            host.move_to(host.addresses(), &moves)?;
            let own = format!("data_dir = {:?}", host.data_dir());
            fs::write(host.config(), fs::read_to_string(host.config())?.replace("data_dir = \"data\"", &own))?;
        }
        Ok(())
    }

    /// Waits until a host has exactly the rows that the key `rows` has.
    pub async fn has_rows(&self, rows: &str, data_dir: &Path) -> Result<()> {
        let tables = self.expected[rows].as_object().filter(|tables| !tables.is_empty()).context("no tables")?;
        until("the old rows", PATIENCE, async || {
            let path = data_dir.join("machines/1/machine.db");
            let database = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
            for (select, expected) in tables {
                let mut statement = database.prepare(select.as_str())?;
                let found: Vec<String> = statement.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
                ensure!(Value::from(found.clone()) == *expected, "{select}: {found:?}, not {expected}");
            }
            Ok(())
        })
        .await
    }

    /// Waits until a host answers the query `key` as the release did.
    pub async fn answers(&self, key: &str, host: &HostClient) -> Result<()> {
        let query = &self.expected[key];
        let answer = insist(host, &arguments(query)?).await?;
        ensure!(answer["reply"] == query["reply"], "{answer}, not {query}");
        Ok(())
    }

    /// Compares everything on all running hosts, and retries all old writes.
    pub async fn is_all_in(&self, cluster: &mut Cluster) -> Result<()> {
        let live = cluster.live();
        for id in &live {
            self.answers("keys", cluster.client(*id)?).await?;
        }
        for (session, id) in self.list("sessions")?.iter().zip(live.iter().cycle()) {
            let host = cluster.client(*id)?;
            let arguments = arguments(session)?;
            let old = &session["answer"];
            until("the old answer", PATIENCE, async || {
                let ran = at(host, &[&["--json"], &arguments[..]].concat()).await?;
                let new: Value = serde_json::from_str(if ran.code == 0 { &ran.stdout } else { &ran.stderr })?;
                let is_same = ["/reply", "/error/code"].iter().all(|part| new.pointer(part) == old.pointer(part));
                ensure!(is_same && module_text(&new) == module_text(old), "{arguments:?}: {new}, not {old}");
                Ok(())
            })
            .await?;
        }
        cluster.wait_for_agreement().await?;
        for id in live {
            self.has_rows("rows", &cluster.host(id)?.data_dir()).await?;
            self.has_records(cluster.client(id)?).await?;
        }
        Ok(())
    }

    /// Compares limits, modules and history.
    async fn has_records(&self, host: &HostClient) -> Result<()> {
        let limits = insist(host, &["machine", "limits"]).await?;
        has_fields(&limits["limits"], &self.expected["limits"], &[])?;
        let modules = insist(host, &["module", "list"]).await?;
        let modules = modules["modules"].as_array().context("no modules")?;
        ensure!(modules.len() == self.list("modules")?.len(), "{modules:?}");
        for (new, old) in modules.iter().zip(self.list("modules")?) {
            has_fields(new, old, &["engine", "activated_index"])?;
        }
        let history = insist(host, &["machine", "history"]).await?;
        let mut lines = history["entries"].as_array().context("no history")?.clone();
        lines.retain(|line| line["what"] != "engine-changed");
        ensure!(lines.len() == self.list("history")?.len(), "{history}");
        // Entries that were not applied get the engine and the words of this version.
        let ignored: &[&str] = if self.name.ends_with("power-loss") { &["engine", "detail"] } else { &[] };
        lines.iter().zip(self.list("history")?).try_for_each(|(new, old)| has_fields(new, old, ignored))
    }
}

/// The end of a rejection's message, which the module wrote.
fn module_text(answer: &Value) -> Option<&str> {
    answer.pointer("/error/message")?.as_str()?.rsplit(": ").next()
}

fn has_fields(new: &Value, old: &Value, ignored: &[&str]) -> Result<()> {
    for (key, value) in old.as_object().context("no object")?.iter().filter(|(key, _)| !ignored.contains(&key.as_str()))
    {
        ensure!(new[key] == *value, "{key} differs: {new}, not {old}");
    }
    Ok(())
}

fn arguments(of: &Value) -> Result<Vec<&str>> {
    Ok(of["arguments"].as_array().context("no arguments")?.iter().filter_map(Value::as_str).collect())
}

/// Repeats a command until it succeeds, and returns its JSON.
pub async fn insist(host: &HostClient, arguments: &[&str]) -> Result<Value> {
    until(&arguments.join(" "), PATIENCE, async || at(host, &[&["--json"], arguments].concat()).await?.json()).await
}
