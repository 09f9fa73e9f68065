//! The manual's reference of metrics, from the page of a host that has all of them.

use std::{collections::BTreeMap, fmt::Write as _};

use telegraft_tests::pages;

use super::*;

const HEAD: &str = "# Metrics

What `/metrics` on a host's HTTP port has. Those of TLS appear only on a port that has it, and those of webhooks and issuers
only if there is one. [Monitoring](../operating/monitoring.md) says how to read them, and describes the dashboard and the alerts.

| metric | type | labels | meaning |
|---|---|---|---|
";

/// The names of the labels of a metric's first sample; `None` if it has no sample.
fn labels(page: &str, name: &str) -> Option<String> {
    let is_its = |rest: &&str| rest.trim_start_matches("_count").starts_with([' ', '{']);
    let sample = page.lines().filter_map(|line| line.strip_prefix(name)).find(is_its)?;
    let pairs = sample.split_once('{').map_or("", |(_, pairs)| pairs).split("\",");
    Some(pairs.filter_map(|pair| Some(format!("`{}`", pair.split_once('=')?.0))).collect::<Vec<_>>().join(", "))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reference_has_every_metric() -> Result<()> {
    let certs = tempfile::tempdir()?;
    let tables = with_certificate(certs.path(), "365d").await? + &IssuerSite::start().await?.with_a_key().await;
    let cluster = start(&tables, telegraft_modules::KV).await?;
    at(cluster.client(1)?, &["--json", "webhook", "create", "idle", "http://127.0.0.1:1"]).await?.json()?;
    let rows = until("a sample of each metric", PATIENCE, async || {
        let page = get(&cluster, 1, "/metrics").await?.body;
        let mut rows = BTreeMap::new();
        for late in ["telegraft_peer_round_trip_seconds_count{", "telegraft_webhook_failing{", "telegraft_raft_term{"] {
            ensure!(page.contains(late), "no {late}");
        }
        for (name, help) in page.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' ')) {
            let kind =
                page.lines().find_map(|line| line.strip_prefix(&format!("# TYPE {name} "))).context("no type")?;
            let labels = labels(&page, name).with_context(|| format!("{name} has no sample"))?;
            rows.insert(name.to_owned(), format!("{kind} | {labels} | {}", pages::cell(help)));
        }
        Ok(rows)
    })
    .await?;
    let mut page = HEAD.to_owned();
    rows.iter().try_for_each(|(name, row)| writeln!(page, "| `{name}` | {row} |"))?;
    pages::ensure_current("metrics", &page)?;
    cluster.passed()
}
