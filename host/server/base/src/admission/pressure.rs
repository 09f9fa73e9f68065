//! Measures the process for its [budget](telegraft_ports::memory), and says what a shortage of memory means.

use std::fs;

use telegraft_config::settings::format_size;
use telegraft_ports::memory::{HOST, Pressure};

/// The number in the line of `/proc/self/status` that begins with `key` (proc_pid_status(5)). `None` if the system has
/// no such file or line.
pub fn process_status_number(key: &str) -> Option<u64> {
    let text = fs::read_to_string("/proc/self/status").ok()?;
    text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}

/// The memory of this process that is in RAM, in bytes.
pub fn resident_bytes() -> Option<u64> {
    process_status_number("VmRSS:").map(|kibibytes| kibibytes << 10)
}

/// Describes a shortage of memory that delays or refuses work; `None` if there is none.
pub fn warning() -> Option<String> {
    let effect = match HOST.pressure() {
        Pressure::None | Pressure::Shrink => return None,
        Pressure::Wait => "large calls and outgoing requests wait",
        Pressure::Refuse => "large calls and outgoing requests wait, and busy connections are refused",
    };
    let used = HOST.used() >> 20;
    let total = format_size(HOST.total() >> 20 << 20);
    Some(format!(
        "this host uses {used}MiB of its {total} (memory_max), so {effect}: if that lasts, give it more memory, or add hosts"
    ))
}
