//! Hosts whose files have only their addresses and their folder, and the operator who starts and calls them.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_process::{Process, log_to};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, until_end_within},
    host, http,
    polling::{PATIENCE, stretched, until},
    process,
};
use tokio::process::Command;

use crate::tls::site::text;

/// Time limit for what may need several elections, or a compilation.
pub const LONG: Duration = PATIENCE.saturating_mul(4);
/// The shortest life that certificates can have.
pub const SHORT_LIFETIME: Duration = Duration::from_secs(10);
/// The table that gives certificates that life.
pub const SHORT_CERTIFICATES: &str = "[tls]\ncertificate_lifetime = \"10s\"\n";
/// The table with which the cluster replaces a host by itself at once.
pub const QUICK_HEALING: &str = "[heal]\nafter = \"1s\"\n";

/// Hosts, and the folder in which their operator runs commands. A host's *number* stands for its ports and its folder,
/// and stays the same when the host joins again under a new id.
pub struct Fleet {
    pub cluster: Cluster,
    folder: PathBuf,
    /// The profile with which the operator calls the hosts.
    pub profile: &'static str,
    /// Where the output of each host's newest start begins in its log, in bytes.
    log_offsets: BTreeMap<u64, usize>,
}

impl Fleet {
    /// Writes the files of `count` hosts with further `tables`, and starts none.
    pub async fn prepare(count: u64, tables: &str) -> Result<Self> {
        let fleet = Self::around(Cluster::prepare(Plan { hosts: count, ..Plan::default() }).await?)?;
        fleet.configure(tables)?;
        Ok(fleet)
    }

    /// Takes hosts as they are.
    pub fn around(cluster: Cluster) -> Result<Self> {
        Ok(Self { folder: cluster.folder()?, cluster, profile: "admin", log_offsets: BTreeMap::new() })
    }

    /// Starts a healthy cluster, in which each host's id is its number.
    pub async fn start_cluster(count: u64, tables: &str) -> Result<Self> {
        let mut fleet = Self::prepare(count, tables).await?;
        fleet.create().await?;
        fleet.grow_to(count).await?;
        Ok(fleet)
    }

    /// Replaces the files of all hosts. A busy computer causes no elections among them.
    pub fn configure(&self, tables: &str) -> Result<()> {
        for number in self.cluster.ids() {
            let host = self.cluster.host(number)?;
            let addresses = host.addresses();
            let settings = format!(
                "data_dir = {:?}\nclient_listen = \"{}\"\npeer_listen = \"{}\"\nhttp_listen = \"{}\"\n\
                 [raft]\nelection_min = \"1s\"\nelection_max = \"2s\"\n{tables}",
                host.data_dir(),
                addresses.client,
                addresses.peer,
                addresses.http
            );
            fs::write(host.config(), settings)?;
        }
        Ok(())
    }

    /// A path in the operator's folder.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    pub fn client_address(&self, number: u64) -> Result<String> {
        Ok(self.cluster.host(number)?.addresses().client.to_string())
    }

    pub fn peer_address(&self, number: u64) -> Result<String> {
        Ok(self.cluster.host(number)?.addresses().peer.to_string())
    }

    /// Starts a host with these flags. Kills it first if it runs.
    pub fn start(&mut self, number: u64, flags: &[&str]) -> Result<()> {
        let host = self.cluster.host_mut(number)?;
        host.end();
        self.log_offsets.insert(number, fs::read(host.log_file()).unwrap_or_default().len());
        host.use_arguments(flags);
        host.start()
    }

    /// Starts the first host with `--create` and the folder `admin`.
    pub fn start_to_create(&mut self) -> Result<()> {
        let admin = self.file("admin");
        self.start(1, &["--create", text(&admin)])
    }

    /// Like [`Self::start_to_create`], and waits until the host serves.
    pub async fn create(&mut self) -> Result<()> {
        self.start_to_create()?;
        self.until_healthy(1, 1).await
    }

    /// Has the hosts from 2 to `count` join the first, one after another.
    pub async fn grow_to(&mut self, count: u64) -> Result<()> {
        let token = self.invite(1).await?.token;
        for number in 2..=count {
            self.start(number, &["--join", &token])?;
            self.until_member(number).await?;
        }
        self.until_healthy(1, count).await
    }

    /// Kills a host, and gives it an empty disk.
    pub fn lose_disk(&mut self, number: u64) -> Result<()> {
        let host = self.cluster.host_mut(number)?;
        host.end();
        host.wipe()
    }

    /// What a host has written since its newest start.
    fn output_of(&self, number: u64) -> Result<String> {
        let log = fs::read(self.cluster.host(number)?.log_file())?;
        let offset = self.log_offsets.get(&number).copied().unwrap_or_default();
        Ok(String::from_utf8_lossy(&log[offset..]).into_owned())
    }

    /// Waits until a host has written this since its newest start.
    pub async fn until_logged(&self, number: u64, part: &str) -> Result<()> {
        until(&format!("{part:?} from host {number}"), PATIENCE, async || {
            let output = self.output_of(number)?;
            ensure!(output.contains(part), "{output}");
            Ok(())
        })
        .await
    }

    /// Checks that a host which has just been started ends by itself, with this exit code and all of `parts`.
    pub fn expect_refusal(&mut self, number: u64, code: i32, parts: &[&str]) -> Result<()> {
        let status = self.cluster.host_mut(number)?.wait_for_end(stretched(PATIENCE))?;
        let output = self.output_of(number)?;
        let says_all = parts.iter().all(|part| output.contains(part));
        ensure!(status.code() == Some(code) && says_all, "not {code} with {parts:?}, but {status}: {output}");
        Ok(())
    }

    /// The command for a line of words without spaces, in the operator's folder.
    fn command(&self, line: &str) -> Result<Command> {
        let mut command = Command::new(host::binary()?);
        command.args(line.split(' ')).current_dir(&self.folder);
        Ok(command)
    }

    /// Runs a command with nothing but these words.
    pub async fn run(&self, line: &str) -> Result<Ran> {
        let mut command = self.command(line)?;
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        until_end_within(command, line, stretched(LONG)).await
    }

    fn line_for(&self, profile: &str, number: u64, line: &str) -> Result<String> {
        Ok(format!("{line} --profile {profile} --host {} --timeout 30s", self.client_address(number)?))
    }

    /// Runs a command at a host, with a profile.
    pub async fn run_as(&self, profile: &str, number: u64, line: &str) -> Result<Ran> {
        self.run(&self.line_for(profile, number, line)?).await
    }

    /// Runs a command at a host as the operator, and returns its JSON.
    pub async fn ask(&self, number: u64, line: &str) -> Result<Value> {
        self.run_as(self.profile, number, &format!("{line} --json")).await?.json()
    }

    /// Like [`Self::ask`], until the command succeeds. It must be safe to repeat.
    pub async fn until_done(&self, number: u64, line: &str) -> Result<Value> {
        until(line, LONG, async || self.ask(number, line).await).await
    }

    /// Starts a command at a host as the operator, and leaves it running.
    pub fn spawn(&self, number: u64, line: &str) -> Result<BackgroundCommand> {
        let log = tempfile::NamedTempFile::new_in(&self.folder)?.into_temp_path().keep()?;
        let mut command = self.command(&self.line_for(self.profile, number, line)?)?.into_std();
        process::prepare(&mut command);
        log_to(&mut command, &log)?;
        Ok(BackgroundCommand { process: process::spawn(command)?.into(), log })
    }

    /// Creates an invitation that lasts for an hour.
    pub async fn invite(&self, number: u64) -> Result<Invitation> {
        Invitation::from_json(&self.until_done(number, "cluster invite").await?)
    }

    /// The members, as a host lists them.
    pub async fn members(&self, number: u64) -> Result<Vec<Value>> {
        self.ask(number, "cluster hosts").await?["hosts"].as_array().cloned().context("no hosts")
    }

    /// Waits until a host serves as an active member, and returns its entry among the members.
    pub async fn until_member(&self, number: u64) -> Result<Value> {
        let address = self.client_address(number)?;
        until(&format!("host {number} to be a member"), LONG, async || {
            let members = self.members(number).await?;
            let is_own = |host: &&Value| host["client_address"] == address && host["state"] == "active";
            members.iter().find(is_own).cloned().with_context(|| format!("{members:?}"))
        })
        .await
    }

    /// Waits until a host knows `count` members that are connected and have their votes.
    pub async fn until_connected(&self, number: u64, count: u64) -> Result<()> {
        // Of four hosts, only three vote.
        let expected_voters = if count == 4 { 3 } else { count };
        until("connected members", LONG, async || {
            let members = self.members(number).await?;
            let voters = members.iter().filter(|host| host["votes"].as_u64() >= Some(2)).count();
            ensure!(members.len() as u64 == count && voters as u64 >= expected_voters, "{members:?}");
            ensure!(members.iter().all(|host| host["connected"] == true), "{members:?}");
            Ok(())
        })
        .await
    }

    /// Like [`Self::until_connected`], and then waits until `status` finds no problem.
    pub async fn until_healthy(&self, number: u64, count: u64) -> Result<()> {
        self.until_connected(number, count).await?;
        until("a healthy cluster", LONG, async || self.ask(number, "status").await.map(drop)).await
    }

    /// The generation of the `client` or the `peer` CA, as a host knows it.
    pub async fn generation(&self, number: u64, ca: &str) -> Result<u64> {
        let listed = self.ask(number, "cluster hosts").await?;
        listed["authorities"][ca]["generation"].as_u64().with_context(|| format!("{listed}"))
    }

    /// Waits until all hosts use the peer CA of this generation, and trust no other.
    pub async fn until_only_peer_ca(&self, number: u64, generation: u64) -> Result<()> {
        until("the end of the rotation", LONG, async || {
            let listed = self.ask(number, "cluster hosts").await?;
            let ca = &listed["authorities"]["peer"];
            ensure!(ca["generation"] == generation && ca["trusts_earlier_cas"] == false, "{ca}");
            ensure!(ca["pending_hosts"] == json!([]), "{ca}");
            Ok(())
        })
        .await
    }

    /// The value of a series, from a host's HTTP port without TLS.
    pub async fn metric(&self, number: u64, series: &str) -> Result<u64> {
        let page = http::get(self.cluster.host(number)?.addresses().http, "/metrics").await?.body;
        let value = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("no {series} in {page}"))?.parse()?)
    }

    /// Writes the file `kv.wasm`, and activates it in `main`.
    pub async fn install_kv(&self) -> Result<()> {
        fs::write(self.file("kv.wasm"), telegraft_modules::KV)?;
        self.until_done(1, "module activate kv.wasm").await.map(drop)
    }

    /// Writes a key through a host.
    pub async fn put(&self, number: u64, key: &str) -> Result<()> {
        self.until_done(number, &format!(r#"call kv.v1.Kv/Put {{"key":"{key}","value":"cmVk"}}"#)).await.map(drop)
    }

    /// Checks that a host reads what [`Self::put`] has written.
    pub async fn expect_key(&self, number: u64, key: &str) -> Result<()> {
        let line = format!(r#"call kv.v1.Kv/Get {{"key":"{key}"}} --consistency linearizable"#);
        let read = self.until_done(number, &line).await?;
        ensure!(read["reply"]["value"] == "cmVk", "{read}");
        Ok(())
    }
}

/// What `cluster invite` has created.
pub struct Invitation {
    /// Its name among the tokens.
    pub name: String,
    /// The join token.
    pub token: String,
}

impl Invitation {
    pub fn from_json(printed: &Value) -> Result<Self> {
        let field = |key: &str| printed[key].as_str().map(str::to_owned).with_context(|| format!("no {key}"));
        Ok(Self { name: field("name")?, token: field("token")? })
    }
}

/// A command that runs beside the test. Dropping it kills it.
pub struct BackgroundCommand {
    process: Process,
    /// The file with its output.
    log: PathBuf,
}

impl BackgroundCommand {
    pub async fn until_printed(&self, part: &str) -> Result<()> {
        until(part, LONG, async || {
            let output = fs::read_to_string(&self.log)?;
            ensure!(output.contains(part), "{output}");
            Ok(())
        })
        .await
    }

    /// Waits for the command's end, which must be a success, and returns its output.
    pub async fn finish(mut self) -> Result<String> {
        let status = until("the end of the command", LONG, async || {
            let output = fs::read_to_string(&self.log)?;
            self.process.exit_status().context(output)
        })
        .await?;
        let output = fs::read_to_string(&self.log)?;
        ensure!(status.success(), "{status}: {output}");
        Ok(output)
    }
}

/// Checks that only its owner can use a file or a folder.
pub fn ensure_private(path: &Path) -> Result<()> {
    let mode = fs::metadata(path)?.permissions().mode() & 0o777;
    ensure!(matches!(mode, 0o600 | 0o700), "{} has the mode {mode:o}", path.display());
    Ok(())
}
