//! Golden scripts with a guest's SQL: one rule per script, named after the rule. They use only this crate, without Wasm
//! and without a machine.
//!
//! # How to read and write a script
//!
//! A script has blocks: commands, `---`, and their output up to a blank line. To write the expected outputs again, run
//!
//! ```text
//! UPDATE_GOLDENFILES=1 make test IN=scripts
//! ```
//!
//! and read the difference before you commit it. The outputs are results, the same on every replica. Do not change one
//! without need: replicas of different versions would differ.
//!
//! | command | what it does |
//! |---|---|
//! | `> SQL` | runs a statement in an entry of its own; the entry is undone if the statement fails |
//! | `> SQL <- 1, 'x', x'00', null, text(300), blob(9000)` | runs it with parameters; the last two have this many bytes |
//! | `[kept] > SQL` | the guest ignores the statement's error: its entry succeeds |
//! | `call`, statements, `end` or `fail` | several statements in one entry, whose guest then succeeds or fails |
//! | `begin`, `commit` | the entries between them are applied in one transaction |
//! | `reopen` | closes all connections and opens the database again |
//! | `limits sql_steps=60` | sets the limits of the following calls; limits that are not named have a machine's defaults |
//! | `stamp time_us=… entropy_high=… entropy_low=…` | sets time and entropy of the following entries; without arguments each has its own |
//! | `default TAG…` | sets tags for the following statements that have none of `execute`, `query`, `select`, `read` |
//! | `data` | prints the logical bytes of all rows |
//! | `mark`, `unchanged` | checks that schema and rows are the same as at the mark |
//! | `settings` | prints this crate's settings number |
//! | `once` | runs the script only as written (see below), because it takes long |
//!
//! Within a statement `{ab*3}` stands for `ababab`, `{nul}` for the character NUL, and a line that ends with `\`
//! continues.
//!
//! | tag | what it does |
//! |---|---|
//! | `execute`, `query`, `select`, `read` | how the statement runs: for its count, for its rows, for its rows without writing, or for its rows on a reading connection. With several tags it runs in each way, and equal outputs are printed once. By default, SELECT, VALUES and WITH run like `query`, and all others like `execute` |
//! | `canceled` | the read is canceled before it begins |
//! | `columns` | prints the names of the columns |
//! | `steps` | prints the SQL steps that the call was charged |
//! | `effects` | prints the effects of the entry: logical bytes, rows of each table, and the digest of the rows |
//! | `1..400` | runs the statement once for each number, `{i}`; `{i-1}` is the number before |
//!
//! # Three ways
//!
//! Each script runs three times: as written; on a fresh connection for each transaction; and with all entries between
//! two reads in one transaction. All three must have the same output (including steps), schema and rows: nothing may
//! depend on earlier statements of a connection, or on the end of a batch.

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
};

use runner::{
    Runner, Schedule,
    script::{Block, parse, render},
};

mod runner;

/// Minimum number of scripts, to notice missing ones.
const SCRIPTS_MIN: usize = 90;

fn own_scripts() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts")
}

fn scripts_of(folder: &Path) -> Vec<PathBuf> {
    let mut scripts = Vec::new();
    for entry in std::fs::read_dir(folder).expect("the folder is readable") {
        let path = entry.expect("the folder is readable").path();
        if path.is_dir() { scripts.extend(scripts_of(&path)) } else { scripts.push(path) }
    }
    scripts.sort();
    scripts
}

/// Runs the script in this way. Returns its output, and the runner with its final state.
fn run(blocks: &[Block], way: Schedule) -> Result<(String, Runner), String> {
    let mut runner = Runner::new(way)?;
    let outputs = catch_unwind(AssertUnwindSafe(|| runner.run(blocks))).map_err(|_| "it panicked".to_owned())??;
    Ok((render(blocks, &outputs), runner))
}

/// Describes the first lines that differ; `None` if the texts are equal.
fn difference(expected: &str, found: &str) -> Option<String> {
    let mut expected = expected.lines();
    let mut found = found.lines();
    for number in 1.. {
        match (expected.next(), found.next()) {
            (None, None) => break,
            (was, is) if was == is => (),
            (was, is) => {
                let end = "(the end)";
                return Some(format!(
                    "line {number}\n  expected: {}\n  found:    {}",
                    was.unwrap_or(end),
                    is.unwrap_or(end)
                ));
            }
        }
    }
    None
}

/// Runs a script in all ways. An error says why it fails. `update` writes the expected output again.
fn check(script: &str, update: Option<&dyn Fn(&str)>) -> Result<(), String> {
    let blocks = parse(script)?;
    let (written, first) = run(&blocks, Schedule::AsWritten)?;
    if let Some(difference) = difference(script, &written) {
        update.ok_or(difference)?(&written);
    }
    if first.once {
        return Ok(());
    }
    for way in [Schedule::Fresh, Schedule::Together] {
        let (output, other) = run(&blocks, way)?;
        if let Some(difference) = difference(&written, &output) {
            return Err(format!("{way:?} it runs otherwise than as written: {difference}"));
        }
        if other.digest != first.digest {
            return Err(format!("{way:?} it ends with other schema or rows than as written"));
        }
    }
    Ok(())
}

/// Runs every script of a topic, and names each one that fails.
fn topic(folder: &str) {
    let scripts = scripts_of(&own_scripts().join(folder));
    assert!(!scripts.is_empty(), "{folder} has no script");
    let mut failed = String::new();
    for path in scripts {
        let script = std::fs::read_to_string(&path).expect("the script is readable");
        let write = |text: &str| std::fs::write(&path, text).expect("the script is writable");
        let update = std::env::var_os("UPDATE_GOLDENFILES").is_some_and(|value| value == "1");
        if let Err(why) = check(&script, update.then_some(&write as &dyn Fn(&str))) {
            failed.push_str(&format!("{}: {why}\n", path.display()));
        }
    }
    assert!(failed.is_empty(), "\n{failed}");
}

macro_rules! topics {
    ($($name:ident),* $(,)?) => {
        $(#[test] fn $name() { topic(stringify!($name)); })*

        #[test]
        fn every_script_belongs_to_a_topic_and_says_first_what_it_shows() {
            let topics = BTreeSet::from([$(stringify!($name)),*]);
            let root = own_scripts();
            let scripts = scripts_of(&root);
            assert!(scripts.len() >= SCRIPTS_MIN, "{} scripts", scripts.len());
            for script in scripts {
                let text = std::fs::read_to_string(&script).expect("readable");
                let within = script.strip_prefix(&root).expect("a script of ours");
                let topic = within.iter().next().and_then(|name| name.to_str()).unwrap_or_default();
                assert!(topics.contains(topic), "{} is run by no test", script.display());
                assert!(text.starts_with("# "), "{} opens without a comment", script.display());
                assert!(text.contains("\n---\n"), "{} expects nothing", script.display());
            }
        }
    };
}

topics! { costs, entry, functions, keys, limits, policy, reading, schema, statements, texts, transactions }

#[test]
fn a_wrong_expectation_is_reported_with_its_line() {
    let right = "# Right.\n> CREATE TABLE t (k)\n---\n0 changed\n\n[steps] > SELECT 1, 'a'\n---\n1 | 'a' (8 steps)\n";
    check(right, None).expect("right");
    for (what, by, line) in [("---\n0", "---\n1", 4), ("1 | 'a'", "1 | 'b'", 8), ("(8 steps)", "(9 steps)", 8)] {
        let why = check(&right.replace(what, by), None);
        assert!(why.as_ref().is_err_and(|why| why.starts_with(&format!("line {line}\n"))), "{why:?}");
    }
    for wrong in ["> SELECT ?1 <- what", "dance", "[sideways] > SELECT 1", "limits speed=1", "end"] {
        assert!(check(&format!("{wrong}\n---\nok\n"), None).is_err(), "{wrong}");
    }
}
