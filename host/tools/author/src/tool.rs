//! Runs the tools of a language. Their output is shown while they run, and kept for the error message.

use std::{
    collections::VecDeque,
    io::{BufRead, BufReader, Read},
    process::{Command, Stdio},
    sync::mpsc::{Sender, channel},
    thread,
};

use crate::BuildError;

/// Maximum number of output lines in the error of a failed tool. It is high because compilers print the cause first.
const LINES_KEPT: usize = 400;

/// Runs a tool to its end, without input. Passes each line of its output, on either stream, to `say` immediately.
///
/// # Errors
///
/// Returns [`BuildError::MissingTool`] with `advice` if the program cannot be run, and [`BuildError::ToolFailed`] with
/// its last lines if it fails.
pub fn run(command: &mut Command, tool: &str, advice: &str, say: &mut dyn FnMut(&str)) -> Result<(), BuildError> {
    let not_run = |error| BuildError::tool_not_started(tool, error, advice);
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(not_run)?;
    let (lines, printed) = channel();
    let readers = [
        child.stdout.take().map(|stream| forward_lines(stream, lines.clone())),
        child.stderr.take().map(|stream| forward_lines(stream, lines)),
    ];
    let mut kept = VecDeque::new();
    for line in printed {
        say(&line);
        if kept.len() == LINES_KEPT {
            kept.pop_front();
        }
        kept.push_back(line);
    }
    for reader in readers.into_iter().flatten() {
        // A reader that panicked has only lost lines of output.
        let _ = reader.join();
    }
    let status = child.wait().map_err(not_run)?;
    if status.success() {
        return Ok(());
    }
    let output = kept.into_iter().collect::<Vec<_>>().join("\n");
    Err(BuildError::ToolFailed { tool: tool.to_owned(), status: status.to_string(), output })
}

/// Runs a short script that answers yes or no with its exit status. A script that fails also means no: if the sources
/// are wrong, the tool that builds them reports it.
///
/// # Errors
///
/// Fails if the program cannot be run.
pub fn exits_successfully(command: &mut Command) -> Result<bool, BuildError> {
    let program = command.get_program().to_owned();
    let status = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    Ok(status.map_err(BuildError::at(program))?.success())
}

/// Starts a thread that sends each line of a tool's output to `lines`, without trailing white space. The thread ends
/// with the stream, or when the receiver is gone.
fn forward_lines(stream: impl Read + Send + 'static, lines: Sender<String>) -> thread::JoinHandle<()> {
    thread::spawn(move || {
        let mut stream = BufReader::new(stream);
        let mut line = Vec::new();
        while matches!(stream.read_until(b'\n', &mut line), Ok(read) if read > 0) {
            let text = String::from_utf8_lossy(&line).trim_end().to_owned();
            line.clear();
            if lines.send(text).is_err() {
                break;
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use telegraft_ports::chain;

    use super::*;

    #[test]
    fn a_failed_tool_is_reported_with_its_output_and_a_missing_one_with_advice() {
        let mut said = Vec::new();
        let mut script = Command::new("sh");
        script.args(["-c", "echo out; echo no >&2; exit 3"]);
        let error = run(&mut script, "sh", "get sh", &mut |line| said.push(line.to_owned())).unwrap_err();
        assert!(matches!(&error, BuildError::ToolFailed { output, .. } if output.contains("no")), "{error}");
        said.sort();
        assert_eq!(said, ["no", "out"]);

        let error = run(&mut Command::new("no-such-tool-here"), "x", "get x", &mut |_| {}).unwrap_err();
        assert!(error.is_usage() && matches!(&error, BuildError::MissingTool { advice, .. } if advice == "get x"));
        assert_eq!(chain(&error), "x is required, but it is not installed");

        // A folder is there, and no program.
        let error = run(&mut Command::new("/"), "x", "get x", &mut |_| {}).unwrap_err();
        assert!(chain(&error).starts_with("x is required, but it cannot be run: "), "{error:?}");
    }
}
