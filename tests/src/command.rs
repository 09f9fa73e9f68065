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

/// The commands that call no cluster, and so refuse options such as `--host`. A command line is one of these if it has
/// all the parts.
const LOCAL_COMMANDS: &[&[&str]] = &[
    &["backup inspect"],
    &["backup list"],
    &["backup verify"],
    &["backup", "--from"],
    &["cluster recover"],
    &["config --config"],
    &["deploy", "--build-only"],
    &["module build"],
    &["module example"],
    &["module inspect"],
    &["module sign"],
    &["module test"],
    &["signer keygen"],
];

/// Whether a command line calls a cluster, and so takes the options that choose one.
pub fn calls_cluster(line: &str) -> bool {
    let line = format!(" {line} ");
    !LOCAL_COMMANDS.iter().any(|parts| parts.iter().all(|part| line.contains(&format!(" {part} "))))
}

/// A function `telegraft` for `sh`. It runs the program `$0`, with these options if the command calls a cluster.
pub fn shell_function(options: &str) -> String {
    let patterns: Vec<String> =
        LOCAL_COMMANDS.iter().map(|parts| format!(r#"*" {} "*"#, parts.join(r#" "*" "#))).collect();
    format!(r#"telegraft() {{ case " $* " in {}) "$0" "$@";; *) "$0" "$@" {options};; esac; }}"#, patterns.join("|"))
}

/// Runs `telegraft` against one host, if the command calls a cluster.
///
/// # Errors
///
/// As for [`telegraft`].
pub async fn at(host: &HostClient, arguments: &[&str]) -> Result<Ran> {
    if !calls_cluster(&arguments.join(" ")) {
        return telegraft(arguments).await;
    }
    let address = host.address().to_string();
    telegraft(&[&["--host", &address, "--timeout", "20s"], arguments].concat()).await
}

/// Runs a line of `sh` in a folder, in which the command `telegraft` calls this host.
///
/// # Errors
///
/// As for [`telegraft`].
pub async fn shell(host: &HostClient, folder: &Path, line: &str) -> Result<Ran> {
    let function = shell_function(&format!("--host {} --timeout 20s", host.address()));
    let script = format!("{function}\n{line}");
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
