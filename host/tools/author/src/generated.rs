//! A project's folder `.telegraft`: generated files, which later builds reuse until their inputs change. Users may
//! remove it at any time.

use std::{
    fs,
    path::{Path, PathBuf},
};

use sha2::{Digest as _, Sha256};
use telegraft_ports::Digest;

use crate::BuildError;

/// Folders of a project that have no sources.
const NON_SOURCE_FOLDERS: [&str; 4] = ["target", "node_modules", "__pycache__", "telegraft-dev"];

/// The folder `.telegraft` of a project, as an absolute path.
pub(crate) struct GeneratedFolder {
    folder: PathBuf,
}

impl GeneratedFolder {
    /// Opens the folder of a project. Creates it if it is missing.
    pub(crate) fn open(project: &Path) -> Result<Self, BuildError> {
        let folder = project.canonicalize().map_err(BuildError::at(project))?.join(".telegraft");
        fs::create_dir_all(&folder).map_err(BuildError::at(&folder))?;
        Ok(Self { folder })
    }

    /// The path of a file or folder in `.telegraft`, which need not exist.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Whether `what` was last made from exactly these texts and in this folder. The folder matters because files that
    /// tools install often contain its path.
    pub(crate) fn is_made_from(&self, what: &str, texts: &[&str]) -> bool {
        fs::read_to_string(self.stamp_path(what)).is_ok_and(|stamp| stamp == self.digest(texts))
    }

    /// Records the texts that `what` was made from. Call this when `what` is complete.
    pub(crate) fn record_inputs(&self, what: &str, texts: &[&str]) -> Result<(), BuildError> {
        self.write(&format!("{what}.stamp"), &self.digest(texts))
    }

    fn stamp_path(&self, what: &str) -> PathBuf {
        self.path(&format!("{what}.stamp"))
    }

    fn digest(&self, texts: &[&str]) -> String {
        let mut hash = Sha256::new();
        for text in [self.folder.to_string_lossy().as_ref()].iter().chain(texts) {
            hash.update((text.len() as u64).to_le_bytes());
            hash.update(text.as_bytes());
        }
        hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// A digest of the paths and contents of the files in a folder of `.telegraft`. It does not depend on where the
    /// project is. `counts` gets each path relative to that folder, and says whether the file or subfolder is included.
    pub(crate) fn digest_of(&self, name: &str, counts: fn(&Path) -> bool) -> Result<String, BuildError> {
        let mut pending = vec![PathBuf::new()];
        let mut lines = Vec::new();
        while let Some(place) = pending.pop() {
            let path = self.path(name).join(&place);
            if path.is_dir() {
                let entries = fs::read_dir(&path).map_err(BuildError::at(&path))?.flatten();
                pending.extend(entries.map(|entry| place.join(entry.file_name())).filter(|place| counts(place)));
            } else {
                let content = fs::read(&path).map_err(BuildError::at(&path))?;
                lines.push(format!("{} {}", place.display(), Digest::of(&content)));
            }
        }
        lines.sort();
        Ok(Digest::of(lines.join("\0").as_bytes()).to_string())
    }

    /// Writes a file in `.telegraft`. Creates the file's folder if necessary.
    pub(crate) fn write(&self, name: &str, text: &str) -> Result<(), BuildError> {
        let file = self.path(name);
        let folder = file.parent().unwrap_or(&self.folder);
        fs::create_dir_all(folder).map_err(BuildError::at(folder))?;
        fs::write(&file, text).map_err(BuildError::at(&file))
    }

    /// Removes a folder in `.telegraft` with its contents, if it exists. Returns its path.
    pub(crate) fn clear(&self, name: &str) -> Result<PathBuf, BuildError> {
        let folder = self.path(name);
        match fs::remove_dir_all(&folder) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(BuildError::Io { path: folder, source: error })
            }
            _ => Ok(folder),
        }
    }

    /// Replaces the folder `name` with a copy of the project's sources: all files except hidden ones, components, and
    /// the output of tools.
    pub(crate) fn copy_sources(&self, project: &Path, name: &str) -> Result<(), BuildError> {
        let folder = self.clear(name)?;
        copy_source_tree(project, &folder)
    }
}

/// Copies a folder recursively, without hidden files, `.wasm` files and the [`NON_SOURCE_FOLDERS`]. A link to a file is
/// copied as a file.
fn copy_source_tree(from: &Path, to: &Path) -> Result<(), BuildError> {
    fs::create_dir_all(to).map_err(BuildError::at(to))?;
    for entry in fs::read_dir(from).map_err(BuildError::at(from))? {
        let entry = entry.map_err(BuildError::at(from))?;
        let path = entry.path();
        let name = entry.file_name();
        let shown = name.to_string_lossy();
        if shown.starts_with('.') || shown.ends_with(".wasm") || NON_SOURCE_FOLDERS.contains(&shown.as_ref()) {
            continue;
        }
        // Do not follow links to folders: they could form a cycle.
        if entry.file_type().map_err(BuildError::at(&path))?.is_dir() {
            copy_source_tree(&path, &to.join(&name))?;
        } else if path.is_file() {
            fs::copy(&path, to.join(&name)).map_err(BuildError::at(&path))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_rebuilt_if_its_inputs_or_its_folder_change() {
        let folder = tempfile::tempdir().unwrap();
        let project = folder.path().join("one");
        fs::create_dir(&project).unwrap();
        let made = GeneratedFolder::open(&project).unwrap();
        assert!(!made.is_made_from("venv", &["a", "b"]));
        made.record_inputs("venv", &["a", "b"]).unwrap();
        assert!(made.is_made_from("venv", &["a", "b"]));
        assert!(!made.is_made_from("venv", &["ab", ""]) && !made.is_made_from("other", &["a", "b"]));

        fs::rename(&project, folder.path().join("two")).unwrap();
        assert!(!GeneratedFolder::open(&folder.path().join("two")).unwrap().is_made_from("venv", &["a", "b"]));
    }

    #[test]
    fn the_digest_of_a_folder_follows_only_the_names_and_contents_of_its_files() {
        let digest = |file: &str, text: &str| {
            let project = tempfile::tempdir().unwrap();
            let made = GeneratedFolder::open(project.path()).unwrap();
            made.write(&format!("sources/{file}"), text).unwrap();
            made.write("sources/bin/tool", &project.path().to_string_lossy()).unwrap();
            made.digest_of("sources", |place| place != Path::new("bin")).unwrap()
        };
        assert_eq!(digest("a/b.py", "one"), digest("a/b.py", "one"));
        assert_ne!(digest("a/b.py", "one"), digest("a/b.py", "two"));
        assert_ne!(digest("a/b.py", "one"), digest("c/b.py", "one"));
    }

    #[test]
    fn sources_are_copied_without_the_output_of_tools() {
        let project = tempfile::tempdir().unwrap();
        let made = GeneratedFolder::open(project.path()).unwrap();
        for (folder, file) in [("telegraft", "a.py"), ("__pycache__", "a.pyc"), (".git", "HEAD"), ("data", "m.wasm")] {
            fs::create_dir_all(project.path().join(folder)).unwrap();
            fs::write(project.path().join(folder).join(file), "text").unwrap();
        }
        fs::create_dir_all(made.path("sources/gone")).unwrap();
        made.copy_sources(project.path(), "sources").unwrap();
        let mut names: Vec<_> =
            fs::read_dir(made.path("sources")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        assert_eq!(names, ["data", "telegraft"]);
        assert!(made.path("sources/telegraft/a.py").is_file() && !made.path("sources/data/m.wasm").exists());
    }
}
