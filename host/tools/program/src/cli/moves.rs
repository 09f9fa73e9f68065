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

/// Repeats a step of a change until nothing is left to do. A step is told whether an earlier one was answered, and describes what
/// is left. Temporary errors are retried until `connection.timeout` has passed without a reply. The command `check` shows
/// how far the change is.
pub async fn until_done(
    connection: &Connection,
    (doing, check): (&str, &str),
    step: impl AsyncFn(bool) -> Result<Option<String>, Status>,
    output: Output,
) -> Result<(), Failure> {
    let mut answered = Instant::now();
    let mut reported = Instant::now();
    let mut is_first = true;
    let mut continues = false;
    loop {
        match step(continues).await {
            Ok(None) => return Ok(()),
            Ok(Some(left)) => {
                (answered, continues) = (Instant::now(), true);
                if !output.json && reported.elapsed() >= REPORT_INTERVAL {
                    reported = Instant::now();
                    stderr_line(format_args!("{left}"));
                }
            }
            Err(status) => {
                let may_pass = may_pass(&status);
                if !may_pass || answered.elapsed() >= connection.timeout.usual() {
                    let failure = Operation::new(doing, check).failure(&status);
                    // A step records the change before it asks the groups, which can fail temporarily.
                    return Err(if is_first && !may_pass { failure } else { failure.of_begun_change() });
                }
            }
        }
        is_first = false;
        tokio::time::sleep(STEP_INTERVAL).await;
    }
}

/// Whether an error may be temporary.
pub fn may_pass(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted)
}
