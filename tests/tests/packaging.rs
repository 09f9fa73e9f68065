//! Tests of what the packages need from the program: messages to systemd, `cluster init --once`, completions and man
//! pages. `make package-check` tests the packages themselves.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use telegraft_process::Process;
use telegraft_tests::{
    command::{Ran, telegraft},
    host, http,
    polling::{PATIENCE, until},
    ports::PortBlock,
    process,
};
use tokio::net::UnixDatagram;

/// A host, and the socket on which systemd would receive its messages.
struct Service {
    child: Process,
    messages: UnixDatagram,
}

impl Service {
    /// Starts host `id`, which joins through the hosts `join`.
    fn start(folder: &Path, ports: &PortBlock, id: u64, join: &[u64]) -> Result<Self> {
        let socket = folder.join(format!("notify-{id}"));
        let _ = fs::remove_file(&socket);
        let messages = UnixDatagram::bind(&socket)?;
        let own = ports.addresses(id);
        let join: Vec<String> = join.iter().map(|other| ports.addresses(*other).peer.to_string()).collect();
        let mut command = Command::new(host::binary()?);
        process::prepare(&mut command);
        command.arg("serve").arg("--data-dir").arg(folder.join(format!("host-{id}")));
        for (flag, address) in [("client", own.client), ("peer", own.peer), ("http", own.http)] {
            command.arg(format!("--{flag}-listen={address}"));
        }
        command.env("TELEGRAFT_JOIN", join.join(",")).env("NOTIFY_SOCKET", socket).stderr(Stdio::null());
        Ok(Self { child: process::spawn(command)?.into(), messages })
    }

    /// Skips messages until one contains `text`, and returns that one.
    async fn says(&self, text: &str) -> Result<String> {
        let mut seen = Vec::new();
        let mut bytes = [0; 4096];
        let found = tokio::time::timeout(PATIENCE, async {
            loop {
                let length = self.messages.recv(&mut bytes).await?;
                let message = String::from_utf8(bytes[..length].to_vec())?;
                if message.contains(text) {
                    return anyhow::Ok(message);
                }
                seen.push(message);
            }
        });
        let found = found.await;
        found.with_context(|| format!("no message with {text:?}, only {seen:?}"))?
    }
}

/// Runs `cluster init --once` for hosts 1 and 2.
async fn init_once(ports: &PortBlock, timeout: &str) -> Result<Ran> {
    let [one, two] = [1, 2].map(|id| ports.addresses(id).client.to_string());
    telegraft(&["cluster", "init", "--once", "--json", "--host", &one, "--host", &two, "--timeout", timeout]).await
}

#[tokio::test]
async fn systemd_never_waits_for_a_cluster_and_learns_what_the_host_waits_for() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = PortBlock::reserve()?;
    let mut one = Service::start(folder.path(), &ports, 1, &[])?;
    let alone = one.says("READY=1").await?;
    ensure!(alone.contains("STATUS=this host belongs to no cluster yet"), "{alone}");
    let two = Service::start(folder.path(), &ports, 2, &[3])?;
    // The first attempt to join may fail before the first message.
    let why = format!("{}: it cannot be reached", ports.addresses(3).peer);
    if !two.says("READY=1").await?.contains(&why) {
        two.says(&why).await?;
    }

    // After READY, a command needs no second attempt.
    let client = ports.addresses(1).client.to_string();
    telegraft(&["cluster", "init", "--json", "--host", &client, "--timeout", "30s"]).await?.json()?;
    one.says("STATUS=host 1 of the cluster telegraft is ready").await?;

    one.child.signal(Signal::SIGTERM)?;
    one.says("STOPPING=1").await?;
    let ended = until("the end", PATIENCE, async || one.child.exit_status().context("the host runs")).await?;
    ensure!(ended.success(), "{ended}");

    // A member reports READY too.
    let one = Service::start(folder.path(), &ports, 1, &[])?;
    let member = one.says("READY=1").await?;
    ensure!(!member.contains("no cluster"), "{member}");
    Ok(())
}

#[tokio::test]
async fn init_once_creates_no_second_cluster_with_a_host_that_lost_its_data() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let ports = PortBlock::reserve()?;
    let start = |id| Service::start(folder.path(), &ports, id, &[1, 2]);
    let wrong = telegraft(&["cluster", "init", "--once", "--host", "no-port"]).await?;
    ensure!(wrong.code == 2 && wrong.stderr.contains("is not an address"), "{wrong:?}");
    let one = start(1)?;
    let two = start(2)?;
    let created = init_once(&ports, "30s").await?.json()?;
    ensure!(created["created"] == true && created["host_id"] == 1, "{created}");
    two.says("host 2 of the cluster telegraft is ready").await?;
    let again = init_once(&ports, "30s").await?.json()?;
    ensure!(again["created"] == false && again["cluster_id"] == created["cluster_id"], "{again}");

    // The only host that knows of the cluster is down. Plain `cluster init` would create another one now.
    drop((one, two));
    fs::remove_dir_all(folder.path().join("host-1"))?;
    let one = start(1)?;
    one.says("READY=1").await?;
    let refused = init_once(&ports, "1s").await?;
    ensure!(refused.code == 3 && refused.stderr.contains(&ports.addresses(2).client.to_string()), "{refused:?}");

    let _two = start(2)?;
    let found = init_once(&ports, "30s").await?.json()?;
    ensure!(found["created"] == false && found["cluster_id"] == created["cluster_id"], "{found}");
    let ready = http::get(ports.addresses(1).http, "/readyz").await?;
    ensure!(ready.status == 503 && ready.body.contains("not a member yet"), "{ready:?}");
    Ok(())
}

#[tokio::test]
async fn bash_completes_commands_and_options() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let script = folder.path().join("telegraft");
    fs::write(&script, telegraft(&["completions", "bash"]).await?.stdout)?;
    let complete = r#"source "$0"; COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1))
        _telegraft telegraft "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[*]}""#;
    for (line, offered) in
        [("cluster tr", "transfer-leader"), ("serve --raft-ti", "--raft-tick"), ("comp", "completions")]
    {
        let mut bash = Command::new("bash");
        let output = bash.args(["-c", complete]).arg(&script).arg("telegraft").args(line.split(' ')).output()?;
        ensure!(String::from_utf8_lossy(&output.stdout).trim() == offered, "{line}: {output:?}");
    }
    for (shell, start) in [("zsh", "#compdef telegraft"), ("fish", "complete -c telegraft")] {
        let ran = telegraft(&["completions", shell]).await?;
        ensure!(ran.code == 0 && ran.stdout.contains(start) && ran.stdout.contains("transfer-leader"), "{shell}");
    }
    Ok(())
}

#[tokio::test]
async fn every_command_of_the_help_has_a_man_page() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let pages = folder.path().join("man1");
    telegraft(&["man-pages", "--json", &pages.to_string_lossy()]).await?.json()?;
    let help = telegraft(&["--help"]).await?.stdout;
    let listed = help.lines().skip_while(|line| !line.starts_with("Commands")).take_while(|line| *line != "Options:");
    let commands: Vec<&str> = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
    ensure!(commands.len() > 10, "{help}");
    for command in commands.into_iter().filter(|command| !["", "help"].contains(command)) {
        ensure!(pages.join(format!("telegraft-{command}.1")).is_file(), "{command} has no page");
    }
    let init = fs::read_to_string(pages.join("telegraft-cluster-init.1"))?;
    for part in [r"\-\-once", ".nf\n  telegraft serve", r"\fBtelegraft\-cluster\fR(1)"] {
        ensure!(init.contains(part), "no {part:?} in {init}");
    }
    let invite = fs::read_to_string(pages.join("telegraft-cluster-invite.1"))?;
    ensure!(invite.contains(".SH EXAMPLES\n.nf\n  telegraft cluster invite"), "{invite}");
    Ok(())
}
