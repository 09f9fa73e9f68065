//! Derives the alert rules from the kinds of conditions.
//!
//! `alerts.yml` begins with handwritten rules on other metrics. Operators route by their names, and they also work for
//! hosts of 0.5.0, which report no conditions. One generated rule for each kind follows.
//!
//! A kind that a handwritten rule already *covers* takes that rule's name and severity, and is silent while that rule
//! is pending or firing. So a fault alerts once, and no condition is lost where the two differ. A kind that is a worse
//! stage of the same fault *escalates* the rule: it takes the name too, but fires with its own severity.

use std::{fmt::Write as _, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use telegraft_conditions::{Kind, Severity, kinds};

use super::shipped;

/// The last handwritten line of `alerts.yml`.
const MARKER: &str = "      # `make reference` generates the rest of this file from the kinds of conditions.\n";

/// A handwritten rule.
pub struct MetricAlert {
    pub name: &'static str,
    pub runbook: &'static str,
    /// The names of the kinds that report the same fault.
    covered_kinds: &'static [&'static str],
    /// The names of the kinds that report a worse stage of that fault.
    escalating_kinds: &'static [&'static str],
}

const fn alert(name: &'static str, runbook: &'static str, covered_kinds: &'static [&'static str]) -> MetricAlert {
    MetricAlert { name, runbook, covered_kinds, escalating_kinds: &[] }
}

/// All handwritten rules, in the order of `alerts.yml`.
pub const METRIC_ALERTS: &[MetricAlert] = &[
    alert("TelegraftClusterDown", "docs/operating/repair/host-stops.md", &[]),
    alert("TelegraftHostDown", "docs/operating/repair/host-stops.md", &[]),
    alert("TelegraftPeerUnreachable", "docs/operating/repair/no-leader.md", &["host_unreachable", "host_lost"]),
    alert("TelegraftNoLeader", "docs/operating/repair/no-leader.md", &["no_leader", "no_majority"]),
    alert("TelegraftFrequentElections", "docs/operating/repair/no-leader.md", &["elections_frequent"]),
    alert("TelegraftWritesFailing", "docs/operating/overload.md", &["writes_failing"]),
    alert(
        "TelegraftMachineHalted",
        "docs/operating/repair/halted-machine.md",
        &["machine_halted", "machine_not_started"],
    ),
    alert("TelegraftDataDamaged", "docs/operating/repair/damaged-data.md", &["data_damaged", "log_damaged"]),
    alert(
        "TelegraftLogsContradict",
        "docs/operating/repair/forked-logs.md",
        &["logs_contradict", "log_was_contradicted"],
    ),
    alert("TelegraftDiskLow", "docs/operating/repair/full-disk.md", &["disk_low"]),
    alert("TelegraftDiskFull", "docs/operating/repair/full-disk.md", &["disk_full"]),
    alert("TelegraftDatabaseNearLimit", "docs/modules/limits.md", &["database_near_limit"])
        .escalating_to(&["database_full"]),
    alert("TelegraftAlarmsParked", "docs/modules/alarms.md", &["alarms_parked"]),
    alert(
        "TelegraftCallsStuck",
        "docs/operating/outgoing-calls.md#find-calls-that-wait",
        &["calls_stuck", "results_fill_database"],
    ),
    alert(
        "TelegraftCallsHeld",
        "docs/operating/outgoing-calls.md#find-calls-that-wait",
        &["calls_held", "alarms_held"],
    ),
    alert("TelegraftResultsParked", "docs/operating/outgoing-calls.md#find-calls-that-wait", &["results_parked"]),
    alert("TelegraftLiveReadsLate", "docs/clients/live.md#costs-and-limits", &[]),
    alert("TelegraftWebhookFailing", "docs/clients/webhooks.md", &["webhook_failing"]),
    alert("TelegraftWebhookStopped", "docs/clients/webhooks.md", &["webhook_stopped"]),
    alert("TelegraftRolloutStopped", "docs/operating/rollouts.md#when-machines-fail", &["rollout_stopped"]),
    alert(
        "TelegraftBackupFailing",
        "docs/operating/point-in-time.md",
        &["backup_failing", "backup_late", "archive_failing"],
    ),
    alert(
        "TelegraftOverdue",
        "docs/operating/healing.md#stalled-and-slow-hosts",
        &["disk_stalled", "host_delayed", "peer_disk_stalled"],
    ),
    alert("TelegraftClockOff", "docs/operating/resources.md#clocks", &["clock_drifting"]).escalating_to(&["clock_off"]),
    alert("TelegraftCertificateExpiring", "docs/operating/tls.md", &["tls_renewal_due"])
        .escalating_to(&["tls_expiry_imminent", "tls_expired"]),
    alert(
        "TelegraftRenewalFailing",
        "docs/operating/public-certificates.md",
        &["domain_certificate_due", "certificate_orders_failing"],
    )
    .escalating_to(&["domain_certificate_missing", "domain_certificate_expiring", "domain_certificate_unreadable"]),
    alert("TelegraftTokenExpiring", "docs/operating/access.md#rotate-a-token", &["token_expiring", "token_expired"]),
    alert("TelegraftIssuerFailing", "docs/operating/logins.md#keys", &["issuer_failing"])
        .escalating_to(&["issuer_without_keys"]),
    alert("TelegraftTlsFilesBroken", "docs/operating/tls.md", &["tls_files_unusable"]),
];

impl MetricAlert {
    const fn escalating_to(self, escalating_kinds: &'static [&'static str]) -> Self {
        Self { escalating_kinds, ..self }
    }

    /// The names of all kinds that share the rule's name.
    fn kinds(&self) -> impl Iterator<Item = &'static str> {
        self.covered_kinds.iter().chain(self.escalating_kinds).copied()
    }

    /// The rule's label `severity`.
    pub fn severity(&self) -> Result<String> {
        let rules = handwritten_rules()?;
        let (_, rule) = rules.split_once(&format!("- alert: {}\n", self.name)).context(self.name)?;
        let severity = rule.lines().find_map(|line| line.trim_start().strip_prefix("severity: "));
        Ok(severity.context(self.name)?.to_owned())
    }
}

/// The alert of one kind.
pub struct Alert {
    pub name: String,
    kind: &'static Kind,
    severity: String,
    /// Whether it is silent while the handwritten rule of the same name is pending or firing.
    defers_to_metric_alert: bool,
}

impl Alert {
    /// The alert of a kind. `None` if nobody has to act, or if hosts do not report the kind.
    pub fn of_kind(kind: &'static Kind) -> Result<Option<Self>> {
        if kind.severity == Severity::Info || !kinds::of_hosts().any(|reported| reported.name == kind.name) {
            return Ok(None);
        }
        let own_name = format!("Telegraft{}", camel_case(kind.name));
        let own_severity = kind.severity.name().to_owned();
        let Some(covering) = METRIC_ALERTS.iter().find(|alert| alert.kinds().any(|name| name == kind.name)) else {
            let is_taken = METRIC_ALERTS.iter().any(|alert| alert.name == own_name);
            ensure!(!is_taken, "add {} to the kinds that {own_name} covers, or rename it", kind.name);
            return Ok(Some(Self { name: own_name, kind, severity: own_severity, defers_to_metric_alert: false }));
        };
        let name = covering.name.to_owned();
        let severity = covering.severity()?;
        // A warning must not hide a critical condition.
        let is_hidden = kind.severity == Severity::Critical && severity != own_severity;
        if is_hidden || covering.escalating_kinds.contains(&kind.name) {
            return Ok(Some(Self { name, kind, severity: own_severity, defers_to_metric_alert: false }));
        }
        Ok(Some(Self { name, kind, severity, defers_to_metric_alert: true }))
    }

    /// When the alert fires, for the manual. Adds its severity if a released rule gives it another than its kind's.
    pub fn delay_text(&self) -> String {
        let delay = self.kind.alert_after;
        let time = if delay.is_zero() { "at once".to_owned() } else { format!("after {}", prometheus_duration(delay)) };
        if self.severity == self.kind.severity.name() { time } else { format!("{time}, as {}", self.severity) }
    }

    fn write_rule(&self, rules: &mut String) -> Result<()> {
        let Self { name, kind, severity, .. } = self;
        // Not by instance: a condition moves with a leadership, which must not restart the waiting time.
        let mut expression = format!(r#"max by (job) (telegraft_condition{{kind="{}"}}) > 0"#, kind.name);
        if self.defers_to_metric_alert {
            write!(expression, r#" unless on (job) ALERTS{{alertname="{name}",kind=""}}"#)?;
        }
        writeln!(rules, "\n      - alert: {name}")?;
        writeln!(rules, "        expr: {expression}")?;
        if !kind.alert_after.is_zero() {
            writeln!(rules, "        for: {}", prometheus_duration(kind.alert_after))?;
        }
        writeln!(rules, "        labels:")?;
        writeln!(rules, "          severity: {severity}")?;
        writeln!(rules, "          kind: {}", kind.name)?;
        writeln!(rules, "        annotations:")?;
        // A string of JSON is also one of YAML.
        writeln!(rules, "          summary: {}", json!(kind.summary))?;
        writeln!(rules, "          description: {}", json!(kind.action))?;
        writeln!(rules, "          runbook: {}", json!(kind.runbook))?;
        Ok(())
    }
}

/// What `alerts.yml` should contain.
pub fn rule_file() -> Result<String> {
    let mut rules = handwritten_rules()?;
    for kind in kinds::all() {
        if let Some(alert) = Alert::of_kind(kind)? {
            alert.write_rule(&mut rules)?;
        }
    }
    Ok(rules)
}

/// The beginning of `alerts.yml`, through [`MARKER`].
fn handwritten_rules() -> Result<String> {
    let rules = fs::read_to_string(shipped("alerts.yml"))?;
    let (handwritten, _) = rules.split_once(MARKER).with_context(|| format!("alerts.yml lacks the line\n{MARKER}"))?;
    Ok(format!("{handwritten}{MARKER}"))
}

fn camel_case(snake_case: &str) -> String {
    let capitalize = |word: &str| word[..1].to_ascii_uppercase() + &word[1..];
    snake_case.split('_').map(capitalize).collect()
}

fn prometheus_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    if seconds.is_multiple_of(3_600) {
        format!("{}h", seconds / 3_600)
    } else if seconds.is_multiple_of(60) {
        format!("{}m", seconds / 60)
    } else {
        format!("{seconds}s")
    }
}

#[test]
fn the_table_has_the_handwritten_rules_and_covers_only_kinds_that_exist_and_each_once() -> Result<()> {
    let rules = handwritten_rules()?;
    let names: Vec<&str> = rules.lines().filter_map(|line| line.trim_start().strip_prefix("- alert: ")).collect();
    assert_eq!(names, METRIC_ALERTS.iter().map(|alert| alert.name).collect::<Vec<_>>());
    let covered: Vec<&str> = METRIC_ALERTS.iter().flat_map(MetricAlert::kinds).collect();
    for name in &covered {
        ensure!(kinds::of_hosts().any(|kind| kind.name == *name), "hosts report no kind {name}");
        ensure!(covered.iter().filter(|other| *other == name).count() == 1, "two alerts cover {name}");
    }
    Ok(())
}
