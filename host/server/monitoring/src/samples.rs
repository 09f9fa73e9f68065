//! This host's figures of the last hour, for the console's plots. They are only in memory.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use telegraft_proto::v1::{Durations, HostSample, MethodSample};
use telegraft_server_base::{
    admission::pressure::resident_bytes,
    telemetry::{
        histogram::{BOUNDS_US, Histogram, micros},
        meters::{CallOutcome, Counter, METERS},
        methods::MODULE_METHODS,
    },
};
use telegraft_server_cluster::machines::RunningMachines;
use telegraft_server_controllers::{Controller, Next, Progress, Scope, Spec};
use telegraft_server_member::host::state::HostState;

use crate::{
    conditions::trends::{Reading, TRENDS},
    process,
};

/// Time between two samples.
const INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of samples: those of an hour.
const SAMPLES_MAX: usize = 720;

/// Maximum number of methods in a sample.
const METHODS_MAX: usize = 32;

static SAMPLES: Mutex<VecDeque<HostSample>> = Mutex::new(VecDeque::new());

/// The counters at one moment.
struct Counters {
    at: Instant,
    /// The cumulative buckets of writes, reads, syncs of the log, and applied batches.
    histograms: [Vec<u64>; 4],
    /// The counters of the modules' methods, by name.
    methods: BTreeMap<String, MethodCounters>,
    failed: u64,
    elections: u64,
    cpu_us: u64,
}

/// The counters of one method at one moment.
struct MethodCounters {
    /// The cumulative buckets of its calls' durations.
    histogram: Vec<u64>,
    /// Number of its calls that have ended with another status than OK.
    failed: u64,
}

impl Counters {
    /// Copies the current values of the process's cumulative meters. The difference of two such copies gives the rates
    /// of the time between them. A method's `failed` counts all statuses but OK.
    fn now() -> Self {
        let histograms = [&METERS.writes.time, &METERS.reads.time, &METERS.log_sync, &METERS.apply];
        Self {
            at: Instant::now(),
            histograms: histograms.map(cumulative),
            methods: MODULE_METHODS
                .all()
                .iter()
                .map(|method| {
                    let histogram = cumulative(&method.time);
                    let failed = method.handled.iter().skip(1).map(Counter::get).sum();
                    (method.name.clone(), MethodCounters { histogram, failed })
                })
                .collect(),
            failed: METERS.calls_failed(),
            elections: METERS.elections.get(),
            cpu_us: process::cpu_us(),
        }
    }

    /// The samples of the methods that were called the most between `before` and these counters.
    fn methods_since(&self, before: &Self) -> Vec<MethodSample> {
        let sample = |(name, now): (&String, &MethodCounters)| {
            let never_called = MethodCounters { histogram: vec![0; now.histogram.len()], failed: 0 };
            let earlier = before.methods.get(name).unwrap_or(&never_called);
            MethodSample {
                name: name.clone(),
                calls: Some(durations(&earlier.histogram, &now.histogram)),
                failed: now.failed.saturating_sub(earlier.failed),
            }
        };
        let count = |sample: &MethodSample| sample.calls.map_or(0, |calls| calls.count);
        let mut all: Vec<_> = self.methods.iter().map(sample).filter(|sample| count(sample) > 0).collect();
        all.sort_by_key(|sample| Reverse(count(sample)));
        all.into_iter().take(METHODS_MAX).collect()
    }
}

/// The controller that takes the samples.
pub(crate) struct Sampler {
    host: Arc<HostState>,
    running: Arc<RunningMachines>,
    /// The counters at the end of the newest sample. `None` before the first step.
    previous: Mutex<Option<Counters>>,
}

impl Sampler {
    pub(crate) fn new(host: Arc<HostState>, running: Arc<RunningMachines>) -> Self {
        Self { host, running, previous: Mutex::default() }
    }

    /// The sample of the time between two readings of the counters.
    fn sample(&self, before: &Counters, now: &Counters, resident_bytes: u64) -> HostSample {
        let between = |which: usize| Some(durations(&before.histograms[which], &now.histograms[which]));
        HostSample {
            time_us: micros(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()),
            interval_us: micros(now.at.duration_since(before.at)),
            writes: between(0),
            reads: between(1),
            log_syncs: between(2),
            applies: between(3),
            failed: now.failed.saturating_sub(before.failed),
            elections: now.elections.saturating_sub(before.elections),
            cpu_us: now.cpu_us.saturating_sub(before.cpu_us),
            resident_bytes,
            disk_free_bytes: self.host.space.free_bytes(),
            methods: now.methods_since(before),
        }
    }

    fn record_trends(&self) {
        let reading = Reading {
            at: Instant::now(),
            writes: METERS.writes.time.count(),
            failed_writes: METERS.writes.count_of(CallOutcome::Failed).get(),
            term_changes: self.running.main().map_or(0, |main| main.group.positions.term_changes.get()),
        };
        TRENDS.lock().record(reading);
    }
}

impl Controller for Sampler {
    type Key = ();

    fn spec(&self) -> Spec {
        Spec::new("samples", Scope::Host).scan_every(INTERVAL)
    }

    fn keys(&self) -> Vec<()> {
        vec![()]
    }

    async fn reconcile(&self, (): &(), _: &Progress) -> anyhow::Result<Next> {
        // The thread only reads, so it does no harm if it outlasts a canceled step.
        let (now, resident_bytes) = tokio::task::spawn_blocking(|| (Counters::now(), resident_bytes())).await?;
        self.record_trends();
        let mut previous = self.previous.lock();
        if let Some(before) = &*previous {
            let sample = self.sample(before, &now, resident_bytes.unwrap_or_default());
            let mut samples = SAMPLES.lock();
            if samples.len() == SAMPLES_MAX {
                samples.pop_front();
            }
            samples.push_back(sample);
        }
        *previous = Some(now);
        Ok(Next::AtNextScan)
    }
}

/// The samples after a time, the oldest first.
pub fn after(time_us: u64) -> Vec<HostSample> {
    let samples = SAMPLES.lock();
    samples.iter().filter(|sample| sample.time_us > time_us).cloned().collect()
}

/// For each bound, the number of durations up to it; then the number of all.
fn cumulative(histogram: &Histogram) -> Vec<u64> {
    let metric = histogram.metric();
    let counts = metric.get_histogram();
    counts.get_bucket().iter().map(|bucket| bucket.cumulative_count()).chain([counts.get_sample_count()]).collect()
}

/// The number and the percentiles of the durations between two readings of a histogram. The durations within one bucket
/// are taken to be spread evenly over it.
fn durations(before: &[u64], now: &[u64]) -> Durations {
    let cumulative: Vec<u64> = now.iter().zip(before).map(|(now, before)| now.saturating_sub(*before)).collect();
    let count = cumulative.last().copied().unwrap_or_default();
    let percentile = |percent: u64| {
        // All counts are multiplied by 100, so that the rank is a whole number.
        let rank = count * percent;
        let mut lower_us = 0;
        let mut below = 0;
        for (upper_us, within) in BOUNDS_US.into_iter().zip(cumulative.iter().map(|count| count * 100)) {
            if within >= rank {
                return lower_us + (upper_us - lower_us) * (rank - below) / (within - below).max(1);
            }
            lower_us = upper_us;
            below = within;
        }
        lower_us
    };
    Durations { count, p50_us: percentile(50), p90_us: percentile(90), p99_us: percentile(99) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_those_of_the_interval() {
        let histogram = Histogram::default();
        let record = |count: u64, time_us| {
            (0..count).for_each(|_| histogram.record(Duration::from_micros(time_us)));
            cumulative(&histogram)
        };
        let before = record(1_000, 50);
        assert_eq!(durations(&before, &before), Durations::default());
        record(90, 700);
        let found = durations(&before, &record(10, 60_000_000));
        assert_eq!(found, Durations { count: 100, p50_us: 777, p90_us: 1_000, p99_us: 10_000_000 });
    }
}
