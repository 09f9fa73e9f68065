//! What locks and jobs share: when a lease ends, and which requests may begin one.

use telegraft_guest::{Failure, Query};

/// Keeps the request of a waiting read well below the 2 KiB that `answer_with` accepts.
const NAME_BYTES_MAX: usize = 256;

/// When a lease ends. Nobody can renew it while the machine is down, so it starts over when the service resumes.
pub fn end_us(cx: &Query<'_>, renewed_us: u64, lease_ms: u32) -> u64 {
    renewed_us.max(cx.serving_since_us()) + u64::from(lease_ms) * 1_000
}

/// Refuses a lease that would end at once.
pub fn check_length(lease_ms: u32) -> Result<(), Failure> {
    if lease_ms == 0 {
        return Err(Failure::invalid_argument("lease_ms must be at least 1"));
    }
    Ok(())
}

/// Refuses an empty or overlong name of a lock, an owner or a worker.
pub fn check_name(field: &str, name: &str) -> Result<(), Failure> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(Failure::invalid_argument(format!("{field} must have 1 to {NAME_BYTES_MAX} bytes")));
    }
    Ok(())
}
