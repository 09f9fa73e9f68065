//! Makes a build reproducible that has crates outside the module's folder, so that a fresh clone gives the same digest.
//!
//! Their paths are in panic messages. Cargo also hashes them into `-C metadata`, which decides the names of symbols and
//! the ids of types, and has no setting against that. So `rustc.sh` stands between cargo and the compiler.

use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

const WRAPPER: &str = include_str!("rustc.sh");

/// The folders of the local crates outside `project`, with their packages' names. A folder comes before those in it.
/// Empty if cargo fails, which the build then explains.
pub(super) fn local_crates(mut cargo: Command, project: &Path, target: &str) -> BTreeSet<(PathBuf, String)> {
    // Unlike `cargo metadata`, this downloads nothing that only tests need.
    cargo.args(["tree", "--edges=normal,build", "--prefix=none", "--color=never", "--target", target]);
    let printed = cargo.stdin(Stdio::null()).output().map(|output| output.stdout).unwrap_or_default();
    let local = |line: &str| {
        let folder = line.trim_end_matches(" (*)").strip_suffix(')')?.split_once(" (/")?.1;
        Some((Path::new("/").join(folder), line.split(' ').next()?.to_owned()))
    };
    let printed = String::from_utf8_lossy(&printed);
    printed.lines().filter_map(local).filter(|(folder, _)| !folder.starts_with(project)).collect()
}

/// Lets `cargo` run the compiler through the script, which is kept in `folder`. That runs the user's `own` wrapper, if
/// any.
pub(super) fn wrap_compiler(cargo: &mut Command, folder: &Path, own: &Path) -> io::Result<()> {
    let file = folder.join("rustc.sh");
    // Another build may be running it.
    if fs::read_to_string(&file).ok().as_deref() != Some(WRAPPER) {
        fs::create_dir_all(folder)?;
        fs::write(&file, WRAPPER)?;
    }
    fs::set_permissions(&file, Permissions::from_mode(0o755))?;
    // A relative path is relative to cargo's folder, but the compiler runs in other folders too. A bare name is a
    // command, and stays as it is.
    let is_path = own.components().count() > 1;
    let own = match cargo.get_current_dir() {
        Some(base) if is_path => base.join(own),
        _ => own.to_owned(),
    };
    cargo.env("OUTER_RUSTC_WRAPPER", own).env("RUSTC_WRAPPER", file);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrapper_of_the_user_gets_the_compiler_in_any_folder() {
        for (own, expected) in [("", "a\n"), ("echo", "echo a\n"), ("./echo", "echo a\n")] {
            let folder = tempfile::tempdir().unwrap();
            let mut cargo = Command::new("sh");
            cargo.current_dir("/bin").args(["-c", "cd / && sh \"$RUSTC_WRAPPER\" echo a"]);
            wrap_compiler(&mut cargo, folder.path(), Path::new(own)).unwrap();
            assert_eq!(cargo.output().unwrap().stdout, expected.as_bytes(), "{own}");
        }
    }
}
