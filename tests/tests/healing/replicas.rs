//! Replicas that move because hosts are lost, return or fill up, or because their number changes.

use std::{fs, os::unix::fs::symlink, time::Duration};

use telegraft_disk::Call;
use telegraft_tests::host::CACHE;

use super::*;

pub async fn create(cluster: &Cluster, name: &str, replicas: u32) -> Result<Vec<u64>> {
    run(cluster, 1, &format!("machine create {name} --from main --replicas {replicas} --timeout 30s")).await?.json()?;
    until_written(cluster, 1, name, "first").await?;
    until_voters(cluster, name, |_| true).await
}

/// Waits until a machine's leader has the voters that it should have, and these are as `wanted`.
pub async fn until_voters(cluster: &Cluster, name: &str, wanted: impl Fn(&[u64]) -> bool) -> Result<Vec<u64>> {
    until(&format!("the voters of {name}"), 2 * PATIENCE, async || {
        let mut leaders = Vec::new();
        for host in cluster.clients() {
            let status = host.status(false).await.unwrap_or_default();
            leaders.extend(
                status.machines.into_iter().filter(|one| one.machine == name && one.leader_id == status.host_id),
            );
        }
        let leader = leaders.into_iter().max_by_key(|one| one.term).context("no leader")?;
        ensure!(leader.voters == leader.wanted_voters && wanted(&leader.voters), "{leader:?}");
        Ok(leader.voters)
    })
    .await
}

pub async fn until_audited(cluster: &Cluster, id: u64, texts: &[&str]) -> Result<()> {
    until("the audit log", PATIENCE, async || {
        let audit = run(cluster, id, "audit").await?.stdout;
        ensure!(texts.iter().all(|text| audit.contains(text)), "{audit}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_survives_the_loss_of_two_hosts_one_after_the_other() -> Result<()> {
    let mut cluster = start(Plan { hosts: 5, ..Plan::default() }, "2s").await?;
    let voters = create(&cluster, "shop", 3).await?;
    for lost in &voters[..2] {
        cluster.kill(*lost)?;
        until_voters(&cluster, "shop", |now| now.len() == 3 && !now.contains(lost)).await?;
    }
    until_voters(&cluster, "main", |now| now.len() == 3).await?;
    until_read(&cluster, voters[2], "shop", "first").await?;
    until_written(&cluster, voters[2], "shop", "second").await?;
    until_status(&cluster, voters[2], false, &format!("telegraft cluster remove {}", voters[0])).await?;
    until_audited(&cluster, voters[2], &["it has been down for", &format!("because host {} is lost", voters[1])])
        .await?;
    for lost in &voters[..2] {
        run(&cluster, voters[2], &format!("cluster remove {lost} --timeout 30s")).await?.json()?;
    }
    until_status(&cluster, voters[2], true, "the cluster has moved replicas by itself").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_host_loses_its_replicas_unless_healing_is_paused_and_gets_its_share_when_it_is_back() -> Result<()> {
    let cluster = start(Plan { hosts: 5, ..Plan::default() }, "1s").await?;
    let mut on_it = Vec::new();
    for name in ["a", "b"] {
        on_it.extend(create(&cluster, name, 3).await?.contains(&4).then_some(name));
    }
    run(&cluster, 1, "cluster healing pause").await?.json()?;
    cluster.host(4)?.disk()?.stall(Call::Sync, "")?;
    until_status(&cluster, 1, false, "host 4: the disk has stalled").await?;
    until_status(&cluster, 1, false, "host 4 reports a stalled disk").await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    until_status(&cluster, 1, false, "healing is paused").await?;
    ensure!(!on_it.is_empty() && !run(&cluster, 1, "audit").await?.stdout.contains("host.lose"));
    run(&cluster, 1, "cluster healing resume").await?.json()?;
    for name in on_it {
        until_voters(&cluster, name, |now| !now.contains(&4)).await?;
    }
    cluster.host(4)?.disk()?.resume()?;
    until_audited(&cluster, 1, &["healing.pause", "its disk has been stalled", "host.return", "host 4 gets its share"])
        .await?;
    until_status(&cluster, 1, true, "").await?;
    let voters = [until_voters(&cluster, "a", |_| true).await?, until_voters(&cluster, "b", |_| true).await?];
    ensure!(voters.concat().contains(&4), "{voters:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_was_added_during_a_stall_gets_its_data_although_the_machine_is_idle() -> Result<()> {
    let cluster = start(Plan::default(), "5m").await?;
    let file = cluster.folder()?.join("main.tar");
    run(&cluster, 1, &format!("backup {}", file.display())).await?.json()?;
    cluster.host(3)?.disk()?.stall(Call::Sync, "")?;
    until_written(&cluster, 1, "main", "first").await?;
    until_status(&cluster, 1, false, "host 3 reports a stalled disk").await?;
    run(&cluster, 1, &format!("restore {} --into copy --timeout 30s", file.display())).await?.json()?;
    cluster.host(3)?.disk()?.resume()?;
    until_voters(&cluster, "copy", |now| now == [1, 2, 3]).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_host_sheds_its_replicas_and_gets_no_new_machine() -> Result<()> {
    let cluster = start(Plan { hosts: 5, ..Plan::default() }, "2s").await?;
    let full = create(&cluster, "old", 3).await?[2];
    cluster.host(full)?.simulate("free_bytes = 300_000_000")?;
    until_voters(&cluster, "old", |now| !now.contains(&full)).await?;
    until_audited(&cluster, 1, &[&format!("because host {full} is low on disk space")]).await?;
    run(&cluster, 1, "cluster healing pause").await?.json()?;
    ensure!(!create(&cluster, "new", 3).await?.contains(&full));
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_leaves_its_machine_although_a_voter_waits_for_an_upgrade() -> Result<()> {
    let mut cluster = start(Plan { hosts: 5, ..Plan::default() }, "10s").await?;
    let [waits, _, leader] = create(&cluster, "shop", 3).await?[..] else { anyhow::bail!("too few voters") };
    cluster.kill(waits)?;
    cluster.host_mut(waits)?.upgrade_to("version two");
    cluster.start_host(waits).await?;
    until_written(&cluster, leader, "shop", "second").await?;
    let transfer = format!("cluster transfer-leader --machine shop --to {leader}");
    until("the transfer", PATIENCE, async || run(&cluster, leader, &transfer).await?.json()).await?;
    cluster.host(leader)?.simulate("free_bytes = 300_000_000")?;
    until_voters(&cluster, "shop", |now| !now.contains(&leader)).await?;
    until_written(&cluster, leader, "shop", "third").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_replica_moves_to_a_host_that_is_upgraded() -> Result<()> {
    let mut cluster = start(Plan::default(), "5m").await?;
    let from = create(&cluster, "a", 1).await?[0];
    for id in cluster.ids().into_iter().filter(|id| *id != from) {
        cluster.kill(id)?;
        cluster.host_mut(id)?.upgrade_to("version two");
        cluster.start_host(id).await?;
        until_status(&cluster, from, true, "").await?;
    }
    run(&cluster, from, &format!("cluster drain {from} --timeout 30s")).await?.json()?;
    let to = until_voters(&cluster, "a", |now| now.len() == 1 && now != [from]).await?[0];
    until_read(&cluster, to, "a", "first").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_is_back_gets_its_share_only_after_an_upgrade() -> Result<()> {
    let mut cluster = start(Plan { hosts: 5, ..Plan::default() }, "1s").await?;
    let names = ["a", "b", "c"];
    for name in names {
        create(&cluster, name, 3).await?;
    }
    cluster.kill(4)?;
    for name in names {
        until_voters(&cluster, name, |now| !now.contains(&4)).await?;
    }
    cluster.host_mut(4)?.upgrade_to("version two");
    cluster.start_host(4).await?;
    until_audited(&cluster, 1, &["host.return"]).await?;
    tokio::time::sleep(Duration::from_secs(4)).await;
    let audit = run(&cluster, 1, "audit").await?.stdout;
    ensure!(!audit.contains("gets its share"), "{audit}");
    cluster.kill(4)?;
    cluster.host_mut(4)?.upgrade_to("");
    cluster.start_host(4).await?;
    until_audited(&cluster, 1, &["host 4 gets its share"]).await?;
    cluster.passed()
}

async fn a_move_goes_around_a_failed_start(has_folder: bool) -> Result<()> {
    let cluster = start(Plan::default(), "2s").await?;
    let from = create(&cluster, "a", 1).await?[0];
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != from).collect();
    let folder = cluster.host(others[0])?.data_dir().join("machines/2");
    if has_folder {
        // A folder cannot be opened as a database.
        fs::create_dir_all(folder.join("machine.db/inside"))?;
    } else {
        // No folder can be created in the place of this link.
        symlink("nowhere", &folder)?;
    }
    run(&cluster, others[1], &format!("cluster drain {from} --timeout 30s")).await?.json()?;
    until_voters(&cluster, "a", |now| now == [others[1]]).await?;
    until_audited(&cluster, 1, &[&format!("because host {} cannot start it", others[0])]).await?;
    until_read(&cluster, others[1], "a", "first").await?;
    until_status(&cluster, others[1], true, "").await?;
    ensure!(!folder.exists());
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_its_new_host_cannot_start_goes_to_another_one() -> Result<()> {
    a_move_goes_around_a_failed_start(false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_folder_of_a_failed_start_is_removed_when_the_replica_has_gone_elsewhere() -> Result<()> {
    a_move_goes_around_a_failed_start(true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voters_that_cannot_start_one_machine_still_get_others() -> Result<()> {
    let mut cluster = start(Plan::default(), "2s").await?;
    create(&cluster, "broken", 3).await?;
    let full = create(&cluster, "sound", 1).await?[0];
    run(&cluster, 1, "cluster healing pause").await?.json()?;
    for id in cluster.ids() {
        cluster.kill(id)?;
        let promises = cluster.host(id)?.data_dir().join("given-up");
        fs::create_dir_all(&promises)?;
        fs::write(promises.join("2"), "{")?;
        cluster.start_host(id).await?;
    }
    until_status(&cluster, 1, false, "it cannot be started").await?;
    // Only failures that last are reported to the planner.
    tokio::time::sleep(Duration::from_secs(3)).await;
    until("healing", PATIENCE, async || run(&cluster, 1, "cluster healing resume").await?.json()).await?;
    cluster.host(full)?.simulate("free_bytes = 300_000_000")?;
    until_voters(&cluster, "sound", |now| now != [full]).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_number_of_replicas_changes_for_a_name_or_a_prefix() -> Result<()> {
    let cluster = start(Plan::default(), "5m").await?;
    for name in ["v/1", "v/2", "w"] {
        create(&cluster, name, 1).await?;
    }
    until_status(&cluster, 1, true, "one replica: v/1 and 2 more").await?;
    let grown = run(&cluster, 2, "machine replicas 5 --machine v/* --timeout 30s").await?.json()?;
    ensure!(grown == serde_json::json!({ "machines": 2, "replicas": 5, "voters": 3 }), "{grown}");
    until_status(&cluster, 1, true, "one replica: w.").await?;
    run(&cluster, 3, "machine replicas 1 --machine v/2 --timeout 30s").await?.json()?;
    for (name, count) in [("v/1", 3), ("v/2", 1), ("w", 1)] {
        until_voters(&cluster, name, |now| now.len() == count).await?;
        until_read(&cluster, 1, name, "first").await?;
    }
    for (rest, why) in [
        ("3", "on every host"),
        ("2 --machine w", "1, 3 or 5"),
        ("3 --machine x", "no machine x"),
        ("3 --machine x*", "no machine matches"),
    ] {
        let refused = run(&cluster, 1, &format!("machine replicas {rest}")).await?;
        ensure!(refused.code != 0 && format!("{refused:?}").contains(why), "{refused:?}");
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_project_that_began_on_one_host_grows_with_the_cluster_and_follows_its_file() -> Result<()> {
    let mut cluster = start(Plan { hosts: 1, ..Plan::default() }, "5m").await?;
    let folder = tempfile::tempdir()?;
    let host = cluster.client(1)?.clone();
    fs::write(folder.path().join("kv.wasm"), telegraft_modules::KV)?;
    let deploy = async |replicas: u32| {
        let machines = "[machines.usual]\nmodule = \"kv.wasm\"\n[machines.asked]\nmodule = \"kv.wasm\"";
        fs::write(
            folder.path().join("telegraft.toml"),
            format!("name = \"shop\"\n{machines}\nreplicas = {replicas}\n"),
        )?;
        at(&host, &["deploy", &folder.path().to_string_lossy(), "--json", "--timeout", "30s"]).await?.json()
    };
    deploy(1).await?;
    for count in [2, 3] {
        cluster.join(1)?;
        until_voters(&cluster, "usual", |now| now.len() == count).await?;
    }
    until_status(&cluster, 1, true, "one replica: asked.").await?;
    deploy(3).await?;
    until_voters(&cluster, "asked", |now| now.len() == 3).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_waits_for_replicas_does_not_undo_a_later_one() -> Result<()> {
    let mut cluster = start(Plan::default(), "2s").await?;
    let only = create(&cluster, "a", 1).await?[0];
    for id in cluster.ids().into_iter().filter(|id| *id != only) {
        // The new replicas cannot start.
        fs::write(cluster.host(id)?.data_dir().join("machines/2"), "")?;
    }
    let later = async {
        until_audited(&cluster, only, &["machine.replicas"]).await?;
        run(&cluster, only, "machine replicas 1 --machine a --timeout 30s").await?.json()
    };
    let (first, _) = tokio::try_join!(run(&cluster, only, "machine replicas 3 --machine a --timeout 30s"), later)?;
    ensure!(first.code != 0 && format!("{first:?}").contains("another operator"), "{first:?}");
    until_voters(&cluster, "a", |now| now == [only]).await?;
    cluster.kill(only)?;
    until_status(&cluster, only % 3 + 1, false, "has the only replica of a: start it").await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_still_compiles_fails_the_status_and_gets_no_leadership() -> Result<()> {
    let cluster = start(Plan { hosts: 2, ..Plan::default() }, "1h").await?;
    // Only the replicas of a machine compile its module.
    let module = cluster.folder()?.join("chat.wasm");
    fs::write(&module, telegraft_modules::CHAT)?;
    let cache = |id| cluster.host(id).map(|host| host.data_dir().join(CACHE));
    let names = |id| anyhow::Ok(fs::read_dir(cache(id)?)?.flatten().map(|file| file.file_name()).collect::<Vec<_>>());
    let before = [names(1)?, names(2)?].concat();
    run(&cluster, 1, &format!("machine create chat --module {} --replicas 1 --timeout 30s", module.display()))
        .await?
        .json()?;
    let old = until_voters(&cluster, "chat", |_| true).await?[0];
    let new = 3 - old;
    // Whoever loads the compiled module waits at this pipe, as for a long compilation.
    let name = names(old)?.into_iter().find(|name| !before.contains(name)).context("nothing was compiled")?;
    let pipe = cache(new)?.join(name);
    nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU)?;

    let waits = format!("host {new} cannot lead chat yet");
    let drain = format!("cluster drain {old} --timeout 60s");
    let has_tried = || {
        let output = cluster.host(old)?.output()?;
        anyhow::Ok(output.lines().any(|line| line.contains("transferring leadership group=2")))
    };
    let meanwhile = async {
        let told = until("the status", PATIENCE, async || {
            let status = run(&cluster, old, "status --machine chat").await?;
            ensure!(status.code == 1 && status.stdout.contains(&waits), "{status:?}");
            Ok(())
        });
        let told = told.await;
        // A leader with a full disk looks for a successor too, twice a second.
        cluster.host(old)?.simulate("free_bytes = 300_000_000")?;
        until_status(&cluster, old, false, "disk.free_min").await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        ensure!(!has_tried()?, "writes have waited for a transfer");
        let _end = fs::OpenOptions::new().read(true).write(true).open(&pipe)?;
        fs::remove_file(&pipe)?;
        told
    };
    let (drained, ()) = tokio::try_join!(run(&cluster, old, &drain), meanwhile)?;
    drained.json()?;
    until_voters(&cluster, "chat", |now| now == [new]).await?;
    ensure!(has_tried()?, "the log does not show the transfer");
    cluster.passed()
}
