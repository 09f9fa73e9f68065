//! The golden files that hold results change only together with the engine's settings number: `recorded.txt` here,
//! `causes.txt` of `host/ports`, and the texts that a guest gets, `scripts/texts` of `host/sqlite`.
//!
//! `results.txt` has a line for each settings number, with the digests of the results in these files. Lines are only
//! added, by [`add_line`] when `recorded.txt` is written again, and only for a number that has none.

use std::{
    fs,
    path::{Path, PathBuf},
};

use telegraft_machine::engine_name;
use telegraft_ports::Digest;

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(file)
}

fn read(file: &str) -> String {
    fs::read_to_string(path(file)).expect(file)
}

/// The results in `causes.txt`: number, code and bytes of each cause. Names and texts are not results.
fn of_causes(text: &str) -> String {
    let examples = text.split("\n\n").skip(1).map(|example| {
        let (head, rest) = example.split_once('\n').expect("a line for the digest");
        let (number, _) = head.split_once(' ').expect("a number");
        let (_, code) = head.rsplit_once(' ').expect("a code");
        format!("{number} {code} {}\n", rest.lines().next().unwrap_or_default())
    });
    examples.collect()
}

/// The results in `recorded.txt`: of each milestone all columns up to `results`.
fn of_milestones(text: &str) -> String {
    let milestones = text.lines().filter(|line| !line.starts_with('#'));
    milestones.map(|line| line.split_whitespace().take(5).collect::<Vec<_>>().join(" ") + "\n").collect()
}

/// The results in the scripts: everything but comments, because a guest may store any text that it gets.
fn of_scripts(folder: &str) -> String {
    let files = fs::read_dir(path(folder)).expect(folder).map(|file| file.expect(folder).path());
    let mut scripts: Vec<String> = files.map(|file| fs::read_to_string(file).expect(folder)).collect();
    scripts.sort();
    scripts.iter().flat_map(|script| script.lines()).filter(|line| !line.starts_with('#')).collect()
}

/// The line for the current results.
fn line() -> String {
    let results = [
        of_causes(&read("../ports/tests/causes.txt")),
        of_milestones(&read("tests/machine/recorded.txt")),
        of_scripts("../sqlite/tests/scripts/texts"),
    ];
    let digests = results.map(|results| Digest::of(results.as_bytes()).to_string()[..16].to_owned());
    let (_, settings) = engine_name().rsplit_once(", ").expect("settings");
    format!("{settings}  {}", digests.join("  "))
}

/// Why this line must not be added to `results.txt`; `None` if it may.
fn refusal(results: &str, line: &str) -> Option<String> {
    let (settings, _) = line.split_once("  ").expect("digests");
    results.lines().any(|earlier| earlier.starts_with(&format!("{settings} "))).then(|| {
        format!(
            "a result has changed, and the engine's settings number has not: raise SETTINGS in the crate that changes it \
             (host/sqlite, host/wasm or host/machine), and write recorded.txt again (the head of recorded.rs says how). Only \
             where examples or entries were added, and every result that was there is as it was, replace the last line of \
             results.txt by this one:\n{line}"
        )
    })
}

/// Adds the line for the current results to `results.txt`, unless it is there.
pub fn add_line() {
    let results = read("tests/machine/results.txt");
    let line = line();
    if results.lines().last() == Some(&line) {
        return;
    }
    if let Some(why) = refusal(&results, &line) {
        panic!("{why}");
    }
    fs::write(path("tests/machine/results.txt"), format!("{results}{line}\n")).expect("results.txt");
}

#[test]
fn results_change_only_together_with_the_settings_number() {
    let results = read("tests/machine/results.txt");
    let line = line();
    if results.lines().last() != Some(&line) {
        panic!(
            "{}",
            refusal(&results, &line).unwrap_or_else(|| "write recorded.txt again: see recorded.rs".to_owned())
        );
    }
}

#[test]
fn a_settings_number_has_one_line() {
    let results = "# settings\nsettings 9  a  b  c\n";
    assert_eq!(refusal(results, "settings 10  a  d  c"), None);
    assert!(refusal(results, "settings 9  a  d  c").is_some_and(|why| why.ends_with("settings 9  a  d  c")));
}

#[test]
fn names_and_texts_are_not_results() {
    let example = |what: &str| format!("# Head.\n\n1 {what}\nnew words\n\n2 B Aborted 10\n02\ntext\n");
    assert_eq!(of_causes(&example("A NotFound 5\n01")), "1 5 01\n2 10 02\n");
    assert_eq!(of_causes(&example("C NotFound 5\n01")), of_causes(&example("A NotFound 5\n01")));
    assert_ne!(of_causes(&example("A NotFound 5\n0100")), of_causes(&example("A NotFound 5\n01")));
    assert_eq!(of_milestones("# head\n  22  e  d  h  r  w  a phase\n"), "22 e d h r\n");
}
