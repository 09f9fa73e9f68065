//! The campaign's output: a line for each step, a table of all faults and operations, the matrix of failpoints, and
//! one line of JSON.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use anyhow::Error;
use serde_json::json;
use telegraft_tests::tellers;

use crate::{
    faults::Struck,
    live::Checked,
    load::Observed,
    plan::{Change, Damage, DiskFault, Fault, Operation, Plan, Step},
    points::{FAILURES, POINTS, cells},
};

fn calls_in_words(tellers::Checked { credited, refunded, requests }: tellers::Checked) -> String {
    format!("{credited} transfers credited once, and {refunded} refunded; {requests} HTTP calls with one key each")
}

/// Prints what happens, and counts it.
pub struct Report {
    json: bool,
    begun: Instant,
    faults: BTreeMap<String, usize>,
    operations: BTreeMap<String, usize>,
    damage: BTreeMap<String, usize>,
    /// How often a host has reached each failpoint, and has recovered.
    failpoints: BTreeMap<String, usize>,
    passed: usize,
    failed: Vec<(u64, String)>,
    /// Number of operations of clients that were checked.
    checked: usize,
    /// Number of these whose outcome is unknown.
    unknown: usize,
    /// Number of acknowledged writes that were looked for on every host.
    written_once: usize,
    /// Number of calls and changes that were checked by name.
    by_name: usize,
    live: Checked,
    calls: tellers::Checked,
}

impl Report {
    /// Begins a campaign. With `json`, only its last line is printed.
    pub fn new(json: bool) -> Self {
        let operations = Operation::ALL.map(Operation::name).into_iter().chain(Change::ALL.map(Change::name));
        Self {
            json,
            begun: Instant::now(),
            faults: Fault::ALL.iter().map(|fault| (fault.name().to_owned(), 0)).collect(),
            operations: operations.map(|name| (name.to_owned(), 0)).collect(),
            damage: Damage::ALL.iter().map(|damage| (damage.to_string(), 0)).collect(),
            failpoints: cells().map(|(point, failure)| (point.with(failure).to_string(), 0)).collect(),
            passed: 0,
            failed: Vec::new(),
            checked: 0,
            unknown: 0,
            written_once: 0,
            by_name: 0,
            live: Checked::default(),
            calls: tellers::Checked::default(),
        }
    }

    fn say(&self, text: &str) {
        if !self.json {
            println!("{text}");
        }
    }

    /// Announces a round.
    pub fn round(&self, number: u64, rounds: u64, seed: u64, plan: &Plan) {
        let Plan { hosts, read, snapshot_entries, namespaces, .. } = plan;
        let network = if *namespaces { "in namespaces" } else { "behind proxies" };
        self.say(&format!(
            "round {number} of {rounds}, seed {seed}: {hosts} hosts {network}, reads by {read}, snapshots every \
             {snapshot_entries} entries"
        ));
    }

    /// Announces a step, with its faults that have begun. `host` is the one of its operation.
    pub fn step(&mut self, at: Duration, step: &Step, struck: &[Struck], host: Option<u64>) {
        let mut text = format!("  {:5.1} s  ", at.as_secs_f64());
        for (position, (fault, struck)) in step.faults.iter().zip(struck).enumerate() {
            *self.faults.entry(fault.name().to_owned()).or_default() += 1;
            let hosts: Vec<String> = struck.hosts.iter().map(u64::to_string).collect();
            text += &format!("{}{} ({})", if position == 0 { "" } else { " and " }, fault.name(), hosts.join(", "));
        }
        if !step.faults.is_empty() {
            text += &format!(" for {} ms", step.lasts.as_millis());
        }
        if let Some(operation) = step.operation {
            *self.operations.entry(operation.name().to_owned()).or_default() += 1;
            text += if step.faults.is_empty() {
                ""
            } else if host.is_some() {
                "; meanwhile: "
            } else {
                "; then: "
            };
            text += operation.name();
            if let Some(host) = host
                && operation != Operation::Upgrade
            {
                text += &format!(" ({host})");
            }
        }
        if let Some(change) = step.change {
            text += if step.faults.is_empty() { "" } else { "; with it: " };
            text += change.name();
        }
        self.say(&text);
    }

    /// Counts a change of names that is done, after so many commands have `failed`.
    pub fn changed(&mut self, at: Duration, change: Change, failed: usize) {
        *self.operations.entry(change.name().to_owned()).or_default() += 1;
        self.say(&format!("  {:5.1} s  done: {}; failed commands: {failed}", at.as_secs_f64(), change.name()));
    }

    /// Counts the calls and changes of a round that were checked by name.
    pub fn named(&mut self, operations: usize) {
        self.say(&format!("           {operations} operations checked by name"));
        self.by_name += operations;
    }

    /// Announces the fault of a host's disk.
    pub fn disk_step(&self, at: Duration, fault: DiskFault, host: u64) {
        self.say(&format!("  {:5.1} s  {} ({host})", at.as_secs_f64(), fault.name()));
    }

    /// Counts the fault of a disk that has happened and ended.
    pub fn survived(&mut self, fault: DiskFault) {
        let counts = match fault {
            DiskFault::Failpoint(..) => &mut self.failpoints,
            DiskFault::Damage(_) => &mut self.damage,
        };
        *counts.entry(fault.name()).or_default() += 1;
    }

    /// Counts what the clients of a round have seen.
    pub fn observed(&mut self, observed: &Observed) {
        let (operations, unknown) = observed.record.counts();
        self.say(&format!(
            "           {operations} operations, {unknown} of unknown outcome; {} unanswered reads; {} writes to find on \
             every host",
            observed.unanswered,
            observed.written_once.len()
        ));
        self.checked += operations;
        self.unknown += unknown;
        self.written_once += observed.written_once.len();
    }

    /// Counts the events and alarms of a round.
    pub fn live(&mut self, Checked { events, streams, alarms }: Checked) {
        self.say(&format!("           {events} events received in {streams} streams; {alarms} alarms fired"));
        self.live.events += events;
        self.live.streams += streams;
        self.live.alarms += alarms;
    }

    /// Counts the calls of a round's machines; `None` if the program has no calls.
    pub fn calls(&mut self, checked: Option<tellers::Checked>) {
        let text = checked.map_or_else(|| "this program's modules cannot make calls".to_owned(), calls_in_words);
        self.say(&format!("           {text}"));
        self.calls += checked.unwrap_or_default();
    }

    /// Ends a round. `choice` has the variables of `make faults` that have chosen its steps.
    pub fn ended(&mut self, seed: u64, choice: &str, outcome: Result<(), Error>, lasted: Duration) {
        match outcome {
            Ok(()) => {
                self.passed += 1;
                self.say(&format!("  passed, in {:.1} s", lasted.as_secs_f64()));
            }
            Err(error) => {
                eprintln!("  seed {seed} failed: {error:#}\n  repeat it: make faults ROUNDS=1 SEED={seed}{choice}");
                self.failed.push((seed, format!("{error:#}")));
            }
        }
    }

    fn print_matrix(&self) {
        let row = |name: &str, cells: [String; FAILURES.len()]| {
            println!("  {name:22}{}", cells.map(|cell| format!("{cell:>13}")).concat());
        };
        println!();
        row("hits", FAILURES.map(|failure| failure.name().to_owned()));
        for point in POINTS {
            let hits = FAILURES.map(|failure| self.failpoints.get(&point.with(failure).to_string()));
            row(&point.call.on(point.file), hits.map(|hits| hits.map_or("-".to_owned(), usize::to_string)));
        }
        let hit = self.failpoints.values().filter(|hits| **hits > 0).count();
        println!("  {hit} of {} failpoints hit", self.failpoints.len());
    }

    /// Prints the sums. Returns whether all rounds have passed.
    pub fn summary(&self) -> bool {
        if self.json {
            let failed: Vec<_> =
                self.failed.iter().map(|(seed, error)| json!({ "seed": seed, "error": error })).collect();
            let line = json!({
                "rounds": self.passed + self.failed.len(), "passed": self.passed, "failed": failed,
                "seconds": self.begun.elapsed().as_secs_f64(), "faults": self.faults, "operations": self.operations,
                "damage": self.damage, "failpoints": self.failpoints,
                "checked": self.checked, "unknown": self.unknown, "written_once": self.written_once,
                "by_name": self.by_name,
                "events": self.live.events, "streams": self.live.streams, "alarms": self.live.alarms,
                "credited": self.calls.credited, "refunded": self.calls.refunded, "requests": self.calls.requests,
            });
            println!("{line}");
            return self.failed.is_empty();
        }
        println!();
        for (what, counts) in [("fault", &self.faults), ("operation", &self.operations), ("damage", &self.damage)] {
            println!("  times  {what}");
            for (name, count) in counts {
                println!("  {count:5}  {name}");
            }
        }
        self.print_matrix();
        println!(
            "\n{} operations of clients checked, {} of unknown outcome; {} acknowledged writes found on every host",
            self.checked, self.unknown, self.written_once
        );
        println!("{} operations checked by name, on machines that were renamed and replaced", self.by_name);
        let Checked { events, streams, alarms } = self.live;
        println!("{events} events received once and in order, in {streams} streams; {alarms} alarms fired once");
        println!("{}", calls_in_words(self.calls));
        // Again, for those who see only the end of the output.
        self.failed.iter().for_each(|(seed, error)| println!("seed {seed} failed: {error}"));
        let seeds: Vec<String> = self.failed.iter().map(|(seed, _)| seed.to_string()).collect();
        println!(
            "{} passed, {} failed{}{} in {:.0} s",
            self.passed,
            self.failed.len(),
            if seeds.is_empty() { "" } else { ": seeds " },
            seeds.join(", "),
            self.begun.elapsed().as_secs_f64()
        );
        self.failed.is_empty()
    }
}
