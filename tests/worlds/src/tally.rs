//! What the worlds of a campaign have met, from their journals. A campaign that never reaches a feature says nothing
//! about it.

use std::{collections::BTreeMap, fmt::Write as _};

use clap::ValueEnum;

use crate::plan::{Fault, Feature, Operation, name};

/// The words with which a journal names an episode, between its operation and its fault, and a feature.
pub const EPISODE: &str = "EPISODE: ";
pub const WITH: &str = " with the fault ";
pub const OCCURS: &str = "OCCURS: ";

/// How often each of these texts was noted.
#[derive(Default)]
pub struct Tally(BTreeMap<String, u64>);

fn names<T: ValueEnum>() -> Vec<String> {
    T::value_variants().iter().map(name).collect()
}

impl Tally {
    pub fn add(&mut self, journal: &str) {
        let noted = journal.lines().filter_map(|line| line.split_once(EPISODE).or_else(|| line.split_once(OCCURS)));
        noted.for_each(|(_, what)| *self.0.entry(what.to_owned()).or_default() += 1);
    }

    fn met(&self, operation: &str, fault: &str) -> u64 {
        self.0.get(&format!("{operation}{WITH}{fault}")).copied().unwrap_or(0)
    }

    /// A table with a row for each operation that was played and a column for each fault, and a line with the features.
    pub fn table(&self) -> String {
        let faults = names::<Fault>();
        let mut table = String::new();
        let mut row = |head: &str, cells: Vec<String>| {
            let cells = cells.iter().zip(&faults).map(|(cell, fault)| format!("{cell:>0$}", fault.len()));
            let _ = writeln!(table, "{head:20} {}", cells.collect::<Vec<_>>().join(" "));
        };
        row("", faults.clone());
        for operation in names::<Operation>() {
            let counts: Vec<u64> = faults.iter().map(|fault| self.met(&operation, fault)).collect();
            if counts.iter().any(|count| *count > 0) {
                row(&operation, counts.iter().map(u64::to_string).collect());
            }
        }
        let features = names::<Feature>().into_iter().map(|one| format!("{one} {}", self.0.get(&one).unwrap_or(&0)));
        table + &features.collect::<Vec<_>>().join(", ")
    }

    /// The operations, faults and features that no world has had.
    pub fn missing(&self) -> Vec<String> {
        let operations = names::<Operation>();
        let faults = names::<Fault>();
        let unplayed = operations.iter().filter(|one| faults.iter().all(|fault| self.met(one, fault) == 0));
        let unmet = faults.iter().filter(|fault| operations.iter().all(|one| self.met(one, fault) == 0));
        let features = names::<Feature>().into_iter().filter(|one| !self.0.contains_key(one));
        unplayed.chain(unmet).cloned().chain(features).collect()
    }
}
