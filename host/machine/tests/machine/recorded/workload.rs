//! The recorded log: modules are uploaded in chunks, activated in turn, and called with valid and invalid requests. It
//! also has changed limits, SQL of every kind, hostile modules, rollbacks and checkpoints. Each phase has a random seed
//! of its own.

use bytes::Bytes;
use prost::Message;
use telegraft_fixtures::HOSTILE;
// The recording has the chat that was built for version 0.1 of the contract, and the other two for the newest one.
use telegraft_modules::{CHAT_0_1 as CHAT, KV, POLL};
use telegraft_ports::Digest;
use telegraft_ports::{Machine, Outcome};
use telegraft_proto::internal::{
    self, Activate, Checkpoint, Command, DigestReport, EndReuse, Limits, ModuleChunk, Rollback, command::Body,
    rollback::Way,
};
use telegraft_raft::EntryKind;

use super::{Item, Random, Recorder, calls, statements};
use crate::probe::{PROBE, Probe, activation, activation_with, call, chunk, command, set, whole};

/// The client id of requests that name a module.
pub const ADMIN: &str = "admin";

/// The client ids of all other requests.
const CLIENTS: [&str; 5] = ["ada", "bob", "eve", "", "a client whose name has a space"];

/// Bytes that are not a module. Their upload can be completed anyway.
const JUNK: &[u8] = b"\0asm\x0d\0\x01\0 no component follows";

/// The names of the probe's forms; see [`probe`].
const PROBES: [&str; 10] =
    ["one", "two", "risen", "reversible", "stuck", "trapping", "failing", "losing", "nameless", "silent"];

/// A form of the probe: two versions with one schema, later ones with a higher schema version, and some that cannot be
/// activated.
fn probe(form: &str) -> Vec<u8> {
    let init = |first: &'static str| [first, ""];
    let probe = match form {
        "one" => Probe { version: "1", ..PROBE },
        "two" => Probe { version: "2", ..PROBE },
        "risen" => {
            let init = init("ALTER TABLE t ADD COLUMN extra INTEGER DEFAULT 7");
            Probe { version: "3", schema: 2, init, ..PROBE }
        }
        "reversible" => {
            let init = ["CREATE TABLE inits(v)", "INSERT INTO inits VALUES (?1)"];
            Probe { version: "4", schema: 3, init, downgrade: "DROP TABLE inits", ..PROBE }
        }
        "stuck" => {
            let init = init("SELECT 1");
            Probe { version: "5", schema: 4, init, downgrade: "DELETE FROM nowhere", ..PROBE }
        }
        "trapping" => {
            let init = init("DELETE FROM t");
            Probe { version: "6", schema: 9, init, init_text: "(unreachable)", ..PROBE }
        }
        "failing" => Probe { version: "7", schema: 9, init: ["DROP TABLE t", "no statement"], ..PROBE },
        "losing" => {
            let init = init("INSERT OR ROLLBACK INTO t(k, v) SELECT k, v FROM t");
            Probe { version: "8", schema: 9, init, ..PROBE }
        }
        "nameless" => Probe { name: "two words", ..PROBE },
        "silent" => Probe { describe: "(unreachable)", ..PROBE },
        other => panic!("there is no form {other}"),
    };
    probe.build()
}

/// A digest that changes with the bytes of any form of the probe.
pub fn probes_digest() -> String {
    let all: Vec<u8> = PROBES.iter().flat_map(|form| Digest::of(&probe(form)).0).collect();
    Digest::of(&all).to_string()[..16].to_owned()
}

/// Applies the whole log.
pub fn run(r: &mut Recorder) {
    name_all(r);
    without_a_module(r);
    uploads(r);
    let [chat, poll, kv] = [CHAT, POLL, KV].map(|module| r.built(module));
    r.apply(parts(&chat, 7));
    r.one(activation(&chat, false)).expect("chat");
    let mut people = calls::People::default();
    let mut random = Random::new(1);
    for _ in 0..8 {
        people.talk(r, &mut random, 50);
    }
    r.end_of("chat");
    agree(r, 3);

    r.apply(parts(&poll, 3));
    r.one(activation(&poll, true)).expect("poll");
    calls::polls(r, &mut random, 8);
    r.end_of("poll, reused");

    r.apply(parts(&kv, 5));
    r.one(activation(&kv, false)).expect("kv");
    calls::pairs(r, &mut random, 5);
    r.one(activation(&kv, true)).expect("kv");
    calls::pairs(r, &mut random, 5);
    r.end_of("kv, fresh and reused");
    end_reuse(r, &kv);

    r.one(activation(&chat, true)).expect("chat");
    for _ in 0..4 {
        people.talk(r, &mut random, 50);
    }
    calls_at_their_limits(r, &mut people, &mut random);
    r.end_of("chat again, and its limits");
    agree(r, 5);

    r.apply([whole(&probe("one")), activation(&probe("one"), false)]);
    statements::run(r);
    r.end_of("statements");
    r.one(set(Limits { sql_steps: 200_000, fuel: 10_000_000, ..Limits::default() })).expect("limits");
    r.one(activation(&probe("one"), true)).expect("the probe");
    statements::run(r);
    r.end_of("statements, reused");

    rollbacks(r);
    r.end_of("rollbacks");
    hostile(r);
    r.end_of("hostile modules");
    disagree(r);
    r.end_of("a replica that differs");
    assert!(!r.depends(), "an outcome names a module in Rust");
    rollbacks_in_rust(r, &mut people, &mut random);
    r.end_of("rollbacks of modules in Rust");
    halt(r);
    r.end_of("halted");
}

/// Names everything that is hidden where an outcome names it.
fn name_all(r: &mut Recorder) {
    for (name, bytes) in [("chat", CHAT), ("poll", POLL), ("kv", KV)] {
        let bytes = r.built(bytes);
        r.masks.module(name, &bytes, true);
    }
    for (name, bytes) in HOSTILE {
        r.masks.module(name, bytes, true);
    }
    for form in PROBES {
        r.masks.module(&format!("probe {form}"), &probe(form), false);
    }
    // The chat has the version that the workspace had when it was built.
    for (name, version) in [("chat", "0.1.0"), ("kv", env!("CARGO_PKG_VERSION"))] {
        r.masks.text(format!("{name} {version}"), name, true);
    }
}

/// A module in `count` chunks.
fn parts(module: &[u8], count: usize) -> Vec<Body> {
    let end = |part: usize| module.len() * part / count;
    (0..count).map(|part| chunk(module, end(part), end(part + 1))).collect()
}

/// Makes an item a request of a client, with one of a few numbers, so that some requests are repeated, and some numbers
/// are used for another request.
pub fn maybe_of_a_client(random: &mut Random, body: Body) -> Item {
    match random.below(4) {
        0 => Item::Session(random.pick(&CLIENTS), random.below(300) as u64, body),
        _ => Item::Plain(body),
    }
}

/// Repeats some of the items, like clients that got no answer.
pub fn with_retries(random: &mut Random, items: Vec<Item>) -> Vec<Item> {
    let mut all: Vec<Item> = Vec::new();
    for item in items {
        all.push(item);
        let earlier = all[random.below(all.len())].clone();
        if matches!(earlier, Item::Session(..)) && random.one_in(3) {
            all.push(earlier);
        }
    }
    all
}

/// Entries that no host writes, and empty ones.
fn odd_entries(r: &mut Recorder) {
    let at = r.next();
    let long = "x".repeat(65);
    let whole = |command: Command| Item::Whole(Box::new(command));
    r.apply([
        Item::Raw(EntryKind::Normal, Bytes::new()),
        Item::Raw(EntryKind::ConfChange, Bytes::from_static(b"\x0a\x01")),
        Item::Raw(EntryKind::Normal, Bytes::from_static(b"\xff\xff\xff")),
        Item::Raw(EntryKind::Normal, Bytes::from_static(b"\x32\x05\x0a\x09")),
        whole(Command::default()),
        whole(Command { client_id: "ada".to_owned(), request_id: 1, ..Command::default() }),
        whole(Command { client_id: long, ..command(at, call("c", "")) }),
        // An entry with an earlier time, and one from the future.
        whole(Command { time_us: 5, ..command(at, call("c", "")) }),
        whole(Command { time_us: 2_000_000 + at, ..command(at, call("c", "")) }),
        whole(Command { entropy_high: 0, entropy_low: 0, ..command(at, call("c", "")) }),
    ]);
}

fn without_a_module(r: &mut Recorder) {
    odd_entries(r);
    r.apply([
        call("chat.v1.Chat/CreateUser", ""),
        set(Limits { fuel: 1_000_000_000, rows: 50_000, ..Limits::default() }),
        set(Limits { rows: u64::MAX, value_bytes: 1, ..Limits::default() }),
        Body::SetLimits(internal::SetLimits::default()),
        set(Limits { rows: 50_000, value_bytes: 1 << 20, ..Limits::default() }),
        Body::Activate(Activate::default()),
        activation(b"never uploaded", false),
        back(b"", b"never uploaded", Way::Unspecified),
        Body::EndReuse(EndReuse::default()),
        Body::Checkpoint(Checkpoint { voters: 1, voter_ids: Vec::new() }),
        Body::DigestReport(DigestReport { index: 1, host_id: 1, digest: Bytes::from_static(b"short") }),
        Body::DigestReport(DigestReport { index: 1, host_id: 1, digest: Bytes::from_static(&[1; 32]) }),
    ]);
    r.rig().machine.take_proposals();
    r.end_of("without a module");
}

/// Chunks that fit and chunks that do not. The bytes are not a module, so their digests are always the same.
fn uploads(r: &mut Recorder) {
    let good = ModuleChunk {
        digest: Bytes::copy_from_slice(&Digest::of(JUNK).0),
        size: JUNK.len() as u64,
        data: Bytes::from_static(JUNK),
        ..ModuleChunk::default()
    };
    for bad in [
        ModuleChunk { digest: Bytes::from_static(b"short"), ..good.clone() },
        ModuleChunk { size: 0, ..good.clone() },
        ModuleChunk { size: u64::MAX, ..good.clone() },
        ModuleChunk { size: 40 << 20, ..good.clone() },
        ModuleChunk { data: Bytes::new(), ..good.clone() },
        ModuleChunk { size: 10, ..good.clone() },
        ModuleChunk { offset: u64::MAX, ..good.clone() },
        ModuleChunk { digest: Bytes::from_static(&[7; 32]), ..good.clone() },
    ] {
        r.one(Body::ModuleChunk(bad)).expect_err("a bad part");
    }
    let end = JUNK.len();
    r.apply([
        chunk(JUNK, 5, 9),
        chunk(JUNK, 0, 9),
        chunk(JUNK, 20, end),
        chunk(JUNK, 9, 20),
        chunk(JUNK, 0, 20),
        activation(JUNK, false),
        Body::ModuleChunk(ModuleChunk { size: 1 + good.size, offset: 20, ..good.clone() }),
        set(Limits { module_bytes: 20, ..Limits::default() }),
        chunk(JUNK, 20, end),
        set(Limits { module_bytes: 32 << 20, ..Limits::default() }),
        chunk(JUNK, 20, end),
        whole(JUNK),
        activation(JUNK, true),
        set(Limits { module_bytes: 20, ..Limits::default() }),
        activation(JUNK, true),
        set(Limits { module_bytes: 32 << 20, ..Limits::default() }),
    ]);
    // One upload more than the maximum, in turns.
    let many: Vec<Vec<u8>> = (0..6_u8).map(|n| vec![n; 100]).collect();
    r.apply(many.iter().map(|bytes| chunk(bytes, 0, 50)));
    r.apply(many.iter().map(|bytes| chunk(bytes, 50, 70)));
    r.apply(many.iter().map(|bytes| chunk(bytes, 70, 100)));
    r.apply([activation(&many[5], false), whole(b"hello, world"), activation(b"hello, world", false)]);
    r.apply([whole(b"\0asm\x01\0\0\0"), activation(b"\0asm\x01\0\0\0", false)]);
    for form in ["nameless", "silent"] {
        r.apply([whole(&probe(form)), activation(&probe(form), false)]);
    }
    r.end_of("uploads");
}

/// A checkpoint at which all hosts agree, and reports without an effect.
fn agree(r: &mut Recorder, voters: u32) {
    let (at, own) = checkpoint(r, voters);
    let report = |host_id: u64| DigestReport { index: at, host_id, digest: Bytes::copy_from_slice(&own) };
    let reports = (1..=u64::from(voters)).chain([1, 2]).map(|host| Body::DigestReport(report(host)));
    r.apply(reports);
    r.apply([
        Body::DigestReport(DigestReport { index: at - 1, ..report(1) }),
        Body::DigestReport(DigestReport { digest: Bytes::from_static(b"short"), ..report(9) }),
    ]);
}

/// Applies a checkpoint. Returns its index, and this machine's effect digest.
fn checkpoint(r: &mut Recorder, voters: u32) -> (u64, [u8; 32]) {
    r.rig().machine.take_proposals();
    r.one(Body::Checkpoint(Checkpoint { voters, voter_ids: Vec::new() })).expect("a checkpoint");
    let (at, own) = r.rig().reader.effect_digest();
    r.masks.effects("own effects", own);
    (at, own)
}

fn end_reuse(r: &mut Recorder, kv: &[u8]) {
    let digest = Bytes::copy_from_slice(&Digest::of(kv).0);
    let index = r.next();
    r.apply([
        Body::EndReuse(EndReuse { digest: Bytes::from_static(&[0; 32]), index }),
        Body::EndReuse(EndReuse { digest: digest.clone(), index: 1 }),
        Body::EndReuse(EndReuse { digest: digest.clone(), index }),
        Body::EndReuse(EndReuse { digest, index }),
        call("kv.v1.Kv/Put", "\x0a\x01k\x12\x01v"),
    ]);
}

/// Calls the chat within limits that are too small for it, one after the other.
fn calls_at_their_limits(r: &mut Recorder, people: &mut calls::People, random: &mut Random) {
    for limits in [
        Limits { fuel: 1_000, ..Limits::default() },
        Limits { memory_bytes: 70_000, ..Limits::default() },
        Limits { sql_steps: 20, ..Limits::default() },
        Limits { reply_bytes: 10, ..Limits::default() },
        Limits { rows: 1, result_bytes: 1, ..Limits::default() },
        Limits { database_bytes: 5_000, ..Limits::default() },
    ] {
        r.one(set(limits)).expect("limits");
        people.talk(r, random, 15);
        let default = telegraft_machine::Limits::DEFAULT;
        r.one(set(default.into())).expect("limits");
    }
}

fn back(from: &[u8], to: &[u8], way: Way) -> Body {
    let digest = Bytes::copy_from_slice(&Digest::of(to).0);
    Body::Rollback(Rollback { digest, way: way.into(), from: Bytes::copy_from_slice(from), ..Rollback::default() })
}

/// Activations and rollbacks of the probe, of every kind.
fn rollbacks(r: &mut Recorder) {
    let [one, two] = ["one", "two"].map(probe);
    let failing = ["trapping", "failing", "losing"].map(probe);
    let digest = |module: &[u8]| Digest::of(module).0;
    for what in ["VIEW both", "TABLE o", "TABLE t"] {
        r.one(call("exec", format!("DROP {what}"))).expect(what);
    }
    r.one(call("exec", "CREATE TABLE t(k INTEGER PRIMARY KEY, v TEXT UNIQUE)")).expect("a table");
    r.apply([insert(1), call("exec", "CREATE TABLE w(a PRIMARY KEY, b) WITHOUT ROWID"), insert(2)]);
    for form in &PROBES[1..8] {
        r.apply(parts(&probe(form), 2));
    }
    // First make sure that all earlier activations are of the probe.
    for _ in 0..3 {
        r.apply([activation(&two, false), activation(&one, false)]);
    }
    // Rollbacks that leave the data unchanged.
    r.apply([
        back(b"", &two, Way::Unspecified),
        activation(&two, true),
        insert(3),
        back(&digest(&one), &one, Way::Unspecified),
        back(b"short", &one, Way::Unspecified),
        back(b"", &two, Way::Unspecified),
        back(b"", &one, Way::KeptState),
        back(&digest(&two), &one, Way::Unspecified),
        insert(4),
    ]);
    let again = Item::Session(ADMIN, 1, activation(&two, false));
    let repeated = Item::Session(ADMIN, 2, back(b"", &one, Way::Unspecified));
    r.apply([again.clone(), again, repeated.clone(), repeated]);
    // Activations that fail change nothing.
    for module in &failing {
        r.apply([insert(5), activation(module, false), call("exec", "DELETE FROM t WHERE k = 5")]);
    }
    for round in 0..3 {
        rollbacks_of_schemas(r, round);
    }
    // More activations than the maximum on the stack, and more rollbacks.
    for _ in 0..20 {
        r.apply([activation(&two, false), activation(&one, false)]);
    }
    for round in 0..20 {
        r.apply([back(b"", &two, Way::Unspecified), insert(100 + round), back(b"", &one, Way::Unspecified)]);
    }
}

fn insert(k: i32) -> Body {
    call("exec", format!("INSERT INTO t(k, v) VALUES ({k}, 'rolled back {k}')"))
}

/// Activates a higher schema version than the first one's, then rolls back with the kept state, or with a downgrade.
fn rollbacks_of_schemas(r: &mut Recorder, round: i32) {
    let [one, two, risen, reversible, stuck] = ["one", "two", "risen", "reversible", "stuck"].map(probe);
    r.one(activation(&risen, round == 1)).expect("risen");
    r.apply([insert(10 + round), call("exec", "DELETE FROM w"), call("exec", "CREATE TABLE made(a)")]);
    r.apply([back(b"", &one, Way::Unspecified), call("exec", "INSERT INTO t VALUES (1, 'no')")]);
    r.one(back(&Digest::of(&risen).0, &one, Way::KeptState)).expect("the kept state");
    r.apply([insert(10 + round), call("exec", "INSERT INTO made VALUES (1)")]);

    r.one(activation(&risen, false)).expect("risen");
    r.one(activation(&reversible, true)).expect("reversible");
    r.apply([insert(20 + round), activation(&two, false), call("exec", "INSERT INTO inits VALUES ('x')")]);
    r.one(back(b"", &risen, Way::Unspecified)).expect("a downgrade");
    r.apply([insert(30 + round), call("exec", "INSERT INTO inits VALUES ('y')")]);

    r.one(activation(&stuck, false)).expect("stuck");
    r.apply([insert(40 + round), back(b"", &risen, Way::Unspecified)]);
    r.one(back(b"", &risen, Way::KeptState)).expect("the newer kept state");
    r.one(insert(40 + round)).expect("a row");
    r.one(back(b"", &one, Way::KeptState)).expect("the older kept state");
    r.apply([insert(50 + round), back(b"", &one, Way::KeptState)]);
}

/// Calls each hostile module.
fn hostile(r: &mut Recorder) {
    let limits = Limits {
        fuel: 30_000_000,
        memory_bytes: 16 << 20,
        sql_steps: 50_000,
        rows: 10_000,
        result_bytes: 2 << 20,
        reply_bytes: 1 << 20,
        value_bytes: 1 << 20,
        database_bytes: 32 << 20,
        module_bytes: 32 << 20,
    };
    r.one(set(limits)).expect("limits");
    for (number, (name, module)) in (0..).zip(HOSTILE) {
        r.apply(parts(module, 2));
        let activated = r.one(activation_with(module, false, Some(limits)));
        assert_eq!(activated.is_ok(), *name != "poisoned_init", "{name}: {activated:?}");
        r.apply([
            Item::Plain(call("hostile.v1.Hostile/Keep", name)),
            Item::Session("attacker", number, call("hostile.v1.Hostile/Attack", "")),
            Item::Plain(call("hostile.v1.Hostile/Kept", "")),
            Item::Plain(call("hostile.v1.Hostile/Keep", "")),
            Item::Session("attacker", number, call("hostile.v1.Hostile/Attack", "")),
        ]);
    }
    odd_entries(r);
    r.one(set(telegraft_machine::Limits::DEFAULT.into())).expect("limits");
}

/// One of three hosts reports another effect digest, while instances are reused.
fn disagree(r: &mut Recorder) {
    let one = probe("one");
    r.apply([activation(&probe("two"), false), activation(&one, true), call("exec", "SELECT 1")]);
    let (at, own) = checkpoint(r, 3);
    let other = [0xab; 32];
    r.masks.effects("other effects", other);
    for (host_id, digest) in [(1, own), (2, other), (3, own), (3, other)] {
        r.one(Body::DigestReport(DigestReport { index: at, host_id, digest: Bytes::copy_from_slice(&digest) }))
            .expect("a report");
    }
    let active = r.rig().reader.active().expect("the probe");
    assert!(!active.reuse, "replicas differ, and instances are reused still");
    r.apply([call("exec", "SELECT 1"), call("memory", ""), call("memory", "")]);
}

/// Rollbacks whose replies name the digests of modules written in Rust. From here on the effect digest depends on their
/// bytes.
fn rollbacks_in_rust(r: &mut Recorder, people: &mut calls::People, random: &mut Random) {
    let [chat, poll, kv] = [CHAT, POLL, KV].map(|module| r.built(module));
    for (from, to) in [(&kv, &chat), (&poll, &kv), (&chat, &poll)] {
        r.apply([activation(to, false), activation(from, true)]);
        calls::pairs(r, random, 1);
        people.talk(r, random, 20);
        r.apply([
            back(&Digest::of(to).0, to, Way::Unspecified),
            back(b"", to, Way::KeptState),
            back(&Digest::of(from).0, to, Way::Unspecified),
        ]);
        people.talk(r, random, 20);
        calls::polls(r, random, 1);
    }
}

/// The majority reports another effect digest, so the machine halts.
fn halt(r: &mut Recorder) {
    let (at, own) = checkpoint(r, 3);
    let report = |host_id: u64, digest: [u8; 32]| {
        Body::DigestReport(DigestReport { index: at, host_id, digest: Bytes::copy_from_slice(&digest) })
    };
    let other = [0xcd; 32];
    r.masks.effects("the majority's effects", other);
    let outcomes = r.apply([report(2, other), report(1, own), report(3, other), call("exec", "SELECT 1")]);
    assert_eq!(outcomes.len(), 3);
}

/// Decodes the replies among the outcomes.
pub fn replies<R: Message + Default>(outcomes: &[Outcome]) -> impl Iterator<Item = (usize, R)> {
    let answered = outcomes.iter().enumerate().filter_map(|(at, outcome)| Some((at, outcome.as_ref().ok()?)));
    answered.filter_map(|(at, reply)| Some((at, R::decode(reply.clone()).ok()?)))
}
