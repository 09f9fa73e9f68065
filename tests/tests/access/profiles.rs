//! Profiles against a cluster with TLS and access control: what they replace, and where their token never goes.

use std::{fs, io::ErrorKind, net::TcpListener, path::Path, process::Stdio};

use anyhow::{Context as _, Result, ensure};
use telegraft_tests::{
    command::{Ran, until_end},
    dev::{Dev, DevPorts},
    host,
    polling::{PATIENCE, until},
    process,
};
use tokio::process::Command;

use super::closed::refused;

/// Runs a line of `sh` in a folder. The program is `"$0"` there.
async fn shell(folder: &Path, line: &str) -> Result<Ran> {
    let mut command = Command::new("sh");
    command.args(["-ec", &format!("{line} --timeout 30s")]).arg(host::binary()?).current_dir(folder);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    until_end(command, line).await
}

/// Who the cluster takes the caller for, with these variables and flags.
async fn principal(folder: &Path, variables: &str, flags: &str) -> Result<String> {
    let identity = shell(folder, &format!(r#"{variables} "$0" whoami --json {flags}"#)).await?.json()?;
    Ok(identity["principal"].as_str().context("no principal")?.to_owned())
}

/// A port that stands for another cluster, and that no command may call.
struct OtherCluster {
    listener: TcpListener,
    address: String,
}

impl OtherCluster {
    fn listen() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        Ok(Self { address: listener.local_addr()?.to_string(), listener })
    }

    fn ensure_no_call(&self) -> Result<()> {
        let accepted = self.listener.accept();
        ensure!(accepted.is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "the other cluster was called");
        Ok(())
    }
}

#[tokio::test]
async fn a_profile_replaces_the_variables_and_flags_replace_its_parts() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let folder = temporary.path();
    let ports = DevPorts::reserve()?;
    let module = folder.join("kv.wasm");
    fs::write(&module, telegraft_modules::KV)?;
    process::set_variable("TELEGRAFT_ACCESS_REQUIRED", "true");
    // A command that runs its own cluster reads no profile.
    process::set_variable("TELEGRAFT_PROFILE", "missing.toml");
    let dev = Dev::start_with(&ports, &["--tls", "--module"], &module, folder, PATIENCE * 4).await?;
    process::set_variable("TELEGRAFT_PROFILE", "");

    let address = format!("127.0.0.1:{}", ports.base());
    let ca = fs::read_to_string(dev.introduction["tls"]["ca"].as_str().context("no CA")?)?;
    let token = fs::read_to_string(dev.introduction["token_file"].as_str().context("no token")?)?;
    let token = token.trim();
    fs::create_dir(folder.join("admin"))?;
    fs::write(folder.join("admin/profile.toml"), format!("hosts = ['{address}']\ntoken = '{token}'\nca = {ca:?}"))?;
    ensure!(principal(folder, "", "--profile admin").await? == "admin");
    ensure!(principal(folder, "TELEGRAFT_PROFILE=admin/profile.toml", "").await? == "admin");

    let created = shell(folder, r#""$0" --profile admin token create ada --role read"#).await?;
    ensure!(created.code == 0, "{created:?}");
    fs::create_dir(folder.join("ada"))?;
    fs::write(folder.join("ada/token"), created.stdout)?;
    fs::write(folder.join("ada/ca.pem"), &ca)?;
    let without_token = format!("hosts = ['{address}']\nca_file = 'ca.pem'\n");
    fs::write(folder.join("ada/profile.toml"), format!("{without_token}token_file = 'token'"))?;
    until("the new token to count", PATIENCE, async || principal(folder, "", "--profile ada").await).await?;
    ensure!(principal(folder, "TELEGRAFT_PROFILE=admin", "--profile ada").await? == "ada");
    ensure!(principal(folder, "", "--profile admin --token-file ada/token").await? == "ada");

    // The shell is set up for another cluster.
    let other = OtherCluster::listen()?;
    let variables = format!("TELEGRAFT_HOST={} TELEGRAFT_CA=missing.pem TELEGRAFT_TOKEN={token}", other.address);
    ensure!(principal(folder, &variables, "--profile ada").await? == "ada");
    fs::write(folder.join("ada/anonymous.toml"), without_token)?;
    let anonymous = shell(folder, &format!(r#"{variables} "$0" token list --profile ada/anonymous.toml"#)).await?;
    refused(&anonymous, &["UNAUTHENTICATED", "`token` of the profile"])?;

    let recovery =
        format!("format = 1\ncluster = 'a'\nsecret_keys = 'k'\nca_key = 'k'\ntoken = '{token}'\nca = {ca:?}");
    fs::write(folder.join("recovery.toml"), recovery)?;
    // Only the file's own CA may verify the default host. This is refused before any call.
    let with_other_ca = shell(folder, r#""$0" whoami --profile recovery.toml --ca missing.pem"#).await?;
    refused(&with_other_ca, &["127.0.0.1:7400", "does not get the profile's token"])?;
    ensure!(principal(folder, "", &format!("--profile recovery.toml --host {address}")).await? == "admin");

    fs::create_dir(folder.join("shop"))?;
    fs::copy(&module, folder.join("shop/kv.wasm"))?;
    let project = format!(
        "name = 'shop'\nhosts = ['{}']\nmachines.shop.module = 'kv.wasm'\nenvironments.live.profile = '../admin'",
        other.address
    );
    fs::write(folder.join("shop/telegraft.toml"), project)?;
    let deploy = format!(r#"{variables} TELEGRAFT_PROFILE=ada "$0" deploy shop --env live --json"#);
    shell(folder, &deploy).await?.json()?;
    let machines = shell(folder, r#""$0" machine list --profile admin --json"#).await?.json()?;
    ensure!(machines.to_string().contains("\"shop\""), "{machines}");
    refused(&shell(folder, &format!("{deploy} --profile ada")).await?, &["PERMISSION_DENIED"])?;
    other.ensure_no_call()
}

#[tokio::test]
async fn sources_that_may_be_of_different_clusters_are_refused_before_any_call() -> Result<()> {
    const TOKEN: &str = "the-token-of-the-profile";
    let temporary = tempfile::tempdir()?;
    let folder = temporary.path();
    let own = OtherCluster::listen()?;
    let other = OtherCluster::listen()?;
    fs::write(folder.join("plain.toml"), format!("hosts = ['{}']\ntoken = '{TOKEN}'", own.address))?;
    fs::write(folder.join("broken.toml"), format!("hosts = ['{}']\ntoken = {TOKEN}", own.address))?;
    fs::write(folder.join("swapped.toml"), format!("hosts = ['{}']\ntoken_file = '{TOKEN}'", own.address))?;
    let project = format!("name = 'shop'\nhosts = ['{}']\nenvironments.live.profile = 'missing.toml'", other.address);
    fs::write(folder.join("telegraft.toml"), project)?;
    for (line, expected) in [
        (r#"TELEGRAFT_PROFILE=plain.toml TELEGRAFT_HOST=OTHER "$0" whoami"#, "`unset TELEGRAFT_HOST`"),
        (r#"TELEGRAFT_PROFILE=plain.toml "$0" whoami --host OTHER"#, "does not get the profile's token"),
        (r#"TELEGRAFT_PROFILE=plain.toml "$0" status --hosts OTHER"#, "does not get the profile's token"),
        (r#"TELEGRAFT_PROFILE=plain.toml "$0" deploy"#, "does not get the profile's token"),
        (r#"TELEGRAFT_PROFILE=plain.toml "$0" deploy --env live"#, "--profile FILE"),
        (r#"TELEGRAFT_HOST=OTHER "$0" whoami --profile missing.toml"#, "cannot read the profile missing.toml"),
        (r#"TELEGRAFT_HOST=OTHER "$0" whoami --profile ''"#, "--profile"),
        (r#""$0" whoami --profile broken.toml"#, "line 2 is not valid TOML"),
        (r#""$0" whoami --profile swapped.toml"#, "the `token_file` of swapped.toml"),
    ] {
        let ran = shell(folder, &line.replace("OTHER", &other.address)).await?;
        ensure!(ran.code == 2 && ran.stderr.contains(expected) && !ran.stderr.contains(TOKEN), "{line}: {ran:?}");
    }
    own.ensure_no_call()?;
    other.ensure_no_call()
}
