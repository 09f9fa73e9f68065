//! Tests the deterministic WASI: what each function gives, how each is bounded, and that no call leaves anything for
//! the next one.

use std::time::Duration;

use telegraft_ports::{Cancellation, Cause, Digest, cause::Trap};
use telegraft_wasm::{BadModule, Context, Guest, InstanceLimits, PreparedModule, label, watch};
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

use crate::{database::TestDatabase, module::compiler};

const CONTEXT: Context = Context { index: 1, time_us: 1_800_000_000_123_456, entropy: (3, 4) };
const TIME_NS: u64 = CONTEXT.time_us * 1_000;
const TICK_NS: u64 = 1_000;
const HOUR_NS: u64 = 3_600_000_000_000;
const TOO_MANY_BYTES: Cause = Cause::HandedOver { max: 256 << 20 };
const IMPORTS: &str = include_str!("../../../../tests/modules/wasi/imports.wit");
const KEEP_STDOUT: &str = "(global.set $kept (call $stdout))";

/// Enough calls for a module to get restored instances.
const CALLS: usize = 12;

/// Builds a module that runs `start` while it is instantiated, and `call` in each call.
fn build(start: &str, call: &str) -> Vec<u8> {
    build_with_imports(IMPORTS, start, call)
}

fn build_with_imports(imports: &str, start: &str, call: &str) -> Vec<u8> {
    let text = include_str!("../../../../tests/modules/wasi/module.wat");
    let mut core = wat::parse_str(text.replace("{start}", start).replace("{call}", call)).unwrap();
    let mut resolve = Resolve::default();
    resolve.push_str("machine.wit", include_str!("../../../../tests/modules/contract-0.1/machine.wit")).unwrap();
    let package = resolve.push_str("imports.wit", imports).unwrap();
    let world = resolve.select_world(&[package], Some("module")).unwrap();
    embed_component_metadata(&mut core, &resolve, world, StringEncoding::UTF8, /* canonical_names */ false).unwrap();
    ComponentEncoder::default().module(&core).unwrap().encode().unwrap()
}

fn prepare(start: &str, call: &str) -> PreparedModule {
    let bytes = build(start, call);
    compiler().prepare(&Digest::of(&bytes), || Ok(bytes)).unwrap().unwrap()
}

fn new_instance(module: &PreparedModule) -> Guest {
    Guest::instantiate(module, InstanceLimits::DEFAULT, label("wasi", "1"), None).unwrap()
}

/// All that can be seen of a write.
#[derive(Debug, PartialEq)]
struct Outcome {
    answer: Result<Vec<u64>, Cause>,
    fuel: u64,
    /// Each with its level.
    lines: Vec<String>,
}

fn numbers(reply: &[u8]) -> Vec<u64> {
    reply.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}

fn write_in(guest: &mut Guest, context: Context) -> Outcome {
    let mut database = TestDatabase::with("");
    database.context = context;
    let (answer, activity) = watch(Duration::MAX, || database.apply(guest, "", ""));
    let lines = activity.lines.iter().map(|line| format!("{} {}", line.level, line.text)).collect();
    Outcome { answer: answer.map(|reply| numbers(&reply)), fuel: guest.fuel_used(), lines }
}

/// Makes a write in two instances, as two replicas would, and checks that they agree.
fn write(start: &str, call: &str) -> Outcome {
    let module = prepare(start, call);
    let outcome = write_in(&mut new_instance(&module), CONTEXT);
    assert_eq!(outcome, write_in(&mut new_instance(&module), CONTEXT), "{call}");
    outcome
}

fn answer(call: &str) -> Result<Vec<u64>, Cause> {
    write("", call).answer
}

fn trapped(trap: Trap) -> Cause {
    Cause::Trapped { instantiating: false, trap }
}

fn forever(instructions: &str) -> String {
    format!("(loop $again {instructions} (br $again))")
}

fn repeated(count: u32, instructions: &str) -> String {
    let next = "(local.tee $count (i32.add (local.get $count) (i32.const 1)))";
    format!("(loop $again {instructions} (br_if $again (i32.lt_u {next} (i32.const {count}))))")
}

#[test]
fn the_wall_clock_stands_and_the_monotonic_clock_skips_a_sleep() {
    let both = "(call $wall_clock (i32.const 0x100)) (call $put (i64.load (i32.const 0x100)))
        (call $put_32 (i32.load (i32.const 0x108))) (call $put (call $monotonic))";
    let times = answer(&format!("{both} (call $block (call $timer (i64.const {HOUR_NS}))) {both}")).unwrap();
    assert_eq!(times[..3], [1_800_000_000, 123_456_000, TIME_NS + TICK_NS]);
    assert_eq!(times[3..], [1_800_000_000, 123_456_000, TIME_NS + HOUR_NS + 2 * TICK_NS]);
}

#[test]
fn every_wait_ends_and_the_monotonic_clock_never_goes_back() {
    let spin = "(local.set $deadline (i64.add (call $monotonic) (i64.const 5000000)))
        (loop $again (br_if $again (i64.lt_u (call $monotonic) (local.get $deadline))))";
    let ask_until_ready = "(local.set $handle (call $timer (i64.const 5000000)))
        (loop $again (br_if $again (i32.eqz (call $is_ready (local.get $handle)))))";
    for (wait, end_ns) in [
        ("(call $block (call $timer (i64.const 0)))", TIME_NS + TICK_NS),
        ("(call $block (call $timer_at (i64.const 5)))", TIME_NS + TICK_NS),
        ("(call $block (call $subscribe (call $stdin)))", TIME_NS + TICK_NS),
        ("(call $block (call $timer (i64.const -1)))", u64::MAX),
        ("(call $poll_copies (call $timer_at (i64.const -1)) (i32.const 1))", u64::MAX),
        (spin, TIME_NS + 5_000_000 + 2 * TICK_NS),
        (ask_until_ready, TIME_NS + 5_000_000 + TICK_NS),
    ] {
        assert_eq!(answer(&format!("{wait} (call $put (call $monotonic))")), Ok(vec![end_ns]), "{wait}");
    }
}

#[test]
fn a_poll_skips_only_to_its_first_timer() {
    let poll = |second_pollable: &str| {
        answer(&format!(
            "(i32.store (i32.const 0x300) (call $timer (i64.const 9000))) (i32.store (i32.const 0x304) {second_pollable})
            (call $poll (i32.const 0x300) (i32.const 2) (i32.const 0x100))
            (call $put_answer (i32.const 4)) (call $put_32 (i32.load (i32.const 0x8000))) (call $put (call $monotonic))"
        ))
    };
    // The number of ready pollables, the position of the first one, and the time.
    assert_eq!(poll("(call $timer (i64.const 4000))"), Ok(vec![1, 1, TIME_NS + 4_000 + TICK_NS]));
    assert_eq!(poll("(call $timer (i64.const 9000))"), Ok(vec![2, 0, TIME_NS + 9_000 + TICK_NS]));
    assert_eq!(poll("(call $subscribe (call $stdin))"), Ok(vec![1, 1, TIME_NS + TICK_NS]));
}

#[test]
fn random_values_follow_from_the_entropy_and_a_read_does_not_repeat_those_of_a_write() {
    let module = prepare(
        "",
        "(call $put (call $random)) (call $put (call $insecure))
        (call $seed (i32.const 0x100)) (call $put (i64.load (i32.const 0x100))) (call $put (i64.load (i32.const 0x108)))
        (call $random_bytes (i64.const 41) (i32.const 0x100)) (call $put (i64.load (i32.const 0x8021)))
        (call $insecure_bytes (i64.const 8) (i32.const 0x100)) (call $put (i64.load (i32.const 0x8000)))",
    );
    let mut values = write_in(&mut new_instance(&module), CONTEXT).answer.unwrap();
    // The values are results, so their definition must never change.
    let first_block = [b"telegraft wasi write".as_slice(), &[3_u64, 4, 0].map(u64::to_le_bytes).concat()].concat();
    assert_eq!(values[0], numbers(&Digest::of(&first_block).0)[0]);

    for entropy in [(3, 5), (2, 4)] {
        values.extend(write_in(&mut new_instance(&module), Context { entropy, ..CONTEXT }).answer.unwrap());
    }
    let mut database = TestDatabase::with("");
    database.context = CONTEXT;
    values.extend(numbers(&database.query(&mut new_instance(&module), "", &Cancellation::default()).unwrap()));
    values.sort_unstable();
    values.dedup();
    assert_eq!(values.len(), 4 * 6);
}

#[test]
fn printed_pieces_become_lines_even_if_the_call_fails() {
    let print = "(local.set $handle (call $stdout)) (call $print (local.get $handle) (i32.const 0) (i32.const 2))
        (call $print (call $stderr) (i32.const 4) (i32.const 6))
        (call $print (call $stdout) (i32.const 2) (i32.const 4))";
    for end in ["", "(unreachable)", "(call $exit (i32.const 1))"] {
        let lines = write("", &format!("{print} {end}")).lines;
        assert_eq!(lines[..4], ["warn two", "info one", "info tw", "warn \u{fffd}\\u{1b}"], "{end}");
    }
}

#[test]
fn a_flood_of_output_stays_within_the_limits_of_the_log() {
    let lines =
        write(KEEP_STDOUT, &repeated(500, "(call $print (global.get $kept) (i32.const 0) (i32.const 8))")).lines;
    assert_eq!(lines.len(), 100);

    let flood = write("", "(call $write_zeroes (call $stdout) (i64.const 200000000) (i32.const 0x100))");
    assert!(flood.answer.is_ok());
    assert_eq!(flood.lines.len(), 100);
    assert!(flood.lines.iter().all(|line| line.len() <= "info ".len() + 4_096));
}

#[test]
fn there_is_no_environment_no_input_no_file_and_no_network() {
    const CLOSED: u64 = 1;
    const ACCESS_DENIED: u64 = 1;
    const PERMANENT_RESOLVER_FAILURE: u64 = 20;
    let answer_at = |import: &str, offsets: &[u32]| {
        let puts: Vec<String> =
            offsets.iter().map(|offset| format!("(call $put_answer (i32.const {offset}))")).collect();
        let fill = "(memory.fill (i32.const 0x100) (i32.const 0xff) (i32.const 16))";
        answer(&format!("{fill} (call {import} (i32.const 0x100)) {}", puts.concat())).unwrap()
    };
    for list in ["$environment", "$arguments", "$folders"] {
        assert_eq!(answer_at(list, &[4]), [0], "the length of {list}");
    }
    for option in ["$working_folder", "$terminal"] {
        assert_eq!(answer_at(option, &[0]), [0], "the case of {option}");
    }
    for (import, error_offset, error) in [
        ("$read (call $stdin) (i64.const -1)", 4, CLOSED),
        ("$skip (call $stdin) (i64.const -1)", 8, CLOSED),
        ("$splice (call $stdout) (call $stdin) (i64.const -1)", 8, CLOSED),
        ("$tcp_socket (i32.const 0)", 4, ACCESS_DENIED),
        ("$udp_socket (i32.const 1)", 4, ACCESS_DENIED),
        ("$resolve (call $network) (i32.const 0x500) (i32.const 4)", 4, PERMANENT_RESOLVER_FAILURE),
    ] {
        assert_eq!(answer_at(import, &[0, error_offset]), [1, error], "{import}");
    }
    // A success, and 0x10000 bytes.
    assert_eq!(answer_at("$check_write (call $stdout)", &[0, 10]), [0, 1]);
}

#[test]
fn exit_and_http_end_the_call_with_the_reason() {
    for exit in ["(call $exit (i32.const 0))", "(call $exit (i32.const 1))", "(call $exit_with_code (i32.const 3))"] {
        assert_eq!(answer(exit), Err(trapped(Trap::Exited)));
    }
    let http = write("", "(drop (call $new_headers))");
    assert_eq!(http.answer, Err(trapped(Trap::UnavailableWasi)));
    assert_eq!(http.lines[0], "error the function [constructor]fields of wasi:http/types@0.2.10 is not available");
    // The arguments are not even looked at.
    let huge_list = "(call $headers_from (i32.const 0) (i32.const -1) (i32.const 0x100))";
    assert_eq!(answer(huge_list), Err(trapped(Trap::UnavailableWasi)));

    let refusal = compiler().inspect(&build("(call $exit (i32.const 1))", "")).unwrap_err();
    let is_right =
        matches!(refusal, BadModule::Undescribed(Cause::Trapped { instantiating: true, trap: Trap::Exited }, _));
    assert!(is_right, "{refusal:?}");
}

#[test]
fn a_refusal_quotes_what_the_instantiation_has_printed() {
    let start = "(call $print (call $stderr) (i32.const 0) (i32.const 10)) (call $exit (i32.const 1))";
    let refusal = compiler().inspect(&build(start, "")).unwrap_err().to_string();
    assert!(refusal.ends_with("may say why; its log begins: one | two | \u{fffd}\\u{1b}"), "{refusal}");

    // An activation describes the module too, and its result must not depend on the log.
    let refusal = telegraft_wasm::describe(&prepare(start, ""), InstanceLimits::DEFAULT).unwrap().err().unwrap();
    assert!(refusal.to_string().ends_with("may say why"), "{refusal}");
}

#[test]
fn huge_requests_and_endless_uses_end_the_call() {
    for call in [
        "(call $random_bytes (i64.const -1) (i32.const 0x100))".to_owned(),
        "(call $insecure_bytes (i64.const 0x1000000) (i32.const 0x100))".to_owned(),
        "(call $write_zeroes (call $stdout) (i64.const -1) (i32.const 0x100))".to_owned(),
        forever("(call $write (global.get $kept) (i32.const 0) (i32.const 0x40000) (i32.const 0x100))"),
        forever("(call $random_bytes (i64.const 0x10000) (i32.const 0x100))"),
    ] {
        assert_eq!(write(KEEP_STDOUT, &call).answer, Err(TOO_MANY_BYTES), "{call}");
    }
}

#[test]
fn a_read_that_keeps_the_host_busy_is_not_short() {
    let mut database = TestDatabase::with("");
    let taking =
        |bytes: u32| new_instance(&prepare("", &format!("(call $random_bytes (i64.const {bytes}) (i32.const 0x100))")));
    assert!(database.short_read(&mut taking(1_000)).is_ok());
    assert_eq!(database.short_read(&mut taking(100_000)), Err(Cause::QueryCanceled));
    assert!(database.query(&mut taking(100_000), "", &Cancellation::default()).is_ok());
}

#[test]
fn endless_sleeps_and_polls_end_the_call() {
    // Uses up most of the call's bytes, so that the test is fast.
    let prelude = "(call $write_zeroes (call $stdout) (i64.const 0xfe00000) (i32.const 0x100))
        (local.set $handle (call $timer (i64.const -1)))";
    for instructions in [
        "(call $block (local.get $handle))",
        "(call $poll_copies (local.get $handle) (i32.const 1000))",
        "(call $drop_pollable (call $timer (i64.const 1)))",
        "(drop (call $monotonic))",
        "(call $wall_clock (i32.const 0x100))",
        "(drop (call $random))",
        "(call $environment (i32.const 0x100))",
        "(call $tcp_socket (i32.const 0) (i32.const 0x100))",
    ] {
        assert_eq!(answer(&format!("{prelude} {}", forever(instructions))), Err(TOO_MANY_BYTES), "{instructions}");
    }
}

#[test]
fn handles_and_polls_are_bounded() {
    let too_many = Err(trapped(Trap::TooManyHandles));
    for open in ["$stdin", "$stdout", "$stderr", "$network", "$timer (i64.const 1)"] {
        assert_eq!(answer(&forever(&format!("(drop (call {open}))"))), too_many, "{open}");
    }
    assert!(answer(&repeated(10_000, "(drop (call $stdout))")).is_ok());
    assert_eq!(answer(&repeated(10_001, "(drop (call $stdout))")), too_many);
    assert!(answer(&repeated(10_001, "(call $drop_stream (call $stdout))")).is_ok());

    let poll = |count: u32| answer(&format!("(call $poll_copies (call $timer (i64.const 1)) (i32.const {count}))"));
    assert!(poll(10_000).is_ok());
    assert_eq!(poll(10_001), too_many);
    assert_eq!(poll(0), Err(trapped(Trap::BrokeComponentModel)));
}

#[test]
fn a_handle_that_is_forged_closed_or_of_another_resource_ends_the_call() {
    for call in [
        "(call $block (i32.const 7))",
        "(call $block (call $stdout))",
        "(call $print (call $stdin) (i32.const 0) (i32.const 1))",
        "(call $poll_copies (i32.const 7) (i32.const 1))",
        "(local.set $handle (call $stdout)) (call $drop_stream (local.get $handle)) (call $drop_stream (local.get $handle))",
    ] {
        assert_eq!(answer(call), Err(trapped(Trap::BrokeComponentModel)), "{call}");
    }
}

#[test]
fn a_forged_handle_in_the_instantiation_is_the_fault_of_the_module() {
    let refusal = compiler().inspect(&build("(call $drop_stream (i32.const 7))", "")).unwrap_err();
    let expected = Cause::Trapped { instantiating: true, trap: Trap::BrokeComponentModel };
    assert!(matches!(&refusal, BadModule::Undescribed(cause, _) if *cause == expected), "{refusal:?}");
}

#[test]
fn an_instantiation_has_a_clock_and_random_values_of_no_entry_and_keeps_its_handles() {
    let start = format!(
        "{KEEP_STDOUT} (call $put (call $monotonic)) (call $put (call $random)) (call $block (call $timer (i64.const 50000)))"
    );
    let module =
        prepare(&start, "(call $put (call $monotonic)) (call $print (global.get $kept) (i32.const 0) (i32.const 4))");
    let late = write_in(&mut new_instance(&module), CONTEXT);
    let early = write_in(&mut new_instance(&module), Context::default());
    assert_eq!(late.lines, ["info one"]);
    let late_numbers = late.answer.unwrap();
    assert_eq!(early.answer, Ok(vec![TICK_NS, late_numbers[1], 50_000 + 2 * TICK_NS]));
    assert_eq!(late_numbers[2], TIME_NS + TICK_NS);
}

#[test]
fn no_call_leaves_anything_for_the_next() {
    let start = format!("{KEEP_STDOUT} (i32.store (i32.const 0x300) (call $timer_at (i64.const -1)))");
    for (call, is_restorable) in [
        ("(call $put (call $random))", true),
        ("(call $put (call $monotonic)) (call $block (i32.load (i32.const 0x300)))", true),
        ("(call $print (global.get $kept) (i32.const 0) (i32.const 6))", true),
        ("(call $put_32 (call $stdout))", false),
        ("(call $drop_stream (global.get $kept))", false),
        // As many handles are open as before, but Wasmtime would give out their numbers in another order.
        (
            "(local.set $handle (call $stdout)) (local.set $count (call $stdout)) (call $put_32 (local.get $handle))
            (call $drop_stream (local.get $handle)) (call $drop_stream (local.get $count))",
            false,
        ),
    ] {
        let module = prepare(&start, call);
        let expected = write_in(&mut new_instance(&module), CONTEXT);
        assert!(expected.answer.is_ok(), "{call}: {expected:?}");
        let mut was_restored = false;
        for _ in 0..CALLS {
            let mut guest = compiler().fresh(&module, InstanceLimits::DEFAULT, label("wasi", "1")).unwrap();
            assert_eq!(write_in(&mut guest, CONTEXT), expected, "{call}");
            was_restored |= guest.is_restored();
            compiler().give_back(guest);
        }
        assert_eq!(was_restored, is_restorable, "{call}");

        let mut guest = new_instance(&module);
        write_in(&mut guest, CONTEXT);
        assert_eq!(compiler().may_keep(&mut guest), is_restorable, "{call}");
    }
}

#[test]
fn a_call_cannot_give_away_a_handle_of_the_instantiation() {
    for (resource, open, call) in [
        ("pollable", "$timer (i64.const 1)", "(call $poll_copies (global.get $kept) (i32.const 1))"),
        ("input-stream", "$stdin", "(call $splice (call $stdout) (global.get $kept) (i64.const 1) (i32.const 0x100))"),
        ("network", "$network", "(call $resolve (global.get $kept) (i32.const 0x500) (i32.const 4) (i32.const 0x100))"),
    ] {
        let owning_imports = IMPORTS.replace(&format!("borrow<{resource}>"), resource);
        let bytes = build_with_imports(&owning_imports, &format!("(global.set $kept (call {open}))"), call);
        let module = compiler().prepare(&Digest::of(&bytes), || Ok(bytes)).unwrap().unwrap();
        for _ in 0..CALLS {
            let mut guest = compiler().fresh(&module, InstanceLimits::DEFAULT, label("wasi", "1")).unwrap();
            assert_eq!(write_in(&mut guest, CONTEXT).answer, Err(trapped(Trap::UnavailableWasi)), "{resource}");
            assert!(guest.is_dead() && !guest.is_restored(), "{resource}");
            compiler().give_back(guest);
        }
    }
}

#[test]
fn only_the_stable_interfaces_and_their_types_are_accepted() {
    let importing = |name: &str, function: &str| {
        let machine = r#"(instance $i) (export "telegraft:machine/machine@0.1.0" (instance $i))"#;
        let text = format!(r#"(component (import "{name}" (instance (export "now" {function}))) {machine})"#);
        compiler().inspect(&wat::parse_str(text).unwrap()).unwrap_err()
    };
    for name in [
        "wasi:clocks/monotonic-clock@0.2.0-rc-2023-11-10",
        "wasi:clocks/monotonic-clock@0.3.0",
        "wasi:clocks/monotonic-clock@10.2.0",
        "wasi:clocks/monotonic-clock",
        "wasi:keyvalue/store@0.2.0",
    ] {
        let refusal = importing(name, "(func (result u64))");
        assert!(matches!(refusal, BadModule::ForeignImport { .. }), "{name}: {refusal:?}");
    }
    for wrong_type in ["(func (result u32))", "(type (sub resource))", "(instance)"] {
        let refusal = telegraft_ports::chain(&importing("wasi:clocks/monotonic-clock@0.2.99", wrong_type));
        assert!(refusal.contains("`now` has the wrong type"), "{wrong_type}: {refusal}");
    }
}
