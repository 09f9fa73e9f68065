//! What routine deployments cost: they leave a bounded amount behind, do not read the data, and are refused without
//! disk space.

use super::*;

/// The probe with another digest for each `number`.
fn build(number: u8) -> Result<Vec<u8>> {
    Ok([&PROBE.build()?[..], &[0, 3, 1, b'n', number]].concat())
}

async fn install(cluster: &mut Cluster, number: u8) -> Result<(String, u64)> {
    let activated = cluster.install(&build(number)?).await?;
    Ok((activated.module.context("no module")?.digest, activated.index))
}

async fn listed(host: &HostClient) -> Result<Vec<String>> {
    let modules = host.modules().list(ListModules::default()).await?.into_inner().modules;
    Ok(modules.into_iter().map(|module| module.digest).collect())
}

/// Waits until a folder of the first host has at most so many files.
async fn until_at_most(cluster: &Cluster, folder: &str, most: usize) -> Result<()> {
    until("files to be removed", PATIENCE, async || {
        let files = fs::read_dir(cluster.host(1)?.data_dir().join(folder))?.count();
        ensure!(files <= most, "{folder} has {files}");
        Ok(())
    })
    .await
}

/// Writes a project with this module for the machine `main`. Returns its folder.
fn project(cluster: &Cluster, module: &[u8]) -> Result<String> {
    let folder = cluster.folder()?.join("project");
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("app.wasm"), module)?;
    fs::write(folder.join("telegraft.toml"), "name = \"app\"\n[machines.main]\nmodule = \"app.wasm\"\n")?;
    Ok(folder.display().to_string())
}

async fn fill(host: &HostClient, megabytes: u64) -> Result<()> {
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 10) \
                INSERT INTO t(v) SELECT hex(zeroblob(50000)) FROM n";
    for _ in 0..megabytes {
        write(host, RUN, rows).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_modules_go_by_themselves_and_all_rollbacks_and_the_recent_past_stay() -> Result<()> {
    // A module's file is removed two times this limit after the last log has stopped needing it.
    let tables = "[requests]\ntimeout = \"3s\"\ntimeout_max = \"3s\"\n".to_owned();
    let mut cluster = Cluster::start_with(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    let host = cluster.client(1)?.clone();
    let waiting = cluster.upload(1, &build(200)?).await?.digest;
    let mut builds = Vec::new();
    for number in 0..50 {
        builds.push(install(&mut cluster, number).await?);
        if number == 31 {
            // Somebody is about to activate the oldest one again.
            ensure!(cluster.upload(1, &build(0)?).await?.existed);
        } else if number == 40 {
            // It is due, and the next one counts from it.
            at(&host, &["--json", "machine", "snapshot"]).await?.json()?;
        }
    }
    let modules = listed(&host).await?;
    ensure!(modules.len() == 34 && modules.contains(&waiting) && modules.contains(&builds[0].0), "{modules:?}");
    until_at_most(&cluster, "modules", 4).await?;
    // The log still has the last nine removals.
    until_at_most(&cluster, "directory/modules", 34 + 9).await?;
    ensure!(cluster.host(1)?.data_dir().join("directory/modules").join(&builds[9].0).exists());
    at(&host, &["--json", "sql", "--at-index", &builds[42].1.to_string(), "SELECT count(*) FROM t"]).await?.json()?;

    for (digest, _) in builds.iter().rev().skip(1).take(31) {
        ensure!(rollback(&host, false).await?.module.is_some_and(|module| module.digest == *digest));
    }
    for digest in [&builds[0].0, &waiting, &builds[19].0] {
        cluster.activate(1, digest).await?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_is_refused_before_the_log_if_any_replica_lacks_space() -> Result<()> {
    let tables = Plan::default().tables + "[disk]\nfree_alarm = \"1GiB\"\nfree_min = \"1GiB\"\n";
    let mut cluster = Cluster::prepare(Plan { tables, ..Plan::default() }).await?;
    for id in cluster.ids() {
        cluster.host(id)?.simulate(&format!("free_bytes = {}", if id == 3 { 1_025_u64 << 20 } else { 9 << 30 }))?;
    }
    cluster.start_all().await?;
    cluster.install(&PROBE.build()?).await?;
    let migrating = |schema| Probe { schema, init: "", ..PROBE }.build();
    // A small state is no reason.
    cluster.install(&migrating(2)?).await?;
    let host = cluster.client(1)?.clone();
    let folder = project(&cluster, &migrating(3)?)?;
    fill(&host, 3).await?;
    cluster.wait_until_applied().await?;
    let file = format!("{folder}/app.wasm");
    let before = history_of(&host).await?;
    let activate = ["module", "activate", &file];
    let roll_out = ["module", "activate", &file, "--machine", "*"];
    for command in [&activate[..], &["deploy", &folder, "--allow-edited-migrations"][..], &roll_out[..]] {
        let ran = at(&host, command).await?;
        let said = format!("{}{}", ran.stdout, ran.stderr);
        ensure!(ran.code == 1 && said.contains(": host 3 needs 102") && said.contains("MiB and has 1025"), "{ran:?}");
    }
    ensure!(history_of(&host).await? == before);
    cluster.wait_for_agreement().await?;
    // A host that is down is no reason either.
    cluster.kill(3)?;
    cluster.wait_for_leader().await?;
    cluster.install(&migrating(3)?).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_take_turns_if_there_is_space_for_one_migration_at_a_time() -> Result<()> {
    let tables = Plan::default().tables + "[disk]\nfree_alarm = \"1GiB\"\nfree_min = \"1GiB\"\n";
    let mut cluster = Cluster::prepare(Plan { hosts: 1, tables, ..Plan::default() }).await?;
    cluster.host(1)?.simulate(&format!("free_bytes = {}", 1_029_u64 << 20))?;
    cluster.start_all().await?;
    let init = "CREATE TABLE t AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 30) \
                SELECT hex(zeroblob(50000)) AS v FROM n";
    let first = Probe { init, ..PROBE };
    let filled = first.build()?;
    cluster.install(&filled).await?;
    let host = cluster.client(1)?.clone();
    let file = project(&cluster, &filled)? + "/app.wasm";
    at(&host, &["--json", "machine", "create", "other"]).await?.json()?;
    at(&host, &["--json", "module", "activate", &file, "--machine", "other"]).await?.json()?;
    project(&cluster, &Probe { schema: 2, init: "", ..PROBE }.build_after(&first)?)?;
    let ran = at(&host, &["module", "activate", &file, "--machine", "*"]).await?;
    ensure!(ran.code == 0, "{ran:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_migrations_nor_digests_need_a_host_whose_disk_has_stalled() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan::default()).await?;
    for id in cluster.ids() {
        cluster.host_mut(id)?.simulate_disk()?;
    }
    cluster.start_all().await?;
    install(&mut cluster, 0).await?;
    let leader = cluster.wait_for_leader().await?.id;
    let host = cluster.client(leader)?.clone();
    let stalled = leader % 3 + 1;
    cluster.host(stalled)?.disk()?.stall(telegraft_disk::Call::Sync, "")?;
    let digest = cluster.upload(leader, &Probe { schema: 2, init: "", ..PROBE }.build()?).await?.digest;
    until("the host to be left out", PATIENCE, async || {
        let ran = at(&host, &["--json", "status", "--digest"]).await?;
        ensure!(
            ran.code == 1 && ran.stdout.contains(&format!("host {stalled} was not asked for its digests")),
            "{ran:?}"
        );
        Ok(())
    })
    .await?;
    at(&host, &["--json", "module", "activate", &digest, "--allow-edited-migrations"]).await?.json()?;
    ensure!(!cluster.host(leader)?.output()?.contains("may still be compiling"), "the host was waited for");
    cluster.host(stalled)?.disk()?.resume()?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_to_a_prefix_without_machines_ends_when_the_hosts_that_are_up_have_compiled() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.wait_for_members(3).await?;
    let host = cluster.client(1)?.clone();
    for (number, up) in [(0, 3), (1, 2)] {
        let folder = project(&cluster, &build(number)?)?;
        fs::write(format!("{folder}/telegraft.toml"), "name = 'app'\nmachines.'shop/*'.module = 'app.wasm'")?;
        let built = at(&host, &["--json", "deploy", &folder, "--build-only"]).await?.json()?;
        let digest = built["modules"]["shop/*"].as_str().context("no digest")?;
        if up == 2 {
            cluster.kill(3)?;
        }
        // The host that was killed may have led the directory.
        until("a deployment", 2 * PATIENCE, async || at(&host, &["--json", "deploy", &folder]).await?.json()).await?;
        for id in 1..=up {
            let mut files = fs::read_dir(cluster.host(id)?.data_dir().join("modules"))?.flatten();
            let has_code = files.any(|file| file.file_name().to_string_lossy().starts_with(digest));
            ensure!(has_code, "host {id} has not compiled {digest}");
        }
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_new_code_nor_the_digest_of_another_machine_reads_the_data() -> Result<()> {
    const MEGABYTES: u64 = 40;
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    install(&mut cluster, 0).await?;
    let host = cluster.client(1)?.clone();
    fill(&host, MEGABYTES).await?;
    at(&host, &["--json", "machine", "create", "small"]).await?.json()?;
    let counters = format!("/proc/{}/io", cluster.host(1)?.process().load(Ordering::Relaxed));
    let moved = || -> Result<u64> {
        let text = fs::read_to_string(&counters)?;
        Ok(text.lines().filter_map(|line| line.split_once("char: ")?.1.parse::<u64>().ok()).sum())
    };
    // A WAL checkpoint copies the rows at the disk's pace, during any number of attempts. Only a further commit
    // completes it.
    let mut attempts = Vec::new();
    while attempts.last().is_none_or(|bytes: &u64| *bytes >= MEGABYTES * 50_000) {
        ensure!(attempts.len() < 250, "bytes read and written: {attempts:?}");
        let number = u8::try_from(attempts.len() + 1)?;
        let before = moved()?;
        at(&host, &["--json", "deploy", &project(&cluster, &build(number)?)?]).await?.json()?;
        at(&host, &["--json", "status", "--digest", "--machine", "small"]).await?.json()?;
        attempts.push(moved()? - before);
    }
    let before = moved()?;
    at(&host, &["--json", "status", "--digest", "--machine", "main"]).await?.json()?;
    ensure!(moved()? - before > MEGABYTES * 500_000, "reads are not counted");
    cluster.passed()
}
