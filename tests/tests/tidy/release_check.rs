//! `tools/release-check` passes only if each check has passed, or was left out by name.

use std::{fs, process::Command};

use anyhow::{Result, ensure};

use crate::tree::root;

/// One check passes, and the other one lacks its tool.
const MAKEFILE: &str = "sound:\n\t@true\nimpossible: setup-tool\nsetup-tool:\n\t@echo install the tool; false\n";

#[test]
fn a_check_that_cannot_run_fails_the_release_unless_it_is_skipped_by_name() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let script = folder.path().join("tools/release-check");
    fs::create_dir(folder.path().join("tools"))?;
    fs::copy(root().join("tools/release-check"), &script)?;
    fs::write(folder.path().join("Makefile"), MAKEFILE)?;
    ensure!(Command::new("git").args(["init", "--quiet"]).arg(folder.path()).status()?.success());
    let logs = tempfile::tempdir()?;
    let run_with = |skipped: &str| {
        Command::new("bash").arg(&script).arg(logs.path()).args(["sound", "impossible"]).env("SKIP", skipped).output()
    };

    let unskipped = run_with("")?;
    ensure!(unskipped.status.code() == Some(1), "{unskipped:?}");
    ensure!(String::from_utf8_lossy(&unskipped.stdout).contains("install the tool"), "{unskipped:?}");
    ensure!(run_with("impossible")?.status.success());
    ensure!(run_with("impossibel")?.status.code() == Some(2));
    Ok(())
}
