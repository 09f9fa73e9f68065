//! Whole worlds: the same seed gives the same events, a small set of seeds passes, and every seed that once showed a
//! bug passes too.

use std::io::Write as _;

use telegraft_sim::{
    counts::{Counts, RareEvent},
    judge::live::{self, LiveObservations},
    run::{Report, Run, keep_panics_quiet},
    settings::{Focus, MachineKind},
    shrink::shrink,
};

/// Seeds that showed a bug that is fixed now: seed, machine, first voters (0: the seed decides), the bug. With the
/// feature `defects` they are run with the bug reintroduced, see `found_seeds_still_show_their_bug`.
const REGRESSIONS: &str = include_str!("regressions.txt");

struct Regression {
    run: Run,
    bug: String,
}

fn regressions() -> Vec<Regression> {
    let lines = REGRESSIONS.lines().filter(|line| !line.starts_with('#') && !line.trim().is_empty());
    let regression = |line: &str| {
        let [seed, machine, voters, bug] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            panic!("a line of regressions.txt does not have four words: {line:?}");
        };
        let seed = seed.parse().expect("a seed is a number");
        let run = match machine {
            "plain" => Run::new(seed, MachineKind::Plain),
            "wasm" => Run::new(seed, MachineKind::Wasm),
            other => panic!("there is no machine {other:?}"),
        };
        Regression { run: Run { voters: voters.parse().expect("a number of voters"), ..run }, bug: bug.to_owned() }
    };
    lines.map(regression).collect()
}

fn run(run: &Run) -> Report {
    keep_panics_quiet();
    run.report().expect("the simulator has what it needs")
}

/// Not `panic!`, whose message the quiet hook would drop, nor `eprintln!`, whose captured output ends with the process.
fn fail(why: &str) -> ! {
    writeln!(std::io::stderr(), "{why}").ok();
    std::process::exit(1);
}

fn assert_passes(seed_run: &Run) -> Report {
    let report = run(seed_run);
    if let Some(violation) = &report.violation {
        fail(&format!("seed {}: {violation}\n  {}", seed_run.seed, seed_run.replay_command()));
    }
    report
}

#[test]
fn the_same_seed_gives_the_same_events() {
    for machine in [MachineKind::Plain, MachineKind::Wasm] {
        for seed in [1, 7, 23, 24] {
            let first = run(&Run::new(seed, machine));
            let second = std::thread::spawn(move || run(&Run::new(seed, machine))).join().unwrap();
            assert_eq!(first.digest, second.digest, "seed {seed} with {machine:?}");
            assert_eq!(first.tally.events, second.tally.events);
            let other = run(&Run::new(seed + 1, machine));
            assert_ne!(first.digest, other.digest);
        }
    }
}

#[test]
fn a_trace_changes_nothing() {
    let plain = Run::new(5, MachineKind::Plain);
    let traced = run(&Run { trace: true, ..plain.clone() });
    assert_eq!(run(&plain).digest, traced.digest);
    assert!(traced.lines.len() > 100 && traced.lines.iter().any(|line| line.contains("Leader")));
}

#[test]
fn faults_left_out_of_the_plan_do_not_happen() {
    let all = Run::new(3, MachineKind::Plain);
    assert!(all.plan().len() > 3);
    let none = Run { keep: Some(Vec::new()), ..all.clone() };
    assert_eq!(run(&none).tally.faults, 0);
    assert_eq!(run(&all).tally.faults, all.plan().len() as u64);
    assert!(none.replay_command().ends_with("KEEP=none"));
}

#[test]
fn shrinking_does_not_change_a_passing_run() {
    let report = run(&Run::new(1, MachineKind::Plain));
    let shrunk = shrink(report, |_, _| panic!("there is nothing to shrink")).unwrap();
    assert!(shrunk.violation.is_none() && shrunk.run.keep.is_none());
}

#[test]
fn a_small_set_of_seeds_passes() {
    for seed in 1_000_000..1_000_060 {
        assert_passes(&Run::new(seed, MachineKind::Plain));
    }
    for seed in 1_000_000..1_000_008 {
        assert_passes(&Run::new(seed, MachineKind::Wasm));
    }
}

/// The Wasm worlds whose second period has this subject.
fn worlds_about(focus: Focus) -> impl Iterator<Item = Run> {
    let all = (1..).map(|seed| Run::new(seed, MachineKind::Wasm));
    all.filter(move |run| run.settings().second.is_some_and(|second| second.focus == focus))
}

#[test]
fn snapshots_are_streamed_and_machines_are_repaired_restored_and_upgraded() {
    let first = worlds_about(Focus::Elections).next();
    let both = worlds_about(Focus::Repair).zip(worlds_about(Focus::Upgrade)).flat_map(<[Run; 2]>::from);
    let mut worlds = first.into_iter().chain(both).take(200);
    let mut counts = Counts::default();
    while let Some((_, missing)) = RareEvent::ALL.iter().find(|(what, _)| counts.get(*what) == 0) {
        let Some(world) = worlds.next() else { fail(&format!("there are no {missing} in these worlds:\n{counts}")) };
        counts.add(&assert_passes(&world).tally.counts);
    }
}

#[test]
fn worlds_with_files_and_two_engines_give_the_same_events_twice() {
    for world in [Focus::Repair, Focus::Upgrade].into_iter().flat_map(|focus| worlds_about(focus).take(2)) {
        assert_eq!(run(&world).digest, run(&world).digest, "seed {}", world.seed);
    }
}

/// A world with events and alarms passes, and fails with each of the mistakes that its checkers are to find.
#[test]
fn lost_and_repeated_events_and_early_repeated_and_lost_alarms_are_found() {
    let mut world = Run::new(4, MachineKind::Wasm).world().unwrap();
    assert_eq!(world.run(), Ok(()));
    let observed = world.live_observations().unwrap();
    let committed = &world.judge().committed;
    assert!(observed.firings.len() > 5 && observed.firings.iter().any(|firing| firing.failures > 0), "{observed:?}");
    assert!(
        observed.subscribers.iter().all(|subscriber| subscriber.received.len() > 5 && subscriber.streams > 5),
        "{observed:?}"
    );
    type Mistake = fn(&mut LiveObservations);
    let mistakes: [(char, Mistake); 9] = [
        ('N', |observations| drop(observations.subscribers[0].received.remove(2))),
        ('N', |observations| drop(observations.subscribers[1].received.pop())),
        ('N', |observations| observations.subscribers[2].received.swap(2, 3)),
        ('N', |observations| observations.subscribers[3].received.extend_from_within(..1)),
        ('N', |observations| observations.subscribers[0].received = observations.subscribers[1].received.clone()),
        ('N', |observations| {
            let subscriber = &mut observations.subscribers[2];
            subscriber.skipped.push((subscriber.start_position, subscriber.received.remove(0).position));
        }),
        ('A', |observations| observations.firings[2].time_us = observations.firings[2].at_us - 1),
        ('A', |observations| observations.firings.extend_from_within(..1)),
        ('A', |observations| drop(observations.firings.pop())),
    ];
    for (number, (checker, mistake)) in mistakes.into_iter().enumerate() {
        let mut wrong = observed.clone();
        mistake(&mut wrong);
        assert_eq!(
            live::check_events_and_alarms(committed, &wrong).map_err(|found| found.checker),
            Err(checker),
            "mistake {number}"
        );
    }
    // A log that ends before the last alarm, as if no leader had proposed its entry.
    let LiveObservations { mut firings, foreign, .. } = observed;
    let before = usize::try_from(firings.pop().unwrap().index).unwrap() - 1;
    let found = live::check_events_and_alarms(
        &committed[..before],
        &LiveObservations { subscribers: Vec::new(), firings, foreign },
    )
    .unwrap_err();
    assert!(found.what.contains("has never fired"), "{found}");
}

#[test]
fn seeds_that_once_failed_pass() {
    let all = regressions();
    assert!(!all.is_empty());
    for Regression { run: seed_run, bug } in &all {
        eprintln!("seed {} once showed {bug}", seed_run.seed);
        assert_passes(seed_run);
    }
}

/// A regression seed is only useful as long as it would detect the bug: with its bug reintroduced it fails.
#[cfg(feature = "defects")]
#[test]
fn found_seeds_still_show_their_bug() {
    use telegraft_raft::defects;
    for Regression { run: seed_run, bug } in regressions() {
        let class =
            telegraft_sim::defects::class_by_defect_name(&bug).unwrap_or_else(|| panic!("there is no bug {bug}"));
        defects::choose(Some(class.defect));
        let report = run(&seed_run);
        defects::choose(None);
        assert!(report.violation.is_some(), "seed {} no longer shows {bug}: find another", seed_run.seed);
    }
}
