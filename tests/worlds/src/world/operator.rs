//! The operator's terminal: runs the real command line.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{Read as _, Seek as _},
    path::PathBuf,
    process::{Command, Stdio},
    rc::Rc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{
    hosts::{ADMIN_TOKEN, Hosts, address},
    stage::Stage,
};

/// After so long, the operator ends a command as with Ctrl-C.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub struct Operator {
    stage: Rc<Stage>,
    hosts: Rc<Hosts>,
    program: PathBuf,
}

fn text(mut file: File) -> Result<String> {
    let mut text = String::new();
    file.rewind().and_then(|()| file.read_to_string(&mut text))?;
    Ok(text)
}

/// One number of each object in a list, by one of its texts.
fn by_name(list: &Value, text: &str, number: &str) -> Result<BTreeMap<String, u64>> {
    let pair = |object: &Value| Some((object[text].as_str()?.to_owned(), object[number].as_u64()?));
    list.as_array().and_then(|all| all.iter().map(pair).collect()).with_context(|| format!("no {number} in {list}"))
}

impl Operator {
    pub fn new(stage: &Rc<Stage>, hosts: &Rc<Hosts>, program: PathBuf) -> Self {
        Self { stage: stage.clone(), hosts: hosts.clone(), program }
    }

    /// Runs `telegraft --json` with a line of arguments at one host, and returns the last document that it prints.
    pub async fn at(&self, host: u8, line: &str) -> Result<Value> {
        self.stage.note(format_args!("$ telegraft {line} --host {}", address(host)));
        self.hosts.supply_modules()?;
        let (output, errors) = (tempfile::tempfile_in(".")?, tempfile::tempfile_in(".")?);
        let mut command = Command::new(&self.program);
        command.args(["--json", "--host", &address(host)]).args(line.split(' ')).env("TELEGRAFT_TOKEN", ADMIN_TOKEN);
        let mut process =
            command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(errors.try_clone()?).spawn()?;
        let (began, mut pause) = (Instant::now(), Duration::from_millis(1));
        while process.try_wait()?.is_none() && began.elapsed() < COMMAND_TIME_MAX {
            sleep(pause).await;
            pause = (began.elapsed() / 16).max(Duration::from_millis(1));
        }
        let status = process.kill().and_then(|()| process.wait())?;
        let (output, errors) = (text(output)?, text(errors)?);
        self.stage.note(format_args!("telegraft {line}: {status} {}", errors.trim_end()));
        let document = serde_json::Deserializer::from_str(&output).into_iter().flatten().last().unwrap_or(Value::Null);
        ensure!(status.success(), "telegraft {line}: {status} {} {}", errors.trim_end(), document["problems"]);
        Ok(document)
    }

    /// Runs a command at any member.
    pub async fn run(&self, line: &str) -> Result<Value> {
        self.at(self.stage.pick(&self.hosts.members()), line).await
    }

    /// Repeats a command until it succeeds.
    pub async fn insist(&self, line: &str) -> Result<Value> {
        self.stage.until("a command keeps failing", async || self.run(line).await).await
    }

    pub async fn create_cluster(&self) -> Result<()> {
        self.stage.until("there is no cluster", async || self.at(1, "cluster init").await).await?;
        self.until_healthy().await?;
        self.at(1, "module activate kv.wasm").await.map(drop)
    }

    /// Waits until all members have joined, and `status` finds no problem.
    pub async fn until_healthy(&self) -> Result<()> {
        let is_healthy = async || {
            let status = self.run("status").await?;
            let shown = status["hosts"].as_array().map_or(0, Vec::len);
            ensure!(shown == self.hosts.members().len(), "`status` shows {shown} hosts");
            Ok(())
        };
        self.stage.until("the cluster does not become healthy", is_healthy).await
    }

    /// The ids of the cluster's hosts, by their client addresses.
    pub async fn listed(&self) -> Result<BTreeMap<String, u64>> {
        by_name(&self.run("cluster hosts").await?["hosts"], "client_address", "host_id")
    }

    /// The id in the cluster of each member.
    pub async fn ids(&self) -> Result<BTreeMap<u8, u64>> {
        let listed = self.listed().await?;
        let with_id =
            |host| Ok((host, *listed.get(&address(host)).with_context(|| format!("host {host} is not listed"))?));
        self.hosts.members().into_iter().map(with_id).collect()
    }

    /// The list of machines, once all members have the same names for the same Raft groups.
    pub async fn machines(&self) -> Result<Vec<Value>> {
        let agreed = async || {
            let (mut lists, mut last) = (Vec::new(), Value::Null);
            for host in self.hosts.members() {
                last = self.at(host, "machine list").await?["machines"].take();
                lists.push(by_name(&last, "name", "group")?);
            }
            ensure!(lists.windows(2).all(|pair| pair[0] == pair[1]), "{lists:?}");
            last.as_array().cloned().context("there are no hosts")
        };
        self.stage.until("the hosts list different machines", agreed).await
    }
}
