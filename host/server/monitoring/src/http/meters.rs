//! The metrics of the host's work, whose number does not depend on the number of machines: gRPC methods, clients'
//! calls, consensus, and counts of machines.

use std::sync::Arc;

use telegraft_server_base::telemetry::{
    meters::{CallOutcome, METERS},
    methods::{CODES, METHODS, Method},
    page::{Labels, Page, labels},
};
use telegraft_server_cluster::machines::Machines;

use crate::overview::Overview;

/// Writes these metrics.
pub fn render(machines: &Machines, overview: &Overview, page: &mut Page) {
    render_machine_counts(overview, page);
    render_log_sizes(machines, page);
    render_calls(page);
    render_consensus(page);
    render_grpc_methods(page);
}

/// Adds the metrics that sum up all machines of this host: how many are in each condition, and the worst lag and
/// database usage.
fn render_machine_counts(overview: &Overview, page: &mut Page) {
    page.add_rows([
        ("machines", "Machines that run on this host.", overview.running),
        ("machines_open", "Machines whose databases are open.", overview.open),
        ("machines_leading", "Machines that this host leads.", overview.leading),
        ("machines_quiescent", "Machines whose idle groups exchange no heartbeats.", overview.quiescent),
        ("machines_without_leader", "Machines of which this host knows no leader.", overview.without_leader),
        ("machines_halted", "Machines that are halted on this host, except for an upgrade.", overview.halted),
        (
            "machines_contradicted",
            "Machines, and the directory, whose logs other hosts contradicted.",
            overview.contradicted,
        ),
        ("machines_not_ready", "Machines that fail a check of /readyz on this host.", overview.not_ready),
        ("machines_not_started", "Machines that this host has failed to start. It keeps trying.", overview.failed),
        (
            "machines_not_shown",
            "Machines whose metrics are left out (telemetry.metrics_machines_max).",
            overview.not_shown,
        ),
        (
            "machines_apply_lag_max",
            "The most committed entries that a machine has yet to apply.",
            overview.apply_lag_max,
        ),
    ]);
    let help = "The largest part of its limit database_bytes that the data of a machine takes.";
    page.add_metric("telegraft_machines_database_usage_max_ratio", help, overview.database_usage_max);
}

fn render_log_sizes(machines: &Machines, page: &mut Page) {
    let settings = &machines.host.settings;
    page.add_rows([
        ("log_bytes", "Size of the logs of all machines on this host.", machines.storage.log_bytes()),
        ("snapshot_due_bytes", "The setting snapshots.log_bytes.", settings.snapshots.log_bytes),
        ("snapshot_due_entries", "The setting snapshots.entries.", settings.snapshots.entries),
        ("disk_free_min_bytes", "The setting disk.free_min.", settings.disk.free_min),
    ]);
}

/// Adds the metrics of clients' calls, of modules' alarms and HTTP requests, and of exported spans.
fn render_calls(page: &mut Page) {
    let kinds = [("write", &METERS.writes), ("read", &METERS.reads)];
    let ended = kinds.iter().flat_map(|(kind, meters)| {
        let value = |ending| meters.count_of(ending).get();
        CallOutcome::ALL.map(|ending| (labels(&[("kind", kind), ("outcome", ending.name())]), value(ending)))
    });
    let help = "Clients' calls of this host's machines, also in streams. rejected: by the machine, or invalid; failed: the \
                cluster could not carry it out; canceled: the caller was gone.";
    page.add_labeled_metric("telegraft_calls_total", help, ended);
    let times = kinds.map(|(kind, meters)| (labels(&[("kind", kind)]), &meters.time));
    page.add_histograms("telegraft_call_seconds", "Duration of clients' calls of this host's machines.", times);
    page.add_counters([
        ("slow_calls", "Clients' calls that took telemetry.slow_time or longer.", &METERS.slow_calls),
        ("slow_commands", "Commands and reads in which a module ran that long.", &METERS.slow_commands),
        ("module_alarms_fired", "Alarms that have fired while this host led.", &METERS.alarms_fired),
        ("module_alarms_failed", "Attempts of alarms that have failed while this host led.", &METERS.alarms_failed),
        ("module_requests", "Attempts of modules' HTTP calls that this host has made.", &METERS.requests),
        (
            "module_requests_failed",
            "Those that were refused, had no usable response, or had the status 408, 429, 5xx or one that their call retries.",
            &METERS.requests_failed,
        ),
        ("spans_exported", "Spans that the collector of traces has accepted.", &METERS.spans_exported),
        ("spans_dropped", "Spans that were lost, because the collector is slow or down.", &METERS.spans_dropped),
    ]);
}

/// Adds the metrics of elections and proposals over all groups, and the durations of fsyncs, of applying, and of round
/// trips to peers.
fn render_consensus(page: &mut Page) {
    page.add_counters([
        ("elections", "Elections in which this host was a candidate, in all groups.", &METERS.elections),
        ("leader_changes", "New leaders that this host has learned of, in all groups.", &METERS.leader_changes),
        ("proposals", "Commands that this host has proposed as a leader.", &METERS.proposals),
        ("proposals_failed", "Proposals that were not applied while their callers waited.", &METERS.proposals_failed),
    ]);
    let help = "Duration of a write of the log with its fsync.";
    page.add_histograms("telegraft_log_fsync_seconds", help, [(Labels::new(), &METERS.log_sync)]);
    let help = "Duration of applying one batch of entries.";
    page.add_histograms("telegraft_apply_seconds", help, [(Labels::new(), &METERS.apply)]);
    let round_trips = METERS.round_trips.lock();
    let by_peer = round_trips.iter().map(|(peer, times)| (labels(&[("peer", &peer.to_string())]), times));
    page.add_histograms("telegraft_peer_round_trip_seconds", "Duration of a small call to another host.", by_peer);
}

/// Adds the customary `grpc_server_*` metrics for each method that has been called. A status other than OK appears only
/// once it has occurred.
fn render_grpc_methods(page: &mut Page) {
    let labeled = |method: Arc<Method>| {
        let (service, name) = method.name.split_once('/').unwrap_or_default();
        (labels(&[("grpc_type", method.streams.name()), ("grpc_service", service), ("grpc_method", name)]), method)
    };
    let called = METHODS.all().into_iter().filter(|method| method.started.get() > 0);
    let methods: Vec<(Labels, Arc<Method>)> = called.map(labeled).collect();
    let started = methods.iter().map(|(labels, method)| (labels.clone(), method.started.get()));
    page.add_labeled_metric("grpc_server_started_total", "Calls that have begun on the client port.", started);
    let handled = methods.iter().flat_map(|(own, method)| {
        let counts = CODES.iter().zip(&method.handled).map(|(code, count)| (code, count.get()));
        let shown = counts.filter(|(code, count)| *count > 0 || **code == "OK");
        shown.map(move |(code, count)| ([own.clone(), labels(&[("grpc_code", code)])].concat(), count))
    });
    page.add_labeled_metric(
        "grpc_server_handled_total",
        "Calls that have ended on the client port, by status.",
        handled,
    );
    let times = methods.iter().map(|(labels, method)| (labels.clone(), &method.time));
    page.add_histograms("grpc_server_handling_seconds", "Duration of the calls on the client port.", times);
}
