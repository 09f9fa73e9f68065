//! A real network between hosts that tests can cut: each host has a network namespace and an address of its own, and
//! this process's namespace routes between them. A cut drops packets without a word, so TCP's retransmissions and
//! timeouts take part, which the proxies of [`network`](crate::network) hide.
//!
//! This process must have a private namespace ([`rerun_privately`]), so that the computer's own network is never
//! changed. That needs root, `unshare` and `nsenter` (util-linux), and `ip` (iproute2).

use std::{
    env, fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Child, Command, Stdio},
    thread,
    time::Instant,
};

use anyhow::{Context, Result, ensure};

use crate::{
    network::Direction,
    polling::{INTERVAL, PATIENCE},
    ports::Addresses,
    process,
};

/// Set in a process that [`rerun_privately`] has started.
const IS_PRIVATE: &str = "TELEGRAFT_TEST_PRIVATE_NETWORK";
/// Makes a new namespace a router. A filter by the reverse path would drop the direction that is not cut, too.
const ROUTER: &str = "ip link set lo up && cd /proc/sys/net/ipv4 && echo 1 > ip_forward && echo 0 > conf/all/rp_filter && \
                      echo 0 > conf/default/rp_filter";
/// Tries everything else that is needed.
const TRIAL: &str = "nsenter --net=/proc/self/ns/net ip link add name one type veth peer name two && \
                     ip rule add from 10.0.0.1 blackhole";
/// The priority of the routing rules that are cuts.
const CUTS: u32 = 100;

/// Replaces this process by the same program in a private network namespace, if that is allowed. Returns whether this
/// process is such a one.
pub fn rerun_privately() -> bool {
    if env::var_os(IS_PRIVATE).is_some() {
        return true;
    }
    let is_allowed = run(Command::new("unshare").args(["--net", "sh", "-c", &format!("{ROUTER} && {TRIAL}")])).is_ok();
    if is_allowed && let Ok(program) = env::current_exe() {
        let mut again = Command::new("unshare");
        again.args(["--net", "sh", "-c", &format!("({ROUTER}) && exec \"$0\" \"$@\"")]).arg(program);
        // Returns only if it fails.
        let _ = again.args(env::args_os().skip(1)).env(IS_PRIVATE, "1").exec();
    }
    false
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("starting {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn ip(arguments: &str) -> Result<()> {
    run(Command::new("ip").args(arguments.split(' ')))
}

/// The address of a host (2), or of the router on that host's link (1).
fn address(id: u64, end: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, id as u8, end)
}

/// An address of this process that all hosts reach, whatever is cut.
pub fn router() -> Ipv4Addr {
    address(1, 1)
}

/// The namespaces of one cluster. A process can have one such cluster at a time.
#[derive(Debug, Default)]
pub struct Namespaces {
    /// For each host, a process that keeps its namespace alive while the host is down.
    keepers: Vec<(u64, Child)>,
}

impl Namespaces {
    /// Creates the namespace of a host, and gives the host its address there. Returns the namespace's file.
    ///
    /// # Errors
    ///
    /// If this process has no private namespace, or a command fails.
    pub fn add(&mut self, id: u64, addresses: &mut Addresses) -> Result<PathBuf> {
        ensure!(env::var_os(IS_PRIVATE).is_some(), "this process must not change the computer's network");
        let mut keeper = Command::new("unshare");
        keeper.args(["--net", "sleep", "infinity"]);
        let keeper = process::spawn(keeper).context("starting unshare")?;
        let process = keeper.id();
        let file = PathBuf::from(format!("/proc/{}/ns/net", keeper.id()));
        self.keepers.push((id, keeper));
        let begun = Instant::now();
        while fs::read_link(&file)? == fs::read_link("/proc/self/ns/net")? {
            ensure!(begun.elapsed() < PATIENCE, "host {id} gets no namespace");
            thread::sleep(INTERVAL);
        }
        let router = address(id, 1);
        let own = address(id, 2);
        ip(&format!("link add name host{id} up type veth peer name eth0 netns {process}"))?;
        ip(&format!("address add {router}/24 dev host{id}"))?;
        let inside = format!(
            "ip link set lo up && ip link set eth0 up && ip address add {own}/24 dev eth0 && ip route add default via {router}"
        );
        run(Command::new("nsenter").arg(format!("--net={}", file.display())).args(["sh", "-c", &inside]))?;
        for listens in [&mut addresses.client, &mut addresses.peer, &mut addresses.http] {
            *listens = SocketAddr::from((own, listens.port()));
        }
        Ok(file)
    }

    /// Drops all packets in these directions, in addition to those that are cut already. Each must be cut only once.
    ///
    /// # Errors
    ///
    /// If a command fails.
    pub fn cut(&self, directions: impl IntoIterator<Item = Direction>) -> Result<()> {
        directions.into_iter().try_for_each(|(from, to)| {
            ip(&format!("rule add from {} to {} blackhole priority {CUTS}", address(from, 2), address(to, 2)))
        })
    }

    /// Ends all cuts.
    ///
    /// # Errors
    ///
    /// If the command fails.
    pub fn heal(&self) -> Result<()> {
        ip(&format!("rule flush priority {CUTS}"))
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // What remains makes the next cluster fail with a message.
        if !self.keepers.is_empty() {
            let _ = self.heal();
        }
        for (id, keeper) in &mut self.keepers {
            // The kernel would remove the link only later.
            let _ = ip(&format!("link delete host{id}"));
            let _ = keeper.kill().and_then(|()| keeper.wait());
        }
    }
}
