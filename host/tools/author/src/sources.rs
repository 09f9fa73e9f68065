//! The sources of a module, to watch for changes: one file, or a project's files without the output of builds.
//!
//! They are polled instead of watched through the kernel. A project has a few dozen files, and polling works the same
//! on every file system, in containers and over networks.

use std::{
    collections::BTreeMap,
    fs::{self, Metadata},
    path::{Path, PathBuf},
    time::SystemTime,
};

use crate::{MANIFEST_FILE, Manifest};

/// Folders to which builds and tools write, anywhere in the project.
pub(crate) const GENERATED: [&str; 4] = ["target", "node_modules", "__pycache__", "telegraft-dev"];

/// The endings of files that builds, editors and redirected output write.
const OUTPUT_ENDINGS: [&str; 5] = [".wasm", "~", ".log", "nohup.out", ".tsbuildinfo"];

/// Lock files, which builds both read and write.
const LOCKS: [&str; 4] = ["Cargo.lock", "package-lock.json", "pnpm-lock.yaml", "service.lock"];

/// Maximum number of files that are watched. A folder with more is not a module's project.
const FILES_MAX: usize = 10_000;

/// The state of all sources at one time. Two states are equal if nothing has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sources(BTreeMap<PathBuf, (Option<SystemTime>, u64)>);

impl Sources {
    /// Scans a project's folder or a file. Ignores unreadable files and everything in `except`, a folder to which other
    /// programs write.
    pub fn scan(at: &Path, except: Option<&Path>) -> Self {
        let mut seen = BTreeMap::new();
        match fs::metadata(at) {
            Ok(metadata) if metadata.is_dir() => {
                // Use canonical paths, so that they can be compared.
                let at = at.canonicalize().unwrap_or_else(|_| at.to_owned());
                let except = except.and_then(|except| except.canonicalize().ok());
                scan_folder(&at, &at, except.as_deref(), &mut seen);
            }
            Ok(metadata) => {
                seen.insert(at.to_owned(), stamp(&metadata));
            }
            Err(_) => {}
        }
        Self(seen)
    }

    /// Adds files and folders that a scan of the `project` may leave out. Their paths are relative to it.
    pub fn add(&mut self, project: &Path, places: &[PathBuf], except: Option<&Path>) {
        for place in places.iter().filter(|place| !place.as_os_str().is_empty()) {
            let at = project.join(place);
            for (file, stamp) in Self::scan(&at, except).0 {
                self.0.insert(if file == at { place.clone() } else { place.join(file) }, stamp);
            }
        }
    }

    /// Takes the state of one file from another scan, so that it does not count as changed.
    pub fn accept(&mut self, file: &Path, from: &Self) {
        self.0.remove(file);
        self.0.extend(from.0.get(file).map(|stamp| (file.to_owned(), *stamp)));
    }

    /// When a file was last written; `None` if the scan has not found it.
    pub fn modified(&self, file: &Path) -> Option<SystemTime> {
        self.0.get(file)?.0
    }

    /// Whether builds write this source themselves.
    pub fn is_lock(file: &Path) -> bool {
        LOCKS.iter().any(|name| file.ends_with(name))
    }

    /// The files that were added, removed or changed since an earlier scan, relative to the project if there is one.
    pub fn changed_since(&self, earlier: &Self) -> Vec<PathBuf> {
        let other = |(path, stamp): (&PathBuf, _)| (earlier.0.get(path) != Some(stamp)).then(|| path.clone());
        let removed = earlier.0.keys().filter(|path| !self.0.contains_key(*path)).cloned();
        self.0.iter().filter_map(other).chain(removed).collect()
    }

    /// Whether there are no sources.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The project's folder, if `path` is a folder or a manifest. `None` for a component.
pub fn project_of(path: &Path) -> Option<PathBuf> {
    if path.is_dir() {
        return Some(path.to_owned());
    }
    let is_manifest = path.file_name().is_some_and(|name| name == MANIFEST_FILE);
    // The parent of a bare file name is the empty path.
    is_manifest
        .then(|| path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")).to_owned())
}

/// A file's modification time and size, by which a change is recognized.
fn stamp(metadata: &Metadata) -> (Option<SystemTime>, u64) {
    (metadata.modified().ok(), metadata.len())
}

/// Adds the source files in `folder` and its subfolders to `seen`, by their paths within `root`, each with its
/// modification time and size. Skips hidden and generated files, the path `except`, and whatever cannot be read. Adds
/// nothing more once `seen` has [`FILES_MAX`] files.
fn scan_folder(
    folder: &Path,
    root: &Path,
    except: Option<&Path>,
    seen: &mut BTreeMap<PathBuf, (Option<SystemTime>, u64)>,
) {
    let Ok(entries) = fs::read_dir(folder) else { return };
    let out = Manifest::load(folder).ok().map(|manifest| manifest.out(folder));
    for entry in entries.flatten() {
        let path = entry.path();
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        let generated = GENERATED.contains(&name)
            || name.starts_with('.')
            || OUTPUT_ENDINGS.iter().any(|ending| name.ends_with(ending));
        if generated || Some(path.as_path()) == except || seen.len() >= FILES_MAX {
            continue;
        }
        // Do not follow links to folders: they could form a cycle.
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => scan_folder(&path, root, except, seen),
            Ok(metadata) => {
                let linked = if metadata.is_symlink() { fs::metadata(&path).ok() } else { None };
                let metadata = linked.filter(Metadata::is_file).unwrap_or(metadata);
                seen.insert(path.strip_prefix(root).unwrap_or(&path).to_owned(), stamp(&metadata));
            }
            Err(_) => {}
        }
    }
    if let Some(out) = out {
        seen.remove(out.strip_prefix(root).unwrap_or(&out));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_are_watched_without_the_output_of_builds() {
        let folder = tempfile::tempdir().unwrap();
        let at = |path: &str| folder.path().join(path);
        for path in ["src", "target/release", "node_modules/a", ".git"] {
            fs::create_dir_all(at(path)).unwrap();
        }
        let manifest = "name = \"my-poll\"\nlanguage = \"rust\"\nout = \"made.bin\"";
        fs::write(at(MANIFEST_FILE), manifest).unwrap();
        fs::write(at("src/lib.rs"), "one").unwrap();
        let first = Sources::scan(folder.path(), None);
        assert_eq!(first.0.len(), 2, "{first:?}");
        for path in
            ["target/release/x.rs", "node_modules/a/index.js", ".git/HEAD", "made.bin", "my-poll.wasm", "dev.log"]
        {
            fs::write(at(path), "made").unwrap();
        }
        assert_eq!(Sources::scan(folder.path(), None), first);

        fs::write(at("src/lib.rs"), "two and more").unwrap();
        let second = Sources::scan(folder.path(), None);
        assert_eq!(second.changed_since(&first), [Path::new("src/lib.rs")]);
        fs::remove_file(at("src/lib.rs")).unwrap();
        assert_eq!(Sources::scan(folder.path(), None).changed_since(&second), [Path::new("src/lib.rs")]);
    }

    #[test]
    fn an_excluded_folder_is_not_watched() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data/host-1");
        let look = || Sources::scan(folder.path(), Some(&folder.path().join("x/../data")));
        let first = Sources::scan(folder.path(), Some(&folder.path().join("data")));
        fs::create_dir_all(&data).unwrap();
        fs::create_dir(folder.path().join("x")).unwrap();
        fs::write(data.join("log"), "text").unwrap();
        assert_eq!(look(), first);
        assert_ne!(Sources::scan(folder.path(), None), first);
    }

    #[test]
    fn one_file_is_watched_alone() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("m.wasm");
        assert!(Sources::scan(&file, None).is_empty());
        fs::write(&file, "a").unwrap();
        let first = Sources::scan(&file, None);
        fs::write(&file, "ab").unwrap();
        assert_eq!(Sources::scan(&file, None).changed_since(&first), [file]);
    }
}
