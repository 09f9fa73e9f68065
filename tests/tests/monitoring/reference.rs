//! What `make reference` generates for monitoring: the reference of metrics, from the page of a host that has all of
//! them, and the alert rules and the index of runbooks, from the kinds of conditions.

use std::{cmp::Reverse, collections::BTreeMap, fmt::Write as _, fs};

use telegraft_conditions::kinds;
use telegraft_tests::{pages, repository::in_repository};

use super::{
    alert_rules::{self, Alert, METRIC_ALERTS},
    *,
};

const METRICS_HEAD: &str = "# Metrics

What `/metrics` on a host's HTTP port has. Those of TLS appear only on a port that has it, and those of webhooks and issuers
only if there is one. [Monitoring](../operating/monitoring.md) says how to read them, and describes the dashboard and the alerts.

| metric | type | labels | meaning |
|---|---|---|---|
";

const CONDITIONS_HEAD: &str = "# Conditions and alerts

Everything that Telegraft can report as wrong, the most severe first. [Monitoring](../operating/monitoring.md#conditions)
explains the severities. If several conditions hold, follow the [order of the runbooks](../operating/repair/README.md#the-runbooks).

An alert fires when its condition has held for the time in the table. A kind has no alert if its severity is `info`, or if
only `telegraft status` can find it.

| kind | severity | alert | meaning and action | runbook |
|---|---|---|---|---|
";

const METRIC_ALERTS_HEAD: &str = "
## Alerts on other metrics

These alerts also fire without a condition, on the metrics that [alerts.yml](../../deploy/monitoring/alerts.yml) names.
They then have no label `kind`.

| alert | severity | runbook |
|---|---|---|
";

/// A link from `docs/reference` to a runbook, with the runbook's title as its text.
fn runbook_link(runbook: &str) -> Result<String> {
    let path = runbook.split_once('#').map_or(runbook, |(path, _)| path);
    let page = fs::read_to_string(in_repository(path)).with_context(|| format!("the runbook {path}"))?;
    let title =
        page.lines().find_map(|line| line.strip_prefix("# ")).with_context(|| format!("{path} has no title"))?;
    let below_docs = runbook.strip_prefix("docs/").with_context(|| format!("{path} is not in the manual"))?;
    Ok(format!("[{title}](../{below_docs})"))
}

#[test]
fn the_alert_rules_have_every_kind_of_condition_that_needs_an_operator() -> Result<()> {
    pages::ensure_file_current("deploy/monitoring/alerts.yml", &alert_rules::rule_file()?)
}

#[test]
fn the_index_of_runbooks_has_every_kind_of_condition_and_every_alert() -> Result<()> {
    let mut all_kinds: Vec<_> = kinds::all().collect();
    all_kinds.sort_by_key(|kind| (Reverse(kind.severity), kind.name));
    let mut page = CONDITIONS_HEAD.to_owned();
    for kind in all_kinds {
        let alert = Alert::of_kind(kind)?.map(|alert| format!("`{}`, {}", alert.name, alert.delay_text()));
        let text = pages::cell(&format!("{} {}", kind.summary, kind.action));
        let runbook = runbook_link(kind.runbook)?;
        let severity = kind.severity.name();
        writeln!(page, "| `{}` | {severity} | {} | {text} | {runbook} |", kind.name, alert.unwrap_or_default())?;
    }
    page += METRIC_ALERTS_HEAD;
    for alert in METRIC_ALERTS {
        writeln!(page, "| `{}` | {} | {} |", alert.name, alert.severity()?, runbook_link(alert.runbook)?)?;
    }
    pages::ensure_current("conditions", &page)
}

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
    let mut page = METRICS_HEAD.to_owned();
    rows.iter().try_for_each(|(name, row)| writeln!(page, "| `{name}` | {row} |"))?;
    pages::ensure_current("metrics", &page)?;
    cluster.passed()
}
