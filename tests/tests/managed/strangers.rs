//! Each way to create, restore or copy a cluster, and what a caller without credentials gets from the result.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use telegraft_tests::polling::{PATIENCE, until};

use super::fleet::{Fleet, LONG, ensure_private};
use crate::tls::site::{failed, text};

/// The commands that get keys, or a credential with which one could get them.
const KEY_COMMANDS: [&str; 5] = [
    "cluster invite",
    "cluster recovery-file stolen.toml",
    "token create thief --role admin",
    "grant set thief --role admin",
    "cluster config access.anonymous=admin",
];
/// The commands that read or change data, or operate the cluster.
const OTHER_COMMANDS: [&str; 8] = [
    r#"call kv.v1.Kv/Get {"key":"secret"}"#,
    r#"call kv.v1.Kv/Put {"key":"secret"}"#,
    "sql SELECT/**/*/**/FROM/**/pairs",
    "backup stolen.tar",
    "machine list",
    "machine create more",
    "module activate kv.wasm",
    "cluster hosts",
];
/// The profile of a caller without credentials, for a cluster without TLS.
const ANONYMOUS: &str = "anonymous.toml";
/// The same with the public CA of a cluster with managed certificates.
const ANONYMOUS_WITH_CA: &str = "anonymous-tls.toml";
/// The profile with an admin's token, for a cluster without TLS.
const PLAIN_ADMIN: &str = "plain.toml";

/// A way to get a cluster that has data. It leaves the cluster at host 1, or at host 2 if that has joined.
#[derive(Clone, Copy)]
enum Way {
    Created,
    CreatedWithPrintedConfiguration,
    CreatedFromRecoveryFile,
    Joined,
    MovedFromOpen,
    RestoredWithRecoveryFile,
    RestoredOnPlainHost,
    RestoredIntoOpenCluster,
    RestoredAfterClosing,
    RestoredWithoutHostSettings,
    CopiedDisk,
    Recovered,
}

async fn prepare(hosts: u64) -> Result<Fleet> {
    let fleet = Fleet::prepare(hosts, "").await?;
    fs::write(fleet.file(ANONYMOUS), "hosts = []")?;
    fs::write(fleet.file(ANONYMOUS_WITH_CA), "ca_file = 'admin/ca.pem'")?;
    Ok(fleet)
}

async fn start_waiting_host(fleet: &mut Fleet, flags: &[&str]) -> Result<()> {
    fleet.start(1, flags)?;
    fleet.until_logged(1, "belongs to no cluster yet").await
}

async fn create_open(fleet: &mut Fleet) -> Result<()> {
    fleet.profile = ANONYMOUS;
    start_waiting_host(fleet, &[]).await?;
    fleet.ask(1, "cluster init").await?;
    fleet.until_healthy(1, 1).await
}

async fn add_data(fleet: &Fleet) -> Result<()> {
    fleet.install_kv().await?;
    fleet.put(1, "secret").await
}

/// Creates an admin's token, and the profile [`PLAIN_ADMIN`] with it.
async fn add_plain_admin(fleet: &Fleet) -> Result<()> {
    let created = fleet.ask(1, "token create ada --role admin").await?;
    let token = created["token"].as_str().context("no token")?;
    Ok(fs::write(fleet.file(PLAIN_ADMIN), format!("hosts = ['{}']\ntoken = '{token}'", fleet.client_address(1)?))?)
}

/// Gives the cluster data, writes its backup `all.tar`, and loses its disk.
async fn back_up_and_lose(fleet: &mut Fleet) -> Result<()> {
    add_data(fleet).await?;
    fleet.ask(1, "backup all.tar").await?;
    fleet.lose_disk(1)
}

impl Way {
    /// Leaves `fleet.profile` as that of an admin.
    async fn follow(self, fleet: &mut Fleet) -> Result<()> {
        let recovery_file = fleet.file("admin/recovery.toml");
        match self {
            Self::Created => fleet.create().await?,
            Self::CreatedWithPrintedConfiguration => {
                let config = fleet.cluster.host(1)?.config();
                fs::write(&config, fleet.run(&format!("config --config {}", text(&config))).await?.stdout)?;
                fleet.create().await?;
            }
            Self::CreatedFromRecoveryFile => {
                fleet.create().await?;
                fleet.lose_disk(1)?;
                fleet.profile = "admin/recovery.toml";
                start_waiting_host(fleet, &["--recovery-file", text(&recovery_file)]).await?;
                fleet.ask(1, "cluster init").await?;
            }
            Self::Joined => {
                fleet.create().await?;
                fleet.grow_to(2).await?;
            }
            Self::MovedFromOpen => {
                create_open(fleet).await?;
                fleet.profile = "admin";
                fleet.create().await?;
            }
            Self::RestoredWithRecoveryFile => {
                fleet.create().await?;
                back_up_and_lose(fleet).await?;
                fleet.profile = "admin/recovery.toml";
                start_waiting_host(fleet, &["--recovery-file", text(&recovery_file)]).await?;
                return fleet.ask(1, "cluster init --from all.tar").await.map(drop);
            }
            Self::RestoredOnPlainHost
            | Self::RestoredIntoOpenCluster
            | Self::RestoredAfterClosing
            | Self::RestoredWithoutHostSettings => {
                return self.restore_without_tls(fleet).await;
            }
            Self::CopiedDisk => {
                fleet.create().await?;
                add_data(fleet).await?;
                fleet.cluster.host_mut(1)?.terminate(PATIENCE)?;
                let data = fleet.cluster.host(1)?.data_dir();
                let original = fleet.file("original");
                fs::rename(&data, &original)?;
                ensure!(Command::new("cp").arg("-R").arg(&original).arg(&data).status()?.success());
                fs::set_permissions(&data, Permissions::from_mode(0o755))?;
                return fleet.start(1, &[]);
            }
            Self::Recovered => {
                fleet.create().await?;
                fleet.grow_to(2).await?;
                add_data(fleet).await?;
                fleet.cluster.kill(2)?;
                fleet.cluster.host_mut(1)?.terminate(PATIENCE)?;
                let config = fleet.cluster.host(1)?.config();
                let recovered = fleet.run(&format!("cluster recover --config {} --yes", text(&config))).await?;
                ensure!(recovered.code == 0, "{recovered:?}");
                return fleet.start(1, &[]);
            }
        }
        add_data(fleet).await
    }

    /// Restores a closed cluster, without credentials, on a host that has no settings of access control.
    async fn restore_without_tls(self, fleet: &mut Fleet) -> Result<()> {
        if matches!(self, Self::RestoredAfterClosing) {
            create_open(fleet).await?;
            add_plain_admin(fleet).await?;
            fleet.profile = PLAIN_ADMIN;
            fleet.ask(1, "cluster config access.required=true").await?;
        } else if matches!(self, Self::RestoredWithoutHostSettings) {
            create_open(fleet).await?;
            add_plain_admin(fleet).await?;
            fleet.profile = PLAIN_ADMIN;
            fleet.start(1, &["--access-required", "true"])?;
            fleet.until_healthy(1, 1).await?;
        } else {
            fleet.create().await?;
            add_plain_admin(fleet).await?;
        }
        back_up_and_lose(fleet).await?;
        fleet.profile = ANONYMOUS;
        if matches!(self, Self::RestoredIntoOpenCluster) {
            create_open(fleet).await?;
            fleet.ask(1, "restore all.tar --all --records").await?;
        } else {
            start_waiting_host(fleet, &[]).await?;
            fleet.ask(1, "cluster init --from all.tar").await?;
        }
        fleet.profile = PLAIN_ADMIN;
        let audit = fleet.run_as(PLAIN_ADMIN, 1, "audit --json").await?.stdout;
        let closed_at = audit.find("access.required").with_context(|| format!("not closed: {audit}"))?;
        let restored_at = audit.find("machine.restore").with_context(|| format!("not restored: {audit}"))?;
        ensure!(closed_at < restored_at, "the cluster was open when it got its first machine: {audit}");
        let tokens = fleet.ask(1, "token list").await?.to_string();
        ensure!(!tokens.contains("telegraft-restore"), "{tokens}");
        Ok(())
    }
}

async fn ensure_refused(fleet: &Fleet, profile: &str, number: u64, commands: &[&str]) -> Result<()> {
    for command in commands {
        let ran = fleet.run_as(profile, number, command).await?;
        ensure!(ran.code != 0 && ran.stderr.contains("UNAUTHENTICATED"), "`{command}` without credentials: {ran:?}");
    }
    Ok(())
}

async fn strangers_get_nothing_after(way: Way) -> Result<()> {
    let mut fleet = prepare(2).await?;
    way.follow(&mut fleet).await?;
    let number = if matches!(way, Way::Joined) { 2 } else { 1 };
    fleet.expect_key(number, "secret").await?;
    let stranger = if fleet.profile == PLAIN_ADMIN { ANONYMOUS } else { ANONYMOUS_WITH_CA };
    ensure_refused(&fleet, stranger, number, &KEY_COMMANDS).await?;
    ensure_refused(&fleet, stranger, number, &OTHER_COMMANDS).await?;
    ensure_private(&fleet.cluster.host(number)?.data_dir())?;
    fleet.cluster.passed()
}

macro_rules! strangers_get_nothing {
    ($($name:ident: $way:ident,)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() -> Result<()> {
            strangers_get_nothing_after(Way::$way).await
        }
    )*};
}

strangers_get_nothing! {
    a_created_cluster_is_closed: Created,
    a_cluster_with_the_printed_configuration_is_closed: CreatedWithPrintedConfiguration,
    a_cluster_from_a_recovery_file_is_closed: CreatedFromRecoveryFile,
    a_host_that_has_joined_is_closed: Joined,
    an_open_cluster_that_gets_managed_certificates_is_closed: MovedFromOpen,
    a_cluster_that_is_restored_with_its_recovery_file_is_closed: RestoredWithRecoveryFile,
    a_cluster_that_is_restored_on_a_plain_host_is_closed: RestoredOnPlainHost,
    a_cluster_that_is_restored_into_an_open_one_is_closed: RestoredIntoOpenCluster,
    a_cluster_that_was_closed_later_is_restored_closed: RestoredAfterClosing,
    a_cluster_that_only_its_hosts_have_closed_is_restored_closed: RestoredWithoutHostSettings,
    a_copy_of_a_disk_is_closed: CopiedDisk,
    a_recovered_cluster_is_closed: Recovered,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_clusters_machines_need_its_records_where_the_network_could_read_them() -> Result<()> {
    let mut fleet = prepare(1).await?;
    fleet.create().await?;
    add_plain_admin(&fleet).await?;
    back_up_and_lose(&mut fleet).await?;

    create_open(&mut fleet).await?;
    fleet.ask(1, "restore all.tar --all").await?;
    fleet.expect_key(1, "secret").await?;
    fleet.lose_disk(1)?;

    // Only this computer reaches this address, but the host does not take it for loopback.
    let address = fleet.client_address(1)?.replace("127.0.0.1", "[::ffff:127.0.0.1]");
    start_waiting_host(&mut fleet, &["--client-listen", &address, "--insecure", "true"]).await?;
    for line in ["cluster init --from all.tar --without-records", "restore all.tar --all"] {
        failed(&fleet.run_as(ANONYMOUS, 1, line).await?, 1, &["no machine was restored", "--all --records"])?;
    }
    let listed = fleet.ask(1, "module list").await?;
    ensure!(listed["modules"].as_array().is_some_and(Vec::is_empty), "{listed}");

    fleet.ask(1, "restore all.tar --all --records").await?;
    fleet.profile = PLAIN_ADMIN;
    fleet.expect_key(1, "secret").await?;
    ensure_refused(&fleet, ANONYMOUS, 1, &OTHER_COMMANDS).await?;
    fleet.cluster.passed()
}

/// A host refuses to start before it binds a port, so the addresses need not exist.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_would_be_open_to_its_network_does_not_start() -> Result<()> {
    let mut fleet = prepare(1).await?;
    let admin = fleet.file("admin");
    for (flags, words) in [
        (&["--client-listen", "192.0.2.1:7400"][..], "access.required"),
        (&["--client-listen", "192.0.2.1:7400", "--access-required", "true"], "without TLS"),
        (&["--peer-listen", "192.0.2.1:7401"], "can act as a host"),
        (&["--create", text(&admin), "--access-required", "false"], "access.required"),
    ] {
        fleet.start(1, flags)?;
        fleet.expect_refusal(1, 2, &[words, "--insecure true"])?;
    }
    ensure!(!admin.exists(), "a host that does not start has created a cluster");
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_managed_cluster_is_open_only_with_insecure_and_even_then_gives_no_keys() -> Result<()> {
    let mut fleet = prepare(1).await?;
    fleet.create().await?;
    add_data(&fleet).await?;
    let open = "cluster config access.required=false";
    failed(&fleet.run_as("admin", 1, open).await?, 1, &["nothing was changed", "insecure"])?;
    fleet.ask(1, "cluster config access.anonymous=admin").await?;
    ensure_refused(&fleet, ANONYMOUS_WITH_CA, 1, &KEY_COMMANDS).await?;
    fleet.ask(1, "cluster config --unset access.anonymous").await?;

    fleet.start(1, &["--insecure", "true"])?;
    fleet.until_done(1, open).await?;
    until("an open host", LONG, async || fleet.run_as(ANONYMOUS_WITH_CA, 1, "machine list --json").await?.json())
        .await?;
    ensure_refused(&fleet, ANONYMOUS_WITH_CA, 1, &KEY_COMMANDS).await?;
    fleet.invite(1).await?;

    fleet.cluster.host_mut(1)?.terminate(PATIENCE)?;
    fleet.start(1, &[])?;
    fleet.expect_refusal(1, 2, &["access.required", "--insecure true"])?;
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_line_sends_a_token_without_tls_only_to_loopback() -> Result<()> {
    let mut fleet = prepare(1).await?;
    create_open(&mut fleet).await?;
    let created = fleet.ask(1, "token create ada --role admin").await?;
    fs::write(fleet.file("ada.token"), created["token"].as_str().context("no token")?)?;
    // This address leads to the same socket, but the command line does not take it for loopback.
    let address = fleet.client_address(1)?.replace("127.0.0.1", "[::ffff:127.0.0.1]");
    let whoami = format!("whoami --json --host {address}");
    fleet.run(&whoami).await?.json()?;
    failed(&fleet.run(&format!("{whoami} --token-file ada.token")).await?, 3, &["--allow-plaintext-token"])?;
    let allowed = fleet.run(&format!("{whoami} --token-file ada.token --allow-plaintext-token")).await?.json()?;
    ensure!(allowed["principal"] == "ada", "{allowed}");
    fleet.cluster.passed()
}
