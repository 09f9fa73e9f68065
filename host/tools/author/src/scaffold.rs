//! Creates projects: writes the embedded files of a template into a folder, with the project's name filled in.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use serde_json::{Map, Value};

use crate::{
    BuildError, Language, check_name,
    files::{APPLICATION, CHAT, File, JAVASCRIPT, NODE, PYTHON, RUST, SHARED, TEAMS, TYPESCRIPT, write},
    javascript::{managers::PackageManager, packages},
    library,
};

/// The content of files, by their paths in a project.
pub(crate) type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The ending of files that contain placeholders.
const TEMPLATE_ENDING: &str = ".template";

/// A project that was just created.
#[derive(Clone, Debug)]
pub struct NewProject {
    /// The project's folder.
    pub folder: PathBuf,
    /// The project's files, relative to the folder, sorted by name.
    pub files: Vec<PathBuf>,
}

/// Creates a project with a working example. The folder must be empty or not exist. A module in TypeScript or
/// JavaScript uses the packages of a project around it.
///
/// # Errors
///
/// Fails if the name is invalid, the folder is not empty, or a file operation fails.
pub fn new(name: &str, language: Language, folder: &Path) -> Result<NewProject, BuildError> {
    let mut files = template_files(name, language)?;
    if language.uses_node()
        && let Some(root) = packages::package_root(folder)
    {
        let config = root.join("tsconfig.json").exists().then_some("tsconfig.json");
        for shared in ["package.json", "package-lock.json", ".npmrc"].into_iter().chain(config) {
            files.remove(Path::new(shared));
        }
    }
    create(name, language, files, folder)
}

/// Like [`new`], with the sources of the example chat, which is written in Rust.
///
/// Only the package and the built file get `name`. The module remains `chat` to a machine, which counts schema versions by
/// that name. So it can replace the example on a machine, and keep the data.
///
/// # Errors
///
/// As for [`new`].
pub fn new_chat(name: &str, folder: &Path) -> Result<NewProject, BuildError> {
    let files = CHAT.iter().map(|file| render_file(file, name, Language::Rust)).collect::<Result<_, _>>()?;
    create(name, Language::Rust, files, folder)
}

/// Like [`new`], for an application: the module in TypeScript, a page, and the manifest that deploys both.
///
/// # Errors
///
/// As for [`new`].
pub fn new_application(name: &str, folder: &Path) -> Result<NewProject, BuildError> {
    create(name, Language::Typescript, files_of_application(name)?, folder)
}

/// Like [`new_application`], with sign-in, a machine for each team, and attachments instead of the poll.
///
/// # Errors
///
/// As for [`new`].
pub fn new_teams(name: &str, folder: &Path) -> Result<NewProject, BuildError> {
    let mut files = files_of_application(name)?;
    for of_poll in ["module.ts", "module.test.ts", "scenarios/poll.toml"] {
        files.remove(Path::new(of_poll));
    }
    for file in TEAMS {
        let (place, bytes) = render_file(file, name, Language::Typescript)?;
        files.insert(place, bytes);
    }
    create(name, Language::Typescript, files, folder)
}

/// The files of a new application, by their paths: those of the template for a module in TypeScript, combined with the
/// files in [`APPLICATION`]. Nothing is written yet.
fn files_of_application(name: &str) -> Result<Files, BuildError> {
    let mut files = template_files(name, Language::Typescript)?;
    // Its module declares its functions, and so has no .proto file.
    for replaced in ["README.md", "module.ts", "proto/poll.proto", "telegraft.toml"] {
        files.remove(Path::new(replaced));
    }
    for file in APPLICATION {
        let (place, bytes) = render_file(file, name, Language::Typescript)?;
        let content = files.entry(place.clone()).or_default();
        // A file that both templates have is merged if it is JSON, and concatenated otherwise.
        if content.is_empty() || place.extension().is_none_or(|ending| ending != "json") {
            content.extend(bytes);
        } else {
            *content = merge_json(content, &bytes).map_err(|error| BuildError::invalid(place, error))?;
        }
    }
    Ok(files)
}

/// Merges the JSON object `more` into `own`, two levels deep. For any other value, that of `more` wins.
fn merge_json(own: &[u8], more: &[u8]) -> serde_json::Result<Vec<u8>> {
    let mut own: Map<String, Value> = serde_json::from_slice(own)?;
    for (key, value) in serde_json::from_slice::<Map<String, Value>>(more)? {
        match (own.entry(key).or_insert(Value::Null), value) {
            (Value::Object(own), Value::Object(more)) => own.extend(more),
            (own, more) => *own = more,
        }
    }
    Ok((serde_json::to_string_pretty(&own)? + "\n").into_bytes())
}

/// Writes a new project's `files` into `folder`, which must be empty or missing, and unpacks the guest library for it.
/// A module within a Node.js package that depends on the library gets the library in that package's folder.
fn create(name: &str, language: Language, mut files: Files, folder: &Path) -> Result<NewProject, BuildError> {
    check_name(name).map_err(BuildError::Usage)?;
    require_empty(folder)?;
    if PackageManager::of(folder) != PackageManager::Npm {
        files.remove(Path::new("package-lock.json"));
    }
    for (place, bytes) in &files {
        write(&folder.join(place), bytes)?;
    }
    let root = if language.uses_node() { packages::package_root(folder) } else { None };
    library::supply(root.as_deref().unwrap_or(folder), language)?;
    Ok(NewProject { folder: folder.to_owned(), files: files.into_keys().collect() })
}

/// The files of a new project.
pub(crate) fn template_files(name: &str, language: Language) -> Result<Files, BuildError> {
    let (template, common): (&[File], &[File]) = match language {
        Language::Rust => (RUST, &[]),
        Language::Python => (PYTHON, &[]),
        Language::Typescript => (TYPESCRIPT, NODE),
        Language::Javascript => (JAVASCRIPT, NODE),
    };
    template.iter().chain(SHARED).chain(common).map(|file| render_file(file, name, language)).collect()
}

/// Fails unless `folder` is an empty folder, or does not exist.
fn require_empty(folder: &Path) -> Result<(), BuildError> {
    match fs::read_dir(folder) {
        Ok(mut entries) => match entries.next() {
            None => Ok(()),
            Some(_) => Err(BuildError::Usage(format!(
                "{} exists and is not empty; name another folder: add it to the end of the command",
                folder.display()
            ))),
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => {
            Err(BuildError::Usage(format!("{} is a file; name a folder that does not exist", folder.display())))
        }
        Err(source) => Err(BuildError::Io { path: folder.to_owned(), source }),
    }
}

/// The path and the content that a file has in the project `name`.
fn render_file(file: &File, name: &str, language: Language) -> Result<(PathBuf, Vec<u8>), BuildError> {
    let (place, is_template) = match file.place.strip_suffix(TEMPLATE_ENDING) {
        Some(place) => (place, true),
        None => (file.place, false),
    };
    let parts = place.split('/').map(|part| match part.strip_prefix("dot-") {
        Some(rest) => format!(".{rest}"),
        None => part.to_owned(),
    });
    let place: PathBuf = parts.collect();
    if !is_template {
        return Ok((place, file.bytes.to_vec()));
    }
    let text = std::str::from_utf8(file.bytes)
        .map_err(|_| BuildError::Usage(format!("the template {} is not valid UTF-8", file.place)))?;
    let text = text.replace("{{name}}", name).replace("{{snake}}", &name.replace('-', "_"));
    let text = text.replace("{{language}}", language.as_str()).replace("{{ending}}", language.ending());
    let capital = |word: &str| word.split_at_checked(1).map(|(first, rest)| first.to_uppercase() + rest);
    let text = text.replace("{{pascal}}", &name.split(['-', '_']).filter_map(capital).collect::<String>());
    Ok((place, text.into_bytes()))
}
