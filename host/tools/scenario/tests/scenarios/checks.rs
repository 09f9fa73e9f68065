//! What a scenario checks beside its steps' replies: invariants, failures that no step sees, and late alarms.

use telegraft_modules::BEACON;

use super::*;

fn beacon(text: &str) -> Scenario {
    scenario_of(BEACON, text).unwrap_or_else(|mistake| panic!("{}", chain(&mistake)))
}

const FAILING_ALARM: &str = r#"
[[step]]
call = "Run"
request = { steps = [{ setAlarm = { name = "lease", inUs = 1_000_000, then = { steps = [{ fail = "no row" }] } } }] }

[[step]]
event = "advance-time"
by = "5s"
"#;

#[test]
fn a_failing_alarm_fails_the_seed() {
    for key in ["", "checks = \"strict\""] {
        let failed = fails(&beacon(&format!("{key}{FAILING_ALARM}")), 1);
        let what = &failed.wrong.what;
        assert!(what.starts_with("the alarm \"lease\" has failed: ") && what.contains("no row"), "{failed}");
    }
}

#[test]
fn a_listed_failure_passes() {
    passes(&beacon(&format!("expected_failures = [\"no row\"]\n{FAILING_ALARM}")), 1);
    fails(&beacon(&format!("expected_failures = [\"another\"]\n{FAILING_ALARM}")), 1);
}

#[test]
fn may_fail_hides_no_crash_but_expect_error_can_ask_for_one() {
    for method in ["Run", "Try"] {
        let step = |action: &str, expectation: &str| {
            let call = format!("call = \"{method}\"\nrequest = {{ steps = [{{ {action} }}] }}");
            beacon(&format!("[[step]]\n{call}\n{expectation}"))
        };
        let tolerant = r#"may_fail = ["ABORTED", "FAILED_PRECONDITION"]"#;
        let failed = fails(&step("trap = true", tolerant), 1);
        assert!(failed.wrong.what.starts_with(&format!("the call beacon.v1.Beacon/{method} has failed")), "{failed}");
        passes(&step("fail = \"sold out\"", tolerant), 1);
        passes(&step("trap = true", r#"expect_error = { code = "ABORTED" }"#), 1);
    }
}

const VOTES: &str = r#"
[[invariant]]
sql = "SELECT poll, voter FROM votes WHERE voter = 'eve'"

[[step]]
call = "CreatePoll"
request = { question = "Tea?", options = ["yes", "no"] }
save = { poll = "pollId" }

[[step]]
call = "Vote"
request = { pollId = "$poll", voter = "ada" }

[[step]]
event = "kill"
host = "all"

[[step]]
read = "GetPoll"
request = { pollId = "$poll" }
expect = { options = [{ votes = { ">" = 0, "<=" = 1 } }, { votes = { "<" = 1 } }] }
"#;

#[test]
fn an_invariant_names_the_step_and_the_rows_that_violate_it() {
    passes(&scenario_of(POLL, VOTES).unwrap(), 3);
    let failed = fails(&scenario_of(POLL, &VOTES.replace("\"ada\"", "\"eve\"")).unwrap(), 1);
    assert!(failed.to_string().starts_with("test.toml:2: invariant: entry "), "{failed}");
    assert!(failed.wrong.what.ends_with("violates it, in the step of line 10"), "{failed}");
    assert!(failed.wrong.actual.as_ref().unwrap().contains(r#""voter":"eve""#), "{failed}");
}

#[test]
fn an_invariant_that_is_no_valid_query_is_a_mistake_at_its_line() {
    for (right, wrong, part) in [("FROM votes", "FROM vote", "no such table"), ("SELECT poll, voter", "DELETE", "")] {
        let scenario = scenario_of(POLL, &VOTES.replace(right, wrong)).unwrap();
        let Err(RunError::Mistake(mistake)) = scenario.run(0..1) else { panic!("{wrong} is no mistake") };
        assert!(mistake.line == Some(2) && chain(&mistake).contains(part), "{}", chain(&mistake));
    }
}

#[test]
fn an_invariant_is_checked_even_if_no_step_writes() {
    let text = "[[invariant]]\nsql = 'SELECT count(*) FROM votes'\n[[step]]\nread = 'ListPolls'";
    let failed = fails(&scenario_of(POLL, text).unwrap(), 1);
    assert!(failed.wrong.what.ends_with("violates it, before the first step"), "{failed}");
}

#[test]
fn a_variable_in_an_invariant_is_a_mistake() {
    for variable in ["'{{poll}}'", "'$poll'"] {
        let message = chain(&scenario_of(POLL, &VOTES.replace("'eve'", variable)).unwrap_err());
        assert!(message.contains("cannot use the variable poll"), "{message}");
    }
}

const LATE_ALARM: &str = r#"
[chaos]

[[step]]
call = "Run"
request = { steps = [{ setAlarm = { name = "lease", inUs = 3_600_000_000 } }] }
save = { set = "timeUs" }

[[step]]
event = "hold-alarms"

[[step]]
event = "advance-time"
by = "2h"

[[step]]
call = "Run"
expect = { timeUs = { ">" = "$set" } }
save = { late = "index" }

[[step]]
read = "Fired"
expect = { firings = [] }

[[step]]
event = "release-alarms"

[[step]]
read = "Fired"
expect = { firings = [{ name = "lease", index = { ">" = "$late" } }] }
"#;

#[test]
fn a_held_alarm_fires_after_the_calls_that_have_come_since_its_time() {
    passes(&beacon(LATE_ALARM), 10);
    let failed = fails(&beacon(&LATE_ALARM.replace("hold-alarms", "heal")), 1);
    assert!(failed.wrong.what.contains("firings has 1 elements"), "{failed}");
}

#[test]
fn mistakes_in_the_checks_are_found_before_a_run() {
    for (keys, part) in [
        ("checks = \"warn\"", "delete the key checks"),
        ("expected_failures = [\" \"]", "would expect every failure"),
        ("[[invariant]]\nsql = \"SELECT 1\"\nmachine = \"other\"", "there is no machine \"other\""),
        ("[[step]]\nevent = \"hold-alarms\"\nlasting = \"1s\"", "lasting has no meaning for hold-alarms"),
    ] {
        let message = chain(&scenario_of(BEACON, &format!("{keys}\n[[step]]\ncall = \"Run\"")).unwrap_err());
        assert!(message.contains(part), "{part} is not in: {message}");
    }
}
