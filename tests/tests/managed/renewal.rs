//! Hosts that were off for longer than their certificates last.

use std::time::Duration;

use anyhow::Result;

use super::fleet::{Fleet, SHORT_CERTIFICATES, SHORT_LIFETIME};

/// Waits until every certificate that exists now has expired.
async fn outlast_certificates() {
    tokio::time::sleep(SHORT_LIFETIME + Duration::from_secs(1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_and_a_whole_cluster_start_after_all_their_certificates_have_expired() -> Result<()> {
    let mut fleet = Fleet::start_cluster(3, SHORT_CERTIFICATES).await?;
    fleet.cluster.kill(3)?;
    outlast_certificates().await;
    fleet.start(3, &[])?;
    fleet.until_healthy(3, 3).await?;

    for number in 1..=3 {
        fleet.cluster.kill(number)?;
    }
    outlast_certificates().await;
    for number in 1..=3 {
        fleet.start(number, &[])?;
    }
    fleet.until_healthy(2, 3).await?;
    // This writes to the directory, and so needs a majority.
    fleet.invite(3).await?;
    fleet.cluster.passed()
}
