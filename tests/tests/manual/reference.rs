//! The reference of commands and settings. That of metrics needs a cluster, and is made in `monitoring`.

use std::fmt::Write as _;

use anyhow::{Context, Result, ensure};
use telegraft_tests::{command::telegraft, pages};

const COMMANDS: &str = "# Commands

The help of each command, as `telegraft COMMAND --help` prints it. The shared options are explained once, under `telegraft`,
and each command names those that it takes. `serve` and `config` also take each [configuration key](settings.md) as a flag.
[The command line](../operating/command-line.md) describes what the commands have in common.
";

const SETTINGS: &str = "# Host configuration

A host takes the value of each key from a flag, a variable, its file or the default, in that order. `raft.election_min` is the key
`election_min` in the file's table `[raft]`, the variable `TELEGRAFT_RAFT_ELECTION_MIN`, and the flag `--raft-election-min`.
`telegraft config` prints the configuration in effect. See also [Configure a host](../operating/configuration.md). Modules cannot read it: they
have [settings](../operating/machine-settings.md).

## General
";

/// The commands that `telegraft --help` leaves out.
const UNLISTED: [&str; 2] = ["completions", "man-pages"];

const SHARED_OPTIONS: &str = "Shared options:";

const TABLE: &str = "\n| key | default | meaning |\n|---|---|---|\n";

async fn printed(arguments: &[&str]) -> Result<String> {
    let ran = telegraft(arguments).await?;
    ensure!(ran.code == 0, "{ran:?}");
    Ok(ran.stdout)
}

/// Splits a help text into the section with this heading, and the rest. A section's lines are indented.
fn section<'a>(help: &'a str, heading: &str) -> (Vec<&'a str>, Vec<&'a str>) {
    let mut is_inside = false;
    help.lines().map(str::trim_end).partition(|line| {
        if !line.is_empty() && !line.starts_with(' ') {
            is_inside = line.starts_with(heading);
        }
        is_inside
    })
}

/// The flags that these lines of a help text describe.
fn flags_of<'a>(lines: &[&'a str]) -> Vec<&'a str> {
    let first_words = lines.iter().filter_map(|line| line.strip_prefix("      ")?.split(' ').next());
    first_words.filter(|word| word.starts_with("--")).collect()
}

#[tokio::test]
async fn the_reference_has_every_command() -> Result<()> {
    let mut page = COMMANDS.to_owned();
    let mut waiting = vec![vec!["telegraft".to_owned()]];
    while let Some(words) = waiting.pop() {
        let arguments: Vec<&str> = words.iter().skip(1).map(String::as_str).chain(["--help"]).collect();
        let mut help = printed(&arguments).await?;
        if words.len() > 1 {
            let shared = flags_of(&section(&help, SHARED_OPTIONS).0).join(" ");
            for repeated in [SHARED_OPTIONS, "Configuration ("] {
                help = section(&help, repeated).1.join("\n");
            }
            help = format!("{}\n\n{SHARED_OPTIONS} {shared}", help.trim_end());
        }
        let level = "#".repeat(words.len().max(2));
        writeln!(page, "\n{level} {}\n\n```text\n{}\n```", words.join(" "), help.trim_end())?;
        let names =
            section(&help, "Commands").0.into_iter().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let unlisted = if words.len() == 1 { UNLISTED.to_vec() } else { Vec::new() };
        for name in names.chain(unlisted).filter(|name| !["", "help"].contains(name)).rev() {
            waiting.push([&words[..], &[name.to_owned()]].concat());
        }
    }
    ensure!(page.contains("\n### telegraft cluster init\n"), "the commands of commands were not found");
    pages::ensure_current("commands", &page)
}

#[tokio::test]
async fn the_reference_has_every_setting() -> Result<()> {
    let mut page = format!("{SETTINGS}{TABLE}");
    let mut table = String::new();
    let mut meaning = None;
    for line in printed(&["config"]).await?.lines() {
        if let Some(comment) = line.strip_prefix("# ") {
            meaning = Some(pages::cell(comment));
        } else if let Some((key, default)) = line.trim_start_matches('#').split_once(" = ") {
            let meaning = meaning.take().with_context(|| format!("{table}{key} has no description"))?;
            writeln!(page, "| `{table}{key}` | `{default}` | {meaning} |")?;
        } else if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            write!(page, "\n## {name}\n{TABLE}")?;
            table = format!("{name}.");
        }
    }
    pages::ensure_current("settings", &page)
}
