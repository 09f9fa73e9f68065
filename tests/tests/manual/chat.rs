//! Checks the chat's page: its list of methods, and the sources that `telegraft module new --example chat` writes.
//!
//! Building those sources takes minutes, so `make examples-check` does that, with the commands of the page.

use std::{collections::BTreeSet, fs, path::Path};

use anyhow::{Context, Result, ensure};
use telegraft_tests::{
    command::{Ran, telegraft},
    repository::in_repository,
};

const PROTO: &str = "proto/chat/v1/chat.proto";

async fn module_new(folder: &Path, options: &str) -> Result<Ran> {
    let mut arguments = vec!["--json", "module", "new", "team-chat", folder.to_str().context("not UTF-8")?];
    arguments.extend(options.split_whitespace());
    telegraft(&arguments).await
}

/// The name of a method and its kind, if this line of a .proto file declares one.
fn declared_method(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = line.trim_start().strip_prefix("rpc ")?.split_once('(')?;
    let kind = if rest.contains("(stream ") {
        "subscription"
    } else if rest.contains("NO_SIDE_EFFECTS") {
        "read"
    } else {
        "write"
    };
    Some((name, kind))
}

/// The name of a method and its kind, if this line of the page is a row of its table.
fn listed_method(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = line.strip_prefix("| `")?.split_once("` | ")?;
    Some((name, rest.split_once(" | ")?.0))
}

#[test]
fn the_page_lists_each_method_with_its_kind() -> Result<()> {
    let proto = fs::read_to_string(in_repository(PROTO))?;
    let page = fs::read_to_string(in_repository("docs/modules/chat.md"))?;
    let declared: BTreeSet<_> = proto.lines().filter_map(declared_method).collect();
    let listed: BTreeSet<_> = page.lines().filter_map(listed_method).collect();
    ensure!(declared.contains(&("GetMessages", "read")), "{declared:?}");
    let differences: Vec<_> = declared.symmetric_difference(&listed).collect();
    ensure!(differences.is_empty(), "only in the page, or only in {PROTO}: {differences:?}");
    Ok(())
}

#[tokio::test]
async fn a_new_chat_has_the_examples_sources_and_needs_nothing_of_this_repository() -> Result<()> {
    for options in ["--example chat", "--example chat --language rust"] {
        let folder = tempfile::tempdir()?;
        let created = module_new(folder.path(), options).await?.json()?;
        let read = |file: &str| fs::read_to_string(folder.path().join(file)).with_context(|| file.to_owned());

        for (file, original) in [
            (PROTO, PROTO),
            ("src/lib.rs", "guest-chat/src/lib.rs"),
            ("src/schema.rs", "guest-chat/src/schema.rs"),
            ("src/tests/live.rs", "guest-chat/src/tests/live.rs"),
        ] {
            ensure!(read(file)? == fs::read_to_string(in_repository(original))?, "{file} differs from {original}");
        }
        for file in created["files"].as_array().context("no files")? {
            let text = read(file.as_str().context("no file name")?)?;
            for leftover in ["{{name}}", "../proto", "guest-chat", "telegraft_proto", "poll"] {
                ensure!(!text.contains(leftover), "{file} has {leftover}");
            }
        }
        ensure!(read("Cargo.toml")?.contains("name = \"team-chat\""), "the package has another name");
        read(".telegraft/library/guest/Cargo.toml")?;

        let test_command = "telegraft module test team-chat.wasm --scenario scenarios/chat.toml";
        ensure!(created["language"] == "rust" && created["next"][3] == test_command, "{created}");
        ensure!(read("scenarios/chat.toml")?.contains(test_command), "the scenario names another command");
    }
    Ok(())
}

#[tokio::test]
async fn another_example_or_language_is_refused_and_nothing_is_written() -> Result<()> {
    let parent = tempfile::tempdir()?;
    let folder = parent.path().join("new");
    for (options, reason) in [
        ("--example kv", "possible values: chat"),
        ("--example chat --language python", "the example chat is written in Rust"),
        ("", "--language"),
    ] {
        let refused = module_new(&folder, options).await?;
        let printed = format!("{}{}", refused.stdout, refused.stderr);
        ensure!(refused.code == 2 && printed.contains(reason) && !folder.exists(), "{options}: {refused:?}");
    }
    Ok(())
}
