//! An operator's mistakes that would leave a host open, lose a file, or lock clients out.

use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt as _,
    process::Command,
};

use anyhow::{Result, ensure};
use telegraft_tests::polling::{PATIENCE, until};

use super::fleet::Fleet;
use crate::tls::site::{failed, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_and_confused_flags_are_named() -> Result<()> {
    let mut fleet = Fleet::prepare(1, "").await?;
    for flag in ["--create", "--recovery-file", "--join-token-file"] {
        fleet.start(1, &[flag, ""])?;
        fleet.expect_refusal(1, 2, &["its flag is empty"])?;
    }
    fleet.start(1, &["--join", "j.tok"])?;
    fleet.expect_refusal(1, 2, &["--join-token-file"])?;
    fleet.start(1, &["--join", ""])?;
    for part in ["`join` was given empty", "--create DIR", "creates an open cluster"] {
        fleet.until_logged(1, part).await?;
    }
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_that_another_host_is_writing_is_left_alone() -> Result<()> {
    let mut fleet = Fleet::prepare(1, "").await?;
    fs::create_dir(fleet.file("admin"))?;
    let folder = File::open(fleet.file("admin"))?;
    folder.lock()?;
    fleet.start_to_create()?;
    fleet.expect_refusal(1, 2, &["another host is creating a cluster"])?;
    ensure!(fs::read_dir(fleet.file("admin"))?.next().is_none(), "the host has written a file");

    folder.unlock()?;
    fleet.create().await?;
    // This file shows what the umask leaves.
    fs::write(fleet.file("ordinary"), "")?;
    let mode = |name: &str| anyhow::Ok(fs::metadata(fleet.file(name))?.permissions().mode() & 0o777);
    ensure!(mode("admin/ca.pem")? == mode("ordinary")? & 0o644);
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_replaces_a_recovery_file_or_the_profile_of_other_hosts() -> Result<()> {
    let fleet = Fleet::start_cluster(1, "").await?;
    let recovery = fs::read(fleet.file("admin/recovery.toml"))?;
    for line in ["backup admin/recovery.toml", "export admin/recovery.toml --replace"] {
        failed(&fleet.run_as("admin", 1, line).await?, 2, &["it is a recovery file"])?;
    }
    ensure!(fs::read(fleet.file("admin/recovery.toml"))? == recovery);

    let own_profile = fs::read_to_string(fleet.file("admin/profile.toml"))?;
    let other_profile = own_profile.replace(&fleet.client_address(1)?, &fleet.peer_address(1)?);
    fs::write(fleet.file("other.toml"), &other_profile)?;
    failed(&fleet.run_as("admin", 1, "cluster profile other.toml").await?, 2, &["none of this cluster's addresses"])?;
    ensure!(fs::read_to_string(fleet.file("other.toml"))? == other_profile);
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_values_get_advice_or_can_be_undone() -> Result<()> {
    let fleet = Fleet::start_cluster(1, "").await?;
    let misspelled = fleet.run_as("admin", 1, "cluster config backup.folder=/backups").await?;
    ensure!(misspelled.code != 0 && misspelled.stderr.contains("did you mean backups.folder?"), "{misspelled:?}");
    let invited = fleet.run_as("admin", 1, "cluster invite --expires 400d").await?;
    ensure!(invited.code != 0 && invited.stderr.contains("at most a year"), "{invited:?}");
    fleet.ask(1, "cluster config requests.payload_bytes_max=1").await?;
    fleet.ask(1, "cluster config --unset requests.payload_bytes_max").await?;
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_rotation_cuts_the_recovery_file_off() -> Result<()> {
    const ROTATE: &str = "cluster rotate-ca --clients";
    let mut fleet = Fleet::start_cluster(1, "").await?;
    for _ in 0..5 {
        fleet.ask(1, ROTATE).await?;
    }
    failed(&fleet.run_as("admin", 1, ROTATE).await?, 1, &["cluster recovery-file", "stop working"])?;
    ensure!(fleet.generation(1, "client").await? == 6);
    let status = fleet.run_as("admin", 1, "status").await?;
    ensure!(!status.stdout.contains("an earlier client CA expires"), "{status:?}");

    fleet.ask(1, "cluster recovery-file new.toml").await?;
    fleet.profile = "new.toml";
    let rotated = fleet.run_as("new.toml", 1, ROTATE).await?;
    ensure!(rotated.code == 0 && rotated.stdout.contains("(generation 1) was dropped"), "{rotated:?}");
    failed(&fleet.run_as("admin", 1, "whoami").await?, 3, &["an unknown CA", "more than five times"])?;

    fleet.install_kv().await?;
    fleet.ask(1, "backup all.tar").await?;
    fleet.lose_disk(1)?;
    let old_file = fleet.file("admin/recovery.toml");
    fleet.start(1, &["--recovery-file", text(&old_file)])?;
    fleet.until_logged(1, "belongs to no cluster yet").await?;
    let restored = fleet.run_as("admin/recovery.toml", 1, "cluster init --from all.tar").await?;
    failed(&restored, 0, &["too old", "a newer recovery file"])?;
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_earlier_client_ca_in_its_last_year_is_a_warning() -> Result<()> {
    let mut fleet = Fleet::prepare(1, "").await?;
    let file = fleet.file("recovery.toml");
    fleet.run("cluster recovery-file recovery.toml --new --json").await?.json()?;
    let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca_key -out ca -subj /CN=Old \
                     -days 300 -addext keyUsage=critical,keyCertSign,cRLSign";
    let created = Command::new("openssl").args(arguments.split(' ')).current_dir(fleet.file(".")).output()?;
    ensure!(created.status.success(), "{created:?}");
    let mut recovery: toml::Table = fs::read_to_string(&file)?.parse()?;
    for key in ["ca", "ca_key"] {
        recovery.insert(key.to_owned(), fs::read_to_string(fleet.file(key))?.into());
    }
    fs::write(&file, recovery.to_string())?;
    fleet.profile = "recovery.toml";
    fleet.start(1, &["--recovery-file", text(&file)])?;
    fleet.until_logged(1, "belongs to no cluster yet").await?;
    fleet.ask(1, "cluster init").await?;
    fleet.until_healthy(1, 1).await?;
    fleet.ask(1, "cluster rotate-ca --clients").await?;
    until("the warning", PATIENCE, async || {
        let status = fleet.ask(1, "status").await?;
        ensure!(status.to_string().contains("earlier_ca_expiring"), "{status}");
        Ok(())
    })
    .await?;
    fleet.cluster.passed()
}
