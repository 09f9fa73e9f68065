//! The library's build as a process that stays for the next build, which then need not load its tools again.
//!
//! It gets a line of JSON for each build, and ends with its input. Its output for a build ends with [`SUCCEEDED`] or
//! [`FAILED`].

use std::{
    io::{BufRead as _, BufReader, PipeReader, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
};

use super::{
    inputs,
    packages::{self, GET_NODE},
};
use crate::{BuildError, Sources, has_copied_library};

/// The program, in a project with a copied library.
pub(super) const SERVE: &str = "telegraft/build/serve.ts";
const SUCCEEDED: &str = "\u{1}succeeded";
const FAILED: &str = "\u{1}failed";
const TOOL: &str = "the build";

/// The process of one project.
pub(crate) struct BuildProcess {
    child: Child,
    output: BufReader<PipeReader>,
    /// What it has loaded: the project's copy of the library, and the installation of the packages.
    library: (Sources, String),
}

impl BuildProcess {
    fn start(mut command: Command, library: (Sources, String)) -> std::io::Result<Self> {
        let (output, writer) = std::io::pipe()?;
        command.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer);
        Ok(Self { child: command.spawn()?, output: BufReader::new(output), library })
    }

    /// Runs a build with these arguments in the `kept` process, or in a new one that is kept then.
    pub(super) fn build(
        kept: &mut Option<Self>,
        project: &Path,
        installation: &str,
        arguments: &serde_json::Value,
        say: &mut dyn FnMut(&str),
    ) -> Result<(), BuildError> {
        Self::run_request(kept, build_command, project, installation, arguments, say)
    }

    /// Like [`BuildProcess::build`], for any program that answers as the build does.
    pub(super) fn run_request(
        kept: &mut Option<Self>,
        program: fn(&Path) -> Result<Command, BuildError>,
        project: &Path,
        installation: &str,
        arguments: &serde_json::Value,
        say: &mut dyn FnMut(&str),
    ) -> Result<(), BuildError> {
        let except = None;
        let library = (Sources::scan(&project.join("telegraft"), except), installation.to_owned());
        let not_run = |error| BuildError::tool_not_started(TOOL, error, GET_NODE);
        // Discard the kept process if it has exited, or has loaded another library or other packages.
        kept.take_if(|running| running.library != library || !matches!(running.child.try_wait(), Ok(None)));
        let mut running = match kept.take() {
            Some(running) => running,
            None => Self::start(program(project)?, library).map_err(not_run)?,
        };
        // Writing fails if the process has exited. Its output, which is read below, then says why.
        let _ = running.child.stdin.as_ref().map(|mut input| writeln!(input, "{arguments}"));
        let mut lines = Vec::new();
        let mut line = Vec::new();
        let failed = |status: String, lines: Vec<String>| BuildError::ToolFailed {
            tool: TOOL.to_owned(),
            status,
            output: lines.join("\n"),
        };
        while running.output.read_until(b'\n', &mut line).map_err(not_run)? > 0 {
            let text = String::from_utf8_lossy(&std::mem::take(&mut line)).trim_end().to_owned();
            if text.ends_with(SUCCEEDED) || text.ends_with(FAILED) {
                *kept = Some(running);
                return if text.ends_with(FAILED) {
                    Err(failed("the sources are refused".to_owned(), lines))
                } else {
                    Ok(())
                };
            }
            say(&text);
            lines.push(text);
        }
        Err(failed(running.child.wait().map_err(not_run)?.to_string(), lines))
    }
}

fn build_command(project: &Path) -> Result<Command, BuildError> {
    if has_copied_library(project) {
        return inputs::recording_command(project, SERVE);
    }
    let mut command = Command::new("node");
    command.current_dir(project).args(["--import", "@telegraft/module/loader"]);
    command.arg(packages::library_of(project)?.join("src/build/serve.ts"));
    Ok(command)
}

impl Drop for BuildProcess {
    fn drop(&mut self) {
        // `wait` first closes the process's input, upon which the process exits.
        let _ = self.child.wait();
    }
}
