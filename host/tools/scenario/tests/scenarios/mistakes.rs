//! Files that are not valid scenarios: each is refused before anything runs, with its line and what to do.

use telegraft_ports::chain;

use super::{KV, scenario_of};

/// Asserts the line that is named, and a part of the message, for a text.
fn refused(text: &str, line: Option<usize>, part: &str) {
    let mistake = match scenario_of(KV, text) {
        Ok(_) => panic!("it was accepted:\n{text}"),
        Err(mistake) => mistake,
    };
    let message = chain(&mistake);
    assert_eq!(mistake.line, line, "{message}\n{text}");
    assert!(message.contains(part), "{part} is not in: {message}");
}

/// A step after an empty line, so that it begins in line 2.
fn step(keys: &str) -> String {
    format!("\n[[step]]\n{keys}")
}

#[test]
fn files_that_are_not_toml_or_not_scenarios() {
    refused("", None, "no steps");
    refused("hosts = ", Some(1), "");
    refused("hosts = 30\n[[step]]\nevent = \"heal\"", Some(1), "1 to 9 hosts");
    refused("\n\nhost = 3", Some(3), "unknown field `host`");
    refused(&step("cal = \"Put\""), Some(3), "unknown field `cal`");
    refused("\n[chaos]\nkill = 3\n[[step]]\nevent = \"heal\"", Some(2), "chaos.kill is a probability");
    refused("[modules]\nv2 = \"gone.wasm\"\n[[step]]\nevent = \"heal\"", Some(2), "gone.wasm cannot be read");
}

#[test]
fn steps_without_meaning() {
    refused(&step(""), Some(2), "receive, requests, answer, event or parallel; this one has nothing");
    refused(&step("call = \"Put\"\nevent = \"heal\""), Some(2), "this one has call, event");
    refused(&step("call = \"Shout\""), Some(2), "kv.v1.Kv/Get  (read)");
    refused(&step("read = \"Put\""), Some(2), "use call instead");
    refused(&step("call = \"Put\"\nlasting = \"1s\""), Some(2), "lasting has no meaning for a call");
    refused(&step("call = \"Put\"\nrequest = { kee = \"a\" }"), Some(2), "Its fields are key, value");
    refused(&step("call = \"Put\"\nrequest = \"{\""), Some(2), "is not JSON");
    refused(&step("call = \"Put\"\nrequest = { key = \"$nobody\" }"), Some(2), "no variable \"nobody\"");
    refused(&step("call = \"Put\"\nsave = { seed = \"version\" }"), Some(2), "cannot be a variable");
    refused(&step("call = \"Put\"\nexpect_error = { code = \"OOPS\" }"), Some(2), "the codes are INVALID_ARGUMENT");
    refused(&step("call = \"Put\"\nexpect = {}\nexpect_error = {}"), Some(2), "remove one of them");
    refused(&step("read = \"Get\"\nconsistency = \"strong\""), Some(2), "\"linearizable\" or \"local\"");
    refused(&step("call = \"Put\"\ncaller = 7"), Some(2), "7 is not a caller");
    refused(&step("call = \"Put\"\ncaller = { name = \"ada\" }"), Some(2), "unknown field `name`");
    refused(&step("call = \"Put\"\ncaller = { kind = \"token\" }"), Some(2), "needs a principal");
    refused(&step("call = \"Put\"\ncaller = \"$nobody\""), Some(2), "no variable \"nobody\"");
    refused(&step("read = \"Get\"\nhost = 4"), Some(2), "numbered 1 to 3");
}

#[test]
fn events_that_do_not_exist() {
    refused(&step("event = \"flood\""), Some(2), "there are kill-leader");
    refused(&step("event = \"heal\"\nhost = 1"), Some(2), "host has no meaning for heal");
    refused(&step("event = \"kill\"\nhost = \"boss\""), Some(2), "\"boss\" is not a host");
    refused(&step("event = \"pause\"\nhost = \"all\""), Some(2), "cannot apply to all");
    refused(&step("event = \"kill\"\nlasting = \"soon\""), Some(2), "is not a time");
    refused(&step("event = \"wait\""), Some(2), "needs lasting");
    refused(&step("event = \"lose-replies\"\npercent = 101"), Some(2), "at most 100");
    refused(&step("event = \"upgrade\"\nmodule = \"v2\""), Some(2), "one of those in [modules]");
}

#[test]
fn parallel_branches_that_are_not_possible() {
    refused(&step("parallel = []"), Some(2), "parallel is empty");
    refused(&step("parallel = [\n{ call = \"Put\", clients = 0 },\n]"), Some(4), "from 1 to 1000");
    refused(&step("parallel = [\n{ steps = [\n{ call = \"Shout\" } ] },\n]"), Some(5), "no module");
    let saves = "parallel = [ { call = \"Put\", save = { v = \"version\" }, clients = 2 } ]\n\n[[step]]\ncall = \"Put\"\nrequest = { key = \"$v\" }";
    refused(&step(saves), Some(5), "no variable \"v\"");
    let two = "[modules]\nv2 = \"later.wasm\"\n[[step]]\nparallel = [\n{ event = \"upgrade\", module = \"v2\" },\n{ event = \"upgrade\", module = \"v2\" },\n]";
    refused(two, Some(6), "only one upgrade");
}

#[test]
fn machines_and_servers_that_are_not_possible() {
    refused("\nmachine = \"Shop\"", Some(2), "cannot be the name of a machine");
    refused("\n[machines.main]", Some(2), "at the top of the file");
    refused("[machines.b]\nmodule = \"gone.wasm\"", Some(2), "machine b: gone.wasm cannot be read");
    refused("[machines.b]\nsetings = {}", Some(2), "unknown field `setings`");
    refused("[settings]\n\"a b\" = \"c\"", Some(2), "cannot be a setting");
    refused("[settings]\na.b = \"c\"", Some(2), "put a name with dots in quotes");
    refused("[settings]\na = 1.10", Some(2), "put its value in quotes");
    refused("\n[calls]\nlose = 2", Some(2), "calls.lose is a probability");
    let server = |url: &str, answer: &str| format!("\n[[server]]\nurl = \"{url}\"\nanswers = [\n{answer}\n]");
    refused(&server("pay.test", "{}"), Some(2), "is not a URL");
    refused(&server("https://*.test/", "{}"), Some(2), "only at its end");
    refused(&server("*", ""), Some(2), "answers is empty");
    refused(&server("*", "\"silent\""), Some(5), "\"no-answer\"");
    refused(&server("*", "{ status = 99 }"), Some(5), "from 200 to 599");
    refused(&server("*", "{ staus = 200 }"), Some(5), "unknown field `staus`");
    refused(&server("*", "{ body = \"\", json = 1 }"), Some(5), "remove one of them");
    refused(&server("*", "{ after = \"soon\" }"), Some(5), "is not a time");
}

#[test]
fn steps_about_calls_that_are_not_possible() {
    refused(&step("call = \"Put\"\nmachine = \"b\""), Some(2), "no machine \"b\"; there are main");
    refused(
        "[machines.b]\nmodule = \"teller.wasm\"\n[[step]]\ncall = \"Put\"\nmachine = \"b\"",
        Some(3),
        "Teller/Credit",
    );
    refused(&step("event = \"settle\"\nmachine = \"main\""), Some(2), "machine has no meaning for settle");
    refused(&step("requests = \"https://pay.test/\""), Some(2), "add a [[server]]");
    let requests =
        |keys: &str| format!("server = [{{ url = \"*\", answers = [{{}}] }}]\n[[step]]\nrequests = \"*\"\n{keys}");
    refused(&requests("expect = {}"), Some(2), "expects a list");
    refused(&requests("expect = [{ path = \"/\" }]"), Some(2), "a table of from, method, url");
    refused(&requests("when = { body = \"$nobody\" }"), Some(2), "no variable \"nobody\"");
    refused(&step("answer = \"main\"\nreply = {}"), Some(2), "answers its calls itself");
    refused(&step("answer = \"b\""), Some(2), "exactly one of");
    refused(&step("answer = \"b\"\nresponse = {}"), Some(2), "response has no meaning for the answer of a machine");
    refused(&step("answer = \"https://a/\"\nreply = {}"), Some(2), "reply has no meaning");
    refused(&step("answer = \"b\"\nerror = { code = \"OOPS\" }"), Some(2), "UNAVAILABLE");
    refused(&step("answer = \"b\"\nreply = {}\ntypes = { request = \"A\", reply = \"B\" }"), Some(2), "it has kv.v1.");
}

#[test]
fn a_module_whose_check_of_a_write_is_no_read_is_refused() {
    // The option `telegraft_check` of `RunChecked`, as it is encoded.
    let mut module = telegraft_modules::BEACON.to_vec();
    let option = b"\xa2\xe0\x19\x05Admit";
    let at = module.windows(option.len()).position(|bytes| bytes == option).unwrap();
    module[at + 4..][..5].copy_from_slice(b"Other");
    let said = chain(&telegraft_scenario::Module::new(bytes::Bytes::from(module)).err().unwrap());
    assert!(said.contains("RunChecked has the check beacon.v1.Beacon/Other"), "{said}");
}
