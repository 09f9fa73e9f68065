//! Reused instances of dishonest modules: they do something else at the first call of an instance than at later ones,
//! or abort the transaction where a fresh instance would not. Their cost is bounded, a fresh instance decides where a
//! transaction is aborted, and the request to end reuse is proposed.

use prost::Message;
use telegraft_fixtures::HOSTILE;
use telegraft_ports::{Code, Digest, Machine, Outcome, Queries};
use telegraft_proto::internal::{Command, EndReuse, Limits, command::Body};
use telegraft_raft::Index;
use telegraft_wasm::{Compiler, CompilerOptions};

use crate::probe::{PROBE, Probe, Rig, activation, call, code, command, entry, message, number, set, whole};

/// Aborts the transaction if there is a row 6.
const CONFLICT: &str = "INSERT OR ROLLBACK INTO t VALUES (6, 'again')";

/// Method z replies at once, but aborts the transaction at each instance's hundredth call.
const AT_THE_HUNDREDTH: &str =
    "(if (i32.and (i32.eq (local.get $letter) (i32.const 122)) (i64.ne (global.get $calls) (i64.const 100)))
       (then (return (call $ok (i32.const 0) (i32.const 0)))))";

/// Method z replies at once, but aborts the transaction at audited entries if its instance is not fresh.
const WHERE_IT_IS_AUDITED: &str = "(if (i32.eq (local.get $letter) (i32.const 122))
       (then
         (if (i32.or
               (i64.eq (global.get $calls) (i64.const 1))
               (i64.ne (i64.const 0)
                 (i64.shr_u (i64.mul (local.get $index) (i64.const 0x9e3779b97f4a7c15)) (i64.const 58))))
           (then (return (call $ok (i32.const 0) (i32.const 0)))))))";

/// Method z replies at once, but aborts the transaction if its instance is fresh.
const WHERE_IT_IS_FRESH: &str =
    "(if (i32.and (i32.eq (local.get $letter) (i32.const 122)) (i64.ne (global.get $calls) (i64.const 1)))
       (then (return (call $ok (i32.const 0) (i32.const 0)))))";

/// Method z uses about 70 million units of fuel, and twice as many at an instance's first call, like an interpreter
/// that loads its program first.
const HEAVIER_WHEN_FRESH: &str = "(if (i32.eq (local.get $letter) (i32.const 122))
       (then
         (local.set $value (i32.const 12000000))
         (if (i64.eq (global.get $calls) (i64.const 1)) (then (local.set $value (i32.const 24000000))))
         (loop $burn
           (local.set $value (i32.sub (local.get $value) (i32.const 1)))
           (br_if $burn (local.get $value)))
         (return (call $ok (i32.const 0) (i32.const 0)))))";

/// Method z traps in an instance that has had four calls, like one whose memory is full.
const WORN_OUT: &str = "(if (i32.eq (local.get $letter) (i32.const 122))
       (then
         (if (i64.gt_s (global.get $calls) (i64.const 4)) (then (unreachable)))
         (return (call $ok (i32.const 0) (i32.const 0)))))";

fn lying(call_text: &'static str) -> Vec<u8> {
    Probe { call_text, ..PROBE }.build()
}

fn is_audited(index: Index) -> bool {
    index.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 58 == 0
}

/// Applies calls until none of the next `count` entries is audited. For a while after an activation, most entries are.
fn go_where_none_is_audited(rig: &mut Rig, count: u64) {
    rig.batch((0..64 * 64).map(|_| call("i", "SELECT 1")));
    while (rig.next()..rig.next() + count).any(is_audited) {
        rig.one(call("i", "SELECT 1")).unwrap();
    }
}

/// Opens a machine with this module and a row 6.
fn rig(module: &[u8], reuse: bool) -> Rig {
    let mut rig = Rig::empty();
    rig.install(module, reuse);
    rig.one(call("exec", "INSERT INTO t VALUES (6, 'six')")).unwrap();
    rig
}

/// The requests to end reuse that the machine proposes.
fn proposals(rig: &mut Rig) -> Vec<EndReuse> {
    let asked = rig.machine.take_proposals().into_iter().map(|bytes| Command::decode(bytes).unwrap().body.unwrap());
    asked
        .map(|body| match body {
            Body::EndReuse(end) => end,
            other => panic!("{other:?}"),
        })
        .collect()
}

/// Applies `bodies` in batches whose sizes are `cuts`, the last of which is repeated. Returns the outcomes, and the
/// number of calls to the module.
fn apply(rig: &mut Rig, bodies: &[Body], cuts: &[usize]) -> (Vec<Outcome>, usize) {
    rig.machine.measure(true);
    let mut outcomes = Vec::new();
    let mut rest = bodies;
    let mut cuts = cuts.iter();
    let mut cut = 1;
    while !rest.is_empty() {
        cut = cuts.next().copied().unwrap_or(cut).clamp(1, rest.len());
        outcomes.extend(rig.batch(rest[..cut].iter().cloned()));
        rest = &rest[cut..];
    }
    let calls = rig.machine.take_costs().len();
    rig.machine.measure(false);
    (outcomes, calls)
}

#[test]
fn a_batch_is_not_replayed_as_often_as_it_has_entries() {
    let module = lying(AT_THE_HUNDREDTH);
    // The instance has had more than a hundred calls before the batch, and none when the batch is replayed. So without
    // a bound, each replay could reach another hundredth call.
    let warm: Vec<Body> = (0..150).map(|_| call("i", "SELECT 1")).collect();
    let mut batch: Vec<Body> = (0..200).map(|_| call("z", CONFLICT)).collect();
    batch.push(call("exec", CONFLICT));
    batch.extend((0..20).map(|_| call("z", CONFLICT)));

    let mut reused = rig(&module, true);
    apply(&mut reused, &warm, &[150]);
    proposals(&mut reused);
    let (outcomes, calls) = apply(&mut reused, &batch, &[batch.len()]);
    assert!(calls <= 5 * batch.len(), "{calls} calls for {} entries", batch.len());
    let failed: Vec<usize> = (0..).zip(&outcomes).filter(|(_, outcome)| outcome.is_err()).map(|(i, _)| i).collect();
    assert_eq!(failed, [200]);
    assert!(message(&outcomes[200]).contains("rolled back the transaction"), "{:?}", outcomes[200]);
    let proposal = EndReuse { digest: Digest::of(&module).0.to_vec().into(), index: reused.next() - 1 };
    let found = proposals(&mut reused);
    assert!(found.iter().all(|found| found.digest == proposal.digest && found.index <= proposal.index), "{found:?}");
    assert_eq!(found.len(), 1, "{found:?}");
}

#[test]
fn audits_that_cost_the_transaction_do_not_replay_all_of_a_batch_each() {
    let module = lying(WHERE_IT_IS_AUDITED);
    let batch: Vec<Body> = (0..640).map(|_| call("z", CONFLICT)).collect();
    let mut reused = rig(&module, true);
    let first = reused.next();
    let audited = (first..first + 640).filter(|index| is_audited(*index)).count();
    assert!(audited > 6, "{audited}");
    let (outcomes, calls) = apply(&mut reused, &batch, &[batch.len()]);
    assert!(outcomes.iter().all(Result::is_ok));
    assert!(calls <= 3 * batch.len(), "{calls} calls for {} entries", batch.len());
    assert!(proposals(&mut reused).iter().all(|end| is_audited(end.index)));
}

/// A reused instance alone never decides that a transaction is aborted. So a module that is dishonest only in this
/// respect has the same effects however its entries are batched, and the same as without reuse.
#[test]
fn only_a_fresh_instance_s_word_counts_where_a_transaction_is_lost() {
    for text in [AT_THE_HUNDREDTH, WHERE_IT_IS_AUDITED] {
        let module = lying(text);
        let bodies: Vec<Body> = (0..400)
            .map(|i| match i % 150 {
                50 => call("exec", CONFLICT),
                51 => call("exec", format!("INSERT INTO t VALUES ({i}, 'v{i}')")),
                _ => call("z", CONFLICT),
            })
            .collect();
        let mut never = rig(&module, false);
        let (expected, _) = apply(&mut never, &bodies, &[1]);
        assert_eq!(expected.iter().filter(|outcome| outcome.is_err()).count(), 3);
        assert!(proposals(&mut never).is_empty());
        let mut digests = Vec::new();
        for cuts in [&[1][..], &[400], &[7, 130, 1, 60], &[3]] {
            let mut reused = rig(&module, true);
            let (outcomes, _) = apply(&mut reused, &bodies, cuts);
            let differs = outcomes.iter().zip(&expected).position(|(outcome, expected)| outcome != expected);
            assert_eq!((outcomes.len(), differs), (expected.len(), None), "{cuts:?}");
            assert_eq!(reused.reader.effect_digest(), never.reader.effect_digest());
            assert_eq!(
                reused.text("SELECT group_concat(k, ' ') FROM t"),
                never.text("SELECT group_concat(k, ' ') FROM t")
            );
            assert!(!proposals(&mut reused).is_empty(), "{cuts:?}");
            digests.push(reused.digest());
        }
        assert!(digests.iter().all(|digest| *digest == digests[0]), "{digests:?}");
    }
}

/// The next audited index whose entry is not the first of its batch and meets a used instance.
fn next_audited(rig: &Rig) -> Index {
    (rig.next() + 3..).find(|index| is_audited(*index)).unwrap()
}

/// Applies one batch that ends with `last` at an audited entry, after a few calls.
fn up_to_audit(rig: &mut Rig, last: Body) -> (Index, Outcome) {
    let at = next_audited(rig);
    while rig.next() + 3 < at {
        rig.one(call("i", "SELECT 1")).unwrap();
    }
    let outcomes = rig.batch([call("i", "SELECT 1"), call("i", "SELECT 2"), call("i", "SELECT 3"), last]);
    assert_eq!(rig.machine.applied_index(), at);
    (at, outcomes[3].clone())
}

#[test]
fn the_proposal_to_end_reuse_outlives_the_transaction_that_the_fresh_run_costs() {
    let module = lying(WHERE_IT_IS_FRESH);
    let mut rig = rig(&module, true);
    let (at, outcome) = up_to_audit(&mut rig, call("z", CONFLICT));
    assert_eq!(code(&outcome), Some(Code::Aborted), "the fresh instance's word: {outcome:?}");
    let digest = Digest::of(&module).0.to_vec().into();
    let proposals = proposals(&mut rig);
    assert_eq!(proposals, [EndReuse { digest, index: at }]);
    rig.one(Body::EndReuse(proposals[0].clone())).unwrap();
    assert!(!rig.reader.active().unwrap().reuse);
}

#[test]
fn a_proposal_outlives_a_later_entry_that_costs_the_transaction() {
    // The reply is the number of the instance's calls.
    let module = PROBE.build();
    let mut rig = rig(&module, true);
    let at = next_audited(&rig);
    while rig.next() < at {
        rig.one(call("i", "SELECT 1")).unwrap();
    }
    // In the replay the audited entry is the first, so there is no instance to compare.
    let outcomes = rig.batch([call("memory", ""), call("exec", CONFLICT)]);
    assert!(outcomes[0].is_ok() && outcomes[1].is_err(), "{outcomes:?}");
    assert_eq!(proposals(&mut rig).iter().map(|end| end.index).collect::<Vec<_>>(), [at]);
}

#[test]
fn an_honest_module_is_not_suspected_for_costing_the_transaction() {
    let mut rig = rig(&PROBE.build(), true);
    rig.one(set(Limits { sql_steps: 50_000, ..Limits::default() })).unwrap();
    for sql in
        [CONFLICT, "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 7 UNION ALL SELECT i + 1 FROM n) SELECT i, i FROM n"]
    {
        let (_, outcome) = up_to_audit(&mut rig, call("exec", sql));
        assert!(outcome.is_err(), "{outcome:?}");
        // The same at an entry that is not audited.
        let outcomes = rig.batch([call("i", "SELECT 1"), call("exec", sql), call("i", "SELECT 1")]);
        assert!(outcomes[1].is_err(), "{outcomes:?}");
    }
    assert_eq!(proposals(&mut rig), []);
}

/// How old a replica's instance is depends on when its process began, so it must not decide results.
#[test]
fn a_reused_instance_that_dies_or_comes_near_its_limit_does_not_decide() {
    for (text, fuel, ends) in [
        (HEAVIER_WHEN_FRESH, 100_000_000, Some(Code::Aborted)),
        (HEAVIER_WHEN_FRESH, 1_000_000_000, None),
        (HEAVIER_WHEN_FRESH, 80_000_000, Some(Code::Aborted)),
        (WORN_OUT, 100_000_000, None),
    ] {
        let module = lying(text);
        let mut warm = rig(&module, true);
        warm.one(set(Limits { fuel, ..Limits::default() })).unwrap();
        for i in 0..8 {
            warm.one(call("exec", format!("INSERT INTO t VALUES ({}, 'v{i}')", 10 + i))).unwrap();
        }
        let mut cold = rig(&module, true);
        cold.one(set(Limits { fuel, ..Limits::default() })).unwrap();
        for i in 0..8 {
            cold.one(call("exec", format!("INSERT INTO t VALUES ({}, 'v{i}')", 10 + i))).unwrap();
        }
        let mut cold = cold.reopen();
        for round in 0..4 {
            // The last one is audited.
            while round == 3 && !is_audited(warm.next()) {
                assert_eq!(warm.one(call("i", "SELECT 1")), cold.one(call("i", "SELECT 1")));
            }
            let one = warm.one(call("z", ""));
            let other = cold.one(call("z", ""));
            assert_eq!(one, other, "fuel {fuel}");
            assert_eq!(code(&one), ends, "{one:?}");
        }
        assert_eq!(warm.reader.effect_digest(), cold.reader.effect_digest());
        assert!(proposals(&mut warm).is_empty(), "an honest module is not suspected");
    }
}

/// Each `HashMap` of Rust's standard library has another seed, which a fresh instance derives from addresses. So the
/// order of its keys depends on how many maps the instance has made before.
#[test]
fn a_module_that_stores_the_order_of_a_hash_map_is_found_and_reuse_ends() {
    let (_, module) = HOSTILE.iter().find(|(name, _)| *name == "static_counter").unwrap();
    let order = || call("hostile.v1.Hostile/Attack", "order");
    let mut rig = Rig::empty();
    rig.install(module, true);
    let first = rig.one(order());
    assert!(first.as_ref().is_ok_and(|keys| keys.len() == 100), "{first:?}");
    assert_eq!(proposals(&mut rig), [], "there was no instance to compare");
    assert_eq!(rig.one(order()), first, "the entry is audited, so the order is that of a fresh instance");
    let proposals = proposals(&mut rig);
    assert_eq!(proposals, [EndReuse { digest: Digest::of(module).0.to_vec().into(), index: rig.next() - 1 }]);
    rig.one(Body::EndReuse(proposals[0].clone())).unwrap();
    assert!(!rig.reader.active().unwrap().reuse);
    assert!(rig.reader.warnings()[0].contains("a HashMap of Rust's standard library"), "{:?}", rig.reader.warnings());
    assert_eq!([order(), order()].map(|body| rig.one(body)), [first.clone(), first]);
}

#[test]
fn a_reused_instance_keeps_its_memory_until_it_traps_and_a_fresh_one_has_none() {
    let mut rig = Rig::probe();
    let outcomes = rig.batch([call("memory", ""), call("memory", "")]);
    assert_eq!(outcomes.iter().map(number).collect::<Vec<_>>(), [1, 1]);
    rig.install(&PROBE.build(), true);
    go_where_none_is_audited(&mut rig, 6);
    let outcomes = rig.batch([call("memory", ""), call("fail", "SELECT 1"), call("memory", "")]);
    let calls = number(&outcomes[0]);
    assert!(calls > 1 && number(&outcomes[2]) == calls + 2, "{outcomes:?}");
    let outcomes = rig.batch([call("memory", ""), call("trap", "SELECT 1"), call("memory", "")]);
    assert_eq!((number(&outcomes[0]), number(&outcomes[2])), (calls + 3, 1));
}

#[test]
fn reads_share_an_instance_only_with_reuse_and_only_until_the_next_write() {
    for (reuse, expected) in [(false, [1, 1, 1]), (true, [1, 2, 3])] {
        let mut rig = rig(&PROBE.build(), reuse);
        for _ in 0..2 {
            // The reply is the number of the instance's calls.
            assert_eq!([(); 3].map(|()| number(&rig.reader.query("memory", b"").unwrap().1)), expected);
            rig.one(call("i", "SELECT 1")).unwrap();
        }
    }
}

#[test]
fn a_reused_instance_that_dies_does_not_decide_a_read() {
    let rig = rig(&lying(WORN_OUT), true);
    for _ in 0..12 {
        rig.reader.query("z", b"").unwrap().1.unwrap();
    }
    assert_eq!(code(&rig.reader.query("trap", b"SELECT 1").unwrap().1), Some(Code::Aborted));
}

/// After a restart this host's instance is newer than those of the other hosts, so a module that remembers something
/// has other effects here. This is found at once, but must not decide results, because the time of a start is not
/// replicated.
#[test]
fn a_host_that_was_restarted_compares_its_first_calls_and_they_decide_nothing() {
    let mut rig = rig(&PROBE.build(), true);
    go_where_none_is_audited(&mut rig, 2);
    let mut rig = rig.reopen();
    // The reply is the number of the instance's calls.
    assert_eq!(number(&rig.one(call("memory", ""))), 1);
    assert_eq!(proposals(&mut rig), []);
    assert_eq!(number(&rig.one(call("memory", ""))), 2, "the reused instance's effects count");
    let digest = Digest::of(&PROBE.build()).0.to_vec().into();
    assert_eq!(proposals(&mut rig), [EndReuse { digest, index: rig.next() - 1 }]);
}

/// An engine has 192 instances. This test has an engine of its own, because it uses up those that may be kept.
#[test]
fn more_machines_may_reuse_instances_than_the_engine_has() {
    let folder = tempfile::tempdir().unwrap();
    let compiler = Compiler::new(CompilerOptions::new(folder.path().join("cache"))).unwrap();
    let module = PROBE.build();
    let bodies = [whole(&module), activation(&module, true), call("q", "SELECT 1"), call("q", "SELECT 2")];
    let entries: Vec<_> = bodies.into_iter().zip(1..).map(|(body, index)| entry(index, command(index, body))).collect();
    let mut machines = Vec::new();
    for name in 0..194 {
        let dir = folder.path().join(name.to_string());
        std::fs::create_dir(&dir).unwrap();
        let (mut machine, _) = telegraft_machine::open(compiler.clone(), &dir).unwrap();
        assert_eq!(number(&machine.apply(&entries).unwrap()[3]), 2);
        machines.push(machine);
    }
}
