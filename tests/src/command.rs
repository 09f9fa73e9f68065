//! Runs the command line like a user.

use std::{ffi::OsStr, fmt, path::Path, process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::process::Command;

use crate::{client::HostClient, host, process};

/// The result of a command.
#[derive(Debug)]
pub struct Ran {
    /// The exit code, or -1 after a signal.
    pub code: i32,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

impl Ran {
    /// The standard output, parsed as JSON.
    ///
    /// # Errors
    ///
    /// If the command failed, or did not print JSON.
    pub fn json(&self) -> Result<Value> {
        ensure!(self.code == 0, "{self:?}");
        serde_json::from_str(&self.stdout).with_context(|| format!("not JSON: {self:?}"))
    }
}

/// Runs `telegraft` with these arguments and nothing on standard input.
///
/// # Errors
///
/// If the command cannot be run, does not end, or prints invalid UTF-8.
pub async fn telegraft<A: AsRef<OsStr> + fmt::Debug>(arguments: &[A]) -> Result<Ran> {
    telegraft_with(arguments, Stdio::piped(), Stdio::piped()).await
}

/// Runs `telegraft` against one host.
///
/// # Errors
///
/// As for [`telegraft`].
pub async fn at(host: &HostClient, arguments: &[&str]) -> Result<Ran> {
    let address = host.address().to_string();
    telegraft(&[&["--host", &address, "--timeout", "20s"], arguments].concat()).await
}

/// Runs a line of `sh` in a folder, in which the command `telegraft` calls this host.
///
/// # Errors
///
/// As for [`telegraft`].
pub async fn shell(host: &HostClient, folder: &Path, line: &str) -> Result<Ran> {
    let script = format!("telegraft() {{ \"$0\" \"$@\" --host {} --timeout 20s; }}\n{line}", host.address());
    let mut command = Command::new("sh");
    command.args(["-ec", &script]).arg(host::binary()?).current_dir(folder);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    until_end(command, line).await
}

/// Like [`telegraft`], with other targets for its output. In the result, output that does not go to a new pipe is
/// empty.
///
/// # Errors
///
/// As for [`telegraft`].
pub async fn telegraft_with<A: AsRef<OsStr> + fmt::Debug>(
    arguments: &[A],
    stdout: Stdio,
    stderr: Stdio,
) -> Result<Ran> {
    let mut command = Command::new(host::binary()?);
    command.args(arguments).stdout(stdout).stderr(stderr);
    until_end(command, &format!("telegraft {arguments:?}")).await
}

/// Runs a command in the environment of tests. `what` names it in errors.
///
/// # Errors
///
/// As for [`telegraft`].
pub async fn until_end(command: Command, what: &str) -> Result<Ran> {
    until_end_within(command, what, Duration::from_secs(60)).await
}

/// Like [`until_end`], with a time limit of its own.
///
/// # Errors
///
/// Fails if the command cannot be started, does not end within `limit`, or prints invalid UTF-8.
pub async fn until_end_within(mut command: Command, what: &str, limit: Duration) -> Result<Ran> {
    command.stdin(Stdio::null()).kill_on_drop(true);
    process::prepare(command.as_std_mut());
    let output = tokio::time::timeout(limit, command.spawn()?.wait_with_output()).await;
    let output = output.with_context(|| format!("{what} did not end"))??;
    Ok(Ran {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8(output.stdout)?,
        stderr: String::from_utf8(output.stderr)?,
    })
}
