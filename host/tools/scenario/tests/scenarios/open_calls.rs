//! Calls that wait, streams that run in steps, the details of failures, and the time that a module sees.

use std::time::Duration;

use telegraft_modules::QUEUE;

use super::*;

const QUEUE_SCENARIO: &str = include_str!("../../../../../examples/queue/scenarios/queue.toml");

/// A step that takes the lock "door". `keys` are further ones.
fn lock_step(owner: &str, keys: &str) -> String {
    let request = format!("{{ lock = \"door\", owner = \"{owner}\", leaseMs = 3_600_000 }}");
    format!("[[step]]\ncall = \"Lock\"\nrequest = {request}\n{keys}\n")
}

/// What is wrong in the first seed of a scenario that must fail.
fn failure_of(text: &str) -> String {
    fails(&scenario_of(QUEUE, text).unwrap(), 1).wrong.what
}

/// The rest of Ada's lease on the lock "door", which she must have.
fn remaining_ms(cluster: &mut Cluster) -> Result<u64, Failure> {
    let holder = cluster.call("Holder", json!({ "lock": "door" }))?;
    assert_eq!(holder["owner"], "ada");
    Ok(holder["remainingMs"].as_u64().unwrap())
}

#[test]
fn the_queues_scenario_passes() {
    let report = passes(&scenario_of(QUEUE, QUEUE_SCENARIO).unwrap(), 20);
    assert!(report.tally.retries > 0, "{:?}", report.tally);
}

#[test]
fn a_call_without_a_name_waits_for_its_answer() {
    let branches = r#"
        [[step]]
        parallel = [
          { call = "Claim", request = { worker = "ada", leaseMs = 3_600_000 }, expect = { id = 1 } },
          { call = "Enqueue", after = "3s" },
        ]
    "#;
    passes(&scenario_of(QUEUE, branches).unwrap(), 3);
    let what = failure_of(&[lock_step("ada", ""), lock_step("bob", "")].concat());
    assert!(what.contains("Granted still waits after 60 simulated seconds"), "{what}");
}

#[test]
fn wrong_expectations_of_open_calls_are_found() {
    let receive = |keys: &str| format!("[[step]]\nreceive = \"bob\"\n{keys}\n");
    let answered = lock_step("bob", "as = \"bob\"");
    let waiting = [lock_step("ada", ""), answered.clone()].concat();
    for (call, keys, part) in [
        (&answered, "expect = []", "has 1 elements, expected 0"),
        (&answered, "end = false", "it has ended"),
        (&waiting, "expect = [{}]", "has 0 elements, expected 1"),
        (&waiting, "end = true", "it is still open"),
        (&waiting, "expect_error = {}", "it was not refused"),
    ] {
        let what = failure_of(&format!("{call}{}", receive(keys)));
        assert!(what.contains(part), "{keys}: {what}");
    }
}

#[test]
fn a_wrong_detail_of_a_failure_is_found() {
    let what = failure_of(&QUEUE_SCENARIO.replace("jobsMax = 3", "jobsMax = 4"));
    assert_eq!(what, "details.0.jobsMax is 3, expected 4");
}

#[test]
fn mistakes_with_open_calls_are_found_before_a_run() {
    for (keys, part) in [
        ("call = \"KeepAlive\"", "use call with as"),
        ("subscribe = \"Follow\"", "use call with as"),
        ("call = \"Lock\"\nas = \"a\"\nexpect = {}", "a later step receive checks its result"),
        ("send = \"a\"\nend = true", "there is no stream \"a\""),
        ("call = \"KeepAlive\"\nas = \"a\"\n[[step]]\nsend = \"a\"", "send needs a request"),
    ] {
        let message = chain(&scenario_of(QUEUE, &format!("[[step]]\n{keys}")).unwrap_err());
        assert!(message.contains(part), "{part} is not in: {message}");
    }
}

#[test]
fn reads_see_the_present_time_and_an_outage_does_not_count_against_a_lease() -> Result<(), Failure> {
    for seed in 0..3 {
        let mut cluster = Cluster::new(seed, QUEUE)?;
        cluster.call("Lock", json!({ "lock": "door", "owner": "ada", "leaseMs": 20_000 }))?;
        cluster.run_for(Duration::from_secs(5))?;
        let before_ms = remaining_ms(&mut cluster)?;
        assert!((13_000..16_000).contains(&before_ms), "{before_ms} ms remain after 5 s without entries");

        cluster.inject(&Event::Kill { host: None, lasting: Duration::from_secs(30), power: false })?;
        cluster.run_for(Duration::from_secs(40))?;
        let after_ms = remaining_ms(&mut cluster)?;
        assert!((1..17_000).contains(&after_ms), "{after_ms} ms remain 10 s after the outage");
        cluster.check()?;
    }
    Ok(())
}
