//! What the operating system knows of this process, under the names that Prometheus' client libraries use. What a
//! system without `/proc` does not tell is left out.

use std::{
    fs,
    sync::OnceLock,
    time::{SystemTime, UNIX_EPOCH},
};

use nix::sys::{
    resource::{Resource, UsageWho, getrlimit, getrusage},
    time::TimeValLike as _,
};
use telegraft_ports::memory::{HOST, Holder};
use telegraft_proto::v1::{HeldMemory, MemoryStatus};
use telegraft_server_base::{
    admission::pressure::{process_status_number, resident_bytes},
    telemetry::{
        histogram::seconds,
        page::{Page, labels},
        stderr::dropped_lines,
    },
};
use telegraft_server_member::host::state::HostState;

/// The CPU time of this process, in microseconds.
pub fn cpu_us() -> u64 {
    let time = getrusage(UsageWho::RUSAGE_SELF).map(|usage| usage.user_time() + usage.system_time());
    time.ok().and_then(|time| u64::try_from(time.num_microseconds()).ok()).unwrap_or_default()
}

/// The host's budget, and who holds what.
pub fn memory() -> MemoryStatus {
    let held = Holder::ALL.map(|(holder, name)| HeldMemory { holder: name.to_owned(), bytes: HOST.held(holder) });
    MemoryStatus { budget_bytes: HOST.total(), used_bytes: HOST.used(), held: held.into() }
}

/// Writes the metrics of the process, and says which program and which host it is.
pub fn render(host: &HostState, page: &mut Page) {
    // Computed once: a change of this value counts as a restart.
    static STARTED: OnceLock<u64> = OnceLock::new();
    let started = *STARTED.get_or_init(|| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        now.saturating_sub(host.started.elapsed()).as_secs()
    });
    page.add_metric(
        "process_cpu_seconds_total",
        "CPU time of this process, in user and system mode.",
        seconds(cpu_us()),
    );
    let help = "Lines of the log that were lost, because the reader of stderr is too slow.";
    page.add_metric("telegraft_log_lines_dropped_total", help, dropped_lines());
    let open = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as u64);
    for (name, help, value) in [
        ("process_start_time_seconds", "When this host started, since the Unix epoch.", Some(started)),
        ("process_resident_memory_bytes", "Memory of this process that is in RAM.", resident_bytes()),
        (
            "process_virtual_memory_bytes",
            "Address space of this process.",
            process_status_number("VmSize:").map(|size| size << 10),
        ),
        ("process_threads", "Threads of this process.", process_status_number("Threads:")),
        ("process_open_fds", "Open file descriptors.", open),
        (
            "process_max_fds",
            "Limit of file descriptors.",
            getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(soft, _)| soft),
        ),
    ] {
        value.into_iter().for_each(|value| page.add_metric(name, help, value));
    }
    let MemoryStatus { budget_bytes, held, .. } = memory();
    page.add_metric("telegraft_memory_budget_bytes", "Memory that this host may use (memory_max).", budget_bytes);
    let held = held.iter().map(|held| (labels(&[("holder", &held.holder)]), held.bytes));
    page.add_labeled_metric("telegraft_memory_held_bytes", "Memory that each holder draws on the budget.", held);
    let help = "0 with enough memory; 1 while caches shrink, 2 while work waits, 3 while calls are refused.";
    page.add_metric("telegraft_memory_pressure", help, HOST.pressure() as u64);
    let build = labels(&[("version", env!("CARGO_PKG_VERSION")), ("engine", telegraft_machine::engine_name())]);
    page.add_labeled_metric("telegraft_build_info", "Always 1; the labels describe this program.", [(build, 1_u64)]);
    let id = host.id().to_string();
    let own = labels(&[("cluster_name", &host.member.cluster), ("host_id", &id), ("zone", &host.settings.zone)]);
    page.add_labeled_metric("telegraft_host_info", "Always 1; the labels describe this host.", [(own, 1_u64)]);
}
