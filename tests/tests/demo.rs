//! Tests the demo itself: it checks its own output, and leaves no processes or data behind, however it ends.

use std::{net::SocketAddr, process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use telegraft_tests::polling::{PATIENCE, until};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpListener,
    process::{Child, Command},
    time::timeout,
};

fn demo(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_demo"));
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

/// Starts the demo, and reads its output until `word`. Returns the client addresses and the data folder that it
/// printed.
async fn started_up_to(word: &str) -> Result<(Child, Vec<SocketAddr>, String)> {
    let mut child = demo(&[]).spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("no output")?).lines();
    let mut addresses = Vec::new();
    let mut folder = String::new();
    loop {
        let line = timeout(PATIENCE, lines.next_line()).await.context("the demo prints nothing")??;
        let line = line.with_context(|| format!("the demo ended before it printed {word:?}"))?;
        if let Some((_, rest)) = line.split_once(": clients ") {
            addresses.push(rest.split(',').next().unwrap_or_default().parse()?);
        }
        if let Some((_, rest)) = line.split_once("data is in ") {
            rest.trim_end_matches('.').clone_into(&mut folder);
        }
        if line.contains(word) {
            // Keep reading, so that the demo does not block on a full pipe.
            tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
            ensure!(addresses.len() == 3 && !folder.is_empty(), "{addresses:?}, {folder:?}");
            return Ok((child, addresses, folder));
        }
    }
}

async fn ports_are_free(addresses: &[SocketAddr]) -> Result<()> {
    until("the hosts to end", Duration::from_secs(10), async || {
        for address in addresses {
            TcpListener::bind(address).await.with_context(|| format!("{address} is still in use"))?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_demo_checks_what_it_shows_and_ends_by_itself() -> Result<()> {
    let output = timeout(Duration::from_secs(180), demo(&["--check"]).output()).await.context("it does not end")??;
    let said = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}\n{said}\n{errors}", output.status);
    ensure!(said.contains("All checks passed") && errors.is_empty(), "{said}\n{errors}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_die_with_the_demo_even_if_it_is_killed() -> Result<()> {
    let (mut child, addresses, folder) = started_up_to("leads in term").await?;
    child.kill().await?;
    ports_are_free(&addresses).await?;
    // A killed demo cannot remove its data.
    std::fs::remove_dir_all(folder)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_demo_leaves_nothing_behind() -> Result<()> {
    let (mut child, addresses, folder) = started_up_to("leads in term").await?;
    let pid = i32::try_from(child.id().context("it has ended")?)?;
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM)?;
    let status = timeout(PATIENCE, child.wait()).await.context("it is still running")??;
    ensure!(status.success(), "{status}");
    ports_are_free(&addresses).await?;
    ensure!(!std::path::Path::new(&folder).exists(), "{folder} is left behind");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_demo_names_a_missing_binary() -> Result<()> {
    let output = demo(&["--check"]).env("TELEGRAFT_BIN", "/no/such/binary").output().await?;
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.code() == Some(1) && errors.contains("/no/such/binary"), "{output:?}");
    let output = demo(&["--chekc"]).output().await?;
    ensure!(output.status.code() == Some(2), "{output:?}");
    Ok(())
}
