//! The results of runs: JSON for scripts (docs/benchmark.md has the keys), and a table and an HTML page for people.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use comfy_table::Cell;
use hdrhistogram::Histogram;
use serde::Serialize;
use serde_json::{Value, json};
use telegraft_cli_base::output::{Output, counted, format_count, number_cell};

use crate::{
    plan::{Pace, Plan, name_of},
    processes::Usage,
    tally::Tally,
    workload::{Api, Workload},
};

/// The reported percentiles, with their names.
const PERCENTILES: [(&str, f64); 5] =
    [("p50_ms", 50.0), ("p90_ms", 90.0), ("p99_ms", 99.0), ("p99_9_ms", 99.9), ("max_ms", 100.0)];
/// The table's columns: heading and key. A column without figures is left out.
const COLUMNS: [(&str, &str); 15] = [
    ("calls/s", "operations_per_second"),
    ("goodput %", "goodput_percent"),
    ("per host CPU %", "goodput_per_host_cpu_percent"),
    ("clients' CPU %", "client_cpu_share_percent"),
    ("elections", "elections"),
    ("per hour", "elections_per_hour"),
    ("p50 ms", "p50_ms"),
    ("p99 ms", "p99_ms"),
    ("p99.9 ms", "p99_9_ms"),
    ("errors", "errors"),
    ("CPU us/call", "cpu_us_per_operation"),
    ("disk B/call", "disk_bytes_per_operation"),
    ("memory MB", "host_memory_mb_max"),
    ("no write ms", "leader_gap_ms"),
    ("restart ms", "restart_ms"),
];
/// Number of bars of the histogram between a latency and ten times that.
const BUCKETS_PER_DECADE: f64 = 20.0;

/// The results of one run.
#[derive(Serialize)]
pub struct Run {
    /// The conditions and the results of the whole run: its JSON line.
    pub figures: Value,
    /// The results over time.
    pub samples: Vec<Value>,
    /// The latencies of all calls, in microseconds.
    #[serde(rename = "histogram", serialize_with = "as_buckets")]
    pub latencies: Histogram<u64>,
    /// Whether the run has ended early because too many calls failed. The JSON has this among the `figures`.
    #[serde(skip)]
    pub gave_up: bool,
}

impl Run {
    /// Adds the run's circumstances to its name.
    pub fn with_label(mut self, circumstances: &str) -> Self {
        self.figures["run"] = json!(format!("{}, {circumstances}", self.figures["run"].as_str().unwrap_or_default()));
        self
    }

    /// One figure; `None` if it was not measured.
    pub fn figure(&self, key: &str) -> Option<f64> {
        self.figures[key].as_f64()
    }
}

/// Adds the keys of one JSON object to another.
pub fn merge(into: &mut Value, more: Value) {
    if let (Value::Object(into), Value::Object(more)) = (into, more) {
        into.extend(more);
    }
}

/// Rounds to so many decimals.
pub fn rounded(value: f64, decimals: i32) -> f64 {
    (value * 10_f64.powi(decimals)).round() / 10_f64.powi(decimals)
}

/// The median. Not a number if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).map_or(f64::NAN, |upper| upper.midpoint(values[(values.len() - 1) / 2]))
}

/// A time in milliseconds, with three decimals.
pub fn milliseconds(time: Duration) -> f64 {
    time.as_micros() as f64 / 1_000.0
}

/// A figure for people, with about three significant digits.
pub fn format_figure(figure: Option<f64>) -> String {
    match figure {
        None => "-".to_owned(),
        Some(value) if value >= 100.0 || value.fract() == 0.0 => format_count(value.round() as u64),
        Some(value) if value >= 10.0 => format!("{value:.1}"),
        Some(value) => format!("{value:.2}"),
    }
}

/// The conditions of a run that calls `hosts` of a cluster of `size`.
pub fn conditions(plan: &Plan, workload: &Workload, hosts: &[String], size: usize) -> Value {
    let clients = counted(plan.clients as u64, "client");
    let consistency = name_of(&plan.consistency);
    let mut name = vec![counted(size as u64, "host")];
    name.extend((!matches!(plan.pace, Pace::Open(_) | Pace::Overload { .. })).then_some(clients));
    name.extend(plan.rate().map(|rate| format!("{}/s", format_count(rate.into()))));
    name.extend((plan.reads_percent > 0).then(|| format!("{consistency} reads")));
    if let Api::Machines(count) | Api::Stores(count) = workload.api {
        name.push(counted(count as u64, "machine"));
    }
    json!({
        "run": name.join(", "),
        "clients": plan.clients,
        "connections": plan.clients.min(plan.connections_per_host(hosts.len()) * hosts.len()),
        "streams": plan.streams,
        "rate": plan.rate(),
        "chats": (workload.api == Api::Chat).then_some(workload.data.chats),
        "preload": workload.data.preload,
        "payload_bytes": workload.data.payload_bytes,
        "seconds": plan.measured.as_secs(),
        "warmup_seconds": plan.warmup.as_secs(),
        "reads_percent": plan.reads_percent,
        "consistency": consistency,
        "sessions": plan.sessions,
        "retry": plan.loss.is_some(),
        "to": name_of(&plan.to),
        "hosts": hosts,
        "cluster_size": size,
    })
}

/// The rate and the latencies of calls. Without calls, there are no latencies.
pub fn rate_and_latencies(latencies: &Histogram<u64>, seconds: f64) -> Value {
    let mut figures = json!({ "operations_per_second": rounded(latencies.len() as f64 / seconds, 1) });
    for (key, percentile) in PERCENTILES {
        let latency = Duration::from_micros(latencies.value_at_percentile(percentile));
        figures[key] = json!((!latencies.is_empty()).then(|| milliseconds(latency)));
    }
    figures
}

/// What the clients saw. The main figures cover reads and writes together; if there are reads, each kind is also
/// reported separately. With retries, an operation counts once, and each failed attempt counts as an error.
pub fn client_figures(tally: &Tally, seconds: f64) -> Value {
    let all = tally.all();
    let mut figures = json!({ "operations": all.len(), "errors": tally.failures(), "errors_by_code": tally.errors, "errors_by_reason": tally.reasons });
    merge(&mut figures, rate_and_latencies(&all, seconds));
    if !tally.reads.is_empty() {
        merge(
            &mut figures,
            json!({ "writes": rate_and_latencies(&tally.writes, seconds), "reads": rate_and_latencies(&tally.reads, seconds) }),
        );
    }
    figures
}

/// What the operations have cost. The hosts' figures are left out unless all hosts were measured for the whole time.
pub fn costs(hosts: &[Option<Usage>], clients: Option<Usage>, operations: u64, seconds: f64) -> Value {
    let per_operation = |sum: f64| (operations > 0).then(|| rounded(sum / operations as f64, 1));
    let mut figures =
        json!({ "client_cpu_us_per_operation": clients.and_then(|used| per_operation(used.cpu_seconds * 1e6)) });
    let hosts: Vec<Usage> = hosts.iter().copied().collect::<Option<_>>().unwrap_or_default();
    if !hosts.is_empty() {
        let disk_bytes: Option<u64> = hosts.iter().map(|host| host.disk_bytes).sum();
        let memory: Vec<u64> = hosts.iter().map(|host| host.memory_mb).collect();
        let more = json!({
            "host_cpu_percent": hosts.iter().map(|host| host.cpu_percent(seconds)).collect::<Vec<_>>(),
            "cpu_us_per_operation": per_operation(hosts.iter().map(|host| host.cpu_seconds * 1e6).sum()),
            "busiest_host_cpu_us_per_operation": per_operation(hosts.iter().map(|host| host.cpu_seconds * 1e6).fold(0.0, f64::max)),
            "disk_bytes_per_operation": disk_bytes.and_then(|bytes| per_operation(bytes as f64 / hosts.len() as f64)),
            "host_memory_mb": memory,
            "host_memory_mb_max": memory.iter().max(),
        });
        merge(&mut figures, more);
    }
    figures
}

fn as_buckets<S: serde::Serializer>(latencies: &Histogram<u64>, serializer: S) -> Result<S::Ok, S::Error> {
    buckets(latencies).serialize(serializer)
}

/// The bars of a histogram with a logarithmic axis: from and to in milliseconds, and the number of calls.
fn buckets(latencies: &Histogram<u64>) -> Vec<(f64, f64, u64)> {
    let mut counts = BTreeMap::<u32, u64>::new();
    for recorded in latencies.iter_recorded() {
        let bucket = (recorded.value_iterated_to() as f64).log10() * BUCKETS_PER_DECADE;
        *counts.entry(bucket as u32).or_default() += recorded.count_at_value();
    }
    let edge = |bucket: u32| rounded(10_f64.powf(f64::from(bucket) / BUCKETS_PER_DECADE) / 1_000.0, 5);
    counts.into_iter().map(|(bucket, count)| (edge(bucket), edge(bucket + 1), count)).collect()
}

/// The rate and the latencies of a sample or a run, for the progress.
pub fn progress_line(figures: &Value, failures: u64) -> String {
    let [rate, p50, p99] =
        ["operations_per_second", "p50_ms", "p99_ms"].map(|key| format_figure(figures[key].as_f64()));
    format!("{rate} calls/s, p50 {p50} ms, p99 {p99} ms, {}", counted(failures, "error"))
}

/// A table without colors whose rows have a name and figures.
pub fn table(headings: &[&str], rows: impl Iterator<Item = (String, Vec<String>)>) -> String {
    let mut table = Output { json: false, color: false }.table(headings);
    for (name, figures) in rows {
        table.add_row([Cell::new(name)].into_iter().chain(figures.into_iter().map(number_cell)));
    }
    table.trim_fmt()
}

/// The table of runs, and their failures.
pub fn summary(runs: &[Run]) -> String {
    let columns = || COLUMNS.into_iter().filter(|(_, key)| runs.iter().any(|run| run.figure(key).is_some()));
    let headings: Vec<&str> = ["run"].into_iter().chain(columns().map(|(heading, _)| heading)).collect();
    let name = |run: &Run| run.figures["run"].as_str().unwrap_or_default().to_owned();
    let rows = runs.iter().map(|run| (name(run), columns().map(|(_, key)| format_figure(run.figure(key))).collect()));
    let mut text = table(&headings, rows);
    for run in runs {
        for (code, count) in run.figures["errors_by_code"].as_object().into_iter().flatten() {
            text += &format!("\n{}: {} failed with {code}", name(run), format_figure(count.as_f64()));
        }
        if run.gave_up {
            text += &format!("\n{}: ended early because of these failures", name(run));
        }
    }
    text
}

/// A page with plots of the runs, which needs no other file. `facts` are figures that belong to no run.
pub fn page(scenario: &str, runs: &[Run], facts: &Value) -> String {
    let data = json!({
        "scenario": scenario, "runs": runs, "facts": facts, "version": env!("CARGO_PKG_VERSION"),
        "time": humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
    });
    // A module's name must not be able to end the script element.
    let data = data.to_string().replace('<', "\\u003c");
    include_str!("page.html").replacen("{script}", include_str!("page.js"), 1).replacen("{results}", &data, 1)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn reads_and_writes_are_reported_together_and_separately() {
        let now = Instant::now();
        let mut tally = Tally::new(now);
        assert_eq!(client_figures(&tally, 2.0)["p50_ms"], Value::Null);
        for (is_read, ms) in [(false, 1), (false, 2), (false, 2), (true, 9_000)] {
            tally.record_answer(is_read, now, now + Duration::from_millis(ms));
        }
        tally.record_failure("UNAVAILABLE");
        let figures = client_figures(&tally, 2.0);
        assert_eq!([&figures["operations_per_second"], &figures["p50_ms"], &figures["errors"]], [2.0, 2.0, 1.0]);
        assert_eq!(figures["writes"]["operations_per_second"], 1.5);
        assert!(figures["reads"]["p50_ms"].as_f64().unwrap() >= 9_000.0);
        assert_eq!(buckets(&tally.all())[1], (1.99526, 2.23872, 2));
    }

    #[test]
    fn cpu_time_is_that_of_all_hosts_and_bytes_are_those_of_one() {
        let host = Some(Usage { cpu_seconds: 1.0, disk_bytes: Some(4_000_000), memory_mb: 50, own_memory_mb: 20 });
        let figures = costs(&[host; 3], None, 1_000, 2.0);
        assert_eq!([&figures["cpu_us_per_operation"], &figures["disk_bytes_per_operation"]], [3_000.0, 4_000.0]);
        let busy = Some(Usage { cpu_seconds: 1.5, ..Usage::default() });
        assert_eq!(costs(&[host, busy, host], None, 1_000, 2.0)["busiest_host_cpu_us_per_operation"], 1_500.0);
        assert_eq!(costs(&[host, None], None, 1_000, 2.0)["cpu_us_per_operation"], Value::Null);
    }

    #[test]
    fn results_cannot_add_elements_to_the_page() {
        let page = page("stress", &[], &json!({ "module": "</script><img>" }));
        assert!(page.contains("img>") && !page.contains("<img>"));
    }

    #[test]
    fn the_summary_names_a_run_that_gave_up() {
        for gave_up in [false, true] {
            let latencies = Tally::new(Instant::now()).all();
            let run = Run { figures: json!({ "run": "ramp" }), samples: Vec::new(), latencies, gave_up };
            assert_eq!(summary(&[run]).contains("ramp: ended early"), gave_up);
        }
    }
}
