//! `module new`, `build` and `update`: the commands for module authors. `telegraft-author` does the
//! work; this file has the arguments and the output.

use std::{
    io::IsTerminal,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use telegraft_author::{
    BuildError, BuiltComponent, Language, MANIFEST_FILE, Manifest, NewProject, Tools, UpdateReport,
};
use telegraft_cli_base::{
    failure::{Failure, FailureKind},
    output::{Output, format_count, quoted},
    safe_text::one_line,
    streams::stderr_line,
};
use telegraft_ports::chain;

/// Interval between two frames of the spinner.
const FRAME_INTERVAL: Duration = Duration::from_millis(100);

/// `telegraft module new`
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  telegraft module new my-poll --language typescript     a small poll, in the folder my-poll
  telegraft module new my-chat --example chat            the sources of the example chat, in Rust

The folder contains a working module with tests, and a README that lists every command.")]
pub struct NewArgs {
    /// Name of the module and its package: lowercase letters, digits and hyphens
    name: String,
    /// Programming language: typescript, javascript, rust or python
    #[arg(long, short, value_name = "LANGUAGE", required_unless_present = "example")]
    language: Option<Language>,
    /// Start from the sources of this example, instead of a poll
    #[arg(long, value_name = "NAME")]
    example: Option<SourceExample>,
    /// Folder of the module; must be empty or not exist yet [default: the name]
    #[arg(value_name = "DIR")]
    folder: Option<PathBuf>,
}

/// An example module whose sources the program carries.
#[derive(ValueEnum, Clone, Copy, Debug)]
enum SourceExample {
    Chat,
}

/// `telegraft module build` and `update`
#[derive(Args, Debug)]
pub struct BuildArgs {
    /// Folder of the module, or its telegraft.toml
    #[arg(value_name = "DIR", default_value = ".")]
    project: PathBuf,
}

impl BuildArgs {
    fn folder(&self) -> Result<PathBuf, Failure> {
        match telegraft_author::project_of(&self.project) {
            Some(folder) if self.project.exists() => Ok(folder),
            _ => Err(Failure::usage(explain_no_project(&self.project))),
        }
    }
}

/// Creates a module's folder.
///
/// # Errors
///
/// Fails if the name is invalid, the folder is not empty, or the example is written in another language.
pub fn new(args: &NewArgs, output: Output) -> Result<(), Failure> {
    let folder = args.folder.clone().unwrap_or_else(|| PathBuf::from(&args.name));
    // Only an example comes without a language.
    let language = args.language.unwrap_or(Language::Rust);
    let (created, scenario) = match args.example {
        None => (telegraft_author::new(&args.name, language, &folder), "poll"),
        Some(SourceExample::Chat) if language == Language::Rust => {
            (telegraft_author::new_chat(&args.name, &folder), "chat")
        }
        Some(SourceExample::Chat) => {
            return Err(Failure::usage(format!(
                "the example chat is written in Rust\n  what to do: leave --language out for the chat, or --example for a poll in {}",
                language_name(language)
            )));
        }
    };
    let scaffold = created.map_err(|error| build_failure(error, false))?;
    let next = next_commands(&scaffold, &args.name, language, scenario);
    if output.json {
        return output.json(&json!({
            "name": args.name, "language": language.as_str(), "folder": absolute(&scaffold.folder), "files": scaffold.files,
            "next": next.map(|(command, _)| command),
        }));
    }
    output.line(&format!(
        "{}: a module in {}, {} files in {}\n",
        args.name,
        language_name(language),
        scaffold.files.len(),
        absolute(&scaffold.folder).display()
    ));
    output.line("next:");
    let width = next.iter().map(|(command, _)| command.len()).max().unwrap_or(0);
    for (command, what) in next {
        output.line(format!("  {command:<width$}  {what}").trim_end());
    }
    output.line("\nsee README.md for more");
    Ok(())
}

/// Builds a module.
///
/// # Errors
///
/// Fails with exit code 2 if a tool or the folder is missing, and with 1 if the sources do not build.
pub fn build(args: &BuildArgs, output: Output) -> Result<(), Failure> {
    let project = args.folder()?;
    let started_at = Instant::now();
    let built = build_with_progress(&project, &mut Tools::default(), output)?;
    let seconds = started_at.elapsed().as_secs_f64();
    if output.json {
        return output.json(&built_json(&built, seconds));
    }
    output.line(&format!("{}: {} bytes, built in {seconds:.1} s", built.file.display(), format_count(built.size)));
    output.line(&format!("digest  {}", built.digest));
    output.line(&format!(
        "imports {}",
        if built.imports.is_empty() { "none".to_owned() } else { built.imports.join(", ") }
    ));
    output.line(&format!("run it with: telegraft dev --module {}", quoted(&built.file)));
    Ok(())
}

/// Gives a module this program's library.
///
/// # Errors
///
/// Fails with exit code 2 if a tool or the folder is missing, and with 1 if a tool fails.
pub fn update(args: &BuildArgs, output: Output) -> Result<(), Failure> {
    let project = args.folder()?;
    let UpdateReport { written, removed, set_aside } =
        with_progress("updating", output, |say| telegraft_author::update(&project, say))?;
    if output.json {
        return output.json(&json!({ "written": written, "removed": removed, "set_aside": set_aside }));
    }
    for (what, files) in [("written", &written), ("removed", &removed)] {
        for file in files {
            output.line(&format!("{what}  {}", file.display()));
        }
    }
    for file in &set_aside {
        output.line(&format!("a file that may have your changes is now {}; the build does not use it", file.display()));
    }
    output.line("the module's library is up to date");
    Ok(())
}

/// Explains why a path is neither a module's folder nor its manifest, and what to do.
fn explain_no_project(path: &Path) -> String {
    let shown = path.display();
    if !path.exists() {
        return format!(
            "folder {shown} does not exist; create a module with: telegraft module new NAME --language LANGUAGE"
        );
    }
    let is_component = path.extension().is_some_and(|ending| ending == "wasm");
    let rest =
        if is_component { "; to run a component that is already built: telegraft dev --module FILE" } else { "" };
    format!("{shown} is a file; name the module's folder, which contains {MANIFEST_FILE}{rest}")
}

/// Builds a module and shows progress.
pub fn build_with_progress(project: &Path, tools: &mut Tools, output: Output) -> Result<BuiltComponent, Failure> {
    if !output.json && telegraft_author::has_copied_library(project) {
        let language = Manifest::load(project).map(|manifest| manifest.language);
        let lack = match language {
            Ok(Language::Typescript | Language::Javascript) => ", so wrong SQL gets only warnings",
            _ => "",
        };
        stderr_line(format!(
            "note: the module has a copy of an earlier library{lack}; replace it with: telegraft module update {}",
            quoted(project)
        ));
    }
    with_progress("building", output, |say| telegraft_author::build_with(project, tools, say))
}

/// Shows the progress of `work`: a spinner and the warnings on a terminal, lines on any other stderr, nothing with
/// `--json`.
pub fn with_progress<T>(
    doing: &'static str,
    output: Output,
    work: impl FnOnce(&mut dyn FnMut(&str)) -> Result<T, BuildError>,
) -> Result<T, Failure> {
    let prints_every_line = !output.json && !std::io::stderr().is_terminal();
    let bar = spinner(doing, output);
    let mut follows_warning = false;
    // The lines come from compilers and other tools, which mark a warning only in their text.
    let mut show_line = |line: &str| {
        // The Rust compiler names the place of a warning in the next line.
        let is_warning = line.starts_with("warning:") || (follows_warning && line.trim_start().starts_with("--> "));
        follows_warning = line.starts_with("warning:");
        if prints_every_line || (is_warning && !output.json) {
            bar.suspend(|| stderr_line(line));
        } else {
            bar.set_message(one_line(line.trim()).into_owned());
        }
    };
    let result = work(&mut show_line);
    bar.finish_and_clear();
    result.map_err(|error| build_failure(error, prints_every_line))
}

/// A built module as JSON.
fn built_json(built: &BuiltComponent, seconds: f64) -> Value {
    json!({
        "file": absolute(&built.file), "size": built.size, "digest": built.digest, "imports": built.imports,
        "exports": built.exports, "seconds": seconds,
    })
}

/// Creates a spinner on stderr that says what is being done, and for how long. It is hidden without a terminal and with
/// `--json`.
pub fn spinner(doing: &'static str, output: Output) -> ProgressBar {
    if output.json || !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new_spinner().with_prefix(doing);
    if let Ok(style) = ProgressStyle::with_template("{spinner} {prefix}, {elapsed}  {wide_msg}") {
        bar.set_style(style);
    }
    bar.enable_steady_tick(FRAME_INTERVAL);
    bar
}

/// The commands that a user may run after creating a module, with descriptions.
fn next_commands(made: &NewProject, name: &str, language: Language, scenario: &str) -> [(String, &'static str); 4] {
    let (test, what) = match language {
        Language::Rust => ("cargo test", "run the module's tests, without a cluster"),
        Language::Python => (".telegraft/venv/bin/python -m unittest", "after a build: run the module's tests"),
        Language::Typescript | Language::Javascript => ("npm test", "after a build: run the module's tests"),
    };
    [
        (format!("cd {}", quoted(&made.folder)), ""),
        (
            "telegraft dev --module . --watch".to_owned(),
            "build it, run it on three hosts, and swap it when a file changes",
        ),
        (test.to_owned(), what),
        (
            format!("telegraft module test {name}.wasm --scenario scenarios/{scenario}.toml"),
            "after a build: test it in a simulated cluster with crashing leaders",
        ),
    ]
}

fn language_name(language: Language) -> &'static str {
    match language {
        Language::Rust => "Rust",
        Language::Python => "Python",
        Language::Typescript => "TypeScript",
        Language::Javascript => "JavaScript",
    }
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Converts a build error to a failure. Includes the tool's output unless it was `shown` already.
pub fn build_failure(error: BuildError, shown: bool) -> Failure {
    let kind = if error.is_usage() { FailureKind::Usage } else { FailureKind::Refused };
    match error {
        BuildError::ToolFailed { tool, status, output } => {
            let mut failure = Failure::new(kind, format!("{tool} failed ({status})"));
            if !shown {
                failure.message.push_str(&format!("\n{output}"));
            }
            failure.details.add("output", output);
            failure
        }
        BuildError::MissingTool { ref advice, .. } => {
            Failure::new(kind, format!("{}\n  what to do: {advice}", chain(&error)))
        }
        error => Failure::new(kind, chain(&error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_a_failed_tool_appears_once() {
        let error =
            || BuildError::ToolFailed { tool: "cargo".into(), status: "exit 101".into(), output: "E0308".into() };
        for (shown, quoted) in [(false, true), (true, false)] {
            let failure = build_failure(error(), shown);
            assert_eq!((failure.kind, failure.message.contains("E0308")), (FailureKind::Refused, quoted));
            assert_eq!(failure.details.to_json()["output"], "E0308");
        }
        assert_eq!(build_failure(BuildError::Usage("no".into()), false).kind, FailureKind::Usage);
    }

    #[test]
    fn the_advice_for_a_missing_tool_follows_the_cause() {
        let error = BuildError::MissingTool {
            tool: "cargo".into(),
            problem: "it cannot be run".into(),
            advice: "install it".into(),
            source: Some(std::io::Error::other("no memory")),
        };
        let failure = build_failure(error, false);
        assert_eq!(failure.message, "cargo is required, but it cannot be run: no memory\n  what to do: install it");
    }
}
