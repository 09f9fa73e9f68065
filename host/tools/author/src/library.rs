//! Supplies the libraries of `guest/`, which no registry has: this program carries them, and unpacks them into an
//! ignored folder.

use std::{
    env, fs,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use crate::{
    BuildError, Language,
    files::{self, File},
};

/// The folder of the library, beside a project's package file. The libraries of several languages can share it.
pub(crate) const FOLDER: &str = ".telegraft/library";

/// The folder into which releases up to e3f8f8e4 copied the library.
pub(crate) const COPY_FOLDER: &str = "telegraft";

static PROGRAM: OnceLock<PathBuf> = OnceLock::new();

/// Sets the `telegraft` whose store the libraries run, if this process is another program. Call it before the first
/// build.
pub fn use_program(file: PathBuf) {
    PROGRAM.get_or_init(|| file);
}

/// The path of `telegraft` as a string of JSON, which is also one of JavaScript and Python.
pub(crate) fn program_path_json() -> serde_json::Value {
    PROGRAM.get_or_init(|| env::current_exe().unwrap_or_else(|_| "telegraft".into())).to_string_lossy().into()
}

/// Whether a project has its own copy of the library. Builds use that, until [`update`](crate::update()) converts the
/// project.
pub fn has_copied_library(project: &Path) -> bool {
    let copy = project.join(COPY_FOLDER);
    copy.join("wit").is_dir() && !fs::read_link(copy).is_ok_and(|target| target.starts_with(FOLDER))
}

/// The folder with `machine.wit` in a project that has its own package file.
pub(crate) fn wit_folder(project: &Path) -> PathBuf {
    project.join(if has_copied_library(project) { COPY_FOLDER } else { FOLDER }).join("wit")
}

/// Unpacks this program's library into [`FOLDER`] in `root`, and removes source files that it does not have. Unchanged
/// files are not written, so they keep their modification times, and nothing is compiled again.
pub(crate) fn supply(root: &Path, language: Language) -> Result<(), BuildError> {
    let (library, sources) = match language {
        Language::Rust => (files::RUST_LIBRARY, "guest"),
        Language::Python => (files::PYTHON_LIBRARY, "telegraft"),
        Language::Typescript | Language::Javascript => (files::NODE_LIBRARY, "src"),
    };
    let folder = root.join(FOLDER);
    fs::create_dir_all(&folder).map_err(BuildError::at(&folder))?;
    // Another build must not read half of a file.
    let lock = fs::File::create(folder.with_extension("lock")).map_err(BuildError::at(&folder))?;
    lock.lock().map_err(BuildError::at(&folder))?;
    // A converted project may not ignore the folder.
    let ignore = File { place: "../.gitignore", bytes: b"*\n" };
    for file in library.iter().chain(files::EACH_LIBRARY).chain([&ignore]) {
        let path = folder.join(file.place);
        if !fs::read(&path).is_ok_and(|bytes| bytes == file.bytes) {
            files::write(&path, file.bytes)?;
        }
    }
    let mut keeps = |path: &Path| {
        let place = path.strip_prefix(&folder).ok().and_then(Path::to_str);
        files::is_bytecode(path) || library.iter().any(|file| Some(file.place) == place)
    };
    files::retain_files(&folder.join(sources), &mut keeps).map_err(BuildError::at(&folder))
}
