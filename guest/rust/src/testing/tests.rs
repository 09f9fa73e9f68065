//! Tests that a [`TestMachine`] treats waiting, statuses, streams and breaks in service as a host does.

use std::{marker::PhantomData, time::Duration};

use crate::{
    Code, Command, Context, Failure, FailureCode, Method, Module, ON_STREAM, Query, Read, Responder, Status, Store,
    StreamStep, StreamingMethod, TestMachine, TestNetwork, answer, params,
};

const NUMBER_URL: &str = "type.googleapis.com/google.protobuf.UInt64Value";
const AT_LEAST: Read<u64, u64> = Read::new("AtLeast");

/// Every write adds 1 to a count, and is answered when that is 2. Each request of a stream names what its step does,
/// and each poll sends the count.
struct Counter;

fn count(query: &Query<'_>) -> Result<u64, Failure> {
    Ok(query.query_one::<(u64,)>("SELECT count(*) FROM marks", params![])?.0)
}

fn add(command: &Command<'_>) -> Result<(), Failure> {
    command.execute("INSERT INTO marks VALUES (1)", params![])?;
    Ok(())
}

fn obey(query: &Query<'_>, stream: &mut Responder<u64>, order: &str) -> Result<(), Failure> {
    match order {
        "poll" => stream.poll(),
        "stop" => stream.stop_polling(),
        "finish" => stream.finish(),
        "send" => stream.send(&7),
        "send twice" => [7, 8].iter().for_each(|number| stream.send(number)),
        "long cursor" => stream.set_cursor(&vec![0_u8; 64 << 10]),
        "wait" => query.wait()?,
        _ => {}
    }
    Ok(())
}

impl Module for Counter {
    const NAME: &'static str = "counter";
    const VERSION: &'static str = "1";
    const SCHEMA: u32 = 1;
    const SERVICE: &'static [u8] = &[];

    fn init(store: &dyn Store, _: &Context, _: Option<u32>) -> Result<(), Failure> {
        store.execute("CREATE TABLE marks (mark INTEGER) STRICT", &[])?;
        Ok(())
    }

    fn apply(store: &dyn Store, context: &Context, _: &str, _: &[u8]) -> Result<Vec<u8>, Failure> {
        let command = Command::new(store, context);
        add(&command)?;
        command.answer_with(AT_LEAST, &2)?;
        Ok(Vec::new())
    }

    fn query(store: &dyn Store, context: &Context, method: &str, request: &[u8]) -> Result<Vec<u8>, Failure> {
        let query = Query::new(store, context);
        let count = count(&query)?;
        if method != ON_STREAM {
            return answer(request, |wanted: u64| if count < wanted { query.wait() } else { Ok(count) });
        }
        let run = |step: &StreamStep| match step.kind {
            StreamStep::POLL => step.run(|stream| {
                stream.send(&count);
                Ok(())
            }),
            _ => step.run_with_message(|stream, order: String| obey(&query, stream, &order)),
        };
        StreamStep::dispatch(request, |step| Some(run(step))).unwrap()
    }
}

const ORDERS: StreamingMethod<String, u64> = StreamingMethod {
    name: "Orders",
    streams_requests: true,
    streams_replies: true,
    is_read: true,
    types: PhantomData,
};

fn status_code(outcome: Option<Result<(), Status>>) -> Code {
    outcome.unwrap().unwrap_err().code
}

#[test]
fn a_waiting_call_keeps_its_first_answer() {
    let mut machine = TestMachine::<Counter>::new();
    let mut read = machine.start_read::<u64>("AtLeast", &1_u64);
    assert_eq!(machine.answer(&mut read), None);
    assert_eq!(machine.query::<u64>("AtLeast", &1_u64).unwrap_err().code, FailureCode::FailedPrecondition);

    let mut write = machine.start_write::<u64>("Add", &());
    assert_eq!(machine.answer(&mut read), Some(Ok(1)));
    assert_eq!(machine.answer(&mut write), None);

    assert_eq!(machine.apply::<u64>("Add", &()).unwrap(), 2);
    assert_eq!(machine.answer(&mut read), Some(Ok(1)));
    assert_eq!(machine.answer(&mut write), Some(Ok(2)));
}

#[test]
fn only_a_unary_read_waits_and_only_a_clients_unary_write_is_answered_by_one() {
    let mut network = TestNetwork::new();
    network.add("other", TestMachine::<Counter>::new());
    let machine = network.add("own", TestMachine::<Counter>::new());
    assert_eq!(machine.command(|cx| cx.wait::<()>()).unwrap_err().code, FailureCode::Aborted);
    let long_request = machine.command(|cx| cx.answer_with(Read::<_, ()>::new("AtLeast"), &"x".repeat(2 << 10)));
    assert_eq!(long_request.unwrap_err().code, FailureCode::Aborted);

    for method in [ORDERS, StreamingMethod { is_read: false, ..ORDERS }] {
        let mut stream = machine.open_stream(&method);
        machine.send(&mut stream, &"wait".to_owned());
        assert_eq!(status_code(stream.outcome()), Code::Aborted);
    }

    let set_alarm_and_call = |cx: &Command<'_>| {
        cx.set_alarm("add", 0, &[]);
        cx.call("other", &Method::<(), ()>::new("count.v1.Counter/Add"), &());
        Ok(())
    };
    machine.command(set_alarm_and_call).unwrap();
    network.settle();
    assert_eq!(network.machine::<Counter>("own").alarms()[0].alarm.failures, 1);
    for name in ["own", "other"] {
        assert_eq!(network.machine::<Counter>(name).read(count).unwrap(), 0);
    }
}

#[test]
fn a_status_has_any_code_and_a_bounded_list_of_details() {
    let machine = TestMachine::<Counter>::new();
    let received = |status: Status| machine.status_of(machine.read(|cx| Err::<(), _>(cx.failure(status))).unwrap_err());
    let busy = Status::new(Code::Unavailable, "busy");
    let with_details = |count: u64| (0..count).fold(busy.clone(), |status, n| status.with_detail(NUMBER_URL, &(n + 5)));
    assert_eq!(received(with_details(16)), with_details(16));
    assert_eq!(with_details(2).detail(NUMBER_URL), Some(5_u64));

    let mut hosts_detail = with_details(1);
    hosts_detail.details[0].type_url = "type.googleapis.com/google.rpc.ErrorInfo".to_owned();
    hosts_detail.details[0].value = b"\x12\x09telegraft".to_vec();
    for status in [with_details(17), busy.clone().with_detail("a/b", &"x".repeat(2 << 10)), hosts_detail] {
        assert_eq!(received(status).code, Code::Aborted);
    }

    received(busy.clone());
    let plain = machine.read(|_| Err::<(), _>(Failure::not_found("no"))).unwrap_err();
    assert_eq!(machine.status_of(plain), Status::new(Code::NotFound, "no"));
}

#[test]
fn polling_stays_on_and_an_unchanged_poll_does_not_count() {
    let mut machine = TestMachine::<Counter>::new();
    let mut stream = machine.open_stream(&ORDERS);
    for order in ["poll", "send"] {
        machine.send(&mut stream, &order.to_owned());
    }
    assert_eq!(machine.replies(&mut stream), [0, 7]);
    machine.command(add).unwrap();
    assert_eq!(machine.replies(&mut stream), [1]);

    machine.send(&mut stream, &"stop".to_owned());
    machine.command(add).unwrap();
    assert_eq!(machine.replies(&mut stream), []);
    assert_eq!(stream.outcome(), None);
    machine.end_requests(&mut stream);
    assert_eq!(stream.outcome(), Some(Ok(())));
}

#[test]
fn a_method_with_one_reply_must_send_exactly_one_and_a_cursor_is_bounded() {
    let mut machine = TestMachine::<Counter>::new();
    let mut outcome_of = |order: &str| {
        let mut stream = machine.open_stream(&StreamingMethod { streams_replies: false, ..ORDERS });
        machine.send(&mut stream, &order.to_owned());
        stream.outcome()
    };
    assert_eq!(outcome_of("nothing"), None);
    assert_eq!(outcome_of("send"), Some(Ok(())));
    for order in ["send twice", "finish", "long cursor"] {
        assert_eq!(status_code(outcome_of(order)), Code::Internal, "{order}");
    }
}

#[test]
fn reads_see_the_present_time_and_the_breaks_in_service() {
    let mut machine = TestMachine::<Counter>::new();
    let started_us = machine.context().time_us;
    let look = |cx: &Query<'_>| Ok([cx.now_us() - started_us, cx.serving_since_us() - started_us, cx.generation()]);
    assert_eq!(machine.read(look).unwrap(), [0, 0, 0]);
    // Each entry takes a millisecond.
    machine.advance(Duration::from_secs(5));
    assert_eq!(machine.read(look).unwrap(), [5_001_000, 0, 0]);
    machine.simulate_outage(Duration::from_secs(2));
    assert_eq!(machine.read(look).unwrap(), [7_001_000, 7_001_000, 0]);
    machine.simulate_restore(Duration::from_secs(1));
    assert_eq!(machine.read(look).unwrap(), [8_002_000, 8_002_000, started_us / 1_000 + 8_002]);
}
