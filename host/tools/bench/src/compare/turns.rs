//! What all comparisons share: the order of the turns, the figures of their runs, and the medians and ratios of these.

use std::{collections::BTreeMap, time::Duration};

use clap::{Args, ValueEnum, value_parser};
use serde_json::{Value, json};
use telegraft_cli_base::{output::Output, streams::stderr_line};

use crate::{
    cluster::Site,
    plan::{Plan, name_of},
    processes,
    report::{self, format_figure, median, merge, rounded},
};

/// Number of hosts of each cluster.
pub const HOSTS: usize = 3;

/// A compared figure: its key in the JSON line, and its name in the table.
pub type Figure = (&'static str, &'static str);
pub const RATE: Figure = ("operations_per_second", "calls/s");
pub const P50: Figure = ("p50_ms", "p50 ms");
pub const P99: Figure = ("p99_ms", "p99 ms");
pub const CPU: Figure = ("cpu_us_per_operation", "CPU us/call");
pub const BUSIEST: Figure = ("busiest_host_cpu_us_per_operation", "CPU us/call of the busiest host");
/// A condition of a run, so it has no ratio.
pub const CLIENTS: Figure = ("clients", "clients");

/// A load of a comparison. The help of its value is its title in the table.
pub trait ComparisonRow: ValueEnum + Copy + Ord {
    /// What is compared under this load.
    fn figures(self) -> &'static [Figure];
}

/// How often, how long and where the systems run.
#[derive(Args, Debug)]
pub struct Turns {
    /// Number of runs of each row and system; the median counts
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    pub rounds: u16,
    /// Duration of a run
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = value_parser!(u64).range(1..=3_600))]
    seconds: u64,
    /// Duration of the load before a run
    #[arg(long, value_name = "SECONDS", default_value_t = 1, value_parser = value_parser!(u64).range(0..=3_600))]
    warmup: u64,
    #[command(flatten)]
    pub site: Site,
}

impl Turns {
    /// Writes of 64 clients, for the duration of a run.
    pub fn plan(&self) -> Plan {
        Plan { warmup: Duration::from_secs(self.warmup), measured: Duration::from_secs(self.seconds), ..Plan::STRESS }
    }
}

/// The turns of so many rounds. Each round begins with another system.
pub fn in_rounds<T: Clone>(systems: &[T], rounds: u16) -> impl Iterator<Item = T> {
    (0..usize::from(rounds)).flat_map(move |round| systems.iter().cycle().skip(round).take(systems.len()).cloned())
}

/// The given rows, or all.
pub fn given_or_all<R: ComparisonRow>(given: &[R]) -> &[R] {
    if given.is_empty() { R::value_variants() } else { given }
}

/// The figures of all runs so far.
pub struct Results<R> {
    /// The system to whose figures the ratios refer.
    base: String,
    /// The table's columns.
    systems: Vec<String>,
    turns_begun: usize,
    turns_total: usize,
    runs: BTreeMap<R, BTreeMap<String, Vec<Value>>>,
}

impl<R: ComparisonRow> Results<R> {
    /// Prepares for so many turns.
    pub fn new(base: String, systems: Vec<String>, turns: usize) -> Self {
        Self { base, systems, turns_begun: 0, turns_total: turns, runs: BTreeMap::new() }
    }

    /// Says whose turn it is.
    pub fn begin(&mut self, row: R, system: &str) {
        self.turns_begun += 1;
        stderr_line(format_args!("turn {} of {}: row {}, {system}", self.turns_begun, self.turns_total, name_of(&row)));
    }

    /// Keeps the figures of a run, and shows them.
    pub fn add(&mut self, row: R, system: &str, run: Value) {
        let figures = row.figures().iter().chain(&[("errors", "errors")]);
        let figures: Vec<String> =
            figures.map(|(key, name)| format!("{} {name}", format_figure(run[key].as_f64()))).collect();
        stderr_line(format_args!("  {}", figures.join(", ")));
        self.runs.entry(row).or_default().entry(system.to_owned()).or_default().push(run);
    }

    /// Prints the table, and the JSON line with these further conditions.
    pub fn print(&self, turns: &Turns, mut line: Value, output: Output) {
        let medians = self.medians();
        stderr_line(self.table(&medians));
        let shared = json!({
            "rounds": turns.rounds,
            "round_trip_ms": turns.site.round_trip, "seconds": turns.seconds, "cores": std::thread::available_parallelism().ok(),
            "file_system": processes::file_system(&turns.site.data), "results": medians,
        });
        merge(&mut line, shared);
        output.line(&line.to_string());
    }

    /// By row and figure: each system's median and range, and its ratio to the base. Also the sums of the errors.
    fn medians(&self) -> Value {
        let mut all = json!({});
        for (row, systems) in &self.runs {
            let of_row = &mut all[name_of(row)];
            for (name, runs) in systems {
                of_row["errors"][name] = json!(runs.iter().filter_map(|run| run["errors"].as_u64()).sum::<u64>());
                for (key, _) in row.figures() {
                    let figures = |runs: &Vec<Value>| runs.iter().filter_map(|run| run[key].as_f64()).collect();
                    let median_of = |runs: &Vec<Value>| Some(median(figures(runs))).filter(|median| !median.is_nan());
                    of_row[key][name] = json!(median_of(runs).map(|own| rounded(own, 3)));
                    let own: Vec<f64> = figures(runs);
                    let range = [f64::min, f64::max].map(|end| own.iter().copied().reduce(end));
                    of_row[key][format!("{name}_range")] = json!(range);
                    if let Some((own, base)) = median_of(runs).zip(systems.get(&self.base).and_then(median_of))
                        && *name != self.base
                        && *key != CLIENTS.0
                    {
                        of_row[key][format!("{name}_ratio")] = json!(rounded(own / base, 3));
                    }
                }
            }
        }
        all
    }

    /// Formats the `medians` as a table, with a line for each figure of each row and a column for each system. Each
    /// system but the base also has a column for its ratio.
    fn table(&self, medians: &Value) -> String {
        // The key of each column, and its heading.
        let of_system = |system: &String| {
            let ratio = (*system != self.base).then(|| (format!("{system}_ratio"), "ratio".to_owned()));
            [(system.clone(), system.clone())].into_iter().chain(ratio)
        };
        let (columns, headings): (Vec<String>, Vec<String>) = self.systems.iter().flat_map(of_system).unzip();
        let mut lines = Vec::new();
        for row in self.runs.keys() {
            let of_row = &medians[name_of(row)];
            let title =
                row.to_possible_value().and_then(|value| Some(value.get_help()?.to_string())).unwrap_or_default();
            let has_errors = of_row["errors"].as_object().is_some_and(|errors| errors.values().any(|count| count != 0));
            for (key, name) in row.figures().iter().chain(has_errors.then_some(&("errors", "failed attempts"))) {
                let figures = columns.iter().map(|column| format_figure(of_row[key][column].as_f64()));
                lines.push((format!("{title}: {name}"), figures.collect()));
            }
        }
        let headings: Vec<&str> = [""].into_iter().chain(headings.iter().map(String::as_str)).collect();
        report::table(&headings, lines.into_iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
    enum Row {
        /// 64 clients
        Many,
    }

    impl ComparisonRow for Row {
        fn figures(self) -> &'static [Figure] {
            &[RATE, P50]
        }
    }

    #[test]
    fn each_round_begins_with_another_system() {
        assert_eq!(in_rounds(&['a', 'b', 'c'], 4).collect::<String>(), "abcbcacababc");
        assert_eq!(in_rounds::<char>(&[], 4).count(), 0);
    }

    #[test]
    fn ratios_are_those_of_the_medians() {
        let mut results = Results::new("etcd".to_owned(), ["etcd", "fresh", "reuse"].map(str::to_owned).into(), 7);
        for (system, rates) in [("etcd", &[1_000, 9_000, 2_000][..]), ("reuse", &[9_000, 0, 2_000, 4_000])] {
            for rate in rates {
                results.add(Row::Many, system, json!({ RATE.0: rate, "errors": 1 }));
            }
        }
        let medians = results.medians();
        let expected = json!({
            "etcd": 2000.0, "etcd_range": [1000.0, 9000.0], "reuse": 3000.0, "reuse_range": [0.0, 9000.0], "reuse_ratio": 1.5,
        });
        assert_eq!(medians["many"][RATE.0], expected);
        let table = results.table(&medians).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(table.contains("64 clients: calls/s 2,000 - - 3,000 1.50"), "{table}");
        assert!(table.contains("p50 ms - - - - -") && table.contains("failed attempts 3 - - 4 -"), "{table}");
    }
}
