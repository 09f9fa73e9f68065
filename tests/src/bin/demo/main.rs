//! `demo`: shows a cluster of real processes. It chats through different hosts, kills the leader
//! with `kill -9`, continues, restarts the killed host, and swaps modules; everything it shows is
//! also checked. Then the cluster keeps running until Ctrl-C, or with `--check` stops at once. Exit
//! code 0: all checks passed; 1: a check failed; 2: wrong usage.

#![forbid(unsafe_code)]

mod chatting;
mod stage;
mod swapping;

use std::{fs::File, process::ExitCode, time::Instant};

use anyhow::{Context, Result};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    host,
    ports::{Addresses, claim},
};
use tokio::signal::unix::{SignalKind, signal};

use crate::stage::Stage;

/// Client ports of the demo's hosts; each one's peer and HTTP ports are the next two.
const PORTS: [u16; 3] = [7400, 7410, 7420];

const USAGE: &str = "\
usage: demo [--check]

Starts three Telegraft hosts on loopback, chats through them, kills the leader, swaps modules, and shows what happens.
Leaves the cluster running until Ctrl-C.

  --check   stop at the end; exit code 0 only if all checks passed
  --help    print this text

Set TELEGRAFT_BIN to use another telegraft binary than the one in this program's folder.";

#[tokio::main]
async fn main() -> ExitCode {
    let mut check = false;
    for argument in std::env::args().skip(1) {
        match argument.as_str() {
            "--check" => check = true,
            "--help" | "-h" => {
                println!("{USAGE}");
                return ExitCode::SUCCESS;
            }
            other => {
                eprintln!("demo: unknown argument {other:?}\n\n{USAGE}");
                return ExitCode::from(2);
            }
        }
    }
    let stage = Stage::new();
    // Dropping the future on a signal kills its hosts and removes their data.
    let outcome = tokio::select! {
        outcome = run(&stage, check) => outcome,
        () = stop_signal() => Ok(()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            stage.failed(&error);
            ExitCode::FAILURE
        }
    }
}

/// Ctrl-C or SIGTERM.
async fn stop_signal() {
    let terminated = async {
        match signal(SignalKind::terminate()) {
            Ok(mut terminate) => drop(terminate.recv().await),
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        () = terminated => {}
    }
}

async fn run(stage: &Stage, check: bool) -> Result<()> {
    let begun = Instant::now();
    stage.title("Telegraft: replicated state machines as WebAssembly components");
    stage.say(&format!("The binary is {}.", stage::shown(&host::binary()?)));

    let (mut cluster, _claimed) = begin(stage).await?;
    let outcome = async {
        let alice = chatting::show(stage, &mut cluster).await?;
        swapping::show(stage).await?;
        if !check {
            print_invitation(stage, &cluster, &alice)?;
            stop_signal().await;
            stage.say("Ctrl-C: the hosts stop, and their data is removed.");
        }
        Ok::<_, anyhow::Error>(())
    }
    .await;
    if let Err(error) = outcome {
        // Keeps the hosts' data and logs, to find the cause.
        cluster.keep();
        return Err(error);
    }
    if check {
        cluster.passed()?;
        stage.title(&format!("All checks passed, in {:.1} s.", begun.elapsed().as_secs_f64()));
    }
    Ok(())
}

/// Starts three hosts, on the usual ports if they are free, and returns the lock that keeps other
/// demos off those ports.
async fn begin(stage: &Stage) -> Result<(Cluster, Option<File>)> {
    stage.act("Three hosts start");
    let usual: Vec<Addresses> = PORTS.into_iter().map(Addresses::from_port).collect();
    // If two demos run at once, the second uses other ports, even if the first does not listen yet.
    let claimed = claim("usual")?;
    let free = claimed.is_some() && usual.iter().all(Addresses::are_free);
    if !free {
        stage.say(&format!(
            "One of the usual ports ({PORTS:?} and the next two of each) is in use, so the demo uses others."
        ));
    }
    let plan = Plan { name: "demo".to_owned(), addresses: free.then_some(usual), ..Plan::default() };
    let mut cluster = Cluster::prepare(plan).await?;
    cluster.discard_when_dropped();
    let begun = Instant::now();
    cluster.start_all().await.context("starting the hosts")?;
    for id in cluster.ids() {
        let Addresses { client, peer, http } = cluster.host(id)?.addresses();
        stage.say(&format!("host {id}: clients {client}, peers {peer}, metrics and health http://{http}"));
    }
    stage.say(&format!("Their data is in {}.", cluster.folder()?.display()));
    let leader = cluster.wait_for_leader().await?;
    stage.good(&format!("host {} leads in term {}, {}", leader.id, leader.term, stage::after(begun)));
    Ok((cluster, claimed))
}

/// Prints commands to try on the cluster.
fn print_invitation(stage: &Stage, cluster: &Cluster, alice: &str) -> Result<()> {
    stage.title("The cluster keeps running until Ctrl-C. Commands to try:");
    let telegraft = stage::shown(&host::binary()?);
    let addresses: Vec<Addresses> =
        cluster.ids().into_iter().map(|id| Ok(cluster.host(id)?.addresses())).collect::<Result<_>>()?;
    let [first, .., last] = addresses.as_slice() else { anyhow::bail!("a cluster of fewer than two hosts") };
    for line in [
        format!("{telegraft} --host {} status", first.client),
        format!("{telegraft} --host {} module list", first.client),
        format!("{telegraft} --host {} call chat.v1.Chat/CreateUser '{{\"name\": \"dora\"}}'", last.client),
        format!("{telegraft} --host {} call chat.v1.Chat/GetMessages '{{\"userId\": \"{alice}\"}}'", last.client),
        format!("curl http://{}/metrics", first.http),
        format!("grpcurl -plaintext {} list", last.client),
        format!("grpcurl -plaintext -d '{{\"name\": \"erik\"}}' {} chat.v1.Chat/CreateUser", last.client),
    ] {
        stage.command(&line);
    }
    stage.title("In a browser:");
    stage.say(&format!("the console: http://{}/ui", first.client));
    stage.say(&format!("the chat, for two people: http://{}/ui/chat and http://{}/ui/chat", first.client, last.client));
    Ok(())
}
