//! Tests that no call can tell a restored instance from a new one. Hostile modules try to carry something from call to
//! call in each place where an instance has state.

use bytes::Bytes;
use telegraft_ports::{Cause, Digest};
use telegraft_wasm::{Compiler, CompilerOptions, Guest, InstanceLimits, PreparedModule, label};

use crate::{
    database::{TestDatabase, cause},
    module::{IDLE, Module},
};

/// Enough calls for a module to get an image, and then restored instances.
const CALLS: usize = 12;

/// Pages of a memory that is too large to be compared as a whole.
const LARGE: &str = "64";

/// A host with a compiler of its own, so that other tests take none of its instances.
struct Host {
    compiler: Compiler,
    data: TestDatabase,
    limits: InstanceLimits,
    _folder: tempfile::TempDir,
}

/// A call's answer and its fuel.
type CallOutcome = (Result<Bytes, Cause>, u64);

impl Host {
    fn new() -> Host {
        let folder = tempfile::tempdir().unwrap();
        let compiler = Compiler::new(CompilerOptions::new(folder.path())).unwrap();
        Host { compiler, data: TestDatabase::with(""), limits: InstanceLimits::DEFAULT, _folder: folder }
    }

    fn prepare(&self, bytes: &[u8]) -> PreparedModule {
        self.compiler.prepare(&Digest::of(bytes), || Ok(bytes.to_vec())).unwrap().unwrap()
    }

    fn fresh(&self, module: &PreparedModule) -> Result<Guest, Cause> {
        self.compiler.fresh(module, self.limits, label("a", "1")).map_err(cause)
    }

    /// Makes a call in a fresh instance, and checks it against one in a new instance. Returns whether the first was
    /// restored.
    fn call(&mut self, module: &PreparedModule, method: &str, payload: &str) -> (CallOutcome, bool) {
        let mut new = self.compiler.without_restoring().fresh(module, self.limits, label("a", "1")).unwrap();
        let mut guest = self.fresh(module).unwrap();
        let [expected, seen] = [&mut new, &mut guest].map(|it| (self.data.apply(it, method, payload), it.fuel_used()));
        assert_eq!(seen, expected, "the instance has remembered something");
        let restored = guest.is_restored();
        assert!(!new.is_restored());
        self.compiler.give_back(guest);
        (seen, restored)
    }

    /// Makes calls with long and empty payloads in turn, which must succeed. Returns whether the last had a restored
    /// instance.
    fn restores(&mut self, bytes: &[u8]) -> bool {
        let module = self.prepare(bytes);
        let mut restored = false;
        for call in 0..CALLS {
            let answer;
            ((answer, _), restored) = self.call(&module, "", &"x".repeat(call % 2 * 40_000));
            answer.unwrap();
        }
        restored
    }

    /// Whether this system restores large memories.
    fn tells_written_pages() -> bool {
        std::fs::File::open("/proc/self/pagemap").is_ok()
    }
}

/// A module with these fields, whose calls reply with `read` and then run `write`.
fn carrying(memory: &'static str, fields: &'static str, read: &str, write: &str) -> Vec<u8> {
    let call = format!("(i32.store (i32.const 0x300) {read}) {write}").leak();
    Module { memory, fields, call, ..IDLE }.build()
}

/// The component of `joined.wat`.
fn joined(other: &str) -> Vec<u8> {
    wat::parse_str(include_str!("joined.wat").replace("{other}", other)).unwrap()
}

/// Core modules whose `next` counts its calls.
const IN_A_GLOBAL: &str = r#"(core module $counter (global $n (mut i32) (i32.const 0))
    (func (export "next") (result i32) (global.set $n (i32.add (global.get $n) (i32.const 1))) (global.get $n)))"#;
const IN_A_MEMORY: &str = r#"(core module $counter (memory (export "m") 1) (func (export "next") (result i32)
    (i32.store (i32.const 0) (i32.add (i32.load (i32.const 0)) (i32.const 1))) (i32.load (i32.const 0))))"#;
const OTHER: &str = "(core instance $other (instantiate $counter))";

#[test]
fn memory_carries_nothing_to_the_next_call() {
    let mut host = Host::new();
    let started = "(func $start (i32.store (i32.const 0x1f000) (i32.const 7))) (start $start)";
    let far = "(data (i32.const 0x100000) \"data\") (func $start (i32.store (i32.const 0x200000) (i32.const 7))) (start $start)";
    for (memory, fields, address) in [
        ("2", "", 0x400),
        ("2", "", 0x1_fffc),
        ("2", started, 0x1_f000),
        (LARGE, far, 0x10_0000),
        (LARGE, far, 0x20_0000),
        (LARGE, far, 0x3f_fffc),
    ] {
        for value in [0, 1] {
            let read = format!("(i32.load (i32.const {address}))");
            let write = format!("(i32.store (i32.const {address}) (i32.const {value}))");
            let restored = host.restores(&carrying(memory, fields, &read, &write));
            assert_eq!(restored, memory != LARGE || Host::tells_written_pages(), "{address:#x}");
        }
    }
    assert!(host.restores(&joined(&format!("{IN_A_MEMORY} {OTHER}"))));
}

#[test]
fn a_page_that_only_the_host_has_written_carries_nothing() {
    let mut host = Host::new();
    for (memory, payload) in [("2", 0x1000), (LARGE, 0x20_0000)] {
        // Reads within the long payload of the previous call.
        let text = include_str!("joined.wat")
            .replace("{other}", &format!("{IN_A_GLOBAL} {OTHER}"))
            .replace("\"memory\") 2", &format!("\"memory\") {memory}"))
            .replace("0x1000", &payload.to_string())
            .replace("(call $next)", &format!("(i32.load (i32.const {}))", payload + 0x4000));
        assert_eq!(host.restores(&wat::parse_str(text).unwrap()), memory != LARGE || Host::tells_written_pages());
    }
}

#[test]
fn a_page_that_no_earlier_call_has_written_is_restored_too() {
    let mut host = Host::new();
    let module = host.prepare(&writing_the_chosen_page());
    for call in 0..4 * CALLS {
        host.call(&module, "", &"x".repeat(call / 2)).0.0.unwrap();
    }
}

/// A module whose call replies with the first word of a page and then changes it. The length of the payload chooses the
/// page.
fn writing_the_chosen_page() -> Vec<u8> {
    let page = "(i32.add (i32.const 0x100000) (i32.shl (local.get $len) (i32.const 14)))";
    carrying(LARGE, "", &format!("(i32.load {page})"), &format!("(i32.store {page} (i32.const 1))"))
}

/// [`Host::call`] also creates an instance, whose page faults would make every restore list the pages again.
#[test]
fn a_new_page_is_restored_after_calls_without_page_faults() {
    for writes_on_other_thread in [false, true] {
        let mut host = Host::new();
        let module = host.prepare(&writing_the_chosen_page());
        let mut quick_restores = 0;
        for page in (0..20).flat_map(|page| [page; CALLS]) {
            let mut guest = host.fresh(&module).unwrap();
            quick_restores += usize::from(guest.is_restored_without_page_map());
            let payload = "x".repeat(page);
            let mut call = || host.data.apply(&mut guest, "", &payload).unwrap();
            let reply = if writes_on_other_thread && page % 2 == 1 { on_other_thread(call) } else { call() };
            assert!(reply.iter().all(|byte| *byte == 0), "page {page} has kept {reply:?}");
            host.compiler.give_back(guest);
        }
        assert!(quick_restores > CALLS || !Host::tells_written_pages(), "{quick_restores}");
    }
}

/// Runs `call` on another thread. After the first time that causes no page fault on this one, because the C library
/// keeps the stacks of threads.
fn on_other_thread<T: Send>(call: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(call).join().unwrap())
}

/// An instance whose memory grows cannot be restored, and new instances would cost the chat most of its write rate.
#[test]
fn the_examples_have_memory_for_an_ordinary_call_whatever_the_size_of_their_data() {
    let mut host = Host::new();
    for (name, bytes) in [("chat", telegraft_modules::CHAT), ("kv", telegraft_modules::KV)] {
        let module = host.prepare(bytes);
        let payload = "x".repeat(48 << 10);
        let restored: Vec<bool> = (0..CALLS).map(|_| host.call(&module, "no.Such/Method", &payload).1).collect();
        assert_eq!(restored.last(), Some(&true), "{name}");
    }
}

#[test]
fn globals_carry_nothing_to_the_next_call() {
    let mut host = Host::new();
    for (fields, read, value) in [
        ("(global $g (export \"g\") (mut i32) (i32.const 3))", "(global.get $g)", "(i32.const 1)"),
        ("(global $g (mut i64) (i64.const 3))", "(i64.eqz (global.get $g))", "(i64.const 0)"),
        ("(global $g (mut f32) (f32.const -nan:0x123))", "(i32.reinterpret_f32 (global.get $g))", "(f32.const 1)"),
        ("(global $g (mut f64) (f64.const 3))", "(i32.trunc_f64_s (global.get $g))", "(f64.const 1)"),
        (
            "(global $g (mut v128) (v128.const i32x4 1 2 3 4))",
            "(i32x4.extract_lane 3 (global.get $g))",
            "(v128.const i64x2 0 0)",
        ),
        (
            "(global $g (mut i32) (i32.const 3)) (func $start (global.set $g (i32.const 4))) (start $start)",
            "(global.get $g)",
            "(i32.const 3)",
        ),
    ] {
        assert!(host.restores(&carrying("2", fields, read, &format!("(global.set $g {value})"))), "{fields}");
    }
    // In a core instance without a memory, which is the second one of its module.
    assert!(host.restores(&joined(&format!("{IN_A_GLOBAL} (core instance (instantiate $counter)) {OTHER}"))));
}

#[test]
fn a_module_that_could_change_a_table_or_a_segment_gets_new_instances() {
    let mut host = Host::new();
    let fields =
        "(table $t 2 funcref) (func $f) (elem (table $t) (i32.const 1) func $f) (elem $e func $f) (data $d \"x\")";
    let is_null = "(ref.is_null (table.get $t (i32.const 0)))";
    let zero_one = "(i32.const 0) (i32.const 0) (i32.const 1)";
    for (read, write) in [
        (is_null, "(table.set $t (i32.const 0) (ref.func $f))".to_owned()),
        (is_null, "(table.fill $t (i32.const 0) (ref.func $f) (i32.const 1))".to_owned()),
        (is_null, "(table.copy $t $t (i32.const 0) (i32.const 1) (i32.const 1))".to_owned()),
        (is_null, format!("(table.init $t $e {zero_one})")),
        ("(table.size $t)", "(drop (table.grow $t (ref.func $f) (i32.const 1)))".to_owned()),
        ("(i32.const 0)", format!("(table.init $t $e {zero_one}) (elem.drop $e)")),
        ("(i32.const 0)", format!("(memory.init $d {zero_one}) (data.drop $d)")),
    ] {
        assert!(!host.restores(&carrying("2", fields, read, &write)), "{write}");
    }
    // The first use of an element initializes it, and takes no more fuel than later ones.
    assert!(host.restores(&carrying("2", fields, is_null, "(call_indirect $t (i32.const 1))")));
}

#[test]
fn a_module_with_state_that_the_host_cannot_reach_gets_new_instances() {
    let mut host = Host::new();
    let reference = "(global $g (mut funcref) (ref.null func)) (func $f) (elem declare func $f)";
    let handles = r#"(type $thing (resource (rep i32))) (core func $new (canon resource.new $thing))
        (core module $counter (import "" "new" (func $new (param i32) (result i32)))
            (func (export "next") (result i32) (call $new (i32.const 0))))
        (core instance $other (instantiate $counter (with "" (instance (export "new" (func $new))))))"#;
    // The outer component has state too, so that it would have a part.
    let inner = include_str!("joined.wat").replace("{other}", &format!("{IN_A_GLOBAL} {OTHER}"));
    let machine = "\"telegraft:machine/machine@0.1.0\"";
    let outer = format!(
        "(component {inner} {IN_A_GLOBAL} {OTHER} (instance $i (instantiate 0)) (export {machine} (instance $i {machine})))"
    );
    // The alias takes an index, so the last module could be mistaken for the one before it.
    let aliased = format!(
        "{IN_A_GLOBAL} (alias outer 0 $counter (core module $same)) (core module (global (mut i32) (i32.const 0)))
        (core instance $other (instantiate $same))"
    );
    for (what, bytes) in [
        ("a reference", carrying("2", reference, "(ref.is_null (global.get $g))", "(global.set $g (ref.func $f))")),
        ("a private memory", joined(&format!("{} {OTHER}", IN_A_MEMORY.replace("(export \"m\")", "")))),
        ("handles", joined(handles)),
        ("an inner component", wat::parse_str(outer).unwrap()),
        ("an alias of a module", joined(&aliased)),
        (
            "the added export's name",
            joined(&format!("{} {OTHER}", IN_A_MEMORY.replace("\"m\"", "\"telegraft:restore\""))),
        ),
    ] {
        assert!(!host.restores(&bytes), "{what}");
    }
}

#[test]
fn an_instance_that_has_grown_or_trapped_is_dropped() {
    let mut host = Host::new();
    for end in ["(drop (memory.grow (i32.const 1)))", "(unreachable)", "(return (i32.const 0x7ffffff0))"] {
        let write = format!("(if (local.get $len) (then {end}))");
        let module = host.prepare(&carrying("2", "", "(memory.size)", &write));
        (0..CALLS).for_each(|_| drop(host.call(&module, "", "")));
        let restored = ["x", "", ""].map(|payload| host.call(&module, "", payload).1);
        assert_eq!(restored, [true, false, true], "{end}");
    }
}

#[test]
fn a_restored_instance_has_the_limits_of_its_call() {
    let mut host = Host::new();
    let bytes = carrying("2", "", "(memory.grow (local.get $len))", "");
    let module = host.prepare(&bytes);
    let two_pages = 2 << 16;
    for (limits, payload) in [
        (InstanceLimits { fuel: 5, ..InstanceLimits::DEFAULT }, ""),
        (InstanceLimits { reply_bytes: 3, ..InstanceLimits::DEFAULT }, ""),
        (InstanceLimits { memory_bytes: two_pages, ..InstanceLimits::DEFAULT }, "x"),
    ] {
        host.limits = InstanceLimits::DEFAULT;
        (0..CALLS).for_each(|_| drop(host.call(&module, "", "")));
        host.limits = limits;
        let ((answer, _), restored) = host.call(&module, "", payload);
        assert!(restored && matches!(answer, Err(Cause::LimitReached { .. })), "{limits:?}: {answer:?}");
    }
    (0..CALLS).for_each(|_| drop(host.call(&module, "", "")));
    host.limits.memory_bytes = two_pages - 1;
    assert!(matches!(host.fresh(&module).map(drop), Err(Cause::LimitReached { .. })));
}

/// The twin has a function that nothing calls, and that keeps it from being made restorable.
#[test]
fn being_restorable_changes_neither_fuel_nor_the_depth_of_a_recursion() {
    let mut host = Host::new();
    let fields = "(table $t 0 funcref) (global $a (mut i64) (i64.const 1)) (global $b (mut i64) (i64.const 2))
        (func $start (global.set $a (i64.const 5))) (start $start)
        (func $down (param $n i32) (result i64) (local $x i64)
            (if (i32.eqz (local.get $n)) (then (return (global.get $a))))
            (local.set $x (global.get $a)) (global.set $b (i64.add (local.get $x) (global.get $b)))
            (i64.add (i64.mul (global.get $a) (local.get $x)) (call $down (i32.sub (local.get $n) (i32.const 1)))))";
    let twin = format!("{fields} (func (drop (table.grow $t (ref.null func) (i32.const 0))))").leak();
    let [(restored, own), (twin_restored, twins)] = [fields, twin].map(|fields| {
        let module = host.prepare(&carrying("2", fields, "(i32.wrap_i64 (call $down (local.get $len)))", ""));
        let starts = |fuel: &u64| Guest::instantiate(&module, host.limits, label("a", "1"), Some(*fuel)).is_ok();
        let start_fuel = (0..).find(starts);
        let depths: Vec<usize> = (0..90_000).collect();
        let depth = depths.partition_point(|depth| host.call(&module, "", &"x".repeat(*depth)).0.0.is_ok());
        assert!((1..depths.len()).contains(&depth));
        (0..2 * CALLS).for_each(|_| drop(host.call(&module, "", "")));
        let (seen, restored) = host.call(&module, "", &"x".repeat(depth - 1));
        (restored, (start_fuel, depth, seen))
    });
    assert!(restored && !twin_restored);
    assert_eq!(own, twins);
}

#[test]
fn ordinary_modules_are_restored_and_use_the_fuel_of_a_new_instance() {
    let mut host = Host::new();
    for (name, bytes) in telegraft_modules::ALL.into_iter().chain([("0.1", telegraft_modules::CHAT_0_1)]) {
        let inspection = host.compiler.inspect(bytes).unwrap();
        assert!(inspection.exports.iter().all(|export| export.starts_with("telegraft:machine/")), "{name}");
        let module = host.prepare(bytes);
        for method in inspection.methods.iter().cycle().take(CALLS) {
            drop(host.call(&module, &method.name, ""));
        }
        assert!(host.fresh(&module).unwrap().is_restored(), "{name}");
    }
}

#[test]
fn restored_instances_are_bounded_and_idle_ones_are_dropped() {
    let mut host = Host::new();
    let bytes = IDLE.build();
    assert!(host.restores(&bytes));
    let module = host.prepare(&bytes);
    let one = host.compiler.restored_bytes();
    // Each round adds as many as are made restorable in a row.
    for _ in 0..10 {
        let guests: Vec<_> = (0..100).map(|_| host.fresh(&module).unwrap()).collect();
        guests.into_iter().for_each(|guest| host.compiler.give_back(guest));
    }
    assert!((200 << 20..=256 << 20).contains(&host.compiler.restored_bytes()));
    for _ in 0..2 {
        assert!(host.call(&module, "", "").1);
        host.compiler.drop_idle_instances();
    }
    // Instances differ in how many pages of their memory they own.
    assert!(host.compiler.restored_bytes().abs_diff(one) <= 2 << 16);
    host.compiler.drop_idle_instances();
    assert_eq!(host.compiler.restored_bytes(), 0);
}

#[test]
fn one_call_that_writes_many_pages_does_not_slow_all_later_ones() {
    let mut host = Host::new();
    let fill = "(if (local.get $len) (then (memory.fill (i32.const 0x100000) (i32.const 1) (i32.const 0x2000000))))";
    let module = host.prepare(&carrying("600", "", "(i32.load (i32.const 0x2000000))", fill));
    (0..CALLS).for_each(|_| drop(host.call(&module, "", "")));
    assert_eq!(host.call(&module, "", "x").1, Host::tells_written_pages());
    assert!((0..40).any(|_| !host.call(&module, "", "").1));
}
