//! The operator's terminal: runs the real command line.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{Read as _, Seek as _},
    path::PathBuf,
    process::{Command, Stdio},
    rc::Rc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_proto::v1::{
    GetStatus, ListMachines, MachineStatus, cluster_client::ClusterClient, machines_client::MachinesClient,
};
use telegraft_tests::command::calls_cluster;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, transport::Channel};

use super::{
    backups::BUCKET_VARIABLES,
    hosts::{ADMIN_TOKEN, HEAL_AFTER, Hosts, JOIN_TOKEN_FILE, address},
    outside::{SECRET, SECRET_PREFIX, URL},
    stage::Stage,
};
use crate::plan::Feature;

/// After so long, the operator ends a command as with Ctrl-C.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(20);
/// Time limit of a host's list of machines.
const LIST_TIME_MAX: Duration = Duration::from_secs(5);

/// The ids of each machine's voters.
pub type Voters = BTreeMap<String, Vec<u64>>;

#[derive(Clone)]
pub struct Operator {
    pub stage: Rc<Stage>,
    hosts: Rc<Hosts>,
    program: PathBuf,
}

/// A command that has ended.
#[derive(Clone)]
pub struct Ran {
    pub line: String,
    pub is_done: bool,
    /// The last document that it has printed, and its messages.
    pub document: Value,
    pub errors: String,
}

impl Ran {
    pub fn result(self) -> Result<Value> {
        ensure!(self.is_done, "telegraft {}: {} {}", self.line, self.errors.trim_end(), self.document["troubles"]);
        Ok(self.document)
    }
}

/// The items of a list; none if it is something else.
pub fn objects(list: &Value) -> impl DoubleEndedIterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The arguments in a line. Double quotes keep spaces, and single ones around an argument are dropped.
fn arguments(line: &str) -> Vec<String> {
    let words = |text: &str| text.split_whitespace().map(|word| word.trim_matches('\'').to_owned()).collect();
    line.split('"')
        .enumerate()
        .flat_map(|(at, part)| if at % 2 == 0 { words(part) } else { vec![part.to_owned()] })
        .collect()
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

/// Connects to a host without the library.
pub async fn channel(host: u8) -> Result<Channel> {
    Ok(Channel::from_shared(format!("http://{}", address(host)))?.connect().await?)
}

/// A request with the admin's token.
pub fn as_admin<T>(message: T) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {ADMIN_TOKEN}").parse()?);
    Ok(request)
}

/// The replicas that a host has, and is to keep.
pub async fn replicas_at(host: u8) -> Result<Vec<MachineStatus>> {
    let mut cluster = ClusterClient::new(channel(host).await?);
    let status = timeout(LIST_TIME_MAX, cluster.status(as_admin(GetStatus::default())?)).await??.into_inner();
    Ok(status.machines.into_iter().filter(|one| one.wanted_voters.contains(&status.host_id)).collect())
}

/// The Raft group of each machine, as a host lists them.
pub async fn groups_at(host: u8) -> Result<BTreeMap<String, u64>> {
    let mut machines = MachinesClient::new(channel(host).await?);
    let request = as_admin(ListMachines::default())?;
    Ok(machines.list(request).await?.into_inner().machines.into_iter().map(|one| (one.name, one.group)).collect())
}

impl Operator {
    pub fn new(stage: &Rc<Stage>, hosts: &Rc<Hosts>, program: PathBuf) -> Self {
        Self { stage: stage.clone(), hosts: hosts.clone(), program }
    }

    /// Runs `telegraft --json` with a line of arguments at one host, and returns the last document that it prints.
    pub async fn at(&self, host: u8, line: &str) -> Result<Value> {
        self.attempt(host, line).await?.result()
    }

    /// Does that, and also returns a command that has failed.
    pub async fn attempt(&self, host: u8, line: &str) -> Result<Ran> {
        self.interrupt(host, line, COMMAND_TIME_MAX).await
    }

    /// Does that, and kills the command if it takes longer than this.
    pub async fn interrupt(&self, host: u8, line: &str, after: Duration) -> Result<Ran> {
        self.interrupt_when(host, line, &|taken| taken >= after).await
    }

    /// Does that as soon as `is_due`, which is told how long the command has run.
    pub async fn interrupt_when(&self, host: u8, line: &str, is_due: &dyn Fn(Duration) -> bool) -> Result<Ran> {
        let mut command = Command::new(&self.program);
        if calls_cluster(line) {
            command.args(["--host", &address(host)]);
        }
        command.args(arguments(line)).env("TELEGRAFT_TOKEN", ADMIN_TOKEN);
        self.execute(command, host, line, is_due).await
    }

    /// Runs a command that works on the data folder of a host that is stopped.
    pub async fn beside(&self, host: u8, line: &str) -> Result<Value> {
        self.execute(self.hosts.command(host, &arguments(line))?, host, line, &|_| false).await?.result()
    }

    async fn execute(
        &self,
        mut command: Command,
        host: u8,
        line: &str,
        is_due: &dyn Fn(Duration) -> bool,
    ) -> Result<Ran> {
        self.stage.note(format_args!("$ telegraft {line} --host {}", address(host)));
        self.hosts.supply_modules()?;
        let output = tempfile::tempfile_in(".")?;
        let errors = tempfile::tempfile_in(".")?;
        command.arg("--json").env("TMPDIR", ".").envs(BUCKET_VARIABLES);
        let mut process =
            command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(errors.try_clone()?).spawn()?;
        let began = Instant::now();
        let mut pause = Duration::from_millis(1);
        while process.try_wait()?.is_none() && began.elapsed() < COMMAND_TIME_MAX && !is_due(began.elapsed()) {
            sleep(pause).await;
            pause = (began.elapsed() / 16).max(Duration::from_millis(1));
        }
        let status = process.kill().and_then(|()| process.wait())?;
        let output = text(output)?;
        let errors = text(errors)?;
        self.stage.note(format_args!("telegraft {line}: {status} {}", errors.trim_end()));
        let document = serde_json::Deserializer::from_str(&output).into_iter().flatten().last().unwrap_or(Value::Null);
        if errors.contains("leave out their last entries") {
            self.stage.occurs(Feature::LeftOutEntries);
        }
        Ok(Ran { line: line.to_owned(), is_done: status.success(), document, errors })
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
        if self.hosts.is_managed() {
            self.stage.until("there is no cluster", async || self.invite(1).await).await?;
            self.hosts.members().into_iter().try_for_each(|host| self.hosts.run(host))?;
        } else {
            self.stage.until("there is no cluster", async || self.at(1, "cluster init").await).await?;
        }
        self.until_healthy().await?;
        self.at(1, "module activate kv.wasm").await.map(drop)
    }

    /// Creates an invitation at a host. The hosts that start from now on get its join token.
    pub async fn invite(&self, host: u8) -> Result<()> {
        let invitation = self.at(host, "cluster invite").await?;
        Ok(fs::write(JOIN_TOKEN_FILE, invitation["token"].as_str().context("no join token")?)?)
    }

    /// Lets the machines of a prefix charge cards, with a secret of their own.
    pub async fn let_charge(&self, owner: &str) -> Result<()> {
        fs::write("secret", format!("{SECRET_PREFIX}{owner}"))?;
        self.run(&format!("destination allow {URL} --machine {owner}/*")).await?;
        self.insist(&format!("secret set {SECRET} --destination {URL} --machine {owner}/* --file secret"))
            .await
            .map(drop)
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

    /// Fails unless `status` ends at a host, and says that something is wrong.
    pub async fn sees_trouble(&self, host: u8) -> Result<()> {
        let Ran { is_done, document, errors, .. } = self.attempt(host, "status").await?;
        ensure!(!is_done && document["ok"] == false, "`status` has \"ok\": {} at host {host} {errors}", document["ok"]);
        Ok(())
    }

    /// The voters that the members' replicas have. Fails while they differ from each other, or from the planned ones.
    pub async fn voters(&self) -> Result<Voters> {
        let mut all = Voters::new();
        for host in self.hosts.members() {
            for mut one in replicas_at(host).await? {
                one.voters.sort_unstable();
                let name = one.machine;
                let has = one.voters;
                let wants = one.wanted_voters;
                let known = all.entry(name.clone()).or_insert_with(|| has.clone());
                ensure!(
                    has == wants && has == *known,
                    "{name} has the voters {has:?} at host {host}, and wants {wants:?}"
                );
            }
        }
        Ok(all)
    }

    /// The voters, once no replica moves.
    pub async fn settled_voters(&self) -> Result<Voters> {
        self.stage.until("a move of replicas does not end", async || self.voters().await).await
    }

    /// The hosts that vote in a machine, once no replica moves.
    pub async fn hosts_of(&self, machine: &str) -> Result<Vec<u8>> {
        let voters =
            self.settled_voters().await?.remove(machine).with_context(|| format!("{machine} has no voters"))?;
        Ok(self.ids().await?.into_iter().filter(|(_, id)| voters.contains(id)).map(|(host, _)| host).collect())
    }

    /// Waits until the hosts that an earlier episode has lost have their shares, for an operation that relies on the
    /// placement.
    pub async fn until_healed(&self) -> Result<()> {
        let is_healed = async || {
            let status = self.run("status").await?;
            let before = self.voters().await?;
            ensure!(!status.to_string().contains("was lost, and is back"), "{}", status["notes"]);
            // A new host gets its share when it has stayed for so long.
            sleep(HEAL_AFTER + Duration::from_secs(2)).await;
            ensure!(self.voters().await? == before, "the voters still change");
            Ok(())
        };
        if self.hosts.heals_soon() { self.stage.until("the healing does not end", is_healed).await } else { Ok(()) }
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

    /// The Raft group of each machine, once all members agree on them. Starting a command for each would take much of a
    /// world's time.
    pub async fn groups(&self) -> Result<BTreeMap<String, u64>> {
        let agreed = async || {
            let mut lists = Vec::new();
            for host in self.hosts.members() {
                lists.push(timeout(LIST_TIME_MAX, groups_at(host)).await??);
            }
            ensure!(lists.windows(2).all(|pair| pair[0] == pair[1]), "{lists:?}");
            lists.pop().context("there are no hosts")
        };
        self.stage.until("the hosts list different machines", agreed).await
    }

    /// The list of machines, once all members have the same names for the same Raft groups.
    pub async fn machines(&self) -> Result<Vec<Value>> {
        let agreed = async || {
            let groups = self.groups().await?;
            let listed = self.run("machine list").await?["machines"].take();
            ensure!(by_name(&listed, "name", "group")? == groups, "the machines still change");
            Ok(objects(&listed).cloned().collect())
        };
        self.stage.until("the machines cannot be listed", agreed).await
    }
}
