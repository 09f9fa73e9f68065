//! Join tokens: where they come from, where they never appear, and which ones are refused.

use std::{fs, io::Read as _, time::Duration};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use flate2::read::GzDecoder;
use serde_json::Value;
use telegraft_tests::{
    polling::{PATIENCE, until},
    process,
};

use super::fleet::{Fleet, Invitation, ensure_private};
use crate::tls::site::{failed, text};

/// Length of a token's secret: its prefix, and 256 bits in base64.
const SECRET_BYTES: usize = 47;

/// The secret of the invitation in a join token.
fn secret_in(join_token: &str) -> Result<String> {
    let bytes = URL_SAFE_NO_PAD.decode(join_token.strip_prefix("tgj_").context("not a join token")?)?;
    let secret = bytes.windows(SECRET_BYTES).find(|part| part.starts_with(b"tgt_")).context("no secret")?;
    Ok(String::from_utf8(secret.to_vec())?)
}

/// Returns an invitation that has expired.
async fn expired_invitation(fleet: &Fleet) -> Result<Invitation> {
    let invitation = Invitation::from_json(&fleet.ask(1, "cluster invite --expires 1s").await?)?;
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    Ok(invitation)
}

/// All that the hosts write about themselves: their logs, the debug bundle, and the audit log.
async fn all_reports(fleet: &Fleet) -> Result<String> {
    fleet.ask(1, "debug bundle bundle.tar.gz").await?;
    let mut bundle = Vec::new();
    GzDecoder::new(fs::File::open(fleet.file("bundle.tar.gz"))?).read_to_end(&mut bundle)?;
    let mut reports = String::from_utf8_lossy(&bundle).into_owned();
    ensure!(reports.contains("peer_listen"), "the bundle has no configuration");
    reports += &fleet.run_as("admin", 1, "audit --after 0").await?.stdout;
    for number in fleet.cluster.ids() {
        reports += &fleet.cluster.host(number)?.output()?;
    }
    Ok(reports)
}

/// Waits until the audit log says that a host has enrolled with this invitation.
async fn until_audited(fleet: &Fleet, number: u64, invitation_name: &str) -> Result<()> {
    let address = fleet.peer_address(number)?;
    until("the record of an enrollment", PATIENCE, async || {
        let audit = fleet.run_as("admin", 1, "audit --after 0 --json").await?.stdout;
        let records: Vec<Value> = audit.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let is_enrollment = |record: &Value| {
            record["action"] == "host.enroll" && record["principal"] == invitation_name && record["detail"] == address
        };
        ensure!(records.iter().any(is_enrollment), "{audit}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_from_a_flag_a_variable_or_a_file_is_audited_and_never_shown() -> Result<()> {
    let mut fleet = Fleet::prepare(4, "[telemetry]\nlog_level = \"info,telegraft=debug\"\n").await?;
    fleet.create().await?;
    let file = fleet.file("join.token");
    let printed = fleet.ask(1, "cluster invite --out join.token").await?;
    ensure!(printed["token"].is_null(), "{printed}");
    ensure_private(&file)?;
    let name = printed["name"].as_str().context("no name")?;
    let token = fs::read_to_string(&file)?.trim().to_owned();
    failed(&fleet.run_as("admin", 1, "cluster invite --out admin/recovery.toml").await?, 2, &["another file"])?;

    fleet.start(2, &["--join", &token])?;
    fleet.start(3, &["--join-token-file", text(&file)])?;
    process::set_variable("TELEGRAFT_JOIN", token.as_str());
    fleet.start(4, &[])?;
    let mut shown = fleet.run("config").await?.stdout;
    process::set_variable("TELEGRAFT_JOIN", "");
    fleet.until_healthy(1, 4).await?;
    for number in 2..=4 {
        until_audited(&fleet, number, name).await?;
    }

    for line in [format!("config --join {token}"), format!("config --json --join {token}")] {
        let ran = fleet.run(&line).await?;
        ensure!(ran.code == 0 && ran.stdout.contains("peer_listen"), "{ran:?}");
        shown += &ran.stdout;
        shown += &ran.stderr;
    }
    shown += &all_reports(&fleet).await?;
    ensure!(!shown.contains(&token) && !shown.contains(&secret_in(&token)?), "the token is shown");

    // A member needs its token no longer.
    fleet.ask(1, &format!("token revoke {name}")).await?;
    fs::remove_file(&file)?;
    let expired = expired_invitation(&fleet).await?;
    fleet.start(2, &["--join", &expired.token])?;
    fleet.start(3, &["--join-token-file", text(&file)])?;
    fleet.start(4, &["--join", &token])?;
    for number in 2..=4 {
        fleet.until_healthy(number, 4).await?;
    }
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_revoked_truncated_and_foreign_tokens_end_the_host_with_their_reason() -> Result<()> {
    let mut fleet = Fleet::prepare(2, "").await?;
    fleet.create().await?;
    // Another cluster takes the address of the one that has made this token.
    let foreign = fleet.invite(1).await?;
    fleet.lose_disk(1)?;
    fs::remove_dir_all(fleet.file("admin"))?;
    fleet.create().await?;

    let valid = fleet.invite(1).await?;
    let revoked = fleet.invite(1).await?;
    fleet.ask(1, &format!("token revoke {}", revoked.name)).await?;
    let expired = expired_invitation(&fleet).await?;
    let access_token = secret_in(&valid.token)?;
    let refusals = [
        (expired.token.as_str(), "the token has expired"),
        (revoked.token.as_str(), "was revoked"),
        (&valid.token[..valid.token.len() - 10], "is incomplete"),
        (foreign.token.as_str(), "from another cluster"),
        (access_token.as_str(), "this is an access token"),
    ];
    for (token, reason) in refusals {
        fleet.start(2, &["--join", token])?;
        fleet.expect_refusal(2, 2, &[reason])?;
        ensure!(!fleet.cluster.host(2)?.output()?.contains(token), "the refusal shows the token");
    }
    ensure!(!fleet.cluster.host(2)?.data_dir().join("credentials/host.toml").exists());
    ensure!(fleet.members(1).await?.len() == 1);

    fleet.start(2, &["--join", &valid.token])?;
    fleet.until_member(2).await?;
    fleet.cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invitation_permits_no_call_and_only_an_admin_gets_one() -> Result<()> {
    let fleet = Fleet::start_cluster(1, "").await?;
    let invitation = fleet.invite(1).await?;
    let operator = fleet.ask(1, "token create otto --role operator").await?;
    fs::write(fleet.file("whole.token"), &invitation.token)?;
    fs::write(fleet.file("secret.token"), secret_in(&invitation.token)?)?;
    fs::write(fleet.file("operator.token"), operator["token"].as_str().context("no token")?)?;
    let run_with =
        async |file: &str, line: &str| fleet.run_as("admin", 1, &format!("{line} --token-file {file}")).await;

    let for_admins = ["cluster invite", "cluster rotate-ca", "cluster recovery-file stolen.toml", "token list"];
    for line in for_admins.into_iter().chain(["machine list", "cluster profile stolen.toml"]) {
        failed(&run_with("whole.token", line).await?, 1, &["UNAUTHENTICATED"])?;
        failed(&run_with("secret.token", line).await?, 1, &["UNAUTHENTICATED", "can only join"])?;
    }
    until("the operator's token to count", PATIENCE, async || {
        run_with("operator.token", "machine list --json").await?.json()
    })
    .await?;
    for line in for_admins {
        failed(&run_with("operator.token", line).await?, 1, &["PERMISSION_DENIED"])?;
    }
    ensure!(!fleet.file("stolen.toml").exists());
    fleet.cluster.passed()
}
