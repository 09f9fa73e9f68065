//! Backups that are compressed, go through pipes or links, or leave something out.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Stdio,
};

use anyhow::{Result, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use telegraft_tests::{
    client::HostClient,
    cluster::{Cluster, Plan},
    command::{at, shell, telegraft_with},
    host::binary,
    polling::{PATIENCE, until},
    process,
};

async fn start() -> Result<Cluster> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::BEACON).await?;
    let steps = r#"{"steps": [{"sql": "CREATE TABLE t (v TEXT)"}, {"sql": "INSERT INTO t VALUES ('saved')"}]}"#;
    at(cluster.client(1)?, &["--json", "call", "Run", steps]).await?.json()?;
    Ok(cluster)
}

async fn succeed(host: &HostClient, folder: &Path, line: &str) -> Result<String> {
    let ran = shell(host, folder, line).await?;
    ensure!(ran.code == 0, "{line}: {ran:?}");
    Ok(ran.stdout)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_compressed_by_its_name_and_read_by_its_content() -> Result<()> {
    let cluster = start().await?;
    let folder = tempfile::tempdir()?;
    let host = cluster.client(1)?;
    let here = folder.path();
    let run = async |line: &str| succeed(host, here, line).await;
    run("telegraft backup all.tar.zst; telegraft backup --machine main one.tgz").await?;
    // As an earlier release has written it.
    run("telegraft backup --compress none plain.tar.gz").await?;
    let all = zstd::decode_all(fs::File::open(here.join("all.tar.zst"))?)?;
    let mut one = Vec::new();
    flate2::read::GzDecoder::new(fs::File::open(here.join("one.tgz"))?).read_to_end(&mut one)?;
    ensure!(one.starts_with(b"backup.json") && fs::read(here.join("plain.tar.gz"))?[..100] == all[..100]);
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(&all)?;
    let packed = packed.finish()?;
    fs::write(here.join("packed.tar"), &packed)?;

    for file in ["all.tar.zst", "one.tgz", "plain.tar.gz", "packed.tar"] {
        let of_file = run(&format!("telegraft backup verify {file}; telegraft backup inspect {file}")).await?;
        let piped = format!("cat {file} | telegraft backup verify -; cat {file} | telegraft backup inspect /dev/fd/0");
        ensure!(of_file.starts_with("complete and undamaged") && run(&piped).await? == of_file, "{file}: {of_file}");
    }
    for (machine, line) in [
        ("a", "telegraft restore all.tar.zst --into a"),
        ("b", "telegraft backup --machine main --compress gzip - | telegraft restore - --into b"),
        ("main", "cat packed.tar | telegraft restore - --all --replace --yes"),
    ] {
        run(line).await?;
        let read = format!("telegraft sql --csv 'SELECT v FROM t' --machine {machine} --consistency linearizable");
        ensure!(until("the data", PATIENCE, async || run(&read).await).await? == "\"v\"\n\"saved\"\n");
    }

    let last = packed.len() - 1;
    let xz = b"\xfd7zXZ\0\0".to_vec();
    let wrong_length = [&packed[..last], &[packed[last] ^ 1]].concat();
    for (bytes, why) in
        [(packed[..last / 2].to_vec(), "gzip"), (wrong_length, "gzip"), (xz, "`xz -dc`"), (Vec::new(), "is empty")]
    {
        fs::write(here.join("bad"), bytes)?;
        for line in ["telegraft backup verify bad", "cat bad | telegraft restore - --into bad"] {
            let ran = shell(host, here, line).await?;
            ensure!(ran.code == 2 && ran.stderr.contains(why), "{line}, {why}: {ran:?}");
        }
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn links_and_pipes_are_written_through_and_an_interrupted_backup_leaves_no_file() -> Result<()> {
    let mut cluster = start().await?;
    let folder = tempfile::tempdir()?;
    let host = cluster.client(1)?;
    let here = folder.path();
    for line in [
        "mkdir far; ln -s far/real.tar link; telegraft backup link; test -L link; telegraft backup verify far/real.tar",
        "mkfifo fifo; telegraft backup fifo & telegraft backup verify fifo; wait $!; test -p fifo",
        "telegraft backup /dev/fd/1 | telegraft backup verify -",
        "telegraft backup /dev/fd/1 > out.tar; telegraft backup verify out.tar",
        "telegraft debug bundle - | tar tzf - | grep bundle.json",
    ] {
        succeed(host, here, line).await?;
    }
    let real = here.join("far/real.tar");
    let part = here.join("far/real.tar.part");
    ensure!(fs::metadata(&real)?.permissions().mode() & 0o777 == 0o600);
    let address = host.address().to_string();
    let (_, closed) = io::pipe()?;
    let unread = telegraft_with(&["--host", &address, "backup", "-"], closed.into(), Stdio::piped()).await?;
    ensure!(unread.code == 1 && unread.stderr.contains("cannot be written"), "{unread:?}");

    let before = fs::read(&real)?;
    cluster.host_mut(1)?.pause()?;
    let mut command = std::process::Command::new(binary()?);
    command.args(["--host", &address, "--timeout", "60s", "backup"]).arg(&real).stderr(Stdio::null());
    let mut backup = process::spawn(command)?;
    until("the draft", PATIENCE, async || Ok(fs::metadata(&part)?)).await?;
    kill(Pid::from_raw(backup.id().try_into()?), Signal::SIGTERM)?;
    let ended = tokio::task::block_in_place(|| backup.wait())?;
    ensure!(!ended.success() && !part.exists() && fs::read(&real)? == before, "{ended}");
    cluster.host_mut(1)?.resume()?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_without_a_damaged_kept_state_is_written_and_fails() -> Result<()> {
    let mut cluster = start().await?;
    let folder = tempfile::tempdir()?;
    let index = cluster.install(telegraft_modules::KV).await?.index;
    let host = cluster.client(1)?;
    let here = folder.path();
    for line in ["telegraft backup whole.tar", "telegraft backup --machine main main.tar"] {
        let ran = shell(host, here, line).await?;
        ensure!(ran.code == 0 && ran.stderr.contains("the data of main from before an activation"), "{line}: {ran:?}");
    }
    let kept = cluster.host(1)?.data_dir().join(format!("machines/1/kept-{index}.state"));
    crate::states::until_kept(&cluster, index).await?;
    fs::write(kept, "")?;
    for line in ["telegraft backup b.tar", "telegraft backup --machine main - > b.tar"] {
        let ran = shell(host, here, line).await?;
        ensure!(ran.code == 1 && ran.stderr.contains(&format!("activation at index {index}")), "{line}: {ran:?}");
        ensure!(succeed(host, here, "telegraft backup inspect b.tar").await?.contains("left out"));
    }
    succeed(host, here, "telegraft restore b.tar --into copy").await?;
    let ran = shell(host, here, "telegraft module prune --rollbacks 0; telegraft backup --machine main b.tar").await?;
    ensure!(ran.code == 0 && !ran.stderr.contains("before an activation"), "{ran:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_without_a_machine_that_came_too_late_is_written_and_fails() -> Result<()> {
    let cluster = start().await?;
    let host = cluster.client(1)?;
    let (mut reader, writer) = io::pipe()?;
    let arguments = ["--host".to_owned(), host.address().to_string(), "backup".to_owned(), "-".to_owned()];
    let backup = tokio::spawn(async move { telegraft_with(&arguments, writer.into(), Stdio::piped()).await });
    let mut file = Vec::new();
    // In each round, the command waits within a machine that is larger than a pipe's buffer, while the next one is
    // created.
    for round in 1..=3 {
        while !file.ends_with(format!("machines/{round}.tar").as_bytes()) {
            let mut byte = [0];
            tokio::task::block_in_place(|| reader.read_exact(&mut byte))?;
            file.extend(byte);
        }
        at(host, &["--json", "machine", "create", &format!("new-{round}"), "--from", "main"]).await?.json()?;
    }
    tokio::task::block_in_place(|| reader.read_to_end(&mut file))?;
    let ended = backup.await??;
    ensure!(ended.code == 1 && ended.stderr.contains("--machine new-3"), "{ended:?}");
    fs::write(cluster.folder()?.join("b.tar"), file)?;
    ensure!(succeed(host, &cluster.folder()?, "telegraft backup verify b.tar").await?.contains("3 machines"));
    cluster.passed()
}
