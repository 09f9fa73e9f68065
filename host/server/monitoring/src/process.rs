//! What the operating system knows of this process, under the names that Prometheus' client libraries use. What a system
//! without `/proc` does not tell is left out.

use std::{
    fs,
    sync::OnceLock,
    time::{SystemTime, UNIX_EPOCH},
};

use nix::sys::{
    resource::{Resource, UsageWho, getrlimit, getrusage},
    time::TimeValLike as _,
};
use telegraft_server_base::telemetry::{
    histogram::seconds,
    page::{Page, labels},
    stderr::dropped_lines,
};
use telegraft_server_member::host::state::HostState;

/// The CPU time of this process, in microseconds.
pub fn cpu_us() -> u64 {
    let time = getrusage(UsageWho::RUSAGE_SELF).map(|usage| usage.user_time() + usage.system_time());
    time.ok().and_then(|time| u64::try_from(time.num_microseconds()).ok()).unwrap_or_default()
}

/// The memory of this process that is in RAM, in bytes.
pub fn resident_bytes() -> Option<u64> {
    status("VmRSS:").map(|kibibytes| kibibytes << 10)
}

/// A number in `/proc/self/status` (proc_pid_status(5)).
fn status(key: &str) -> Option<u64> {
    let text = fs::read_to_string("/proc/self/status").ok()?;
    text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}

/// Writes the metrics of the process, and says which program and which host it is.
pub fn render(host: &HostState, page: &mut Page) {
    // Computed once: a change of this value counts as a restart.
    static STARTED: OnceLock<u64> = OnceLock::new();
    let started = *STARTED.get_or_init(|| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        now.saturating_sub(host.started.elapsed()).as_secs()
    });
    page.one("process_cpu_seconds_total", "CPU time of this process, in user and system mode.", seconds(cpu_us()));
    let help = "Lines of the log that were lost, because the reader of stderr is too slow.";
    page.one("telegraft_log_lines_dropped_total", help, dropped_lines());
    let open = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as u64);
    for (name, help, value) in [
        ("process_start_time_seconds", "When this host started, since the Unix epoch.", Some(started)),
        ("process_resident_memory_bytes", "Memory of this process that is in RAM.", resident_bytes()),
        ("process_virtual_memory_bytes", "Address space of this process.", status("VmSize:").map(|size| size << 10)),
        ("process_threads", "Threads of this process.", status("Threads:")),
        ("process_open_fds", "Open file descriptors.", open),
        (
            "process_max_fds",
            "Limit of file descriptors.",
            getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(soft, _)| soft),
        ),
    ] {
        value.into_iter().for_each(|value| page.one(name, help, value));
    }
    let build = labels(&[("version", env!("CARGO_PKG_VERSION")), ("engine", telegraft_machine::engine_name())]);
    page.many("telegraft_build_info", "Always 1; the labels describe this program.", [(build, 1_u64)]);
    let id = host.id().to_string();
    let own = labels(&[("cluster_name", &host.member.cluster), ("host_id", &id), ("zone", &host.settings.zone)]);
    page.many("telegraft_host_info", "Always 1; the labels describe this host.", [(own, 1_u64)]);
}
