//! `tools/pgo/build` takes new counts only when they may be outdated, and never uses incomplete ones. The real steps take
//! many minutes, so scripts stand in for them here. `make optimized-check` runs the real ones.

use std::{env, fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use anyhow::{Context as _, Result, ensure};

use crate::tree::root;

/// The scripts that stand in for the steps. Each one that matters appends a word to the file `steps`.
const STAND_INS: [(&str, &str); 5] = [
    ("bin/cargo", "echo clean >>steps"),
    ("bin/rustc", "echo \"$PWD/host\""),
    ("bin/llvm-profdata", "true"),
    ("tools/pgo/train", "echo train >>steps; test ! -e failing"),
    (
        "tools/dist/compile",
        "flag=${PGO_FLAG#-Cprofile-}; echo \"${flag%=*}\" >>steps
         mkdir -p \"target/$1-unknown-linux-gnu/full\"; touch \"target/$1-unknown-linux-gnu/full/telegraft\"",
    ),
];
const ALL_STEPS: &str = "clean generate train clean use";

fn write_file(path: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(path.parent().context("a file needs a folder")?)?;
    fs::write(path, text)?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

/// Runs the script in `clone`. Returns whether it has succeeded, and the steps that it has taken.
fn build(clone: &Path) -> Result<(bool, String)> {
    fs::write(clone.join("steps"), "")?;
    let mut command = Command::new("bash");
    command.arg(clone.join("tools/pgo/build")).arg(clone.join("target")).env_remove("CARGO");
    command.env("PATH", format!("{}:{}", clone.join("bin").display(), env::var("PATH")?));
    let has_succeeded = command.output()?.status.success();
    let steps = fs::read_to_string(clone.join("steps"))?;
    Ok((has_succeeded, steps.split_whitespace().collect::<Vec<_>>().join(" ")))
}

#[test]
fn the_program_is_trained_again_after_a_change_of_its_code_or_a_failure_but_not_of_docs_or_tests() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let clone = folder.path();
    write_file(&clone.join("tools/pgo/build"), &fs::read_to_string(root().join("tools/pgo/build"))?)?;
    for (name, script) in STAND_INS {
        write_file(&clone.join(name), &format!("#!/bin/sh\n{script}\n"))?;
    }
    for name in [
        "Cargo.toml",
        "Cargo.lock",
        "rust-toolchain.toml",
        "host/lib.rs",
        "guest/rust/lib.rs",
        "proto/a.proto",
        "wit/a.wit",
    ] {
        write_file(&clone.join(name), "first")?;
    }
    let expect = |has_succeeded: bool, steps: &str| {
        let built = build(clone)?;
        ensure!(built == (has_succeeded, steps.to_owned()), "expected {steps}, got {built:?}");
        Ok(())
    };

    expect(true, ALL_STEPS)?;
    ensure!(clone.join("target/telegraft").exists());
    write_file(&clone.join("docs/start.md"), "edited")?;
    write_file(&clone.join("host/README.md"), "edited")?;
    write_file(&clone.join("host/tests/main.rs"), "edited")?;
    expect(true, "use")?;

    write_file(&clone.join("host/lib.rs"), "second")?;
    write_file(&clone.join("failing"), "")?;
    expect(false, "clean generate train")?;
    expect(false, "generate train")?;
    // The build folder has crates with counters now, although the sources are again those of the first counts.
    write_file(&clone.join("host/lib.rs"), "first")?;
    fs::remove_file(clone.join("failing"))?;
    expect(true, ALL_STEPS)
}
