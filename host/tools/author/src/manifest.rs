//! `telegraft.toml`, the manifest of a module's project: keys, default values and checks.

use std::{
    fmt,
    path::{Component, Path, PathBuf},
    str::FromStr,
};

use serde::{Deserialize, Deserializer, de::Error as _};
use toml::de::DeTable;

use crate::{APPLICATION_KEYS, BuildError, MANIFEST_FILE, checks::CHECKS_KEY, refuse_lenient_checks};

/// Maximum length of a name, in bytes: the host's own limit for a module's name.
const NAME_BYTES_MAX: usize = 64;

/// Names that Cargo, Python or file systems reserve, and names of the packages of the library.
const RESERVED: [&str; 15] = [
    "alloc",
    "build",
    "con",
    "core",
    "deps",
    "examples",
    "guest",
    "incremental",
    "nul",
    "proc-macro",
    "std",
    "telegraft",
    "telegraft-guest",
    "telegraft-guest-build",
    "test",
];

/// Rust's keywords, including reserved ones. Tests cannot import a package with such a name.
const KEYWORDS: [&str; 51] = [
    "abstract", "as", "async", "await", "become", "box", "break", "const", "continue", "crate", "do", "dyn", "else",
    "enum", "extern", "false", "final", "fn", "for", "gen", "if", "impl", "in", "let", "loop", "macro", "match", "mod",
    "move", "mut", "override", "priv", "pub", "ref", "return", "self", "static", "struct", "super", "trait", "true",
    "try", "type", "typeof", "unsafe", "unsized", "use", "virtual", "where", "while", "yield",
];

/// A language in which modules can be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Language {
    /// Rust, with the guest crate.
    Rust,
    /// Python, with componentize-py.
    Python,
    /// TypeScript, with componentize-qjs.
    Typescript,
    /// JavaScript: the same as TypeScript, without the check of types.
    Javascript,
}

impl Language {
    /// All languages.
    pub const ALL: [Self; 4] = [Self::Rust, Self::Python, Self::Typescript, Self::Javascript];

    /// The language's name on the command line and in the manifest.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Rust => "rust",
            Self::Python => "python",
            Self::Typescript => "typescript",
            Self::Javascript => "javascript",
        }
    }

    /// Whether Node.js builds its modules.
    pub(crate) fn uses_node(self) -> bool {
        matches!(self, Self::Typescript | Self::Javascript)
    }

    /// The ending of the language's source files.
    pub(crate) fn ending(self) -> &'static str {
        match self {
            Self::Rust => "rs",
            Self::Python => "py",
            Self::Typescript => "ts",
            Self::Javascript => "js",
        }
    }
}

impl fmt::Display for Language {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Language {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = Self::ALL.into_iter().find(|language| language.as_str() == text);
        known.ok_or_else(|| format!("unknown language {text}: choose typescript, javascript, rust or python"))
    }
}

/// What a build in TypeScript or JavaScript does with the mistakes that it finds in SQL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Sql {
    /// They stop the build. Rows and parameters have the types of their statements.
    Checked,
    /// They are warnings, and rows have loose types.
    #[default]
    Warn,
}

/// The content of a project's `telegraft.toml`. All paths are relative to the project, and inside it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// Name of the project. Also the module's name in generated sources, and by default the name of the component's
    /// file.
    pub name: String,
    /// Version of the module, for languages without a manifest that has it.
    #[serde(default)]
    pub version: Option<String>,
    /// The language of the sources.
    pub language: Language,
    /// The `.proto` files with the module's services, given as one path or as a list. Empty for Rust, where the
    /// package's build script names the files, and if the service is derived from sources in TypeScript or JavaScript.
    #[serde(default, deserialize_with = "one_or_more_paths")]
    pub proto: Vec<PathBuf>,
    /// The folder to which imports in `.proto` files are relative. Default: `proto`.
    #[serde(default = "default_proto_root")]
    pub proto_root: PathBuf,
    /// The main source file, for languages that need one.
    #[serde(default)]
    pub main: Option<PathBuf>,
    /// The path of the component. Default: `NAME.wasm`.
    #[serde(default)]
    pub out: Option<PathBuf>,
    /// The other modules that this one calls: their folders, or their `.proto` files. These may be outside of the
    /// project.
    #[serde(default)]
    pub calls: Vec<PathBuf>,
    /// How statements are checked. New projects have `checked`.
    #[serde(default)]
    pub sql: Sql,
}

fn default_proto_root() -> PathBuf {
    PathBuf::from("proto")
}

/// Reads a path, or a list of paths. The empty text names no path.
fn one_or_more_paths<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<PathBuf>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a path, or a list of paths")]
    enum Paths {
        One(PathBuf),
        List(Vec<PathBuf>),
    }
    match Paths::deserialize(deserializer)? {
        Paths::One(path) if path.as_os_str().is_empty() => Ok(Vec::new()),
        Paths::One(path) => Ok(vec![path]),
        Paths::List(paths) if paths.is_empty() => Err(D::Error::custom("the list is empty: name at least one file")),
        Paths::List(paths) => Ok(paths),
    }
}

impl Manifest {
    /// Reads the manifest of the project in a folder.
    ///
    /// # Errors
    ///
    /// Fails if there is no manifest, or if it is invalid. The error names the file.
    pub fn load(project: &Path) -> Result<Self, BuildError> {
        let file = project.join(MANIFEST_FILE);
        let invalid = |why: String| BuildError::invalid(&file, why);
        let text = match telegraft_ports::input::text(&file) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(invalid(
                    "the file does not exist, so this is not a module's folder; create one with `telegraft module new NAME`"
                        .to_owned(),
                ));
            }
            Err(source) => return Err(BuildError::Io { path: file, source }),
        };
        let mut table = DeTable::parse(&text).map_err(|error| BuildError::invalid(&file, error))?;
        let is_application = APPLICATION_KEYS.iter().filter_map(|key| table.get_mut().remove(*key)).count() > 0;
        if is_application && !table.get_ref().contains_key("language") {
            return Err(invalid("it describes an application, and no module: name a module's folder, or run `telegraft dev` or `telegraft deploy`".to_owned()));
        }
        if table.get_mut().remove(CHECKS_KEY).is_some() {
            refuse_lenient_checks(&file, &text)?;
        }
        let manifest = Self::deserialize(toml::Deserializer::from(table)).map_err(|mut error| {
            error.set_input(Some(&text));
            BuildError::invalid(&file, error)
        })?;
        check_name(&manifest.name).map_err(&invalid)?;
        if manifest.language == Language::Rust {
            if !manifest.proto.is_empty() {
                return Err(invalid(
                    "remove the key proto: it is for other languages; in Rust the package's build.rs names the file"
                        .to_owned(),
                ));
            }
            if !manifest.calls.is_empty() {
                return Err(invalid(
                    "remove the key calls: in Rust the package's build.rs names such a file, with Builder::calling"
                        .to_owned(),
                ));
            }
        } else if manifest.language == Language::Python && manifest.proto.is_empty() {
            return Err(invalid(
                "the key proto is missing: set it to the .proto file with the module's service".to_owned(),
            ));
        }
        if manifest.sql == Sql::Checked && !manifest.language.uses_node() {
            return Err(invalid(
                "remove the key sql: only builds in TypeScript and JavaScript check statements".to_owned(),
            ));
        }
        let paths = manifest.proto.iter().chain([&manifest.proto_root]).chain(&manifest.main).chain(&manifest.out);
        for path in paths {
            let inside = path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir));
            if !inside || path.as_os_str().is_empty() {
                return Err(invalid(format!(
                    "the path {:?} must be relative and inside the module's folder",
                    path.display()
                )));
            }
        }
        Ok(manifest)
    }

    /// The path of the project's component.
    pub fn out(&self, project: &Path) -> PathBuf {
        match &self.out {
            Some(out) => project.join(out),
            None => project.join(format!("{}.wasm", self.name)),
        }
    }
}

/// Checks the name of a project, which is also used for its package, file and module.
///
/// # Errors
///
/// Returns a message that says what is wrong with the name.
pub fn check_name(name: &str) -> Result<(), String> {
    let has_valid_characters =
        name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    let has_valid_shape =
        name.starts_with(|first: char| first.is_ascii_lowercase()) && !name.ends_with('-') && !name.contains("--");
    if !has_valid_characters || !has_valid_shape || name.len() > NAME_BYTES_MAX {
        return Err(format!(
            "{name:?} is not a valid name: use at most {NAME_BYTES_MAX} lowercase letters, digits and single hyphens, starting with a letter, for example my-poll"
        ));
    }
    if RESERVED.contains(&name) || KEYWORDS.contains(&name) {
        return Err(format!("the name {name:?} is reserved by the build tools; choose another, for example my-{name}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use telegraft_ports::chain;

    use super::*;

    fn load(text: &str) -> Result<Manifest, BuildError> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join(MANIFEST_FILE), text).unwrap();
        Manifest::load(folder.path())
    }

    #[test]
    fn a_manifest_needs_name_language_and_proto() {
        let manifest = load("name = \"my-poll\"\nlanguage = \"python\"\nproto = \"proto/poll.proto\"").unwrap();
        assert_eq!(manifest.language, Language::Python);
        assert_eq!(manifest.proto_root, Path::new("proto"));
        assert_eq!(manifest.out(Path::new("p")), Path::new("p/my-poll.wasm"));
        for (text, part) in [
            ("name = \"my-poll\"\nlanguage = \"python\"", "key proto is missing"),
            ("name = \"my-poll\"\nlanguage = \"rust\"\nproto = \"a\"", "build.rs"),
            ("name = \"my-poll\"\nlanguage = \"cobol\"\nproto = \"a\"", "cobol"),
            ("name = \"my-poll\"\nlanguage = \"python\"\nproto = \"a\"\ncolor = 1", "color"),
            ("name = \"My Poll\"\nlanguage = \"rust\"\nproto = \"a\"", "is not a valid name"),
            ("name = \"my-poll\"\nlanguage = \"python\"\nproto = \"../a\"", "inside the module's folder"),
            ("name = \"my-poll\"\nlanguage = \"python\"\nproto = \"a\"\nout = \"\"", "inside the module's folder"),
            ("name = 'my-poll'\nlanguage = 'python'\nproto = ['a', '../b']", "inside the module's folder"),
            ("name = 'my-poll'\nlanguage = 'typescript'\nproto = []", "name at least one file"),
            ("name = 'my-poll'\nlanguage = 'typescript'\nproto = 1", "a path, or a list of paths"),
            ("name = \"my-poll\"\nlanguage = \"rust\"\nsql = \"checked\"", "remove the key sql"),
            ("name = \"my-poll\"\nlanguage = \"typescript\"\nsql = \"yes\"", "`checked` or `warn`"),
            ("name = ", "telegraft.toml"),
        ] {
            let error = load(text).unwrap_err();
            assert!(chain(&error).contains(part) && error.is_usage(), "{text}: {}", chain(&error));
        }
    }

    #[test]
    fn a_folder_without_a_manifest_is_not_a_project() {
        let folder = tempfile::tempdir().unwrap();
        let error = Manifest::load(folder.path()).unwrap_err();
        assert!(chain(&error).contains("telegraft module new"), "{error:?}");
    }

    #[test]
    fn names_must_be_valid_for_packages() {
        for good in ["poll", "my-poll", "p2"] {
            check_name(good).unwrap();
        }
        for bad in ["", "Poll", "my_poll", "2poll", "-poll", "poll-", "my--poll", "p/q", "..", "test", &"a".repeat(65)]
        {
            check_name(bad).unwrap_err();
        }
        for bad in ["match", "gen", "telegraft-guest"] {
            assert!(check_name(bad).unwrap_err().contains(&format!("for example my-{bad}")));
        }
    }
}
