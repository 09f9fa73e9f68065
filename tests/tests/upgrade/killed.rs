//! Starts the hosts of a release's cluster `killed`, whose logs end with writes that none of them has applied.

use anyhow::{Context as _, Result, ensure};
use telegraft_tests::{
    cluster::Cluster,
    command::at,
    polling::{PATIENCE, until},
};

use super::stored::{Release, ask, compare, wait_for_engine};

/// Follows the advice of `status` for a log that only another engine may apply.
async fn resume_on_this_engine(cluster: &Cluster) -> Result<()> {
    let host = cluster.client(1)?;
    until("the advice", PATIENCE, async || {
        let status = at(host, &["status"]).await?;
        ensure!(status.code == 1 && status.stdout.contains("machine resume main --new-engine"), "{status:?}");
        Ok(())
    })
    .await?;
    ask(host, "", &["machine", "resume", "main", "--new-engine"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_no_killed_host_has_applied_are_applied_once() -> Result<()> {
    for release in Release::with_cluster("killed")? {
        let reported = &release.reported["killed"];
        let cluster = release.launch("killed").await?;
        let host = cluster.client(1)?;
        // This machine has no such writes, and so needs no help.
        compare(host, "idle", &reported["idle"]).await?;
        let engine = until("the machine's status", PATIENCE, async || Ok(cluster.machine(1).await?.engine)).await?;
        if reported["engine"] != engine {
            resume_on_this_engine(&cluster).await?;
        }
        wait_for_engine(&cluster).await?;

        // A key's version counts its writes. The clients have had no answers, so they repeat their requests.
        let write_count = reported["unapplied_writes"].as_u64().context("no writes")?;
        let get_version = async |key: &str| -> Result<u64> {
            let request = format!(r#"{{"key": "{key}"}}"#);
            let got = ask(host, "main", &["call", "Get", &request, "--consistency", "linearizable"]).await?;
            Ok(got["reply"]["version"].as_str().with_context(|| format!("{got}"))?.parse()?)
        };
        assert_eq!(get_version("acknowledged").await?, 1);
        assert_eq!(get_version("unapplied").await?, write_count);
        for number in 0..write_count {
            let client = format!("client-{number}");
            let put = ["call", "Put", r#"{"key": "unapplied"}"#, "--client-id", &client, "--request-id", "1"];
            ask(host, "main", &put).await?;
        }
        assert_eq!(get_version("unapplied").await?, write_count);
        cluster.passed()?;
    }
    Ok(())
}
