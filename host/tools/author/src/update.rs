//! Converts a project with a copied library to the one that this program supplies. Nothing that the author has written
//! is lost, and the folder `telegraft` then forwards to the library, so that sources and scripts work unchanged.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use telegraft_ports::Digest;

use crate::{
    BuildError, Language, Manifest, Sql,
    files::{is_bytecode, read_text_or_empty, retain_files, write},
    javascript::{self, managers::PackageManager, packages},
    library::{self, COPY_FOLDER, has_copied_library},
    scaffold::template_files,
};

/// The file with the packages that build a project in Python.
const PYTHON_TOOLS: &str = "requirements-build.txt";

/// A copy's record of its files as they were written: on each line a SHA-256, two spaces, and a path in the project.
/// Release 021b4586 wrote none.
const RECORD: &str = "telegraft/digests.txt";

/// What sources and scripts in TypeScript and JavaScript import from a copy.
const FORWARDERS: [(&str, &str); 4] = [
    ("telegraft/index.ts", "export * from \"../.telegraft/index.js\";\n"),
    ("telegraft/loader.js", "import \"@telegraft/module/loader\";\n"),
    ("telegraft/messages.ts", "export * from \"../.telegraft/messages.js\";\n"),
    ("telegraft/testing.ts", "export * from \"../.telegraft/testing.js\";\n"),
];

/// The other files of such a copy, each with those of its exports that are now bound to the module.
const INNER_FILES: [(&str, &str); 16] = [
    ("backfills", "Backfill, type BackfillStep"),
    ("context", ""),
    ("descriptors", ""),
    ("encode", ""),
    ("entry", ""),
    ("failure", ""),
    ("http", ""),
    ("module", "Module, type Method"),
    ("network", ""),
    ("pending", ""),
    ("results", ""),
    ("store", "Store"),
    (
        "types",
        "type Answer, type CallName, type CallReply, type CallRequest, type CallResult, type Commands, type Fields, \
         type Handler, type Handlers, type MethodName, type Migration, type Output, type Queries, type Reply, type Request",
    ),
    ("utf8", ""),
    ("values", ""),
    ("wire", ""),
];

/// What an update has done. All paths are relative to the project.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpdateReport {
    /// The files that were created or changed.
    pub written: Vec<PathBuf>,
    /// The files of the copy that the author had not changed.
    pub removed: Vec<PathBuf>,
    /// The new names of the copy's other files.
    pub set_aside: Vec<PathBuf>,
}

/// Gives a project what a fresh clone lacks for a build. A copied library stays.
pub(crate) fn complete_checkout(
    project: &Path,
    manifest: &Manifest,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    if has_copied_library(project) {
        return Ok(());
    }
    let uses_node = manifest.language.uses_node();
    let updated = &mut UpdateReport::default();
    // An installation supplies the library of Node.js.
    if !uses_node || packages::package_root(project).is_none() {
        depend_on_library(project, manifest, updated, say)?;
    }
    if lacks_forwarders(project, manifest) { write_forwarders(project, manifest.language, updated) } else { Ok(()) }
}

/// Updates the project in a folder. Reports progress to `say`, line by line.
///
/// # Errors
///
/// Fails if the folder is no project, or if a file operation or npm fails. The update can then be repeated.
pub fn update(project: &Path, say: &mut dyn FnMut(&str)) -> Result<UpdateReport, BuildError> {
    let manifest = Manifest::load(project)?;
    let has_copy = has_copied_library(project);
    let mut updated = UpdateReport::default();
    depend_on_library(project, &manifest, &mut updated, say)?;
    if manifest.language == Language::Python {
        let template =
            template_files(&manifest.name, manifest.language)?.remove(Path::new(PYTHON_TOOLS)).unwrap_or_default();
        let file = project.join(PYTHON_TOOLS);
        let requirements =
            if file.exists() { fs::read_to_string(&file).map_err(BuildError::at(&file))? } else { String::new() };
        let merged = with_tools(&requirements, &String::from_utf8_lossy(&template));
        if merged != requirements {
            write(&file, merged.as_bytes())?;
            updated.written.push(PYTHON_TOOLS.into());
        }
    }
    if has_copy {
        remove_copy(project, &mut updated)?;
    }
    if has_copy || lacks_forwarders(project, &manifest) {
        write_forwarders(project, manifest.language, &mut updated)?;
    }
    Ok(updated)
}

/// Supplies the library, and the package files that a project lacks.
fn depend_on_library(
    project: &Path,
    manifest: &Manifest,
    updated: &mut UpdateReport,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    let uses_node = manifest.language.uses_node();
    if uses_node && let Some(root) = packages::package_root(project) {
        return packages::supply_to_workspace(&root);
    }
    library::supply(project, manifest.language)?;
    let mut files = template_files(&manifest.name, manifest.language)?;
    if PackageManager::of(project) != PackageManager::Npm {
        files.remove(Path::new("package-lock.json"));
    }
    // A lock file fits only its own `package.json`.
    for names in [&["package.json", "package-lock.json"][..], &["tsconfig.json"], &[PYTHON_TOOLS]] {
        if !names.iter().any(|name| project.join(name).exists()) {
            for (place, bytes) in names.iter().filter_map(|name| files.get_key_value(Path::new(name))) {
                write(&project.join(place), bytes)?;
                updated.written.push(place.clone());
            }
        }
    }
    if uses_node && packages::package_root(project).is_none() {
        packages::add_library(project, say)?;
        let changed = ["package.json", "package-lock.json"].into_iter().filter(|name| project.join(name).exists());
        updated.written.extend(changed.map(PathBuf::from));
    }
    Ok(())
}

/// Whether a project was written for a copied library, but has no folder `telegraft`: neither the copy nor the
/// forwarders.
fn lacks_forwarders(project: &Path, manifest: &Manifest) -> bool {
    if fs::symlink_metadata(project.join(COPY_FOLDER)).is_ok() {
        return false;
    }
    if !manifest.language.uses_node() {
        let package = read_text_or_empty(&project.join("Cargo.toml")).replace('\'', "\"").replace("\"./", "\"");
        return manifest.language == Language::Rust && package.contains("\"telegraft/guest");
    }
    let main = javascript::main_source(project, manifest)
        .map(|main| read_text_or_empty(&project.join(main)))
        .unwrap_or_default();
    main.contains("./telegraft/") || manifest.sql == Sql::Warn && !main.contains("/.telegraft/")
}

/// Removes the files of a copy that are as they were written. The others move to a hidden folder, which no build reads.
fn remove_copy(project: &Path, updated: &mut UpdateReport) -> Result<(), BuildError> {
    let record = read_text_or_empty(&project.join(RECORD));
    let mut aside = PathBuf::from(".telegraft.old");
    while fs::symlink_metadata(project.join(&aside)).is_ok() {
        aside.as_mut_os_string().push(".old");
    }
    let folder = project.join(&aside);
    fs::rename(project.join(COPY_FOLDER), &folder).map_err(BuildError::at(project.join(COPY_FOLDER)))?;
    let mut keeps = |path: &Path| {
        let within = path.strip_prefix(&folder).unwrap_or(path);
        let place = Path::new(COPY_FOLDER).join(within);
        let line = fs::read(path).map(|bytes| format!("{}  {}", Digest::of(&bytes), place.display()));
        let is_unchanged = line.is_ok_and(|line| record.lines().any(|recorded| recorded == line));
        if is_unchanged || is_bytecode(path) || place == Path::new(RECORD) {
            updated.removed.push(place);
            return false;
        }
        updated.set_aside.push(aside.join(within));
        true
    };
    retain_files(&folder, &mut keeps).map_err(BuildError::at(&folder))?;
    updated.removed.sort();
    updated.set_aside.sort();
    Ok(())
}

/// Lets the paths of a copy lead to the supplied library.
fn write_forwarders(project: &Path, language: Language, updated: &mut UpdateReport) -> Result<(), BuildError> {
    if language.uses_node() {
        let outer = FORWARDERS.map(|(place, source)| (PathBuf::from(place), source.to_owned()));
        let inner = INNER_FILES.map(|(name, bound_exports)| inner_forwarder(name, bound_exports));
        for (place, source) in outer.into_iter().chain(inner) {
            write(&project.join(&place), source.as_bytes())?;
            updated.removed.retain(|removed| *removed != place);
            updated.written.push(place);
        }
        return Ok(());
    }
    let folder = PathBuf::from(library::FOLDER);
    let target = if language == Language::Python { folder.join("telegraft") } else { folder };
    updated.written.push(COPY_FOLDER.into());
    symlink(target, project.join(COPY_FOLDER)).map_err(BuildError::at(project.join(COPY_FOLDER)))
}

/// The path and the source of what replaces one of [`INNER_FILES`].
fn inner_forwarder(name: &str, bound: &str) -> (PathBuf, String) {
    let more = if bound.is_empty() { String::new() } else { format!("export {{ {bound} }} from \"./index.js\";\n") };
    (format!("{COPY_FOLDER}/{name}.ts").into(), format!("export * from \"@telegraft/module/inner/{name}\";\n{more}"))
}

/// A project's requirements, in which those of `template` replace the ones for the same packages, or are added.
fn with_tools(requirements: &str, template: &str) -> String {
    let package =
        |line: &str| line.chars().take_while(|it| it.is_alphanumeric() || "-_.".contains(*it)).collect::<String>();
    let mut lines: Vec<&str> = requirements.lines().collect();
    for tool in template.lines().filter(|line| !package(line).is_empty()) {
        match lines.iter_mut().find(|line| package(line).eq_ignore_ascii_case(&package(tool))) {
            Some(line) => *line = tool,
            None => lines.push(tool),
        }
    }
    lines.join("\n") + "\n"
}
