//! Shrinks a failing run: finds fewer faults that violate the same rule, by delta debugging (Zeller and Hildebrandt,
//! IEEE TSE 2002) over the numbers of the plan's faults.

use crate::run::{Report, Run};

/// Maximum number of runs for one shrinking.
const RUNS_MAX: usize = 400;

/// Finds the smallest run that fails like `failed`. Calls `progress` with the number of runs and of remaining faults.
///
/// # Errors
/// Those of [`Run::report`].
pub fn shrink(failed: Report, mut progress: impl FnMut(usize, usize)) -> anyhow::Result<Report> {
    let Some(checker) = failed.violation.as_ref().map(|violation| violation.checker) else { return Ok(failed) };
    let mut kept: Vec<usize> = match &failed.run.keep {
        Some(keep) => keep.clone(),
        None => (0..failed.run.plan().len()).collect(),
    };
    let mut best = failed;
    let mut runs = 0;
    let mut run_length = kept.len().div_ceil(2);
    // Try to leave out each run of `run_length` faults in turn. Halve the length when no such run can be left out.
    while run_length > 0 && runs < RUNS_MAX {
        let mut has_shrunk = false;
        let mut start = 0;
        while start < kept.len() && runs < RUNS_MAX {
            let mut fewer = kept.clone();
            fewer.drain(start..(start + run_length).min(kept.len()));
            let run = Run { keep: Some(fewer.clone()), trace: false, ..best.run.clone() };
            let report = run.report()?;
            runs += 1;
            progress(runs, kept.len());
            if report.violation.as_ref().is_some_and(|violation| violation.checker == checker) {
                kept = fewer;
                best = report;
                has_shrunk = true;
            } else {
                start += run_length;
            }
        }
        if has_shrunk {
            run_length = run_length.min(kept.len().div_ceil(2));
        } else {
            run_length /= 2;
        }
    }
    Ok(best)
}
