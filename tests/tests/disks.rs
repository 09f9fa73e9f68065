//! Whole-cluster tests of disks that are missing, mounted late, unmounted, swapped or brought back
//! (docs/operating/repair/wrong-disk.md). `tls::disks` has the orders that depend on certificates.
//!
//! Renaming folders has the effect of a mount, and needs no privileges: open files stay, and paths lead elsewhere.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use telegraft_proto::v1::ListHosts;
use telegraft_tests::{
    cluster::{Cluster, Plan},
    command::{Ran, at, telegraft},
    polling::{PATIENCE, until},
};

use crate::hosts::until_waiting;

/// The host whose disk the tests change.
const HOST: u64 = 3;

/// Starts three hosts with the key-value module, all of which have the key `early`.
async fn start() -> Result<Cluster> {
    let mut cluster = Cluster::start().await?;
    cluster.install(telegraft_modules::KV).await?;
    write(&cluster, "early").await?;
    cluster.wait_until_applied().await?;
    Ok(cluster)
}

async fn write(cluster: &Cluster, key: &str) -> Result<()> {
    let request = format!(r#"{{"key":"{key}","value":"cmVk"}}"#);
    let put = async || at(cluster.client(1)?, &["--json", "call", "kv.v1.Kv/Put", &request]).await?.json();
    until("a write", PATIENCE, put).await.map(drop)
}

/// Waits until a linearizable read on [`HOST`] finds an acknowledged key. Fails at once if the host denies the key.
async fn until_served(cluster: &Cluster, key: &str) -> Result<()> {
    let request = format!(r#"{{"key":"{key}"}}"#);
    let get = ["--json", "call", "kv.v1.Kv/Get", &request, "--consistency", "linearizable"];
    let answer = until("an answer", PATIENCE, async || {
        let ran = at(cluster.client(HOST)?, &get).await?;
        ensure!(ran.code == 0 || is_not_found(&ran), "{ran:?}");
        Ok(ran)
    })
    .await?;
    ensure!(answer.code == 0, "the host denies the key {key}: {answer:?}");
    Ok(())
}

fn is_not_found(ran: &Ran) -> bool {
    ran.stdout.contains("NOT_FOUND") || ran.stderr.contains("NOT_FOUND")
}

/// Waits until [`HOST`] is a voter with this id, and checks that it serves a write that is made then.
async fn until_member(cluster: &mut Cluster, member_id: u64) -> Result<()> {
    cluster.wait_for_members(3).await?;
    let actual_id = until("a status", PATIENCE, async || Ok(cluster.client(HOST)?.status(false).await?)).await?.host_id;
    ensure!(actual_id == member_id, "it is host {actual_id}, not host {member_id}");
    let key = format!("as-host-{member_id}-{}", fastrand::u32(..));
    write(cluster, &key).await?;
    until_served(cluster, &key).await
}

/// Moves the folder at `path` to `hidden`, and gives its path to the folder `disk`.
pub fn mount(disk: &Path, path: &Path, hidden: &Path) -> Result<()> {
    fs::rename(path, hidden)?;
    Ok(fs::rename(disk, path)?)
}

/// Mounts a disk over the data folder of [`HOST`], which runs. The host is paused meanwhile, so that it cannot see the
/// moment between the two renames, which a real mount does not have.
fn mount_under_host(cluster: &mut Cluster, disk: &Path, hidden: &Path) -> Result<()> {
    let host = cluster.host_mut(HOST)?;
    host.pause()?;
    mount(disk, &host.data_dir(), hidden)?;
    host.resume()
}

/// Moves the folder at `path` to `disk`, and leaves an empty mount point.
pub fn unmount(path: &Path, disk: &Path) -> Result<()> {
    fs::rename(path, disk)?;
    Ok(fs::create_dir(path)?)
}

/// The content of all files below a folder, by their relative paths. Subfolders are listed without content.
pub fn contents(folder: &Path) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut contents = BTreeMap::new();
    let mut unlisted = vec![folder.to_owned()];
    while let Some(next) = unlisted.pop() {
        for entry in fs::read_dir(next)? {
            let path = entry?.path();
            let content = if path.is_dir() { Vec::new() } else { fs::read(&path)? };
            contents.insert(path.strip_prefix(folder)?.to_owned(), content);
            if path.is_dir() {
                unlisted.push(path);
            }
        }
    }
    Ok(contents)
}

fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    for (path, content) in contents(from)? {
        if from.join(&path).is_dir() {
            fs::create_dir(to.join(path))?;
        } else {
            fs::write(to.join(path), content)?;
        }
    }
    Ok(())
}

/// Waits until [`HOST`] has ended with a failure, and returns its last line, which must have the text `why`.
fn until_stopped(cluster: &mut Cluster, why: &str) -> Result<String> {
    let host = cluster.host_mut(HOST)?;
    let status = host.wait_for_end(PATIENCE)?;
    let last_line = host.tail(1);
    ensure!(!status.success() && last_line.contains(why), "{status}: {}", host.tail(10));
    ensure!(!host.output()?.contains("/proc/"), "the log has a path that means nothing to an operator");
    Ok(last_line)
}

/// Runs the command `telegraft host repair` exactly as a message prints it, and confirms it. [`HOST`] must have ended.
async fn try_printed_repair(cluster: &Cluster, message: &str) -> Result<Ran> {
    for id in [1, 2] {
        until("the others to miss the host", PATIENCE, async || {
            let hosts = cluster.client(id)?.cluster().hosts(ListHosts {}).await?.into_inner().hosts;
            ensure!(hosts.iter().filter(|host| host.connected).count() == 2, "{hosts:?}");
            Ok(())
        })
        .await?;
    }
    let quoted = message.split('`').find(|part| part.starts_with("telegraft host repair"));
    let command = quoted.with_context(|| format!("no command in: {message}"))?;
    let arguments: Vec<&str> = command.split(' ').skip(1).chain(["--yes", "--json"]).collect();
    telegraft(&arguments).await
}

async fn run_printed_repair(cluster: &Cluster, message: &str) -> Result<()> {
    until("the repair", PATIENCE, async || try_printed_repair(cluster, message).await?.json()).await.map(drop)
}

/// Starts [`HOST`] without its disk, and returns the place of the disk.
async fn boot_without_disk(cluster: &mut Cluster) -> Result<PathBuf> {
    let disk = cluster.folder()?.join("disk");
    cluster.kill(HOST)?;
    unmount(&cluster.host(HOST)?.data_dir(), &disk)?;
    cluster.host_mut(HOST)?.start()?;
    until_waiting(cluster, HOST, "run `telegraft cluster replace 3`").await?;
    Ok(disk)
}

/// Lets [`HOST`], which waits without its disk, join as host 4.
async fn replace(cluster: &mut Cluster) -> Result<()> {
    let replace = async || at(cluster.client(1)?, &["--json", "cluster", "replace", "3"]).await?.json();
    until("the replacement", PATIENCE, replace).await?;
    until_member(cluster, 4).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_is_mounted_before_the_host_has_joined_is_used_at_once() -> Result<()> {
    let mut cluster = start().await?;
    let disk = boot_without_disk(&mut cluster).await?;
    let hidden = cluster.folder()?.join("hidden");
    mount_under_host(&mut cluster, &disk, &hidden)?;
    until_member(&mut cluster, HOST).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_waits_joins_on_a_new_disk_that_is_mounted_meanwhile() -> Result<()> {
    let mut cluster = start().await?;
    boot_without_disk(&mut cluster).await?;
    let data = cluster.host(HOST)?.data_dir();
    let hidden = cluster.folder()?.join("hidden");
    unmount(&data, &hidden)?;
    until("an identity on the new disk", PATIENCE, async || Ok(fs::metadata(data.join("identity"))?)).await?;
    replace(&mut cluster).await?;
    ensure!(data.join("log").exists() && !hidden.join("log").exists());
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_is_mounted_over_a_replaced_host_is_not_touched_and_one_command_returns_to_it() -> Result<()> {
    let mut cluster = start().await?;
    let disk = boot_without_disk(&mut cluster).await?;
    replace(&mut cluster).await?;
    let data = cluster.host(HOST)?.data_dir();
    let hidden = cluster.folder()?.join("hidden");
    let on_disk = contents(&disk)?;

    mount_under_host(&mut cluster, &disk, &hidden)?;
    let message = until_stopped(&mut cluster, "The outdated data of host 3 is there now")?;
    ensure!(contents(&data)? == on_disk, "the host has changed a disk that it had not locked");

    run_printed_repair(&cluster, &message).await?;
    cluster.start_host(HOST).await?;
    until_member(&mut cluster, 5).await?;
    ensure!(data.join("replaced-3/log").exists(), "the old data was not kept");

    // The next boot without the disk finds the data of host 4 in the mount point. Host 5 must not be given up for that.
    cluster.kill(HOST)?;
    mount(&hidden, &data, &disk)?;
    cluster.start_host(HOST).await?;
    until("the advice", PATIENCE, async || {
        let troubles = cluster.machine(HOST).await?.troubles.join("\n");
        ensure!(troubles.contains("If its disk is not mounted, mount that"), "{troubles}");
        Ok(())
    })
    .await?;
    mount_under_host(&mut cluster, &disk, &hidden)?;
    until_stopped(&mut cluster, "The data of host 5 is there now, which has replaced host 4. Leave it there")?;
    cluster.start_host(HOST).await?;
    until_member(&mut cluster, 5).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_starts_with_the_disk_of_a_replaced_member_prints_one_command() -> Result<()> {
    let mut cluster = start().await?;
    let disk = boot_without_disk(&mut cluster).await?;
    replace(&mut cluster).await?;
    cluster.kill(HOST)?;
    mount(&disk, &cluster.host(HOST)?.data_dir(), &cluster.folder()?.join("hidden"))?;
    cluster.start_host(HOST).await?;

    let message = until("the advice", PATIENCE, async || {
        let troubles = cluster.machine(HOST).await?.troubles.join("\n");
        ensure!(troubles.contains("host 3 was removed from the cluster"), "{troubles}");
        Ok(troubles)
    })
    .await?;
    cluster.kill(HOST)?;
    run_printed_repair(&cluster, &message).await?;
    cluster.start_host(HOST).await?;
    until_member(&mut cluster, 5).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_command_changes_nothing_while_a_machine_needs_the_hidden_folder() -> Result<()> {
    let mut cluster = start().await?;
    let disk = boot_without_disk(&mut cluster).await?;
    replace(&mut cluster).await?;
    let data = cluster.host(HOST)?.data_dir();
    let hidden = cluster.folder()?.join("hidden");
    // New machines are spread, so host 4 gets the only replica of one of these.
    for name in ["a", "b", "c"] {
        at(cluster.client(1)?, &["--json", "machine", "create", name, "--replicas", "1"]).await?.json()?;
    }
    mount_under_host(&mut cluster, &disk, &hidden)?;
    let message = until_stopped(&mut cluster, "host repair --replace")?;

    until("the refusal", PATIENCE, async || {
        let refused = try_printed_repair(&cluster, &message).await?;
        ensure!(refused.code == 1 && format!("{refused:?}").contains("no majority without host 4"), "{refused:?}");
        Ok(())
    })
    .await?;
    ensure!(!data.join("replaced-3").exists(), "the data was set aside");
    mount(&hidden, &data, &disk)?;
    cluster.start_host(HOST).await?;
    until_served(&cluster, "early").await?;
    ensure!(cluster.client(HOST)?.status(false).await?.host_id == 4);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_stops_and_leaves_the_mount_point_empty_when_any_of_its_disks_is_unmounted() -> Result<()> {
    let mut cluster = start().await?;
    let data = cluster.host(HOST)?.data_dir();
    let disk = cluster.folder()?.join("disk");
    for path in [data.clone(), data.join("log"), data.join("directory"), data.join("machines")] {
        unmount(&path, &disk)?;
        write(&cluster, "meanwhile").await?;
        until_stopped(&mut cluster, &format!("{} no longer leads to the folder", path.display()))?;
        // This fails if the mount point is not empty.
        fs::remove_dir(&path).with_context(|| format!("the host has written to {}", path.display()))?;
        fs::rename(&disk, &path)?;
        cluster.start_host(HOST).await?;
        until_member(&mut cluster, HOST).await?;
    }
    cluster.passed()
}

/// A link to itself gives an error that does not stop the host, and it makes every use of the configured path fail. So
/// this shows what the host does before it notices a mount.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_host_needs_none_of_the_paths_to_its_folders() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let data = cluster.host(HOST)?.data_dir();
    let disk = cluster.folder()?.join("disk");
    cluster.host_mut(HOST)?.pause()?;
    fs::rename(&data, &disk)?;
    symlink(&data, &data)?;
    for name in ["log", "directory", "machines"] {
        fs::rename(disk.join(name), disk.join(format!("moved-{name}")))?;
        symlink(name, disk.join(name))?;
    }
    cluster.host_mut(HOST)?.resume()?;

    cluster.install(telegraft_modules::KV).await?;
    until_member(&mut cluster, HOST).await?;
    at(cluster.client(HOST)?, &["--json", "machine", "create", "new"]).await?.json()?;
    let database = disk.join("moved-machines/2/machine.db");
    until("the new machine's database", PATIENCE, async || Ok(fs::metadata(&database)?)).await?;
    let backup = cluster.folder()?.join("backup.tar");
    at(cluster.client(HOST)?, &["--json", "backup", &backup.to_string_lossy()]).await?.json()?;
    ensure!(cluster.host_mut(HOST)?.terminate(PATIENCE)?.success());
    let output = cluster.host(HOST)?.output()?;
    ensure!(!output.contains("symbolic links"), "{output}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_hosts_disk_is_not_touched_by_a_running_host_nor_by_its_next_start() -> Result<()> {
    let mut cluster = start().await?;
    let data = cluster.host(HOST)?.data_dir();
    let own_disk = cluster.folder()?.join("own-disk");
    let other_disk = cluster.host(2)?.data_dir();
    // The data folder is a link, which is replaced in one step.
    let link_to = |disk: &Path| {
        let new_link = data.with_extension("new");
        symlink(disk, &new_link).and_then(|()| fs::rename(&new_link, &data))
    };
    cluster.kill(HOST)?;
    fs::rename(&data, &own_disk)?;
    link_to(&own_disk)?;
    cluster.start_host(HOST).await?;
    cluster.kill(2)?;
    let on_other_disk = contents(&other_disk)?;

    link_to(&other_disk)?;
    until_stopped(&mut cluster, "The data of host 2 of cluster `test` is there now")?;
    cluster.host_mut(HOST)?.start()?;
    until_stopped(&mut cluster, "belongs to host 2")?;
    ensure!(contents(&other_disk)? == on_other_disk, "the host has changed the disk of host 2");

    link_to(&own_disk)?;
    cluster.start_all().await?;
    until_member(&mut cluster, HOST).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_that_displaces_a_running_hosts_folder_stays_out_after_a_restart() -> Result<()> {
    let mut cluster = start().await?;
    let data = cluster.host(HOST)?.data_dir();
    let copy = cluster.folder()?.join("copy");
    let hidden = cluster.folder()?.join("hidden");
    cluster.kill(HOST)?;
    copy_folder(&data, &copy)?;
    cluster.start_host(HOST).await?;
    until_member(&mut cluster, HOST).await?;

    mount_under_host(&mut cluster, &copy, &hidden)?;
    until_stopped(&mut cluster, "A copy of it is there now")?;
    cluster.host_mut(HOST)?.start()?;
    until_waiting(&cluster, HOST, "this data folder is a duplicate").await?;
    let message = cluster.client(HOST)?.status(false).await?.waiting;

    cluster.kill(HOST)?;
    run_printed_repair(&cluster, &message).await?;
    cluster.start_host(HOST).await?;
    until_member(&mut cluster, 4).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_does_not_start_while_the_disk_of_a_subfolder_is_missing_or_another_hosts() -> Result<()> {
    let mut cluster = start().await?;
    let folder = cluster.folder()?;
    let disk_of = |id: u64, name: &str| folder.join(format!("{name}-disk-{id}"));
    for id in [2, HOST] {
        cluster.kill(id)?;
        for name in ["log", "machines"] {
            let path = cluster.host(id)?.data_dir().join(name);
            fs::rename(&path, disk_of(id, name))?;
            symlink(disk_of(id, name), path)?;
        }
        cluster.start_host(id).await?;
    }
    cluster.kill(HOST)?;
    let data = cluster.host(HOST)?.data_dir();
    let empty = folder.join("mount-point");
    fs::create_dir(&empty)?;

    for (name, target, why) in [
        ("log", disk_of(2, "log"), "is on a disk of another host, whose id is 2"),
        ("machines", disk_of(2, "machines"), "is on a disk of another host, whose id is 2"),
        ("log", empty.clone(), "If the log is on a disk of its own, mount that"),
        ("machines", folder.join("nowhere"), "is a link that leads nowhere"),
    ] {
        let link = data.join(name);
        let link_to = |disk: &Path| fs::remove_file(&link).and_then(|()| symlink(disk, &link));
        link_to(&target)?;
        cluster.host_mut(HOST)?.start()?;
        until_stopped(&mut cluster, why)?;
        link_to(&disk_of(HOST, name))?;
    }
    ensure!(contents(&empty)?.is_empty(), "the host has begun a new log");
    cluster.start_host(HOST).await?;
    until_member(&mut cluster, HOST).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_rebuilds_its_databases_without_their_disk_and_catches_up_when_that_returns() -> Result<()> {
    let mut cluster = start().await?;
    let disk = cluster.folder()?.join("disk");
    for name in ["machines", "directory"] {
        let subfolder = cluster.host(HOST)?.data_dir().join(name);
        cluster.kill(HOST)?;
        unmount(&subfolder, &disk)?;
        cluster.start_host(HOST).await?;
        write(&cluster, name).await?;
        until_served(&cluster, name).await?;

        let on_disk = contents(&disk)?;
        mount(&disk, &subfolder, &cluster.folder()?.join(format!("hidden-{name}")))?;
        until_stopped(&mut cluster, "no longer leads to the folder")?;
        ensure!(contents(&subfolder)? == on_disk, "the host has changed a disk that it had not opened");
        cluster.start_host(HOST).await?;
        until_served(&cluster, name).await?;
    }
    cluster.passed()
}

/// Starts two hosts, and lets [`HOST`] and a fourth one join, whose settings name neither their ids nor the other
/// hosts.
async fn start_with_joined_hosts() -> Result<Cluster> {
    let mut cluster = Cluster::start_with(Plan { hosts: 2, ..Plan::default() }).await?;
    cluster.install(telegraft_modules::KV).await?;
    for count in [3, 4] {
        cluster.join(1)?;
        until("the new member", PATIENCE, async || cluster.machine(count).await).await?;
    }
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_without_ids_in_their_settings_serve_current_data_from_swapped_disks() -> Result<()> {
    let mut cluster = start_with_joined_hosts().await?;
    let data = cluster.host(HOST)?.data_dir();
    let other_data = cluster.host(4)?.data_dir();
    let disk = cluster.folder()?.join("disk");
    write(&cluster, "before").await?;
    cluster.kill(HOST)?;
    cluster.kill(4)?;
    mount(&other_data, &data, &disk)?;
    fs::rename(&disk, &other_data)?;

    cluster.start_all().await?;
    write(&cluster, "after").await?;
    until_served(&cluster, "before").await?;
    until_served(&cluster, "after").await?;
    ensure!(cluster.client(HOST)?.status(false).await?.host_id == 4);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_has_created_its_missing_folder_uses_the_disk_that_is_mounted_over_it() -> Result<()> {
    let mut cluster = start_with_joined_hosts().await?;
    let disk = cluster.folder()?.join("disk");
    let hidden = cluster.folder()?.join("hidden");
    cluster.kill(HOST)?;
    fs::rename(cluster.host(HOST)?.data_dir(), &disk)?;
    cluster.host_mut(HOST)?.start()?;
    until_waiting(&cluster, HOST, "run `telegraft cluster replace 3`").await?;
    write(&cluster, "meanwhile").await?;

    mount_under_host(&mut cluster, &disk, &hidden)?;
    until_served(&cluster, "meanwhile").await?;
    ensure!(cluster.client(HOST)?.status(false).await?.host_id == HOST);
    cluster.passed()
}
