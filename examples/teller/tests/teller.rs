//! Tests the module natively, and with it the calls of the library and of its test machines.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use guest_teller::{
    Teller,
    proto::{Teller as _, *},
};
use telegraft_guest::{
    CallError, Callee, Caller, Code, Failure, FailureCode, Handler, HttpResponse, PendingCall, TestMachine,
    TestNetwork, prost::Message as _,
};

type Machine = TestMachine<Teller>;

const URL: &str = "https://pay.example/charges";

fn totals(machine: &Machine) -> Totals {
    machine.read(|cx| Teller::get_totals(cx, TotalsRequest {})).unwrap()
}

fn results(machine: &Machine) -> Vec<Ended> {
    machine.read(|cx| Teller::list_results(cx, ResultsRequest::default())).unwrap().results
}

fn transfer(to: &str, amount: i64) -> TransferRequest {
    TransferRequest { to: to.into(), amount, ..TransferRequest::default() }
}

fn post() -> HttpCall {
    HttpCall { url: URL.into(), ..HttpCall::default() }
}

fn network(mut network: TestNetwork) -> TestNetwork {
    for name in ["a", "b", "c"] {
        network.add(name, Machine::with_settings(&[("opening", "100")]));
    }
    network
}

/// Users' tests may list all fields, as here, so the library cannot add one.
#[test]
fn a_pending_call_has_the_fields_of_0_5_0() -> Result<(), Failure> {
    let mut machine = Machine::new();
    machine.command(|cx| Teller::transfer(cx, transfer("b", 5)))?;
    let PendingCall { id, callee, handler, value, time_us, failed } = machine.calls().remove(0);
    assert_eq!(id, 1);
    assert!(matches!(callee, Callee::Machine { .. }));
    assert!(handler.is_some() && !value.is_empty());
    assert_eq!(time_us, machine.context().time_us);
    assert!(failed.is_none());
    Ok(())
}

#[test]
fn a_call_exists_only_if_its_write_succeeds_and_its_result_is_applied_once() -> Result<(), Failure> {
    let mut machine = Machine::new();
    machine.command(|cx| Teller::transfer(cx, TransferRequest { fail: true, ..transfer("b", 5) })).unwrap_err();
    assert!(machine.calls().is_empty());
    machine.command(|cx| Teller::transfer(cx, TransferRequest { repeats: 2, ..transfer("b", 5) }))?;
    let calls = machine.calls();
    let request = CreditRequest { amount: 5, number: 2, reject: false }.encode_to_vec();
    assert_eq!(
        calls[1].callee,
        Callee::Machine { name: "b".into(), method: "teller.v1.Teller/Credit".into(), request }
    );

    machine.reply(calls[0].id, &CreditReply::default())?;
    machine.fail(calls[1].id, CallError::new(Code::NotFound, "gone"))?;
    machine.fail(calls[2].id, CallError { may_have_arrived: true, ..CallError::new(Code::Cancelled, "perhaps") })?;
    assert_eq!(machine.reply(calls[0].id, &CreditReply::default()).unwrap_err().code, FailureCode::NotFound);
    let Totals { balance, in_doubt, awaited, .. } = totals(&machine);
    assert_eq!((balance, in_doubt, awaited), (-10, 5, 0));
    assert_eq!(results(&machine).iter().map(|ended| ended.code).collect::<Vec<_>>(), [0, 5, 1]);
    Ok(())
}

#[test]
fn a_machine_is_dropped_after_the_earlier_calls_of_it() -> Result<(), Failure> {
    // Only its name counts: the module's handler of that name records any result.
    let replied = Handler::<Ticket, ()>::new("REPLIED", |_, _, _| Ok(()));
    let mut network = network(TestNetwork::new());
    let sender = network.machine::<Teller>("a");
    sender.command(|cx| {
        Teller::transfer(cx, transfer("b", 5))?;
        cx.drop_machine("c");
        for name in ["b", "b", "c"] {
            cx.drop_machine_then(name, &replied, &Ticket::default());
        }
        Ok(())
    })?;
    let method = "telegraft.v1.Machines/Drop".into();
    assert_eq!(sender.calls()[1].callee, Callee::Machine { name: "c".into(), method, request: Vec::new() });
    network.settle();
    let codes: Vec<_> = results(network.machine::<Teller>("a")).iter().map(|ended| ended.code).collect();
    assert_eq!(codes, [0, 0, 5, 5]);
    Ok(())
}

#[test]
fn a_handler_that_fails_runs_again_and_one_that_gets_another_type_is_parked() -> Result<(), Failure> {
    let mut machine = Machine::new();
    machine.command(|cx| Teller::switch(cx, Switches { fail_handlers: true, ..Switches::default() }))?;
    machine.command(|cx| Teller::request(cx, HttpCall { repeats: 1, ..post() }))?;
    machine.respond(1, HttpResponse::new(201).with_header("Location", "/1").with_body("paid")).unwrap_err();
    let unfit = machine.reply(2, &Done::default()).unwrap_err();
    assert_eq!(unfit.message, "the answer to the call does not fit the type of the handler RESPONDED");
    machine.advance(Duration::from_secs(10));
    assert_eq!(machine.calls()[0].failed.as_ref().unwrap().failures, 4);

    machine.command(|cx| Teller::switch(cx, Switches::default()))?;
    machine.advance(Duration::from_secs(3_600));
    let [ended] = &results(&machine)[..] else { panic!("{:?}", results(&machine)) };
    assert_eq!((ended.status, &*ended.headers[0].name, &*ended.body), (201, "location", &b"paid"[..]));
    let parked = machine.calls().remove(0).failed.unwrap();
    assert_eq!((parked.failures, parked.due_us), (10, None));

    // Field 2 is the handler.
    let unknown = machine.apply_bytes(telegraft_guest::ON_RESULT, b"\x12\x04GONE").unwrap_err();
    assert_eq!(unknown.message, "module teller has no handler \"GONE\" for the result of a call");
    Ok(())
}

#[test]
fn a_write_with_a_bad_call_fails() {
    let header =
        |name: &str, value: &str| vec![Header { name: name.into(), value: value.into(), secret: String::new() }];
    let mut machine = Machine::new();
    for (call, part) in [
        (HttpCall { url: "pay.example".into(), ..post() }, "URL"),
        (HttpCall { url: "https://ada:word@pay.example".into(), ..post() }, "URL"),
        (HttpCall { url: "https://pay.example/caf\u{e9}".into(), ..post() }, "URL"),
        (HttpCall { method: "post".into(), ..post() }, "method"),
        (HttpCall { headers: header("Host", "other"), ..post() }, "header"),
        (HttpCall { headers: header("a", "b\r\nc: d"), ..post() }, "header"),
        (HttpCall { timeout_ms: 300_001, ..post() }, "time limit"),
        (HttpCall { body: vec![0; (1 << 20) + 1], ..post() }, "over the limit"),
    ] {
        let failure = machine.command(|cx| Teller::request(cx, call)).unwrap_err();
        assert!(failure.message.contains(part), "{failure:?}");
    }
    assert!(machine.command(|cx| Teller::transfer(cx, transfer("a b", 1))).unwrap_err().message.contains("name"));
    assert!(machine.calls().is_empty());
}

#[test]
fn settings_are_read_in_migrations_and_reads() {
    let mut machine = Machine::with_settings(&[("opening", "7")]);
    let get = |machine: &Machine| machine.read(|cx| Ok(cx.setting("opening"))).unwrap();
    assert_eq!((totals(&machine).balance, get(&machine).as_deref()), (7, Some("7")));
    machine.remove_setting("opening");
    assert_eq!(get(&machine), None);
}

#[test]
fn credits_out_of_order_are_noticed_and_no_client_is_a_machine() -> Result<(), Failure> {
    let mut machine = Machine::new();
    machine.call_as(Caller::of_machine("a"));
    for number in [1, 3, 3, 2] {
        machine.command(|cx| Teller::credit(cx, CreditRequest { amount: 1, number, reject: false }))?;
    }
    let expected = ["gap: 3 after 1 from a", "repetition: 3 after 3 from a", "wrong order: 2 after 3 from a"];
    assert_eq!(totals(&machine).anomalies, expected);
    assert_eq!(Caller::token("machine:a").machine(), None);
    assert_eq!(Caller::of_machine("a").require_role("admin").unwrap_err().code, FailureCode::PermissionDenied);
    Ok(())
}

#[test]
fn the_receiver_sees_the_sender_and_what_is_missing_is_a_result() -> Result<(), Failure> {
    let mut network = network(TestNetwork::new());
    network.grant("a", "b", "payer");
    for (machine, method) in [("b", "Credit"), ("d", "Credit"), ("b", "Steal"), ("b", "GetTotals")] {
        let call = MachineCall {
            machine: machine.into(),
            method: format!("teller.v1.Teller/{method}"),
            ..MachineCall::default()
        };
        network.machine::<Teller>("a").command(|cx| Teller::call(cx, call))?;
    }
    network.settle();
    let results = results(network.machine("a"));
    assert_eq!(results.iter().map(|ended| ended.code).collect::<Vec<_>>(), [0, 5, 12, 12]);
    let reply = CreditReply::decode(results[0].body.as_slice()).unwrap();
    assert_eq!((&*reply.machine, &reply.roles[..]), ("a", &["payer".to_owned()][..]));
    Ok(())
}

#[test]
fn requests_are_retried_as_their_policy_says() -> Result<(), Failure> {
    let mut network = network(TestNetwork::new());
    let began_us = network.machine::<Teller>("a").context().time_us;
    for (body, attempts) in [("busy", 3), ("silent", 2), ("wrong", 0)] {
        network
            .machine::<Teller>("a")
            .command(|cx| Teller::request(cx, HttpCall { body: body.into(), attempts, ..post() }))?;
    }
    network.settle();
    assert_eq!(network.machine::<Teller>("a").calls().len(), 3);
    network.serve(|request| match &*request.body {
        b"busy" => Some(HttpResponse::new(503).with_header("Retry-After", "10")),
        b"wrong" => Some(HttpResponse::new(400)),
        _ => None,
    });
    network.settle();
    let seen =
        |ended: &Ended| (ended.status, ended.code, ended.may_have_arrived, (ended.time_us - began_us) / 1_000_000);
    let results: Vec<_> = results(network.machine("a")).iter().map(seen).collect();
    assert_eq!(results, [(400, 0, false, 0), (503, 0, false, 20), (0, 4, true, 61)]);
    Ok(())
}

#[test]
fn a_loop_of_calls_takes_time() -> Result<(), Failure> {
    let mut network = network(TestNetwork::new());
    let endless = BounceRequest { machines: vec!["b".into(), "a".into()], count: 0, endless: true };
    network.machine::<Teller>("a").command(|cx| Teller::bounce(cx, endless))?;
    network.advance(Duration::from_millis(100));
    assert_eq!(totals(network.machine("b")).bounces, 50);
    network
        .machine::<Teller>("b")
        .command(|cx| Teller::switch(cx, Switches { stop_bounces: true, ..Switches::default() }))?;
    network.settle();
    assert!(network.machine::<Teller>("a").calls().is_empty());
    Ok(())
}

#[test]
fn with_faults_money_is_kept_and_each_request_has_one_key() -> Result<(), Failure> {
    let mut repetitions = 0;
    let mut orders = BTreeSet::new();
    for seed in (0..10).chain(0..10) {
        let mut network = network(TestNetwork::with_seed(seed));
        let keys = Rc::new(RefCell::new(BTreeMap::<String, Vec<String>>::new()));
        let seen = Rc::clone(&keys);
        network.serve(move |request| {
            let [number, key] = ["number", "Idempotency-Key"].map(|name| request.header(name).unwrap().to_owned());
            seen.borrow_mut().entry(number).or_default().push(key);
            HttpResponse::new(200)
        });
        for (from, to, reject) in [("a", "b", false), ("b", "c", false), ("a", "c", true), ("a", "b", false)] {
            let request = TransferRequest { reject, repeats: 4, ..transfer(to, 3) };
            network.machine::<Teller>(from).command(|cx| Teller::transfer(cx, request))?;
            network.advance(Duration::from_millis(5));
        }
        let call = HttpCall { repeats: 4, number_header: "number".into(), ..post() };
        network.machine::<Teller>("a").command(|cx| Teller::request(cx, call))?;
        network.settle();

        let all = ["a", "b", "c"].map(|name| totals(network.machine(name)));
        assert_eq!(all.each_ref().map(|it| (it.balance, it.results)), [(70, 20), (115, 5), (115, 0)], "seed {seed}");
        assert!(all.iter().all(|it| it.anomalies.is_empty() && it.repeated_results + it.awaited == 0), "{all:?}");
        let keys = keys.borrow();
        assert_eq!((keys.len(), keys.values().flatten().collect::<BTreeSet<_>>().len()), (5, 5), "{keys:?}");
        repetitions += keys.values().flatten().count() - 5;
        orders.insert(results(network.machine("a")).iter().map(|ended| ended.call).collect::<Vec<_>>());
    }
    assert!(repetitions > 0);
    assert_eq!(orders.len(), 10, "each seed has an order of its own");
    Ok(())
}

#[test]
fn the_example_of_the_readme_works() -> Result<(), Failure> {
    for seed in 0..20 {
        let mut network = TestNetwork::with_seed(seed);
        network.serve(|_request| HttpResponse::new(200).with_body("{}"));
        network.add("b", TestMachine::<Teller>::new());
        network.add("a", TestMachine::<Teller>::new()).command(|cx| Teller::transfer(cx, transfer("b", 5)))?;
        network.settle();
        assert_eq!(totals(network.machine("b")).balance, 5);
    }
    Ok(())
}
