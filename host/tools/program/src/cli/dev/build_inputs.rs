//! What the build of an application reads and writes, which decides what `telegraft dev` watches.

use std::path::{Component, Path, PathBuf};

use telegraft_author::{Language, MANIFEST_FILE, Manifest, Sources, read_by};
use telegraft_project::file::ProjectFile;

use crate::cli::project::{build::generated_folders, esbuild};

/// The files in a project's own folder that builds read, whatever its modules are.
const SETTINGS_FILES: [&str; 3] = [MANIFEST_FILE, "package.json", "pnpm-workspace.yaml"];
/// The endings that an import may leave out.
const IMPLIED_EXTENSIONS: [&str; 6] = ["ts", "tsx", "js", "jsx", "css", "json"];

/// The files and folders of the last build. All but `watched` are relative to the project.
#[derive(Default)]
pub struct BuildInputs {
    /// The files and folders that are watched in addition to the project's folder.
    pub watched: Vec<PathBuf>,
    /// The folders that builds write.
    pub generated: Vec<PathBuf>,
    /// The files and folders that the build has read.
    read: Vec<PathBuf>,
    /// The project's folder, if `read` is complete because all tools have listed their sources. With `None`, any file
    /// of the project may be a source.
    listed_in: Option<PathBuf>,
    /// The folder of a page that Vite serves.
    served: Option<PathBuf>,
}

impl BuildInputs {
    /// The inputs of a project that was just built. With `has_vite`, Vite serves the page, which was therefore not
    /// built.
    pub fn of_project(file: &ProjectFile, has_vite: bool) -> Self {
        let project = &file.folder;
        let modules = file.machines.values().filter_map(|one| Some(project.join(one.module.as_ref()?.get_ref())));
        let mut watched: Vec<PathBuf> = modules.collect();
        let built: Vec<PathBuf> = watched.iter().map(|at| at.canonicalize().unwrap_or_else(|_| at.clone())).collect();
        let mut read: Vec<PathBuf> = watched.iter().filter(|module| !module.is_dir()).cloned().collect();
        for module in &built {
            // A module may read the folder of another module that it calls. If that one is built too, it lists its own
            // sources.
            read.extend(read_by(module).into_iter().filter(|path| path == module || !built.contains(path)));
        }
        let page = file.page.as_ref().map(toml::Spanned::get_ref);
        let mut served = None;
        if has_vite {
            served = page.and_then(|page| page.vite.as_ref()).map(|root| project.join(root));
        } else if let Some(page) = page {
            match &page.build {
                Some(command) => {
                    let possible = read_by_command(project, command, &page.folder);
                    watched.extend_from_slice(&possible);
                    read.extend(esbuild::read_by(project, command).unwrap_or(possible));
                }
                None => read.push(project.join(&page.folder)),
            }
        }
        watched.extend(read.iter().chain(&served).cloned());
        // A folder that contains the whole project cannot be ignored.
        let unless_it_has_project =
            |path: PathBuf| Some(relative_path(project, &path)).filter(|path| !contains_project(path));
        Self {
            watched,
            generated: generated_folders(file)
                .map(|folder| project.join(folder))
                .filter_map(unless_it_has_project)
                .collect(),
            served: served.and_then(unless_it_has_project),
            ..Self::from_paths(project, &read)
        }
    }

    /// The inputs of a build that has read these files and folders. A tool that cannot list its sources is represented
    /// by the folder of its manifest.
    pub fn from_paths(project: &Path, read: &[PathBuf]) -> Self {
        // Such a folder is a complete list only for Python and Rust. The other languages can import any file of the
        // project.
        let reads_only_own_folder = |manifest: Manifest| matches!(manifest.language, Language::Python | Language::Rust);
        let is_listed = |path: &PathBuf| {
            !path.join(MANIFEST_FILE).exists() || Manifest::load(path).is_ok_and(reads_only_own_folder)
        };
        Self {
            watched: read.to_vec(),
            read: read.iter().map(|path| relative_path(project, path)).collect(),
            listed_in: read.iter().all(is_listed).then(|| project.to_owned()),
            ..Self::default()
        }
    }

    /// Whether a change of this file may change the result of a build: the last build has read it, or the next one may.
    /// `is_new` says that the file did not exist before the change.
    pub fn may_include(&self, file: &Path, is_new: bool) -> bool {
        if self.read.iter().any(|place| file.starts_with(place)) {
            return true;
        }
        if self.served.as_ref().is_some_and(|folder| file.starts_with(folder)) {
            return false;
        }
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let is_doc_or_test = file.extension().is_some_and(|ending| ending == "md") || name.contains(".test.");
        // A new file may become a source without an edit elsewhere: a pattern or a tool may find it, and a new `a.ts`
        // takes precedence over `a.js` or `a/index.ts` in an import.
        let is_like_source = self.read.iter().any(|source| source.extension() == file.extension())
            || file.extension().is_some_and(|ending| IMPLIED_EXTENSIONS.iter().any(|implied| ending == *implied));
        let is_setting = Sources::is_lock(file) || SETTINGS_FILES.iter().any(|setting| file == Path::new(setting));
        // The tools list the target of a symbolic link, not the link itself.
        let may_be_unlisted = self.listed_in.as_ref().is_none_or(|project| project.join(file).is_symlink());
        !is_doc_or_test && (is_setting || may_be_unlisted || (is_new && is_like_source))
    }
}

/// The places outside of the project where a change may repair a failed build. Such a build has not listed all its
/// inputs, so these are guessed: the folders of the sources that it has `read`, and the relative paths that these
/// import.
pub fn guessed_inputs(project: &Path, read: &[PathBuf]) -> Vec<PathBuf> {
    let mut places = Vec::new();
    for file in read.iter().filter(|path| path.is_file()) {
        let (Some(folder), Some(ending)) = (file.parent(), file.extension()) else { continue };
        if ending != "wasm" && ending != "toml" {
            places.push(folder.to_owned());
        }
        if ending != "json" && IMPLIED_EXTENSIONS.iter().any(|implied| ending == *implied) {
            let text = std::fs::read_to_string(file).unwrap_or_default();
            for name in text.split(['"', '\'']).filter(|name| name.starts_with("../") || name.starts_with("./")) {
                places.extend(IMPLIED_EXTENSIONS.map(|implied| folder.join(name).with_extension(implied)));
                places.push(folder.join(name));
            }
        }
    }
    let places = places.iter().map(|place| relative_path(project, place));
    places.filter(|place| place.starts_with("..") && !contains_project(place)).collect()
}

/// A shell command may read all of the project, the paths outside of it that it names, and the package that it writes
/// into.
fn read_by_command(project: &Path, command: &str, out: &Path) -> Vec<PathBuf> {
    let words = command.split(|letter: char| letter.is_whitespace() || "\"'=;&|()<>*".contains(letter));
    let named = words.filter(|word| word.starts_with("../")).map(|word| project.join(word));
    let package = out.ancestors().map(|folder| project.join(folder)).find(|at| at.join("package.json").is_file());
    let others = named.chain(package).filter(|path| !contains_project(&relative_path(project, path)));
    others.chain([project.to_owned()]).collect()
}

/// Whether a relative path is the project's folder, or one above it.
fn contains_project(path: &Path) -> bool {
    path.components().all(|part| part == Component::ParentDir)
}

/// The path from a project's folder to `path`, which need not exist. Symbolic links to folders are resolved. A link to
/// a file is not, because it may get another target.
pub fn relative_path(project: &Path, path: &Path) -> PathBuf {
    let real = |path: &Path| {
        let mut folders = path.ancestors().filter(|above| above.is_dir());
        let found = folders.find_map(|above| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?)));
        found.unwrap_or_else(|| path.to_owned())
    };
    let project = real(project);
    let path = real(path);
    let shared = project.components().zip(path.components()).take_while(|(one, other)| one == other).count();
    project.components().skip(shared).map(|_| Component::ParentDir).chain(path.components().skip(shared)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unread_file_starts_a_build_only_if_it_is_new_or_a_tool_has_no_list() {
        let project = tempfile::tempdir().unwrap();
        let at = |name: &str| project.path().join(name);
        let listed = BuildInputs::from_paths(project.path(), &["module.ts", "rules/index.ts", "terms.md"].map(at));
        let builds = |file: &str| [false, true].map(|is_new| listed.may_include(Path::new(file), is_new));
        for file in ["module.ts", "terms.md", "service.lock", "package.json", MANIFEST_FILE] {
            assert_eq!(builds(file), [true, true], "{file}");
        }
        for file in ["rules.js", "new.d.ts", "migrations/2.ts", "seed.json", "e2e/package.json"] {
            assert_eq!(builds(file), [false, true], "{file}");
        }
        for file in ["README.md", "module.test.ts", "notes.txt"] {
            assert_eq!(builds(file), [false, false], "{file}");
        }
        std::fs::create_dir(at("m")).unwrap();
        for (language, reads_others) in [("typescript", true), ("python", false)] {
            let manifest = format!("name = 'm'\nlanguage = '{language}'\nproto = 'proto/m.proto'");
            std::fs::write(at("m").join(MANIFEST_FILE), manifest).unwrap();
            assert_eq!(
                BuildInputs::from_paths(project.path(), &[at("m")]).may_include(Path::new("seed.ts"), false),
                reads_others
            );
        }
    }
}
