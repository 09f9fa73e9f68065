//! Reintroduces known bugs, one at a time, and reports which checker finds each of them, after how many seeds.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use anyhow::Result;
use parking_lot::Mutex;
use telegraft_raft::defects;
use telegraft_sim::{
    defects::{BugClass, CLASSES, FOUND_HERE},
    run::Run,
};

use super::campaign::bar;

#[derive(clap::Args)]
pub struct Arguments {
    /// Number of seeds to try in one search for a bug
    #[arg(long, default_value_t = 10_000)]
    seeds: u64,
    /// Number of searches for each bug, with different seeds; the median is reported
    #[arg(long, default_value_t = 5)]
    times: u64,
    /// Only these numbers, for example `1,7,30`.
    #[arg(long, value_delimiter = ',')]
    only: Vec<u32>,
    /// Print one JSON object per bug instead of a table.
    #[arg(long)]
    json: bool,
}

/// The results of all searches for one bug.
struct SearchResults {
    /// Number of seeds until the bug was found, for each successful search.
    tries: Vec<u64>,
    /// The letters of the checkers that have found the bug.
    checkers: BTreeSet<char>,
    /// A seed that fails because of the bug.
    example: Option<u64>,
    /// A seed that fails without the bug, which makes these results meaningless.
    unsound: Option<u64>,
}

/// Returns whether each bug was found, and only by seeds that pass without it.
pub fn run(arguments: &Arguments) -> Result<bool> {
    let wanted =
        |class: &&BugClass| (arguments.only.is_empty() && !class.is_rare) || arguments.only.contains(&class.number);
    let classes: Vec<&BugClass> = CLASSES.iter().chain(FOUND_HERE).filter(wanted).collect();
    let foreign_count = classes.iter().filter(|class| !is_ours(class)).count();
    let hunts = hunt_all(&classes, arguments)?;

    let mut foreign_found = 0;
    let mut ours_found = 0;
    let mut sound = true;
    if !arguments.json {
        println!(
            "{:>3}  {:<78} {:>7}  {:<9} {:>12}  {:>9}",
            "#", "bug class", "found", "checkers", "median seeds", "see seed"
        );
    }
    for (class, hunt) in classes.iter().zip(hunts) {
        let Some(hunt) = hunt else { continue };
        if hunt.is_success(arguments) {
            if is_ours(class) {
                ours_found += 1;
            } else {
                foreign_found += 1;
            }
        }
        print(class, &hunt, arguments);
        if let Some(seed) = hunt.unsound {
            sound = false;
            println!("     seed {seed} fails without any bug reintroduced: fix that first");
        }
    }
    if classes.len() > foreign_count {
        println!("{ours_found} of {} bugs of Telegraft itself found again", classes.len() - foreign_count);
    }
    println!("{foreign_found} of {foreign_count} found");
    Ok(sound && foreign_found + ours_found == classes.len())
}

/// Searches for all classes on all cores. Returns the results in the order of the classes.
fn hunt_all(classes: &[&BugClass], arguments: &Arguments) -> Result<Vec<Option<SearchResults>>> {
    let bar = bar(classes.len() as u64 * arguments.times, "hunts");
    let next = AtomicUsize::new(0);
    let hunts: Vec<Mutex<Option<SearchResults>>> = classes.iter().map(|_| Mutex::new(None)).collect();
    let worker = || -> Result<()> {
        loop {
            let number = next.fetch_add(1, Relaxed);
            let Some(class) = classes.get(number) else { return Ok(()) };
            let hunt = hunt(class, arguments, || bar.inc(1))?;
            *hunts[number].lock() = Some(hunt);
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().try_for_each(|worker| {
            worker.join().unwrap_or_else(|_| Err(anyhow::anyhow!("a worker panicked outside its world")))
        })
    })?;
    bar.finish_and_clear();
    Ok(hunts.into_iter().map(|hunt| hunt.into_inner()).collect())
}

impl SearchResults {
    /// Whether most searches found the bug.
    fn is_success(&self, arguments: &Arguments) -> bool {
        self.tries.len() as u64 * 2 > arguments.times
    }
}

/// Prints the result of the searches for one class of bugs, as a row of the table or as a line of JSON.
fn print(class: &BugClass, hunt: &SearchResults, arguments: &Arguments) {
    let times = hunt.tries.len() as u64;
    let checkers: String = hunt.checkers.iter().collect();
    let median = median(hunt.tries.clone(), arguments.times);
    if arguments.json {
        println!(
            "{{\"class\":{},\"name\":{:?},\"found\":{},\"times\":{times},\"of\":{},\"checkers\":{checkers:?},\"median_seeds\":{},\"seed\":{}}}",
            class.number,
            class.name,
            hunt.is_success(arguments),
            arguments.times,
            median.map_or("null".to_owned(), |median| median.to_string()),
            hunt.example.map_or("null".to_owned(), |seed| seed.to_string()),
        );
    } else {
        println!(
            "{:>3}  {:<78} {:>7}  {:<9} {:>12}  {:>9}",
            class.number,
            class.name,
            format!("{times} of {}", arguments.times),
            checkers,
            median.map_or(format!("> {}", arguments.seeds), |median| median.to_string()),
            hunt.example.map_or_else(String::new, |seed| seed.to_string()),
        );
    }
}

/// Whether the class is a bug of Telegraft itself, numbered from 101. The last line of the report counts only those of
/// other systems.
fn is_ours(class: &BugClass) -> bool {
    class.number > 100
}

/// Searches for one bug several times, each time in another range of seeds, up to the first seed that fails with the
/// bug and passes without it. Calls `done` after each search.
fn hunt(class: &BugClass, arguments: &Arguments, mut done: impl FnMut()) -> Result<SearchResults> {
    let mut hunt = SearchResults { tries: Vec::new(), checkers: BTreeSet::new(), example: None, unsound: None };
    for time in 0..arguments.times {
        let first = 1 + time * arguments.seeds;
        for seed in first..first + arguments.seeds {
            let run = Run { voters: class.voters, ..Run::new(seed, class.machine) };
            defects::choose(Some(class.defect));
            let report = run.report();
            defects::choose(None);
            let Some(violation) = report?.violation else { continue };
            // The same seed without the bug must pass, or the failure proves nothing.
            if run.report()?.violation.is_some() {
                hunt.unsound = Some(seed);
                continue;
            }
            hunt.tries.push(seed - first + 1);
            hunt.checkers.insert(violation.checker);
            hunt.example.get_or_insert(seed);
            break;
        }
        done();
    }
    Ok(hunt)
}

/// The median of all searches, in which failed ones count as longer than any other. `None` if the median is a failed
/// one.
fn median(mut tries: Vec<u64>, times: u64) -> Option<u64> {
    tries.sort_unstable();
    tries.get(usize::try_from(times / 2).unwrap_or(usize::MAX)).copied()
}
