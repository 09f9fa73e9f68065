//! Tells the program from which commit it is built.
//!
//! This is a macro, so that a new commit compiles only the `main.rs` that uses it. With a build script, cargo would
//! also compile the package's library again. The macro reads git's files itself (gitrepository-layout(5)), because
//! `cargo install --git` works without the `git` program.

#![forbid(unsafe_code)]

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use proc_macro::TokenStream;

/// `git archive` replaces this with the commit, as `.gitattributes` tells it to.
const ARCHIVED_COMMIT: &str = "$Format:%H$";
/// Number of hexadecimal digits in a commit's short name, as in the names of releases.
const COMMIT_DIGITS: usize = 8;

/// The version with the commit, such as `1.2.3 (0123abcd)`, or the version alone if the commit is not known. Changes
/// that are not committed do not show.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let root = package.ancestors().find(|folder| folder.join("Cargo.lock").exists());
    let mut sources = Vec::new();
    let commit = short_commit(ARCHIVED_COMMIT).or_else(|| checked_out_commit(root?, &mut sources));
    let version = env!("CARGO_PKG_VERSION");
    let text = commit.map_or_else(|| version.to_owned(), |commit| format!("{version} ({commit})"));
    // Cargo compiles the caller again when an included file changes. The bytes do not enter the program.
    let paths = sources.iter().filter_map(|path| path.to_str());
    let included: String = paths.map(|path| format!("const _: &[u8] = include_bytes!({path:?});")).collect();
    format!("{{ {included} {text:?} }}").parse().unwrap_or_default()
}

/// The short name of a commit; `None` if `commit` is not a hash, like the placeholder in [`ARCHIVED_COMMIT`].
fn short_commit(commit: &str) -> Option<String> {
    commit
        .get(..COMMIT_DIGITS)
        .filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
        .map(str::to_owned)
}

/// The short name of the commit that is checked out in the clone or worktree at `root`; `None` if it cannot be found.
/// Adds the files that a new commit would change to `sources`.
fn checked_out_commit(root: &Path, sources: &mut Vec<PathBuf>) -> Option<String> {
    let mut read = |path: PathBuf| {
        let text = String::from_utf8_lossy(&fs::read(&path).ok()?).trim_end().to_owned();
        sources.push(path);
        Some(text)
    };
    // In a worktree, `.git` is a file that names the worktree's own git folder.
    let link = read(root.join(".git"));
    let git_folder = root.join(link.as_deref().and_then(|link| link.strip_prefix("gitdir: ")).unwrap_or(".git"));
    let head = read(git_folder.join("HEAD"))?;
    let Some(branch) = head.strip_prefix("ref: ") else { return short_commit(&head) };
    // All worktrees of a clone share the branches, in the folder that `commondir` names.
    let common_folder = git_folder.join(read(git_folder.join("commondir")).unwrap_or_default());
    if let Some(commit) = read(common_folder.join(branch)) {
        return short_commit(&commit);
    }
    // The branch is packed, and has no file of its own until the next commit. Of the files that exist now, that commit
    // changes only the reflog, so the reflog is read to make it one of the `sources`.
    read(git_folder.join("logs/HEAD"));
    let packed = read(common_folder.join("packed-refs"))?;
    short_commit(packed.lines().find_map(|line| line.strip_suffix(branch)?.strip_suffix(' '))?)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn git(folder: &Path, line: &str) -> String {
        let mut command = Command::new("git");
        command.current_dir(folder).env_clear().env("PATH", env::var_os("PATH").unwrap());
        let ran =
            command.args(["-c", "user.name=a", "-c", "user.email=a@a.test"]).args(line.split(' ')).output().unwrap();
        assert!(ran.status.success(), "{ran:?}");
        String::from_utf8(ran.stdout).unwrap()
    }

    #[test]
    fn each_kind_of_checkout_names_its_commit_and_a_file_that_the_next_one_changes() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        assert_eq!(checked_out_commit(root, &mut Vec::new()), None);
        git(root, "init");
        assert_eq!(checked_out_commit(root, &mut Vec::new()), None);
        let commit = "commit --allow-empty --message=next";
        for (line, place) in [(commit, ""), ("pack-refs --all", ""), ("checkout --detach", ""), ("worktree add b", "b")]
        {
            git(root, line);
            let checkout = root.join(place);
            let mut sources = Vec::new();
            assert_eq!(
                checked_out_commit(&checkout, &mut sources).unwrap(),
                git(&checkout, "rev-parse HEAD")[..COMMIT_DIGITS]
            );
            let contents = || sources.iter().map(|path| fs::read(path).ok()).collect::<Vec<_>>();
            let before = contents();
            git(&checkout, commit);
            assert_ne!(contents(), before, "after {line}");
        }
    }
}
