//! Runs `telegraft dev`, which starts a whole cluster with one command, as a child process, and reads its JSON events.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use telegraft_process::Process;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::{
    command::{Ran, telegraft},
    host,
    polling::{PATIENCE, until},
    ports::{PORTS_PER_BLOCK, PortBlock},
    process,
};

/// Number of hosts that `dev` starts.
const HOSTS: u16 = 3;

/// Difference between the ports of two hosts of `dev`.
const PORTS_PER_HOST: u16 = 10;

/// A running `telegraft dev --watch`. Dropping it kills the process and its hosts.
#[derive(Debug)]
pub struct Dev {
    child: Process,
    events: UnboundedReceiver<Value>,
    folder: PathBuf,
    /// The first JSON document that `dev` prints: hosts, leader, module.
    pub introduction: Value,
    base_port: u16,
}

/// Two adjacent blocks of ports, which suffice for the three hosts of `dev`.
#[derive(Debug)]
pub struct DevPorts {
    blocks: [PortBlock; 2],
}

impl DevPorts {
    /// Reserves the ports.
    ///
    /// # Errors
    ///
    /// If there are no free ports.
    pub fn reserve() -> Result<Self> {
        // Keep blocks that have no free neighbor, so that the search continues after them.
        let mut held: Vec<PortBlock> = Vec::new();
        for _ in 0..32 {
            let block = PortBlock::reserve()?;
            let first = block.addresses(1).client.port();
            let adjacent = held.last().is_some_and(|last| last.addresses(1).client.port() + PORTS_PER_BLOCK == first);
            match held.pop() {
                Some(last) if adjacent => return Ok(Self { blocks: [last, block] }),
                Some(last) => held.extend([last, block]),
                None => held.push(block),
            }
        }
        bail!("no two adjacent blocks of ports are free")
    }

    /// The client port of the first host.
    pub fn base(&self) -> u16 {
        self.blocks[0].addresses(1).client.port()
    }
}

impl Dev {
    /// Starts `telegraft dev --watch` with a module and its data below `folder`, and waits for its
    /// first output.
    ///
    /// # Errors
    ///
    /// If the process ends, or prints nothing `within` the given time. The error has its output.
    pub async fn start(ports: &DevPorts, module: &Path, folder: &Path, within: Duration) -> Result<Self> {
        Self::start_with(ports, &["--watch", "--module"], module, folder, within).await
    }

    /// Like [`Self::start`], with other `flags` before the `source`.
    ///
    /// # Errors
    ///
    /// The same.
    pub async fn start_with(
        ports: &DevPorts,
        flags: &[&str],
        source: &Path,
        folder: &Path,
        within: Duration,
    ) -> Result<Self> {
        let base_port = ports.base();
        let errors = File::create(folder.join("dev.err"))?;
        let mut command = Command::new(host::binary()?);
        command.args(["--json", "dev"]).args(flags).arg(source).arg("--data").arg(folder.join("data"));
        command.args(["--hosts", &HOSTS.to_string(), "--base-port", &base_port.to_string()]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors);
        process::prepare(&mut command);
        for (name, _) in std::env::vars_os() {
            // Remove cargo's variables too, so that the module does not use the tests' target folder.
            let name = name.to_string_lossy().into_owned();
            if name.starts_with("CARGO") {
                command.env_remove(name);
            }
        }
        let mut child = process::spawn(command).context("starting telegraft dev")?;
        let printed = child.stdout.take().context("no standard output")?;
        let (lines, events) = unbounded_channel();
        thread::spawn(move || {
            for line in BufReader::new(printed).lines().map_while(Result::ok) {
                let event = serde_json::from_str(&line).unwrap_or(Value::String(line));
                if lines.send(event).is_err() {
                    break;
                }
            }
        });
        let mut dev =
            Self { child: child.into(), events, folder: folder.to_owned(), introduction: Value::Null, base_port };
        dev.introduction = dev.next(within).await?;
        ensure!(dev.introduction["leader"].is_u64(), "{}", dev.introduction);
        Ok(dev)
    }

    /// Reads the next event.
    async fn next(&mut self, within: Duration) -> Result<Value> {
        let next = tokio::time::timeout(within, self.events.recv()).await;
        match next {
            Ok(Some(value)) => Ok(value),
            Ok(None) => {
                let status = self.end().await?;
                bail!("telegraft dev has ended: {status:?}, {}", self.errors())
            }
            Err(_) => bail!("telegraft dev printed nothing within {within:?}: {}", self.errors()),
        }
    }

    /// Reads the events up to the first one that `is_last`, which is included.
    ///
    /// # Errors
    ///
    /// If there is no such event.
    pub async fn events_until(&mut self, is_last: impl Fn(&Value) -> bool) -> Result<Vec<Value>> {
        let mut events = Vec::new();
        while !events.last().is_some_and(&is_last) {
            events.push(self.next(PATIENCE).await.with_context(|| format!("after {events:?}"))?);
        }
        Ok(events)
    }

    /// Reads the next event other than "changed", and those of calls.
    ///
    /// # Errors
    ///
    /// If there is none, or if it is not `wanted`.
    pub async fn event(&mut self, wanted: &str, within: Duration) -> Result<Value> {
        loop {
            let event = self.next(within).await?;
            if matches!(event["event"].as_str(), Some("changed" | "log" | "rejected")) {
                continue;
            }
            ensure!(event["event"] == wanted, "not {wanted}: {event}");
            return Ok(event);
        }
    }

    /// The standard error so far.
    pub fn errors(&self) -> String {
        fs::read_to_string(self.folder.join("dev.err")).unwrap_or_default()
    }

    /// The client address of a host, which are numbered from 1.
    pub fn address(&self, host: u16) -> String {
        format!("127.0.0.1:{}", self.base_port + (host - 1) % HOSTS * PORTS_PER_HOST)
    }

    /// Runs `telegraft --host … --json` with these arguments.
    ///
    /// # Errors
    ///
    /// If the command cannot be run.
    pub async fn ask(&self, host: u16, arguments: &[&str]) -> Result<Ran> {
        let address = self.address(host);
        telegraft(&[&["--host", &address, "--json"], arguments].concat()).await
    }

    /// Calls a method on a host, and returns the reply.
    ///
    /// # Errors
    ///
    /// The host's error.
    pub async fn call(&self, host: u16, method: &str, request: &str) -> Result<Value> {
        Ok(self.ask(host, &["call", method, request]).await?.json()?["reply"].clone())
    }

    /// Sends a linearizable read to a host, and returns the reply.
    ///
    /// # Errors
    ///
    /// The host's error.
    pub async fn read(&self, host: u16, method: &str, request: &str) -> Result<Value> {
        let ran = self.ask(host, &["call", method, request, "--consistency", "linearizable"]).await?;
        Ok(ran.json()?["reply"].clone())
    }

    /// Waits until the module with this digest is active on every host.
    ///
    /// # Errors
    ///
    /// If a host does not activate it in time.
    pub async fn wait_until_active(&self, digest: &str) -> Result<()> {
        until("the module on every host", PATIENCE, async || {
            let status = self.ask(1, &["status"]).await?;
            let status: Value = serde_json::from_str(&status.stdout).with_context(|| format!("{status:?}"))?;
            let hosts = status["hosts"].as_array().context("no hosts")?;
            let have = hosts.iter().filter(|host| host["machines"][0]["module"]["digest"] == digest).count();
            ensure!(have == usize::from(HOSTS), "{have} hosts have {digest}: {status}");
            Ok(())
        })
        .await
    }

    /// Stops `dev` like Ctrl-C, and waits for its exit.
    ///
    /// # Errors
    ///
    /// If the process does not end.
    pub async fn stop(mut self) -> Result<ExitStatus> {
        self.child.signal(Signal::SIGTERM)?;
        self.end().await
    }

    /// Waits for the exit.
    async fn end(&mut self) -> Result<ExitStatus> {
        until("the end of telegraft dev", PATIENCE, async || {
            self.child.exit_status().with_context(|| format!("it is still running: {}", self.errors()))
        })
        .await
    }
}
