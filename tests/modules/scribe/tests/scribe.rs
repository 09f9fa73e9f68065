//! Tests the module natively, and with it the parts of the library and of its test machine.

use std::time::Duration;

use guest_scribe::{
    ScribeModule,
    proto::{Answer, Key, Question, Scribe as _},
};
use telegraft_guest::{Code, Failure, HttpResponse, TestMachine};

type Machine = TestMachine<ScribeModule>;

/// The number of a machine's first call.
const CALL: u64 = 1;

fn machine_with_question() -> Result<Machine, Failure> {
    let mut machine = Machine::new();
    let question = Question { url: "https://llm.example".to_owned(), ..Question::default() };
    machine.command(|cx| ScribeModule::ask(cx, question))?;
    Ok(machine)
}

fn answer(machine: &Machine) -> Result<Answer, Failure> {
    machine.read(|cx| ScribeModule::get(cx, Key::default()))
}

#[test]
fn a_handler_gets_the_parts_of_one_attempt_and_then_the_rest_with_the_response() -> Result<(), Failure> {
    let mut machine = machine_with_question()?;
    machine.respond_in_part(CALL, "data: x\n\n")?;
    assert_eq!(answer(&machine)?.text, "x");
    machine.interrupt(CALL)?;
    assert_eq!(answer(&machine)?.text, "");
    machine.respond_in_part(CALL, "data: a\n\n")?;
    machine.respond_in_part(CALL, "data: b\n\n")?;
    machine.respond(CALL, HttpResponse::new(200).with_body("data: c\n\n"))?;
    let text = "abc".to_owned();
    assert_eq!(
        answer(&machine)?,
        Answer { text, parts: 5, interruptions: 1, results: 1, status: 200, ..Answer::default() }
    );
    assert!(machine.respond_in_part(CALL, "data: d\n\n").is_err());
    Ok(())
}

#[test]
fn a_handler_or_a_write_cancels_only_the_call_with_the_name() -> Result<(), Failure> {
    for is_stopped in [false, true] {
        let mut machine = machine_with_question()?;
        let other = Question { id: "other".to_owned(), url: "https://llm.example".to_owned(), ..Question::default() };
        machine.command(|cx| ScribeModule::ask(cx, other))?;
        if is_stopped {
            machine.command(|cx| ScribeModule::stop(cx, Key::default()))?;
        } else {
            machine.respond_in_part(CALL, "data: [DONE]\n\n")?;
        }
        assert!(machine.respond_in_part(CALL, "data: late\n\n").is_err());
        machine.advance(Duration::ZERO);
        let Answer { results, code, .. } = answer(&machine)?;
        assert_eq!((results, code), (1, Code::Cancelled as u32));
        assert_eq!(machine.calls().iter().map(|call| call.id).collect::<Vec<_>>(), [CALL + 1]);
    }
    Ok(())
}

#[test]
fn a_handler_that_fails_on_a_part_ends_its_call() -> Result<(), Failure> {
    let mut machine = machine_with_question()?;
    machine.respond_in_part(CALL, "data: a\n\n")?;
    assert!(machine.respond_in_part(CALL, "data: fail\n\n").is_err());
    let Answer { text, code, .. } = answer(&machine)?;
    assert_eq!((text.as_str(), code, machine.calls().len()), ("a", Code::Aborted as u32, 0));
    Ok(())
}
