//! Runs the `check` of a page under `telegraft dev`, and reports what it finds.

use std::{path::Path, process::Stdio};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use serde_json::json;
use telegraft_cli_base::{output::Output, safe_text::one_line, streams::stderr_line};
use tokio::process::Command;

use crate::cli::project::page::shell;

/// A shell and all that it has started, which are killed when this is dropped.
struct ProcessGroupGuard(Option<Pid>);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // They may have ended just now.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Checks the page. Dropping the future ends the check.
pub async fn run(project: &Path, command: &str, output: Output) {
    let (passed, printed) = run_command(project, command).await.unwrap_or_else(|error| (false, error.to_string()));
    if output.json {
        // Printing cannot fail for a value that contains only text and a flag.
        let _ = output.json(&json!({ "event": "checked", "passed": passed, "output": printed }));
    } else if passed {
        output.line("the page passes its check");
    } else {
        printed.lines().map(one_line).for_each(stderr_line);
        stderr_line("error: the page fails its check, so `telegraft deploy` would refuse it");
    }
}

/// Runs the check. Returns whether it has passed, and what it has printed.
async fn run_command(project: &Path, command: &str) -> std::io::Result<(bool, String)> {
    let mut command = Command::from(shell(project, command));
    let child = command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut group = ProcessGroupGuard(child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw));
    let ended = child.wait_with_output().await?;
    // The group must not be killed any more, because another process may get its id now.
    group.0.take();
    Ok((ended.status.success(), String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into_owned()))
}
