//! The file `.telegraft/inputs`: a component's digest, and a hash of all that it was built from. No two builds of an
//! engine have the same bytes, so only that hash tells a deployment that a module is unchanged.

use std::{fs, path::Path, process::Command};

use telegraft_ports::Digest;

use super::packages::LOADER;
use crate::{BuildError, generated::GeneratedFolder};

const FILE: &str = "inputs";

/// The hash for the component with this digest. Empty if the file is about another one.
pub(crate) fn recorded_inputs(project: &Path, digest: &str) -> Result<String, BuildError> {
    let noted = fs::read_to_string(GeneratedFolder::open(project)?.path(FILE)).unwrap_or_default();
    Ok(noted.strip_prefix(digest).unwrap_or_default().trim().to_owned())
}

/// The command that runs a library's own build, so that it writes the file.
pub(super) fn recording_command(project: &Path, build: &str) -> Result<Command, BuildError> {
    let mut command = Command::new("node");
    // The copy's loader calls `module.register`, which Node.js has deprecated. The author cannot change that.
    command.current_dir(project).args(["--disable-warning=DEP0205", "--import", LOADER]);
    let source = fs::read_to_string(project.join("telegraft/build/component.ts")).unwrap_or_default();
    if !source.contains(".telegraft/inputs") {
        GeneratedFolder::open(project)?.write("note-inputs.ts", include_str!("note-inputs.mts"))?;
        command.args(["--import", "./.telegraft/note-inputs.ts"]);
    }
    command.arg(build);
    Ok(command)
}

/// Runs `build`, which makes the component `out` from `sources`. Writes the file unless one is unreadable, or has
/// changed meanwhile.
pub(super) fn build_and_record(
    generated: &GeneratedFolder,
    sources: &[&Path],
    out: &Path,
    build: impl FnOnce() -> Result<(), BuildError>,
) -> Result<(), BuildError> {
    let digest = |file: &Path| fs::read(file).ok().map(|bytes| Digest::of(&bytes).to_string());
    let digests = || sources.iter().copied().map(digest).collect::<Option<String>>();
    let before = digests();
    build()?;
    match (digest(out), digests()) {
        (Some(built), Some(after)) if before.as_ref() == Some(&after) => {
            generated.write(FILE, &format!("{built} {}", Digest::of(after.as_bytes())))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_follow_the_sources_and_are_unknown_after_an_edit_during_the_build() {
        let inputs = |before: &str, after: &str, component: &str| {
            let folder = tempfile::tempdir().unwrap();
            let source = folder.path().join("source");
            let out = folder.path().join("out");
            fs::write(&source, before).unwrap();
            let build = || fs::write(&source, after).and(fs::write(&out, component)).map_err(BuildError::at(&out));
            build_and_record(&GeneratedFolder::open(folder.path()).unwrap(), &[&source], &out, build).unwrap();
            recorded_inputs(folder.path(), &Digest::of(component.as_bytes()).to_string()).unwrap()
        };
        assert_eq!(inputs("a", "a", "1"), inputs("a", "a", "2"));
        assert_ne!(inputs("a", "a", "1"), inputs("b", "b", "1"));
        assert_eq!(inputs("a", "b", "1"), "");
    }
}
