//! Whole-cluster tests of hosts that join, leave, and lose their data: no acknowledged write is lost, and the cluster
//! keeps serving.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use telegraft_proto::v1::{ChangeHost, ListHosts, change_host::Change};
use telegraft_tests::{
    chat,
    client::reason,
    cluster::{Cluster, Plan},
    command::{at, telegraft},
    http,
    polling::{PATIENCE, until},
};
use tonic::Status;

/// The reason that a host reports for belonging to no cluster.
async fn waiting(cluster: &Cluster, id: u64) -> Result<String> {
    let status = cluster.client(id)?.status(false).await?;
    ensure!(status.host_id == 0 && !status.waiting.is_empty(), "{status:?}");
    Ok(status.waiting)
}

/// Starts a host whose data folder is missing. It must end, say `why`, and create no folder.
fn refuses_to_start(cluster: &mut Cluster, id: u64, why: &str) -> Result<()> {
    let host = cluster.host_mut(id)?;
    host.start()?;
    let ended = host.wait_for_end(PATIENCE)?;
    let said = host.tail(3);
    ensure!(!ended.success() && said.contains("does not exist") && said.contains(why), "{ended}: {said}");
    ensure!(!host.data_dir().exists(), "host {id} has created its data folder");
    Ok(())
}

/// Follows the steps of docs/operating/repair/lost-host.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acknowledged_write_survives_a_host_that_lost_its_data() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    cluster.wait_until_applied().await?;
    // Only hosts 1 and 2 have this write.
    cluster.kill(3)?;
    let acknowledged = chat::send(&cluster.clients()[..2], 0, &alice, "acknowledged").await?.index;
    cluster.kill(1)?;
    cluster.kill(2)?;
    fs::rename(cluster.host(2)?.data_dir(), cluster.folder()?.join("lost"))?;
    refuses_to_start(&mut cluster, 2, "is the disk mounted")?;
    cluster.host(2)?.wipe()?;
    cluster.host_mut(2)?.start()?;
    cluster.start_host(3).await?;

    // Two of three hosts are running, but host 2 has lost its data and is not a member, and host 3 alone can admit no
    // host.
    until("host 2 to say that it waits", PATIENCE, async || waiting(&cluster, 2).await).await?;
    let ready = http::get(cluster.host(2)?.addresses().http, "/readyz").await?;
    ensure!(ready.status == 503 && ready.body.contains("not a member yet"), "{ready:?}");
    let status = at(cluster.client(2)?, &["status"]).await?;
    ensure!(status.code == 1 && status.stdout.contains("not a member yet"), "{status:?}");
    // Of several hosts, commands skip one that waits.
    let hosts = format!("{},{}", cluster.host(2)?.addresses().client, cluster.host(3)?.addresses().client);
    let listed =
        telegraft_tests::command::telegraft(&["--host", &hosts, "sql", "SELECT 1", "--consistency", "local"]).await?;
    ensure!(listed.code == 0, "{listed:?}");
    let second = at(cluster.client(2)?, &["cluster", "init"]).await?;
    ensure!(
        second.code == 1 && second.stderr.contains("a cluster may already exist"),
        "it created another one: {second:?}"
    );
    let alone = at(cluster.client(3)?, &["cluster", "replace", "2", "--timeout", "2s"]).await?;
    ensure!(alone.code == 1 && alone.stderr.contains("2 of the 3 voters"), "{alone:?}");
    ensure!(cluster.machine(3).await?.leader_id == 0, "host 3 has a leader without a majority");
    let read = format!("{{\"userId\": \"{}\"}}", alice.user);
    let host = cluster.client(3)?.address().to_string();
    let consistency = "--consistency=linearizable";
    let stale =
        telegraft(&["--host", &host, "--timeout", "1s", "call", "chat.v1.Chat/GetMessages", &read, consistency])
            .await?;
    ensure!(stale.code != 0 && stale.stderr.contains("no leader"), "a read without the write: {stale:?}");

    cluster.start_host(1).await?;
    let seen = chat::read_all(cluster.client(3)?, &alice.user, acknowledged).await?;
    ensure!(seen.len() == 1, "{} of 1 messages", seen.len());
    until("the others to say what to do", PATIENCE, async || {
        let why = waiting(&cluster, 2).await?;
        ensure!(why.contains("telegraft cluster replace 2"), "{why}");
        Ok(())
    })
    .await?;
    let up = at(cluster.client(3)?, &["cluster", "replace", "1"]).await?;
    ensure!(up.code == 1 && up.stderr.contains("host 1 is up"), "a host with its data was given up: {up:?}");
    let replaced = at(cluster.client(3)?, &["cluster", "replace", "2"]).await?;
    ensure!(replaced.code == 0, "{replaced:?}");
    cluster.wait_for_members(3).await?;
    let status = cluster.client(2)?.status(false).await?;
    ensure!(status.host_id == 4, "it has forgotten who it was, and must have another id: {status:?}");
    cluster.wait_for_agreement().await?;

    // The replacement counts toward the majority, even after a restart and with another host killed.
    cluster.kill(1)?;
    cluster.kill(2)?;
    cluster.start_host(2).await?;
    let newest = chat::send(&cluster.clients()[1..], 0, &alice, "after").await?.index;
    let seen = chat::read_all(cluster.client(2)?, &alice.user, newest).await?;
    ensure!(seen.len() == 2, "{} of 2 messages", seen.len());
    cluster.start_host(1).await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_joins_and_another_leaves_while_the_cluster_serves() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    for count in 0..50 {
        chat::send(cluster.clients(), count, &alice, &format!("before {count}")).await?;
    }
    let id = cluster.join(2)?;
    let joined = until("the new host to be a member", PATIENCE, async || {
        let status = cluster.client(id)?.status(false).await?;
        ensure!(status.host_id == id && !status.machines.is_empty(), "{status:?}");
        Ok(status)
    });
    joined.await?;
    // Remove the leader, which is the hardest case. Clients of the other hosts notice nothing.
    let leader = cluster.wait_for_leader().await?.id;
    let stay: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    let hosts = stay.iter().map(|id| cluster.client(*id).cloned()).collect::<Result<Vec<_>>>()?;
    let writer = {
        let alice = alice.clone();
        tokio::spawn(async move {
            for count in 0..200 {
                chat::send(&hosts, count, &alice, &format!("during {count}")).await?;
            }
            anyhow::Ok(())
        })
    };
    let other = stay[0];
    let removed = at(cluster.client(other)?, &["cluster", "remove", &leader.to_string()]).await?;
    ensure!(removed.code == 0, "{removed:?}");
    writer.await??;
    let hosts = at(cluster.client(other)?, &["--json", "cluster", "hosts"]).await?.json()?;
    let ids: Vec<u64> =
        hosts["hosts"].as_array().context("no hosts")?.iter().filter_map(|h| h["host_id"].as_u64()).collect();
    ensure!(ids.len() == 3 && !ids.contains(&leader) && ids.contains(&id), "{hosts}");

    // The removed host learns that it was removed, and does not disturb the others.
    until("the removed host to know", PATIENCE, async || {
        let troubles = cluster.machine(leader).await?.troubles.join("\n");
        ensure!(troubles.contains("was removed from the cluster"), "{troubles}");
        Ok(())
    })
    .await?;
    until("the removed host not to be ready", PATIENCE, async || {
        let ready = http::get(cluster.host(leader)?.addresses().http, "/readyz").await?;
        ensure!(ready.status == 503 && ready.body.contains("was removed from the cluster"), "{ready:?}");
        Ok(())
    })
    .await?;
    cluster.kill(leader)?;
    cluster.wait_for_members(3).await?;
    cluster.wait_for_agreement().await?;
    let seen = chat::read_all(cluster.client(id)?, &alice.user, 0).await?;
    ensure!(seen.len() == 250, "{} of 250 messages", seen.len());

    // The removed host cannot rejoin with its old data folder.
    cluster.host_mut(leader)?.start()?;
    until("the removed host to be refused", PATIENCE, async || {
        let output = cluster.host(leader)?.output()?;
        ensure!(output.matches("was removed from the cluster").count() > 1, "{}", cluster.host(leader)?.tail(5));
        Ok(())
    })
    .await?;
    cluster.kill(leader)?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_drains_keeps_its_place_and_gets_replicas_again() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let drained = at(cluster.client(1)?, &["cluster", "drain", "2"]).await?;
    ensure!(drained.code == 0 && drained.stderr.contains("only two hosts vote now"), "{drained:?}");
    let hosts = at(cluster.client(1)?, &["--json", "cluster", "hosts"]).await?.json()?;
    let second = hosts["hosts"].as_array().context("no hosts")?.iter().find(|host| host["host_id"] == 2);
    ensure!(second.is_some_and(|host| host["state"] == "draining" && host["votes"] == 0), "{hosts}");
    let last = at(cluster.client(1)?, &["cluster", "drain", "1"]).await?;
    ensure!(last.code == 0, "{last:?}");
    let nobody = at(cluster.client(1)?, &["cluster", "drain", "3"]).await?;
    ensure!(nobody.code == 1 && nobody.stderr.contains("only active one"), "{nobody:?}");
    for id in ["1", "2"] {
        let resumed = at(cluster.client(3)?, &["cluster", "resume", id]).await?;
        ensure!(resumed.code == 0, "{resumed:?}");
    }
    cluster.wait_for_members(3).await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_find_each_other_after_all_have_moved() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    for id in cluster.ids() {
        cluster.kill(id)?;
    }
    cluster.move_all()?;
    cluster.start_all().await?;
    chat::send(cluster.clients(), 0, &alice, "moved").await?;
    cluster.wait_for_members(3).await?;
    until("the directory to have all new addresses", PATIENCE, async || {
        let hosts = at(cluster.client(1)?, &["--json", "cluster", "hosts"]).await?.json()?;
        for id in cluster.ids() {
            let address = cluster.host(id)?.addresses().client.to_string();
            ensure!(hosts.to_string().contains(&address), "{address} is not in {hosts}");
        }
        Ok(())
    })
    .await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_refuses_the_data_of_another_host_and_a_folder_without_its_log() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let [second, third] = [cluster.host(2)?.data_dir(), cluster.host(3)?.data_dir()];
    let aside = cluster.folder()?.join("aside");
    cluster.kill(2)?;
    cluster.kill(3)?;
    fs::rename(&second, &aside)?;
    fs::rename(&third, &second)?;
    cluster.host_mut(2)?.start()?;
    let status = cluster.host_mut(2)?.wait_for_end(PATIENCE).context("it was accepted")?;
    let output = cluster.host(2)?.output()?;
    ensure!(!status.success() && output.contains("belongs to host 3"), "{output}");
    fs::rename(&second, &third)?;
    fs::rename(&aside, &second)?;

    let log = second.join("log");
    fs::rename(&log, &aside)?;
    cluster.host_mut(2)?.start()?;
    until_waiting(&cluster, 2, "has lost writes that it acknowledged").await?;
    ensure!(!log.exists(), "it began a new log");
    fs::rename(&aside, &log)?;
    until("the host to start with its log", PATIENCE, async || cluster.machine(2).await).await?;
    cluster.kill(2)?;

    let identity = second.join("identity");
    fs::rename(&identity, &aside)?;
    cluster.host_mut(2)?.start()?;
    let status = cluster.host_mut(2)?.wait_for_end(PATIENCE).context("it took the data for its own")?;
    let output = cluster.host(2)?.output()?;
    ensure!(!status.success() && output.contains("restore that file"), "{output}");
    fs::rename(&aside, &identity)?;
    cluster.start_all().await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

/// Waits until a host says that it waits, and `why`.
pub async fn until_waiting(cluster: &Cluster, id: u64, why: &str) -> Result<()> {
    until(why, PATIENCE, async || {
        let waiting = cluster.client(id)?.status(false).await?.waiting;
        ensure!(waiting.contains(why), "{waiting}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_proves_nothing_and_a_disk_may_be_mounted_late() -> Result<()> {
    let tables = Plan::default().tables + "[heal]\nafter = \"1s\"\n";
    let mut cluster = Cluster::start_with(Plan { tables, ..Plan::default() }).await?;
    let data = cluster.host(3)?.data_dir();
    let disk = cluster.folder()?.join("disk");
    cluster.kill(3)?;
    fs::rename(&data, &disk)?;
    fs::create_dir(&data)?;
    cluster.host_mut(3)?.start()?;
    until_waiting(&cluster, 3, "If its data is lost, run `telegraft cluster replace 3`").await?;
    fs::remove_dir_all(&data)?;
    fs::rename(&disk, &data)?;
    cluster.wait_for_members(3).await?;
    ensure!(cluster.client(3)?.status(false).await?.host_id == 3);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_the_data_of_another_cluster_answers_no_reads() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    cluster.wait_until_applied().await?;
    let third = cluster.host(3)?.data_dir();
    let aside = cluster.folder()?.join("aside");
    for id in cluster.ids() {
        cluster.kill(id)?;
    }
    fs::rename(&third, &aside)?;
    for id in cluster.ids() {
        cluster.host(id)?.wipe()?;
    }
    // Create another cluster with the same name and the same addresses.
    for id in cluster.ids() {
        cluster.host_mut(id)?.start()?;
    }
    until("the other cluster", PATIENCE, async || {
        let created = at(cluster.client(1)?, &["cluster", "init"]).await?;
        ensure!(created.code == 0, "{created:?}");
        Ok(())
    })
    .await?;
    cluster.wait_for_members(3).await?;
    cluster.install(telegraft_modules::CHAT).await?;
    let bob = chat::user_in_chat(cluster.clients(), "bob").await?;
    cluster.wait_until_applied().await?;

    cluster.kill(3)?;
    fs::remove_dir_all(&third)?;
    fs::rename(&aside, &third)?;
    cluster.host_mut(3)?.start()?;
    until("host 3 to refuse reads", PATIENCE, async || {
        let Err(error) = chat::read_all(cluster.client(3)?, &alice.user, 0).await else { bail!("it answers") };
        let status = error.downcast_ref::<Status>().context("not a status")?;
        let is_named = reason(status).is_some_and(|(reason, _)| reason == "NO_MEMBER");
        ensure!(is_named && status.message().contains("belongs to another cluster"), "{status:?}");
        Ok(())
    })
    .await?;
    // Host 3 also refuses the others, which keep serving.
    for id in [1, 2] {
        chat::read_all(cluster.client(id)?, &bob.user, 0).await?;
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_created_once() -> Result<()> {
    let cluster = Cluster::start().await?;
    let again = at(cluster.client(2)?, &["cluster", "init"]).await?;
    ensure!(again.code == 1 && again.stderr.contains("this host already is host 2 of the cluster `test`"), "{again:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_host_without_its_folder_creates_no_second_cluster() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.join(1)?;
    cluster.wait_for_members(2).await?;
    cluster.kill(1)?;
    let folder = cluster.host(1)?.data_dir();
    let unmounted = cluster.folder()?.join("unmounted");
    fs::rename(&folder, &unmounted)?;
    refuses_to_start(&mut cluster, 1, "has a member at this host's address")?;
    // A mount point without its disk is an empty folder.
    cluster.host(1)?.wipe()?;
    cluster.host_mut(1)?.start()?;
    until("host 1 to learn that it was a member", PATIENCE, async || {
        let why = waiting(&cluster, 1).await?;
        ensure!(why.contains("has a member at this host's address"), "{why}");
        Ok(())
    })
    .await?;
    let init = at(cluster.client(1)?, &["cluster", "init"]).await?;
    ensure!(init.code == 1 && init.stderr.contains("Is the disk mounted"), "{init:?}");
    ensure!(fs::read_dir(&folder)?.count() == 0, "the host has written to the empty folder");
    cluster.kill(1)?;
    fs::rename(&unmounted, &folder)?;
    cluster.start_host(1).await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_was_to_join_creates_no_cluster_while_the_others_are_down() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.kill(1)?;
    let id = cluster.join(1)?;
    until("the new host to wait", PATIENCE, async || waiting(&cluster, id).await).await?;
    let init = at(cluster.client(id)?, &["cluster", "init"]).await?;
    ensure!(init.code == 1 && init.stderr.contains("was started to join"), "{init:?}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_is_refused_without_a_majority_and_ends_when_another_operator_resumes_the_host() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let mut first = cluster.client(1)?.cluster();
    let remove = |continues| ChangeHost { host_id: 2, change: Change::Remove.into(), continues };
    for verb in ["drain", "resume"] {
        at(cluster.client(3)?, &["--json", "cluster", verb, "2"]).await?.json()?;
    }
    let refused = first.change_host(remove(true)).await.err().context("the removal has continued")?;
    let said = refused.message();
    ensure!(said.contains("an anonymous caller (at 127.0.0.1:") && said.contains("has resumed host 2"), "{said}");

    cluster.wait_for_members(3).await?;
    cluster.kill(3)?;
    until("host 1 to miss host 3", PATIENCE, async || {
        ensure!(first.hosts(ListHosts {}).await?.into_inner().hosts.iter().any(|host| !host.connected));
        Ok(())
    })
    .await?;
    let refused = first.change_host(remove(false)).await.err().context("the removal has begun")?;
    ensure!(refused.message().contains("2 voters, of which 2 must be up (now 1): start host 3"), "{refused:?}");
    cluster.passed()
}

/// Follows the steps of docs/operating/repair/lost-majority.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_continues_with_the_only_host_that_is_left() -> Result<()> {
    let mut cluster = Cluster::start_with_chat().await?;
    let alice = chat::user_in_chat(cluster.clients(), "alice").await?;
    for count in 0..20 {
        chat::send(cluster.clients(), count, &alice, &format!("before {count}")).await?;
    }
    cluster.wait_until_applied().await?;
    let config = cluster.host(1)?.config().to_string_lossy().into_owned();
    let recover = ["--json", "cluster", "recover", "--from-survivors", "--config", &config];
    let up = telegraft(&[&recover[..], &["--yes"]].concat()).await?;
    ensure!(up.code == 1 && up.stderr.contains("another process"), "{up:?}");
    for id in cluster.ids() {
        cluster.kill(id)?;
    }
    let old = cluster.folder()?.join("old");
    fs::rename(cluster.host(2)?.data_dir(), &old)?;

    let found = telegraft(&[&recover[..], &["--dry-run"]].concat()).await?.json()?;
    ensure!(found["host_id"] == 1 && found["lost_hosts"] == json!([2, 3]), "{found}");
    let asked = telegraft(&recover).await?;
    ensure!(asked.code == 1 && asked.stderr.contains("--yes"), "{asked:?}");
    let recovered = telegraft(&[&recover[..], &["--yes"]].concat()).await?;
    ensure!(recovered.code == 0, "{recovered:?}");

    cluster.start_host(1).await?;
    let alone = cluster.clients()[..1].to_vec();
    let newest = chat::send(&alone, 0, &alice, "after").await?.index;
    let seen = chat::read_all(cluster.client(1)?, &alice.user, newest).await?;
    ensure!(seen.len() == 21, "{} of 21 messages", seen.len());
    until("the lost hosts to be removed", PATIENCE, async || {
        let hosts = at(cluster.client(1)?, &["--json", "cluster", "hosts"]).await?.json()?;
        ensure!(hosts["hosts"].as_array().is_some_and(|hosts| hosts.len() == 1), "{hosts}");
        Ok(())
    })
    .await?;

    // A host with data of the old cluster is refused. With an empty folder it joins.
    cluster.host_mut(3)?.start()?;
    cluster.host(3)?.until_logged("belongs to another cluster").await?;
    cluster.kill(3)?;
    cluster.host(2)?.wipe()?;
    cluster.host(3)?.wipe()?;
    cluster.start_all().await?;
    cluster.wait_for_members(3).await?;
    cluster.wait_for_agreement().await?;
    // The new hosts count toward the majority.
    cluster.kill(1)?;
    let newest = chat::send(&cluster.clients()[1..], 0, &alice, "without the first").await?.index;
    let seen = chat::read_all(cluster.client(3)?, &alice.user, newest).await?;
    ensure!(seen.len() == 22, "{} of 22 messages", seen.len());
    cluster.start_host(1).await?;
    cluster.wait_for_agreement().await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_may_have_missed_a_drain_does_not_confirm_a_resume_alone() -> Result<()> {
    let mut cluster = Cluster::start_with(Default::default()).await?;
    cluster.kill(2)?;
    cluster.kill(3)?;
    let host = cluster.client(1)?.address().to_string();
    let ran = telegraft(&["--host", &host, "--timeout", "1s", "cluster", "resume", "2"]).await?;
    ensure!(ran.code != 0 && ran.stderr.contains("changing host 2"), "{}{}", ran.stdout, ran.stderr);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_host_on_the_folder_of_one_that_waits_is_refused() -> Result<()> {
    let mut cluster = Cluster::prepare(Plan { hosts: 2, ..Plan::default() }).await?;
    let folder = cluster.host(1)?.data_dir();
    cluster.host_mut(1)?.start()?;
    let identity = until("its identity", PATIENCE, async || Ok(fs::read(folder.join("identity"))?)).await?;
    fs::remove_dir(cluster.host(2)?.data_dir())?;
    std::os::unix::fs::symlink(&folder, cluster.host(2)?.data_dir())?;
    let second = cluster.host_mut(2)?;
    second.start()?;
    ensure!(!second.wait_for_end(PATIENCE)?.success());
    ensure!(second.output()?.contains("another process uses the data folder"), "{}", second.tail(5));
    ensure!(fs::read(folder.join("identity"))? == identity);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_fails_while_a_host_announces_a_wrong_address() -> Result<()> {
    let mut cluster = Cluster::start_with(Plan { hosts: 1, ..Plan::default() }).await?;
    cluster.join(1)?;
    let last = cluster.join(1)?;
    cluster.wait_for_members(3).await?;
    let status = async |cluster: &Cluster, code, words| {
        until("the status", PATIENCE, async || {
            let ran = at(cluster.client(1)?, &["status"]).await?;
            ensure!(ran.code == code && ran.stdout.contains(words), "{ran:?}");
            Ok(())
        })
        .await
    };
    status(&cluster, 0, "").await?;
    // Nothing answers at this address, and no other process can take it.
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let host = cluster.host_mut(last)?;
    host.kill()?;
    fs::write(
        host.config(),
        format!("peer_address = \"{}\"\n{}", silent.local_addr()?, fs::read_to_string(host.config())?),
    )?;
    host.start()?;
    status(&cluster, 1, "check that the other hosts can reach its peer address").await?;
    cluster.passed()
}
