//! Streams, live reads and alarms in scenarios.

use std::time::Duration;

use telegraft_modules::BEACON;

use super::*;

const REMINDERS: &str = r#"
[chaos]
kill = 0.2
snapshot = 0.3

[[step]]
subscribe = "Listen"
request = { key = "forbidden" }
expect_error = { code = "PERMISSION_DENIED" }

[[step]]
parallel = [{ subscribe = "Listen", as = "user-{{client}}", request = { key = "user-{{client}}" }, clients = 2 }]

[[step]]
call = "Run"
request = '''{"steps": [
  {"send": {"key": "room", "text": "before"}},
  {"follow": {"key": "user-1", "other": "room"}},
  {"send": {"key": "room", "text": "now"}},
  {"setAlarm": {"name": "far", "inUs": 864000000000, "then": {"steps": [{"send": {"key": "room", "text": "far"}}]}}},
  {"setAlarm": {"name": "first", "inUs": 3600000000, "then": {"steps": [
    {"send": {"key": "room", "text": "first"}},
    {"setAlarm": {"name": "second", "inUs": 3600000000, "then": {"steps": [{"send": {"key": "room", "text": "second"}}]}}}
  ]}}}
]}'''

[[step]]
event = "advance-time"
by = "58m"

[[step]]
receive = "user-1"
expect = [{ text = "now" }]
save = { text = "0.text" }

[[step]]
parallel = [{ event = "advance-time", by = "5d" }, { event = "kill-leader", after = "20ms" }]

[[step]]
receive = "user-1"
expect = [{ text = "first" }, { text = "second" }]

[[step]]
receive = "user-2"
expect = []
"#;

#[test]
fn advancing_the_time_fires_each_alarm_at_its_time_and_streams_have_each_message_once() {
    let report = passes(&scenario_of(BEACON, REMINDERS).unwrap(), 8);
    assert_eq!(report.tally.events["advance-time"], 16);
}

#[test]
fn a_message_too_many_or_too_few_fails_the_step() {
    for (expected, what) in
        [("", "has 1 elements, expected 0"), ("{ text = \"now\" }, {}", "has 1 elements, expected 2")]
    {
        let text = REMINDERS.replace("[{ text = \"now\" }]", &format!("[{expected}]"));
        let wrong = fails(&scenario_of(BEACON, &text).unwrap(), 1).played.wrong.unwrap();
        assert!(wrong.step == "receive user-1" && wrong.what.contains(what), "{wrong:?}");
    }
}

#[test]
fn an_alarm_has_fired_when_exactly_its_time_has_passed() -> Result<(), Failure> {
    for seed in 0..6 {
        let mut cluster = Cluster::new(seed, BEACON)?;
        // The hosts' clocks drift apart meanwhile.
        cluster.run_for(Duration::from_secs(20))?;
        let mut stream = cluster.subscribe("Listen", json!({ "key": "a" }))?;
        let set = |name, then| json!({ "setAlarm": { "name": name, "inUs": 3_600_000_000_u64, "then": { "steps": [then] } } });
        let steps = [set("rings", json!({ "send": { "key": "a" } })), set("traps", json!({ "trap": true }))];
        cluster.call("Run", json!({ "steps": steps }))?;
        cluster.advance_time(Duration::from_secs(3_600))?;
        let messages = cluster.receive(&mut stream)?;
        assert!(
            messages.len() == 1 && messages[0]["position"].as_str().is_some_and(|at| at.ends_with(".1")),
            "{messages:?}"
        );
        // This ends, because the other alarm is parked.
        cluster.advance_time(Duration::from_secs(365 * 86_400))?;
        assert!(cluster.receive(&mut stream)?.is_empty());
        cluster.check()?;
    }
    Ok(())
}

#[test]
fn mistakes_with_streams_and_time_are_found_before_a_run() {
    for (keys, part) in [
        ("call = \"Listen\"", "has a stream: use subscribe"),
        ("subscribe = \"Run\"", "has no stream"),
        ("subscribe = \"Listen\"\nexpect = {}", "expect has no meaning for subscribe"),
        ("receive = \"ada\"", "subscribe first"),
        ("subscribe = \"Listen\"\n[[step]]\nreceive = \"ada\"", "there are Listen"),
        ("subscribe = \"Listen\"\n[[step]]\nreceive = \"Listen\"\nexpect = {}", "a list of messages"),
        ("event = \"advance-time\"", "needs by"),
        ("event = \"advance-time\"\nby = \"101y\"", "at most 100 years"),
    ] {
        let message = chain(&scenario_of(BEACON, &format!("[[step]]\n{keys}")).unwrap_err());
        assert!(message.contains(part), "{part} is not in: {message}");
    }
}

#[test]
fn a_live_read_that_uses_the_index_is_found() {
    let text = "[[step]]\ncall = \"Put\"\n[[step]]\nread = \"Get\"\nlive = true";
    passes(&scenario_of(&LATER.build(), text).unwrap(), 1);
    let uses_index = fixture::Fixture { number: "(global.get $index)", ..LATER }.build();
    let wrong = fails(&scenario_of(&uses_index, text).unwrap(), 1).played.wrong.unwrap();
    assert!(wrong.what.contains("the live read kv.v1.Kv/Get has another result"), "{wrong:?}");
}

#[test]
fn a_stream_that_is_checked_again_continues_or_ends() -> Result<(), Failure> {
    let mut cluster = Cluster::new(1, BEACON)?;
    let [mut kept, mut lost] =
        [cluster.subscribe("Listen", json!({ "key": "a" }))?, cluster.subscribe("Listen", json!({ "key": "b" }))?];
    let mut steps = vec![json!({ "follow": { "key": "b", "other": "forbidden" } })];
    steps.extend(["a", "b"].into_iter().flat_map(|key| [json!({ "recheck": key }), json!({ "send": { "key": key } })]));
    cluster.call("Run", json!({ "steps": steps }))?;
    assert_eq!(cluster.receive(&mut kept)?.len(), 1);
    let message = chain(&cluster.receive(&mut lost).unwrap_err());
    assert!(message.contains("nobody may listen"), "{message}");
    Ok(())
}

#[test]
fn a_module_attaches_declared_files_and_ends_logins() {
    let text = r#"
files.logo = { type = "image/png", content = "abc", uploader = "ada" }
step = [
  { read = "List", live = true },
  { call = "Attach", request = { id = "logo" }, expect = { name = "logo", type = "image/png", uploader = "ada" } },
  { event = "kill-leader" },
  { read = "List", expect = { papers = [{ link = "/files/logo" }] } },
  { call = "EndLogins", request = { user = "ada" } },
  { event = "settle" },
  { requests = "https://sign-in.telegraft.invalid/end", expect = [{ body = "ada" }] },
]"#;
    passes(&scenario_of(telegraft_fixtures::ORDERS, text).unwrap(), 2);
}
