//! etcd, for the comparison: its processes, with default settings, and the part of its gRPC API
//! (api/etcdserverpb/rpc.proto) that the load uses. Decoding skips the fields that are left out here.

use std::{
    env,
    fs::File,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use prost::Message;
use telegraft_cli_base::{
    failure::Failure,
    local::{Ports, tail},
};
use telegraft_process::Process;

use crate::link::{Call, Level, Link};

#[derive(Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

/// Without an end, a range has one key.
#[derive(Message)]
struct RangeRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bool, tag = "7")]
    serializable: bool,
}

#[derive(Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

#[derive(Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

/// The call that writes a value.
pub fn put(key: String, value: String) -> Call {
    Call::new("/etcdserverpb.KV/Put", &PutRequest { key, value })
}

/// The call that reads a value. etcd calls local reads serializable.
pub fn get(key: String, level: Level) -> Call {
    Call::new("/etcdserverpb.KV/Range", &RangeRequest { key, serializable: level == Level::Local })
}

/// Whether a host is the leader; `None` if it does not answer.
pub async fn leads(host: &Link) -> Option<bool> {
    let reply = host.call(&Call::new("/etcdserverpb.Maintenance/Status", &())).await.ok()?;
    let status = StatusResponse::decode(reply.payload).ok()?;
    Some(status.header?.member_id == status.leader)
}

/// A command that runs etcd's `program` without the settings that this process's environment may have for it.
fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    // These variables are settings.
    for (variable, _) in env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD_")) {
        command.env_remove(variable);
    }
    if cfg!(target_arch = "aarch64") {
        // etcd 3.4 does not start there without it.
        command.env("ETCD_UNSUPPORTED_ARCH", "arm64");
    }
    command
}

/// The version of an etcd program.
pub fn version(program: &Path) -> Result<String, Failure> {
    let unusable = |why: String| {
        Failure::usage(format!(
            "cannot use {}: {why}\n  what to do: install etcd (on Debian and Ubuntu the package etcd-server), or name yours \
             with --etcd FILE",
            program.display()
        ))
    };
    let output = command(program).arg("--version").output().map_err(|error| unusable(error.to_string()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    version.map(str::to_owned).ok_or_else(|| unusable("it does not print a version of etcd".to_owned()))
}

/// One host of etcd. Dropping it kills its process.
pub struct EtcdHost {
    /// The address for clients.
    pub address: String,
    command: Command,
    log: PathBuf,
    process: Process,
}

impl EtcdHost {
    /// Prepares the hosts of a cluster with its data in `folder`. They reach each other at `peers`. Starts nothing.
    pub fn prepare(program: &Path, folder: &Path, ports: &[Ports], peers: &[String]) -> Vec<Self> {
        let url = |port| format!("http://127.0.0.1:{port}");
        let named: Vec<_> = (1..).map(|id| format!("host-{id}")).zip(ports).zip(peers).collect();
        let peers: Vec<String> = named.iter().map(|((name, _), peer)| format!("{name}=http://{peer}")).collect();
        let hosts = named.iter().map(|((name, ports), announced)| {
            let address = url(ports.client);
            let peer = url(ports.peer);
            let mut command = command(program);
            command.args(["--name", name, "--initial-cluster", &peers.join(",")]);
            command.args(["--listen-client-urls", &address, "--advertise-client-urls", &address]);
            command.args([
                "--listen-peer-urls",
                &peer,
                "--initial-advertise-peer-urls",
                &format!("http://{announced}"),
            ]);
            command.arg("--data-dir").arg(folder.join(name)).stdin(Stdio::null()).stdout(Stdio::null());
            Self { address, command, log: folder.join(format!("{name}.log")), process: Process::default() }
        });
        hosts.collect()
    }

    /// Starts the host, unless it is running.
    pub fn start(&mut self) -> Result<(), Failure> {
        if self.pid().is_none() {
            let child = File::create(&self.log).and_then(|log| self.command.stderr(log).spawn());
            self.process = child.map_err(|error| Failure::refused(format!("cannot start etcd: {error}")))?.into();
        }
        Ok(())
    }

    /// The host's process id, while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.process.pid()
    }

    /// A report with the end of the host's log, if it has exited by itself.
    pub fn exit_report(&mut self) -> Option<String> {
        let status = self.process.exit_status()?;
        Some(format!("etcd ended ({status}); its log ends:\n  | {}", tail(&self.log).join("\n  | ")))
    }

    /// Kills the host, and waits for its exit.
    pub fn kill(&mut self) {
        // It may have ended already.
        let _ = self.process.kill();
    }
}
