//! The manual offers this crate for users' tests, so the names of each release keep working. Rename nothing in here.

use std::sync::atomic::AtomicBool;

use telegraft_scenario::{Failed, NotPassed, Played, Seeds, Tally, Wrong};

use crate::kv;

#[test]
fn a_test_with_the_names_of_0_5_0_reads_a_failure() {
    let scenario = kv("[[step]]\ncall = \"Put\"\nrequest = { key = \"a\" }\nexpect = { version = 2 }\n");
    let seeds = Seeds { seeds: 7..8, jobs: 1, progress: &|_: &Played| (), stop: &AtomicBool::new(false) };
    let Err(NotPassed::Failed(failed)) = scenario.run_seeds(&seeds) else { panic!("the scenario must fail") };

    let Failed { wrong, played, before, .. } = *failed;
    let Wrong { expected, mistake, .. } = wrong;
    assert_eq!(expected.as_deref(), Some(r#"{"version":2}"#));
    assert!(!mistake);
    assert_eq!(played.seed, 7);
    assert!(played.wrong.is_some());
    assert_eq!(before.passed, 0);
}

#[test]
fn a_test_lists_all_fields_that_a_tally_had_in_0_5_0() {
    let report = kv("[[step]]\ncall = \"Put\"\nrequest = { key = \"a\" }\n").run(0..1).unwrap();

    let Tally { simulated_us, calls, retries, duplicates, entries, leaders, events } = report.tally.clone();
    assert!(calls > 0 && entries > 0);
    assert_eq!(Tally { simulated_us, calls, retries, duplicates, entries, leaders, events }, report.tally);
}
