//! Waits for a change that moves replicas. Its request is repeated until the hosts say that nothing is left.

use std::time::{Duration, Instant};

use telegraft_cli_base::{
    connect::Connection, failure::Failure, operation::Operation, output::Output, streams::stderr_line,
};
use tonic::{Code, Status};

/// Interval at which a change is checked for progress.
pub const STEP_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which progress is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Repeats a step of a change until nothing is left to do.
///
/// `step` is told whether an earlier step was answered. It returns a description of what is left, or `None` at the end.
/// Temporary errors are retried until `connection.timeout` has passed without a reply. A failure begins with `doing`,
/// and advises the command `telegraft {shown_by}`, which shows how far the change is.
pub async fn repeat_until_done(
    connection: &Connection,
    doing: &str,
    shown_by: &str,
    step: impl AsyncFn(bool) -> Result<Option<String>, Status>,
    output: Output,
) -> Result<(), Failure> {
    let mut answered_at = Instant::now();
    let mut reported_at = Instant::now();
    let mut is_first = true;
    let mut was_answered = false;
    loop {
        match step(was_answered).await {
            Ok(None) => return Ok(()),
            Ok(Some(remaining_work)) => {
                answered_at = Instant::now();
                was_answered = true;
                if !output.json && reported_at.elapsed() >= REPORT_INTERVAL {
                    reported_at = Instant::now();
                    stderr_line(remaining_work);
                }
            }
            Err(status) => {
                let is_temporary = is_transient_error(&status);
                if !is_temporary || answered_at.elapsed() >= connection.timeout.for_ordinary_call() {
                    let failure = Operation::new(doing, shown_by).failure(&status);
                    // A host records the change before it asks the groups, which can fail temporarily. So only a
                    // definite refusal of the first step shows that the change has not begun.
                    return Err(if is_first && !is_temporary { failure } else { failure.with_partial_change_note() });
                }
            }
        }
        is_first = false;
        tokio::time::sleep(STEP_INTERVAL).await;
    }
}

/// Whether an error may be temporary.
pub fn is_transient_error(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted)
}
