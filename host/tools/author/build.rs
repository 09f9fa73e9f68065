//! Collects and embeds the templates of new projects, and the libraries with the WIT contract. That of Rust gets a
//! workspace manifest, from which its own manifests inherit.

use std::{
    collections::BTreeSet,
    env,
    error::Error,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

/// The sources of each template: the constant's name, and pairs of a file or folder in the repository and its path in
/// the project.
const TEMPLATES: [(&str, &[(&str, &str)]); 10] = [
    (
        "RUST",
        &[
            ("host/tools/author/templates/rust", ""),
            ("examples/poll/build.rs", "build.rs"),
            ("examples/poll/proto", "proto"),
            ("examples/poll/src", "src"),
        ],
    ),
    (
        "CHAT",
        &[
            ("host/tools/author/templates/chat", ""),
            ("host/tools/author/templates/rust/Cargo.toml.template", "Cargo.toml.template"),
            ("host/tools/author/templates/rust/clippy.toml", "clippy.toml"),
            ("host/tools/author/templates/rust/dot-gitignore", "dot-gitignore"),
            ("host/tools/author/templates/rust/telegraft.toml.template", "telegraft.toml.template"),
            ("guest-chat/build.rs", "build.rs"),
            ("guest-chat/scenarios", "scenarios"),
            ("guest-chat/src", "src"),
            // A folder with one of the names in `SKIPPED` is embedded only if it is listed.
            ("guest-chat/src/tests", "src/tests"),
            ("proto/chat", "proto/chat"),
        ],
    ),
    ("PYTHON", &[("host/tools/author/templates/python", ""), ("examples/poll/proto", "proto")]),
    ("SHARED", &[("examples/poll/scenarios/poll.toml", "scenarios/poll.toml")]),
    ("TYPESCRIPT", &[("host/tools/author/templates/typescript", "")]),
    ("APPLICATION", &[("host/tools/author/templates/application", "")]),
    ("TEAMS", &[("host/tools/author/templates/teams", "")]),
    ("CLIENT", &[("clients/typescript/src", "")]),
    ("JAVASCRIPT", &[("host/tools/author/templates/javascript", "")]),
    ("NODE", &[("host/tools/author/templates/node", ""), ("examples/poll/proto", "proto")]),
];

/// Text in this repository that a new project must not have: the file's path in the
/// repository, and pairs of the original text and its replacement. If a file changes so that a text
/// is no longer found, this build script fails.
const ADAPTED: [(&str, &[(&str, &str)]); 7] = [
    ("guest/rust/src/bindings.rs", &[("\"../../wit\"", "\"../wit\"")]),
    (
        "examples/poll/src/lib.rs",
        &[
            (
                "//! The poll module: `poll.v1.Polls` as a replicated state machine. The same module is written in Python and JavaScript, and\n\
                 //! gives the same replies there.\n",
                "//! A poll, `poll.v1.Polls`, as a replicated state machine: people ask a question, vote, and change their vote\n\
                 //! until the poll is closed.\n",
            ),
            ("guest_poll", "{{snake}}"),
            ("    name: \"poll\",\n    version: \"0.1.0\",\n", "    name: \"{{name}}\",\n"),
        ],
    ),
    (
        "examples/poll/src/tests.rs",
        &[
            (
                "//! Tests every method and every failure. The messages are the same in every language.",
                "//! Tests every method and every failure.",
            ),
            ("(\"poll\", \"0.1.0\", 1)", "(\"{{name}}\", env!(\"CARGO_PKG_VERSION\"), 1)"),
            ("module poll has no", "module {{name}} has no"),
        ],
    ),
    (
        "examples/poll/proto/poll.proto",
        &[(
            "// Polls: the example module, which is written in Rust, Python and JavaScript.\n",
            "// The service of this module.\n",
        )],
    ),
    ("guest-chat/build.rs", &[("\"../proto", "\"proto")]),
    (
        "guest-chat/scenarios/chat.toml",
        &[("target/modules/chat.wasm --scenario guest-chat/", "{{name}}.wasm --scenario ")],
    ),
    ("guest-chat/src/tests.rs", &[("telegraft_proto::chat::", "crate::proto::")]),
];

/// Like [`TEMPLATES`], with paths in the library's folder. The crates are where earlier projects have their copies.
const LIBRARIES: [(&str, &[(&str, &str)]); 4] = [
    ("EACH_LIBRARY", &[("wit", "wit"), ("LICENSE", "LICENSE")]),
    ("RUST_LIBRARY", &[("guest/rust", "guest")]),
    (
        "PYTHON_LIBRARY",
        &[
            ("guest/python/pyproject.toml", "pyproject.toml"),
            ("guest/python/telegraft", "telegraft"),
            ("docs/modules/python.md", "telegraft/README.md"),
        ],
    ),
    (
        "NODE_LIBRARY",
        &[
            ("guest/typescript/package.json", "package.json"),
            ("guest/typescript/tsconfig.json", "tsconfig.json"),
            ("guest/typescript/src", "src"),
            ("docs/modules/typescript.md", "README.md"),
        ],
    ),
];

/// Names that are never embedded, because tools that run in a template create these files.
const SKIPPED: [&str; 6] = ["target", "node_modules", "__pycache__", ".venv", "tests", "Cargo.lock"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    let root = PathBuf::from(env::var("CARGO_MANIFEST_DIR")?).join("../../..").canonicalize()?;
    let out = PathBuf::from(env::var("OUT_DIR")?);

    let mut code = String::new();
    let mut adapted = BTreeSet::new();
    for (name, sources) in TEMPLATES.iter().chain(&LIBRARIES) {
        let mut files = Vec::new();
        for (source, place) in *sources {
            println!("cargo::rerun-if-changed={}", root.join(source).display());
            collect_files(&root.join(source), place, &mut files)?;
        }
        adapt(&mut files, &root, &out, &mut adapted)?;
        for (_, page) in files.iter_mut().filter(|(_, file)| file.starts_with(root.join("docs"))) {
            let copy = out.join(format!("{name}.md"));
            fs::write(&copy, without_links_to_files(&fs::read_to_string(&*page)?))?;
            *page = copy;
        }
        if *name == "RUST_LIBRARY" {
            let manifest = out.join("guest-workspace.toml");
            fs::write(&manifest, workspace_of(&root, &files)?)?;
            files.push(("Cargo.toml".to_owned(), manifest));
        }
        files.sort();
        writeln!(code, "pub(crate) static {name}: &[File] = &[")?;
        for (place, file) in &files {
            writeln!(
                code,
                "    File {{ place: {place:?}, bytes: include_bytes!({:?}) }},",
                file.display().to_string()
            )?;
        }
        writeln!(code, "];")?;
    }
    if let Some((missing, _)) = ADAPTED.iter().find(|(source, _)| !adapted.contains(source)) {
        return Err(format!("ADAPTED in host/tools/author/build.rs: no template has {missing}").into());
    }
    fs::write(out.join("files.rs"), code)?;
    Ok(())
}

/// A page of the manual for a project, which has none of the other pages. Of links to those, only the text stays.
fn without_links_to_files(page: &str) -> String {
    let mut parts = page.split("](");
    let is_file = |target: &str| target.contains(".md") || target.starts_with("../");
    let mut copy = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match (part.split_once(')'), copy.rfind('[')) {
            (Some((target, rest)), Some(opening)) if is_file(target) && !target.contains("://") => {
                copy.remove(opening);
                copy.push_str(rest);
            }
            _ => copy.extend(["](", part]),
        }
    }
    copy
}

/// Adds a file, or all files of a folder, to `files`, with their paths in the project.
fn collect_files(source: &Path, place: &str, files: &mut Vec<(String, PathBuf)>) -> Result<(), Box<dyn Error>> {
    if source.is_file() {
        files.push((place.to_owned(), source.to_owned()));
        return Ok(());
    }
    let entries = fs::read_dir(source).map_err(|error| format!("{}: {error}", source.display()))?;
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).ok_or("a file name is not valid UTF-8")?;
        if SKIPPED.contains(&name) || name.ends_with(".wasm") {
            continue;
        }
        let place = if place.is_empty() { name.to_owned() } else { format!("{place}/{name}") };
        collect_files(&path, &place, files)?;
    }
    Ok(())
}

/// Replaces the files listed in [`ADAPTED`] with adapted copies, which may be templates. Records which ones were found.
fn adapt(
    files: &mut [(String, PathBuf)],
    root: &Path,
    out: &Path,
    adapted: &mut BTreeSet<&'static str>,
) -> Result<(), Box<dyn Error>> {
    for (number, (source, changes)) in ADAPTED.iter().enumerate() {
        let Some(file) = files.iter_mut().find(|(_, path)| *path == root.join(source)) else { continue };
        adapted.insert(source);
        let mut text = fs::read_to_string(&file.1)?;
        for (from, to) in *changes {
            if !text.contains(from) {
                return Err(
                    format!("{}: ADAPTED in host/tools/author/build.rs looks for {from:?}", file.1.display()).into()
                );
            }
            text = text.replace(from, to);
        }
        let copy = out.join(format!("adapted-{number}"));
        fs::write(&copy, text)?;
        let ending = if changes.iter().any(|(_, to)| to.contains("{{")) { ".template" } else { "" };
        *file = (format!("{}{ending}", file.0), copy);
    }
    Ok(())
}

/// The workspace manifest for the guest crate's packages outside this repository: the parts of this
/// repository's manifest that they inherit.
fn workspace_of(root: &Path, files: &[(String, PathBuf)]) -> Result<String, Box<dyn Error>> {
    let file = root.join("Cargo.toml");
    println!("cargo::rerun-if-changed={}", file.display());
    let root_manifest: toml::Table = fs::read_to_string(&file)?.parse()?;
    let workspace = root_manifest.get("workspace").and_then(toml::Value::as_table).ok_or("no [workspace]")?;
    let root_dependencies =
        workspace.get("dependencies").and_then(toml::Value::as_table).ok_or("no [workspace.dependencies]")?;

    let mut members = Vec::new();
    let mut inherited = BTreeSet::new();
    for (place, path) in files.iter().filter(|(place, _)| place.ends_with("/Cargo.toml")) {
        let folder = place.trim_end_matches("/Cargo.toml");
        members.push(toml::Value::from(folder));
        let manifest: toml::Table = fs::read_to_string(path)?.parse()?;
        for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
            let Some(table) = manifest.get(section).and_then(toml::Value::as_table) else { continue };
            let is_inherited =
                |value: &toml::Value| value.get("workspace").and_then(toml::Value::as_bool) == Some(true);
            inherited.extend(table.iter().filter(|(_, value)| is_inherited(value)).map(|(name, _)| name.clone()));
        }
    }
    let mut dependencies = toml::Table::new();
    for name in inherited {
        let dependency =
            root_dependencies.get(&name).ok_or_else(|| format!("{name} is not in [workspace.dependencies]"))?;
        dependencies.insert(name, dependency.clone());
    }
    let mut guest_workspace = toml::Table::new();
    guest_workspace.insert("resolver".to_owned(), workspace.get("resolver").cloned().ok_or("no resolver")?);
    guest_workspace.insert("members".to_owned(), toml::Value::Array(members));
    guest_workspace.insert("package".to_owned(), workspace.get("package").cloned().ok_or("no [workspace.package]")?);
    guest_workspace.insert("dependencies".to_owned(), toml::Value::Table(dependencies));
    let guest_manifest = toml::Table::from_iter([("workspace".to_owned(), toml::Value::Table(guest_workspace))]);
    let text = toml::to_string(&guest_manifest)?.replace("\"guest/rust", "\"guest");
    Ok(format!("# The guest crate's workspace.\n\n{text}"))
}
