//! Scenarios with several machines, servers and answers by hand, with the module `teller`.

use telegraft_modules::TELLER;
use telegraft_scenario::Scenario;

use super::{fails, passes, scenario_of};

fn teller(text: &str) -> Scenario {
    scenario_of(TELLER, text).unwrap_or_else(|mistake| panic!("{}", telegraft_ports::chain(&mistake)))
}

/// A scenario with this beginning, and a list of steps.
fn steps(head: &str, steps: &str) -> Scenario {
    teller(&format!("{head}\n[[step]]\nparallel = [{{ steps = [\n{steps}\n] }}]"))
}

#[test]
fn machines_get_each_call_once_and_in_order_during_faults() {
    let scenario = teller(
        r#"
        machine = "a"
        settings = { opening = 100 }
        [machines."bank/b"]
        settings = { opening = "50" }
        [machines.store]
        module = "kv.wasm"
        [chaos]
        [calls]
        lose = 0.4
        repeat = 0.4

        [[step]]
        parallel = [
          { call = "Transfer", request = { to = "bank/b", amount = 1, repeats = 1 }, clients = 2, times = 4 },
          { call = "Transfer", machine = "bank/b", request = { to = "a", amount = 2 }, times = 3 },
          { call = "Transfer", request = { to = "bank/b", amount = 30, reject = true } },
          { call = "Call", request = { machine = "store", method = "kv.v1.Kv/Put", request = "CgFr", repeats = 2 } },
          { event = "kill-leader", machine = "bank/b", after = "30ms" },
          { event = "partition", lasting = "3s", after = "60ms" },
        ]
        [[step]]
        event = "settle"
        [[step]]
        read = "GetTotals"
        expect = { balance = 90, awaited = 0, results = 20, repeatedResults = 0, inDoubt = 0, anomalies = [] }
        [[step]]
        read = "GetTotals"
        machine = "bank/b"
        expect = { balance = 60, anomalies = [], senders = [{ machine = "a", credits = 16 }] }
        [[step]]
        read = "Get"
        machine = "store"
        request = { key = "k" }
        expect = { version = 3 }
        "#,
    );
    let events = passes(&scenario, 6).tally.events;
    assert!(["lose-call", "repeat-call", "delay-call"].iter().all(|name| events[name] >= 3), "{events:?}");
    let with_story = scenario.play(1, true);
    let without_story = scenario.play(1, false);
    assert_eq!(with_story.digest, without_story.digest);
    assert!(with_story.story.iter().any(|line| line.contains("bank/b: HOST")), "{:#?}", with_story.story);
}

#[test]
fn a_server_answers_each_request_in_turn_and_sees_one_key() {
    let head = r#"
        [chaos]
        [[server]]
        url = "https://pay.test/*"
        when = { json = { card = "bad" } }
        answers = [{ status = 402 }]
        [[server]]
        method = "POST"
        url = "https://pay.test/charges"
        answers = ["down", { status = 503, headers = { Retry-After = "600" } }, "no-answer", "broken", { status = 201, body = "ok" }]
    "#;
    let scenario = steps(
        head,
        r#"{ call = "Request", request = { url = "https://pay.test/charges", headers = [{ name = "Authorization", value = "Bearer ", secret = "pay" }] } },
        { event = "kill-leader" },
        { event = "settle" },
        { call = "Request", request = { url = "https://pay.test/charges", body = "eyJjYXJkIjoiYmFkIn0=" } },
        { requests = "https://pay.test/*", expect = [{ from = "main", headers = { authorization = "Bearer <pay>" } }, { json = { card = "bad" } }] },
        { event = "settle" },
        { requests = "https://pay.test/charges", expect = [] },
        { read = "ListResults", expect = { results = [{ status = 201, body = "b2s=" }, { status = 402 }] } }"#,
    );
    passes(&scenario, 6);
}

#[test]
fn pauses_and_time_limits_follow_the_clocks() {
    let head = r#"
        calls = { lose = 0 }
        server = [
          { url = "http://busy.test/", answers = [{ status = 429, headers = { retry-after = "3600" } }, {}] },
          { url = "http://slow.test/", answers = [{ after = "31s" }] },
          { url = "http://dead.test/", answers = ["down"] },
        ]
    "#;
    let scenario = steps(
        head,
        r#"{ call = "Request", request = { url = "http://busy.test/" } },
        { call = "Request", request = { url = "http://slow.test/", attempts = 1 } },
        { call = "Request", request = { url = "http://dead.test/", attempts = 2 } },
        { event = "advance-time", by = "59m" },
        { read = "ListResults", expect = { results = [{ code = 14, mayHaveArrived = false }, { code = 4, mayHaveArrived = true }] } },
        { requests = "http://dead.test/", expect = [] },
        { event = "advance-time", by = "2m" },
        { read = "ListResults", expect = { results = [{}, {}, { status = 200 }] } }"#,
    );
    passes(&scenario, 3);
}

#[test]
fn steps_answer_the_calls_that_nothing_else_does() {
    let scenario = steps(
        "[chaos]\nlose-replies = 0.4",
        r#"{ call = "Transfer", request = { to = "absent", amount = 5, repeats = 1 } },
        { call = "Request", request = { url = "https://mail.test/send", method = "PUT" } },
        { call = "Call", request = { machine = "other", method = "other.v1.Other/Set", request = "CAc=" } },
        { answer = "absent", method = "Credit", when = { request = { number = 2 } }, error = { code = "NOT_FOUND" } },
        { answer = "absent", expect = { request = { amount = 5, number = 1 } }, reply = { balance = 7 } },
        { answer = "https://mail.test/*", expect = { method = "PUT" }, save = { key = "key" }, response = { status = 503, headers = { id = "$key" } } },
        { answer = "other", types = { request = "teller.v1.DepositRequest", reply = "teller.v1.Done" }, expect = { request = { amount = 7 } }, reply = { index = 1 } },
        { event = "settle" },
        { read = "GetTotals", expect = { balance = -5, results = 4, repeatedResults = 0 } },
        { read = "ListResults", expect = { results = [{ call = 2, code = 5 }, { body = "CAc=" }, { status = 503, headers = [{ value = "$key" }] }, { body = "CAE=" }] } }"#,
    );
    passes(&scenario, 6);
}

#[test]
fn a_failed_handler_gets_its_result_again() {
    let scenario = steps(
        "",
        r#"{ call = "Switch", request = { failHandlers = true } },
        { call = "Transfer", request = { to = "absent", amount = 5 } },
        { answer = "absent", reply = {}, expect_error = { code = "FAILED_PRECONDITION" } },
        { call = "Switch" },
        { event = "settle" },
        { read = "GetTotals", expect = { awaited = 0, results = 1 } }"#,
    );
    passes(&scenario, 2);
}

#[test]
fn calls_that_cannot_settle_are_listed() {
    let calls = r#"{ call = "Switch", request = { failHandlers = true } },
        { call = "Transfer", request = { to = "main" } },
        { call = "Request", request = { url = "https://pay.test/" } },"#;
    let stuck = fails(&steps("", &format!("{calls}\n{{ event = \"settle\" }}")), 1).wrong;
    assert_eq!(stuck.line, Some(7));
    assert!(
        stuck.what.contains("call 1 of main, teller.v1.Teller/Credit of main: its handler fails"),
        "{}",
        stuck.what
    );
    assert!(stuck.what.contains("call 2 of main, POST https://pay.test/: nothing answers it"), "{}", stuck.what);
    let missed = fails(&steps("", &format!("{calls}\n{{ answer = \"https://pai.test/\", response = {{}} }}")), 1).wrong;
    assert!(missed.what.contains("no such call") && missed.what.contains("https://pay.test/"), "{}", missed.what);
}

#[test]
fn a_refund_of_a_transfer_that_may_have_arrived_is_found() {
    let transfer = r#"{ call = "Transfer", request = { to = "bank", amount = 5 } },
        { answer = "bank", error = { code = "CANCELLED", may_have_arrived = true } },
        { read = "GetTotals", expect = { balance = -5 } }"#;
    passes(&steps("", transfer), 1);
    let failed = fails(&steps("settings = { \"bug.refund\" = true }", transfer), 1);
    assert_eq!(failed.wrong.what, "reply.balance is \"0\", expected -5");
}

#[test]
fn a_second_charge_after_a_lost_response_is_found_by_a_seed() {
    let charge = |head: &str, attempts: u32| {
        let server = "server = [{ url = \"https://pay.test/\", answers = [{ status = 201 }] }]";
        let charge = format!(
            r#"{{ call = "Request", request = {{ url = "https://pay.test/", attempts = {attempts} }} }},
            {{ event = "settle" }},
            {{ requests = "https://pay.test/", expect = [{{}}] }}"#
        );
        steps(&format!("hosts = 1\n{server}\n{head}"), &charge)
    };
    // The module gives up after one attempt, and makes a new call. Only a lost response shows that this is wrong.
    let bug = "settings = { \"bug.repeat_url\" = \"https://pay.test/\" }";
    passes(&charge(&format!("{bug}\ncalls = {{ lose = 0 }}"), 1), 5);
    let failed = fails(&charge(bug, 1), 200);
    assert_eq!(failed.wrong.what, "requests has 2 elements, expected 1");
    assert!(failed.played.story.iter().any(|line| line.contains("its answer is lost")), "{:#?}", failed.played.story);
    // The host's own attempts have one key, and at most two of them are lost.
    passes(&charge(&format!("{bug}\ncalls = {{ lose = 1, repeat = 1 }}"), 3), 10);
}

#[test]
fn a_response_in_parts_is_whole_once_although_its_connection_and_its_leader_fail() {
    let text = r#"
        [[server]]
        url = "https://llm.example/*"
        answers = [
          { parts = ["data: x\n\n", "data: y\n\n"], after = "100ms", broken = true },
          { parts = ["data: a\n\n", "data: b\n\n"], after = "400ms", body = "data: c\n\n" },
        ]
        [[step]]
        parallel = [
          { call = "Ask", request = { id = "1", url = "https://llm.example/chat" } },
          { event = "kill-leader", after = "900ms" },
        ]
        [[step]]
        event = "settle"
        [[step]]
        read = "Get"
        request = { id = "1" }
        expect = { text = "abc", status = 200, results = 1 }
    "#;
    passes(&scenario_of(telegraft_fixtures::scribe::MODULE, text).unwrap(), 6);

    let Err(mistake) = scenario_of(telegraft_fixtures::scribe::MODULE, &text.replace(r"y\n\n", "y")) else {
        panic!("half an event is accepted as a part");
    };
    assert!(telegraft_ports::chain(&mistake).contains("whole events or lines"));
}
