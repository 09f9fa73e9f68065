//! Within its limits, a module's SQL does what plain SQLite does.
//!
//! Each seed becomes a script of calls with random schemas and statements. The script runs in a machine and in plain
//! SQLite, which must have the same answers and the same rows. The host interrupts and repeats SQLite's work on the way:
//! for long values, lowered limits, canceled and short reads, text indexes, and audits of reused instances. A second
//! replica then applies the same entries in other transactions, with restarts and a full disk.
//!
//! `SQL_SEED` chooses the first seed, and `SQL_STATEMENTS` the number of statements after which no further seed begins.
//!
//! | file | what it does |
//! |---|---|
//! | `grammar.txt`, `grammar` | the SQL that is drawn |
//! | `statement`, `script` | a statement with its parameters; the calls of a seed |
//! | `answer` | what a statement and a call can return |
//! | `guest.wat`, `guest` | the module, which runs the statements that it gets |
//! | `plain` | plain SQLite, with the documented rules of a call |
//! | `index_key`, `keys` | measures keys in plain SQLite, to judge whether the machine may refuse one |
//! | `contents` | reads the schema and all rows of a database |
//! | `difference`, `tally` | how a run fails; what the runs have met |
//! | `leader`, `follower` | the two replicas |
//! | `comparison` | runs a script, and compares |
//! | `shrink` | shortens a script that fails |

mod answer;
mod comparison;
mod contents;
mod difference;
mod follower;
mod grammar;
mod guest;
mod index_key;
mod keys;
mod leader;
mod plain;
mod script;
mod shrink;
mod statement;
mod tally;

use std::{collections::BTreeSet, env, fmt::Write as _};

use self::{comparison::compare, grammar::Grammar, script::Script, shrink::shrink, tally::Tally};

/// The number of statements without `SQL_STATEMENTS`.
const DEFAULT_STATEMENTS: u64 = 5_000;

/// A long run prints its progress after each so many seeds.
const PROGRESS_SEEDS: u64 = 100;

/// A run ends after so many seeds have failed.
const FAILED_SEEDS_MAX: usize = 20;

/// What the default run must meet. Without this list, a change of the grammar could make the test pass by testing
/// nothing.
const REQUIRED_EVENTS: [&str; 22] = [
    "statement: changed rows",
    "statement: returned rows",
    "statement: constraint",
    "statement: invalid",
    "statement: too large",
    "call ended: ModuleFailure",
    "call ended: Trap",
    "call ended: LongKey",
    "call ended: TransactionLost",
    "call ended: ForeignKey",
    "call ended: Limit(SqlSteps)",
    "call ended: Limit(Rows)",
    "call ended: Limit(ResultBytes)",
    "call ended: Limit(DatabaseBytes)",
    "call ended: Limit(MemoryBytes)",
    "call ended: StatementMemory",
    "read: canceled",
    "read: short",
    "read: too long to be short",
    "follower: restarted",
    "follower: found the disk full",
    "seed: reuses instances",
];

fn number_from_environment(name: &str) -> Option<u64> {
    let text = env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a whole number, not {text:?}")))
}

#[test]
fn a_machine_has_the_answers_and_the_rows_of_plain_sqlite() {
    // As in the program, these must precede any other use of SQLite. They do, because nextest gives each test a process.
    telegraft_machine::stop_counting_memory();
    telegraft_machine::enable_memory_budgets();
    let first_seed = number_from_environment("SQL_SEED");
    let wanted_statements = number_from_environment("SQL_STATEMENTS");
    let grammar = Grammar::read();
    let mut tally = Tally::default();
    let mut statements = 0;
    let mut failed_seeds = Vec::new();
    let mut reported_kinds = BTreeSet::new();
    let mut reports = String::new();
    for seed in first_seed.unwrap_or(1).. {
        let script = Script::draw(&grammar, seed);
        statements += script.statement_count();
        if let Err(difference) = compare(&script, &mut tally) {
            println!("seed {seed}: {}", difference.kind);
            failed_seeds.push(seed);
            // Shrinking takes long, so each kind of difference gets one script.
            if reported_kinds.insert(difference.kind.clone()) {
                let (script, difference) = shrink(script, difference);
                let command = format!("SQL_SEED={seed} SQL_STATEMENTS=1 make test IN=machine ONLY=plain_sqlite::");
                writeln!(reports, "\nSeed {seed}, shortened:\n{script}\n{difference}\nRepeat it: {command}").unwrap();
            }
        }
        if statements >= wanted_statements.unwrap_or(DEFAULT_STATEMENTS) || failed_seeds.len() == FAILED_SEEDS_MAX {
            break;
        }
        if seed.is_multiple_of(PROGRESS_SEEDS) {
            println!("{statements} statements after seed {seed}");
        }
    }
    println!("{statements} statements\n{tally}");
    assert!(failed_seeds.is_empty(), "the seeds {failed_seeds:?} have failed\n{reports}");
    if first_seed.is_none() && wanted_statements.is_none() {
        let missing: Vec<_> = REQUIRED_EVENTS.into_iter().filter(|event| !tally.has(event)).collect();
        assert!(missing.is_empty(), "no seed has met {missing:?}");
    }
}
