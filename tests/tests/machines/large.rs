//! A large machine: a migration beyond the limits of a write, a backup after deletions, and shrinking under writes.

use std::{
    cell::Cell,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::at,
    probe::{PROBE, Probe, RUN},
};

use super::{number, write};

const ROWS: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) \
                    INSERT INTO t(v) SELECT 'ERASED' || hex(randomblob(40)) FROM n";

/// The databases and the files of chunks in a folder and below it.
fn databases(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(databases(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "db")
            || path.to_string_lossy().contains("/chunks-")
        {
            found.push(path);
        }
    }
    Ok(found)
}

fn has_erased_rows(file: &Path) -> Result<bool> {
    let mut bytes = fs::read(file)?;
    if file.extension().is_none() {
        // A file of chunks that has no gaps.
        bytes = zstd::decode_all(&*bytes)?;
    }
    Ok(String::from_utf8_lossy(&bytes).contains("ERASED"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_machine_is_migrated_backed_up_and_shrunk_while_it_serves() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan::default()).await?;
    cluster.install(&PROBE.build()?).await?;
    let host = cluster.client(1)?.clone();
    let folder = cluster.folder()?;
    let run = async |line: &str| at(&host, &line.split(' ').collect::<Vec<_>>()).await;
    for _ in 0..3 {
        write(&host, RUN, ROWS).await?;
    }

    run("--json machine limits --set sql_steps=200000").await?.json()?;
    let index = Probe { version: "2.0.0", schema: 2, init: "CREATE INDEX by_v ON t(v)", ..PROBE };
    ensure!(write(&host, RUN, index.init).await.is_err(), "it needs more steps than a write has");
    let file = folder.join("index.wasm").display().to_string();
    fs::write(&file, index.build_after(&PROBE)?)?;
    let tried = run(&format!("module activate {file} --dry-run")).await?;
    ensure!(tried.code == 0 && tried.stdout.contains("writes to this machine will wait about"), "{tried:?}");
    run(&format!("--json module activate {file}")).await?.json()?;

    run("--json machine limits --set sql_steps=3000000").await?.json()?;
    run("--json machine snapshot").await?.json()?;
    write(&host, RUN, "DELETE FROM t").await?;
    let shrunk = run("machine shrink --here").await?;
    ensure!(shrunk.code == 0 && shrunk.stdout.contains("module prune --rollbacks 0"), "{shrunk:?}");
    run("--json module prune --rollbacks 0").await?.json()?;
    let backup = folder.join("main.tar");
    run(&format!("--json backup --machine main {}", backup.display())).await?.json()?;
    ensure!(!has_erased_rows(&backup)?);

    let is_over = Cell::new(false);
    let written = Cell::new(0);
    let writes = async {
        while !is_over.get() {
            write(&host, RUN, "INSERT INTO t(v) VALUES ('meanwhile')").await?;
            written.set(written.get() + 1);
        }
        anyhow::Ok(())
    };
    let shrinking = async { run("--json machine shrink *").await.inspect(|_| is_over.set(true)) };
    let shrunk = tokio::try_join!(shrinking, writes)?.0.json()?;
    let replicas = shrunk["machines"][0]["replicas"].as_array().context("no replicas")?;
    ensure!(replicas.len() == 3 && replicas[2]["before"]["database_bytes"].as_u64() > Some(5 << 20), "{shrunk}");
    for id in cluster.ids() {
        let files = databases(&cluster.host(id)?.data_dir().join("machines"))?;
        ensure!(files.len() >= 2, "no snapshot: {files:?}");
        for file in files {
            ensure!(fs::metadata(&file)?.len() < 1 << 20 && !has_erased_rows(&file)?, "{file:?}");
        }
    }

    cluster.kill(3)?;
    cluster.wait_for_leader().await?;
    let partly = run("machine shrink").await?;
    let said = &partly.stderr;
    ensure!(
        partly.code == 1 && said.contains("1 of 3 replicas") && said.contains("host 3: cannot reach"),
        "{partly:?}"
    );
    cluster.start_host(3).await?;
    let agreed = cluster.wait_for_agreement().await?;
    ensure!(number(cluster.client(3)?, "SELECT count(*) FROM t", agreed.index).await? >= written.get());
    let unknown = run("machine shrink nowhere").await?;
    ensure!(unknown.code == 1 && unknown.stderr.contains("nowhere"), "{unknown:?}");
    cluster.passed()
}
