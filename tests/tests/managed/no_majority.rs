//! What the operator's files can do at a host that no majority confirms.

use anyhow::{Result, ensure};
use telegraft_tests::polling::until;

use super::fleet::{Fleet, LONG};

const RECOVERY_FILE: &str = "admin/recovery.toml";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_a_profile_only_diagnoses_and_the_recovery_file_saves_the_data() -> Result<()> {
    let mut fleet = Fleet::start_cluster(3, "").await?;
    fleet.install_kv().await?;
    fleet.put(1, "before").await?;
    for number in [3, 2, 1] {
        fleet.cluster.kill(number)?;
    }
    // A host that has just started has no confirmation that could still last.
    fleet.start(1, &[])?;
    ensure!(until("the list of hosts", LONG, async || fleet.members(1).await).await?.len() == 3);
    let status = fleet.run_as("admin", 1, "status").await?;
    let shows_host = status.stdout.contains("CLIENT ADDRESS") && !status.stdout.contains("access.revocation_time");
    ensure!(status.code == 1 && shows_host, "{status:?}");

    let address = fleet.client_address(1)?;
    for line in ["logs", "backup --survivor refused.tar"] {
        let ran = fleet.run(&format!("{line} --profile admin --host {address}")).await?;
        let names_file = ran.stderr.contains("recovery file") || ran.stdout.contains("recovery file");
        ensure!(ran.code != 0 && names_file, "{line}: {ran:?}");
    }
    until("the survivor's backup", LONG, async || {
        fleet.run_as(RECOVERY_FILE, 1, "backup --survivor saved.tar --json").await?.json()
    })
    .await?;
    fleet.run("backup verify saved.tar --json").await?.json()?;
    fleet.cluster.passed()
}
