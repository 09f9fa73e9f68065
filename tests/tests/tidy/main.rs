//! Checks of the code's structure that the compiler does not make: each file says what it owns, files and folders do
//! not import each other in cycles, and only the host knows the async runtime. Needs no cluster.

mod build;
mod excerpts;
mod imports;
mod layers;
mod links;
mod profiled_build;
mod release_check;
mod style;
mod tree;

use std::{fs, path::Path};

use anyhow::{Context, Result};

use self::tree::{bare, ensure_none, files, packages, rust_files};

/// The only dependencies that the consensus core may have: small crates with data types.
const RAFT_MAY_USE: &[&str] = &["bytes", "fastrand", "thiserror", "(proptest)"];

/// Crates that may use gRPC and the async runtime, besides the server's. `telegraft-proto` has only types, unless its
/// feature with tonic is enabled.
const ASYNC_CRATES: &[&str] = &[
    "telegraft-config",
    "telegraft-object-store",
    "telegraft-reconciler",
    "telegraft-restore",
    "telegraft-program",
    "telegraft-bench",
    "telegraft-cli-base",
    "telegraft-client",
    "telegraft-tests",
    "telegraft-worlds",
    "telegraft-buckets",
    "telegraft-benches",
];

#[test]
fn every_rust_file_begins_with_what_it_owns() -> Result<()> {
    let silent: Vec<String> =
        rust_files()?.into_iter().filter(|(_, text)| !text.starts_with("//! ")).map(|(name, _)| name).collect();
    ensure_none("files that do not begin with `//!`", &silent)
}

#[test]
fn only_the_api_makes_statuses() -> Result<()> {
    let makes_one = |text: &str| {
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        let makers =
            ["new(", "with_details(", "from(", "internal(", "unavailable(", "invalid_argument(", "unimplemented("];
        // Other types' names end in `Status` too, such as `WriteStatus`.
        let begins_name = |at: usize| !code[..at].ends_with(char::is_alphanumeric);
        makers.iter().any(|maker| code.match_indices(&format!("Status::{maker}")).any(|(at, _)| begins_name(at)))
    };
    let is_outside = |name: &str| {
        name.starts_with("host/server/")
            && !name.starts_with("host/server/api/")
            && name != "host/server/base/src/status.rs"
    };
    let outside = rust_files()?.into_iter().filter(|(name, text)| is_outside(name) && makes_one(text));
    ensure_none("files outside `api` that make a gRPC status", &outside.map(|(name, _)| name).collect::<Vec<_>>())
}

#[test]
fn only_one_file_vouches_for_the_directory() -> Result<()> {
    let is_other = |name: &str| name.starts_with("host/") && name != "host/server/member/src/host/confirmations.rs";
    let others = rust_files()?.into_iter().filter(|(name, text)| is_other(name) && text.contains("::vouch"));
    ensure_none("files that make a `Confirmation`", &others.map(|(name, _)| name).collect::<Vec<_>>())
}

#[test]
fn the_consensus_core_uses_nothing_but_small_data_crates() -> Result<()> {
    let packages = packages()?;
    let raft = packages.iter().find(|package| package.name == "telegraft-raft").context("no telegraft-raft")?;
    let more: Vec<String> =
        raft.dependencies.iter().filter(|name| !RAFT_MAY_USE.contains(&name.as_str())).cloned().collect();
    ensure_none("telegraft-raft must not depend on", &more)
}

#[test]
fn only_the_host_knows_grpc_and_the_async_runtime() -> Result<()> {
    let asynchronous =
        |name: &str| ["tokio", "tonic", "axum", "tower", "hyper"].iter().any(|start| name.starts_with(start));
    let mut wrong = Vec::new();
    for package in packages()? {
        let may = package.name.starts_with("telegraft-server") || ASYNC_CRATES.contains(&package.name.as_str());
        for dependency in package.dependencies.iter().filter(|name| !may && asynchronous(bare(name))) {
            let for_types = package.name == "telegraft-proto" && bare(dependency).starts_with("tonic");
            if !for_types {
                wrong.push(format!("{} depends on {dependency}", package.name));
            }
        }
    }
    ensure_none("crates that must not know gRPC or the async runtime", &wrong)
}

#[test]
fn unsafe_code_is_forbidden_or_explained() -> Result<()> {
    let mut wrong = Vec::new();
    for package in packages()? {
        for file in ["src/lib.rs", "src/main.rs"].map(|file| package.folder.join(file)) {
            let Ok(text) = fs::read_to_string(&file) else { continue };
            if !text.contains("#![forbid(unsafe_code)]") && !text.contains("#![deny(unsafe_code)]") {
                wrong.push(format!("{} neither forbids nor denies unsafe code", file.display()));
            }
        }
    }
    for (name, text) in rust_files()?.into_iter().filter(|(name, _)| !name.ends_with("tidy/main.rs")) {
        let allows = |line: &&str| {
            let line = line.trim_start();
            line.starts_with('#') && line.contains("unsafe_code") && (line.contains("allow") || line.contains("expect"))
        };
        // The reason is in a comment next to the code, or in the file's opening comment.
        let opening = text.lines().take_while(|line| line.starts_with("//!")).any(|line| line.contains("`unsafe`"));
        let explained = opening || text.contains("// SAFETY:");
        wrong.extend(
            text.lines()
                .filter(allows)
                .filter(|line| !explained && !line.contains("reason ="))
                .map(|line| format!("{name} does not say why: {}", line.trim())),
        );
    }
    ensure_none("unsafe code", &wrong)
}

#[test]
fn names_say_what_a_file_contains() -> Result<()> {
    let vague = ["utils", "util", "helpers", "helper", "manager", "misc", "common"];
    let wrong: Vec<String> = files()?
        .into_iter()
        .map(|(name, _)| name)
        .filter(|name| {
            Path::new(name).with_extension("").iter().any(|part| vague.contains(&part.to_string_lossy().as_ref()))
        })
        .collect();
    ensure_none("names that do not say what a file contains", &wrong)
}

#[test]
fn no_code_is_unfinished() -> Result<()> {
    let marks =
        [["to", "do!("], ["unimplemen", "ted!("], ["FIX", "ME"], ["XX", "X"], ["TO", "DO"]].map(|parts| parts.concat());
    let mut wrong = Vec::new();
    for (name, text) in rust_files()? {
        for (number, line) in text.lines().enumerate() {
            if marks.iter().any(|mark| line.contains(mark.as_str())) {
                wrong.push(format!("{name}:{}: {}", number + 1, line.trim()));
            }
        }
    }
    ensure_none("unfinished code", &wrong)
}
