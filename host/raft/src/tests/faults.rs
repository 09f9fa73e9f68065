//! Runs clusters with many seeds of faults. After each, the cluster must recover.

use super::cluster::{Cluster, Options};
use crate::Config;

/// How often things have happened in all runs of a test. They show that the faults leave something to test.
#[derive(Debug, Default)]
struct Totals {
    elections: usize,
    committed: usize,
    snapshots: usize,
    reads: usize,
    conf_changes: usize,
}

/// Runs each seed with faults, then without. Reports the seed that failed, and returns the totals of all seeds.
fn run(name: &str, seeds: std::ops::Range<u64>, events: usize, options: fn() -> Options) -> Totals {
    let mut totals = Totals::default();
    for seed in seeds {
        let result = std::panic::catch_unwind(|| {
            let mut cluster = Cluster::new(seed, options());
            for event in 0..events {
                cluster.event(true);
                if event % 500 == 0 {
                    cluster.check_log_matching();
                }
            }
            cluster.converge();
            cluster
        });
        match result {
            Ok(cluster) => {
                totals.elections += cluster.elections;
                totals.committed += cluster.committed.len();
                totals.snapshots += cluster.snapshots_installed;
                totals.reads += cluster.reads_answered;
                totals.conf_changes += cluster.conf_changes_applied;
            }
            Err(panic) => {
                eprintln!("{name}: seed {seed} failed");
                std::panic::resume_unwind(panic);
            }
        }
    }
    eprintln!("{name}: {totals:?}");
    totals
}

fn options(nodes: u64, configure: fn(&mut Config)) -> Options {
    Options {
        nodes,
        voters: (1..=nodes).collect(),
        configure,
        conf_changes: false,
        drop_percent: 15,
        unusual_percent: 0,
    }
}

fn disable_pre_vote_and_check_quorum(config: &mut Config) {
    config.pre_vote = false;
    config.check_quorum = false;
}

#[test]
fn three_nodes_with_writes_in_progress_survive_faults() {
    let Totals { elections, committed, snapshots, .. } = run("async", 0..150, 4000, || options(3, |_| ()));
    assert!(elections > 300 && committed > 3000 && snapshots > 10, "the faults leave something to test");
}

#[test]
fn five_nodes_without_prevote_and_leases_survive_faults() {
    run("disruptive", 1000..1080, 5000, || options(5, disable_pre_vote_and_check_quorum));
}

#[test]
fn synchronous_writes_survive_faults() {
    run("sync", 2000..2100, 4000, || options(3, |config| config.async_storage_writes = false));
}

#[test]
fn configuration_changes_survive_faults() {
    let Totals { conf_changes, .. } = run("membership", 3000..3150, 6000, || {
        let mut options = options(5, |_| ());
        options.voters = vec![1, 2, 3];
        options.conf_changes = true;
        options
    });
    assert!(conf_changes > 300, "the faults leave something to test");
}

#[test]
fn constantly_changing_leaders_lose_nothing() {
    let Totals { elections, reads, .. } = run("churn", 5000..5300, 4000, || {
        let mut options = options(5, disable_pre_vote_and_check_quorum);
        options.drop_percent = 25;
        options.unusual_percent = 4;
        options
    });
    assert!(elections > 1500 && reads > 100, "the faults leave something to test");
}

#[test]
fn a_tiny_window_never_gets_stuck() {
    run("window", 4000..4080, 4000, || options(3, |config| config.inflight_messages_max = 1));
}
