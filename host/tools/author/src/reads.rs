//! What the last build of a module has read, according to its tools.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::{Value, json};
use telegraft_ports::Digest;

use crate::{
    Language, MANIFEST_FILE, Manifest,
    files::read_text_or_empty,
    javascript::{find_installed, main_source, managers::LOCK_FILES},
    library::{COPY_FOLDER, has_copied_library},
    python,
    sources::{GENERATED, Sources},
};

/// The files that tools look for in the folder of a source, and in those above it.
const CARGO_SETTINGS: [&str; 6] =
    ["Cargo.toml", "Cargo.lock", ".cargo/config.toml", ".cargo/config", "rust-toolchain.toml", "rust-toolchain"];
const NODE_SETTINGS: [&str; 2] = ["package.json", "pnpm-workspace.yaml"];
const TYPESCRIPT_SETTINGS: [&str; 2] = ["tsconfig.json", "jsconfig.json"];

/// The files and folders that the last build of a module has read, wherever they are. If they are unknown, its whole
/// folder.
pub fn read_by(module: &Path) -> Vec<PathBuf> {
    let (Ok(manifest), Ok(module)) = (Manifest::load(module), module.canonicalize()) else {
        return vec![module.to_owned()];
    };
    let mut read = match manifest.language {
        Language::Rust => read_by_cargo(&module),
        Language::Python => read_by_python(&module),
        Language::Typescript | Language::Javascript => read_by_node(&module, &manifest),
    };
    read.push(MANIFEST_FILE.into());
    read.extend(manifest.calls);
    if !manifest.proto.is_empty() {
        read.extend(manifest.proto);
        read.push(manifest.proto_root);
    }
    existing_sources(&module, &read)
}

/// Resolves paths relative to `module`, and returns the canonical paths of those that exist and are not the output of a
/// tool.
fn existing_sources(module: &Path, paths: &[PathBuf]) -> Vec<PathBuf> {
    let is_generated = |part: &OsStr| part == ".telegraft" || GENERATED.iter().any(|name| part == *name);
    let is_source = |path: &PathBuf| {
        // Only the part after the common prefix counts, because the module itself may be inside a folder such as
        // `target`.
        let shared = path.iter().zip(module.iter()).take_while(|(one, other)| one == other).count();
        !path.iter().skip(shared).any(is_generated)
    };
    paths.iter().filter_map(|path| module.join(path).canonicalize().ok()).filter(is_source).collect()
}

/// The files with these names in the folders around the sources.
fn files_in_ancestors(sources: &[PathBuf], names: &[&str]) -> Vec<PathBuf> {
    let folders: BTreeSet<&Path> = sources.iter().flat_map(|source| source.ancestors()).collect();
    let files = folders.into_iter().flat_map(|folder| names.iter().map(move |name| folder.join(name)));
    files.filter(|file| file.is_file()).collect()
}

/// Cargo's dependency files cover the crates with a path, and the files that their build scripts name.
fn read_by_cargo(module: &Path) -> Vec<PathBuf> {
    let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let built = entries(module.join("target")).flat_map(|target| entries(target.join("release")));
    let mut listed = Vec::new();
    for list in built.filter(|file| file.extension().is_some_and(|ending| ending == "d")) {
        let rule = read_text_or_empty(&list).replace("\\ ", "\0");
        listed.extend(rule.split_whitespace().skip(1).map(|file| PathBuf::from(file.replace('\0', " "))));
    }
    let mut read = existing_sources(module, &listed);
    if !read.iter().any(|file| file.starts_with(module)) {
        read.push(module.to_owned());
    }
    // A script that names no files runs again after any change in its package.
    let names_files =
        |script: &Path| ["rerun-if-", "telegraft_guest_build"].iter().any(|it| read_text_or_empty(script).contains(it));
    let scripts = read.iter().filter(|file| file.ends_with("build.rs") && !names_files(file));
    let packages: Vec<PathBuf> = scripts.filter_map(|script| script.parent().map(Path::to_owned)).collect();
    [files_in_ancestors(&read, &CARGO_SETTINGS), packages, read].concat()
}

/// The build copies the whole folder, since Python may open any file while it imports the module.
fn read_by_python(module: &Path) -> Vec<PathBuf> {
    let lists = ["requirements.txt", "requirements-build.txt"].map(|name| module.join(name));
    lists.iter().flat_map(|list| python::files_named_in(list).into_keys()).chain([module.to_owned()]).collect()
}

/// The files that the build of a module in TypeScript or JavaScript reads, with its manifest and the settings of its
/// tools. If no list of the sources can be had, the module's whole folder stands for them.
fn read_by_node(module: &Path, manifest: &Manifest) -> Vec<PathBuf> {
    let listed: Option<Vec<PathBuf>> = if has_copied_library(module) {
        read_by_copy(module, manifest)
    } else {
        serde_json::from_str(&read_text_or_empty(&module.join(".telegraft/read.json"))).ok()
    };
    let mut read = listed.unwrap_or_else(|| vec![module.to_owned()]);
    read.push(MANIFEST_FILE.into());
    with_node_settings(module, &read)
}

/// The files that the build of a project with a copied library reads. Such a library does not list them, so its bundler
/// and compiler are asked. That is slow, so the answer is cached in `.telegraft/imports.json` until the imports may
/// have changed.
fn read_by_copy(module: &Path, manifest: &Manifest) -> Option<Vec<PathBuf>> {
    let file = module.join(".telegraft/imports.json");
    let (cached_state, cached_files): (String, Vec<PathBuf>) =
        serde_json::from_str(&read_text_or_empty(&file)).unwrap_or_default();
    let state = imports_fingerprint(module, &cached_files);
    if state == cached_state {
        return Some(cached_files);
    }
    let Some(listed) = list_files_with_tools(module, manifest) else {
        // The tools have failed on a mistake, which may be in a source outside of the folder. So keep watching these
        // too.
        return Some([cached_files, vec![module.to_owned(), main_source(module, manifest).ok()?]].concat());
    };
    let read = with_node_settings(module, &listed);
    fs::write(file, json!([state, serde_json::to_value(&read).ok()?]).to_string()).ok().map(|()| read)
}

/// A digest of what decides the files that sources import: some of their lines, the settings, and which files exist.
fn imports_fingerprint(module: &Path, sources: &[PathBuf]) -> String {
    let folders: BTreeSet<&Path> = sources.iter().filter_map(|source| source.parent()).collect();
    let entries = folders.into_iter().flat_map(fs::read_dir).flatten().flatten();
    let mut names: BTreeSet<PathBuf> = entries.map(|entry| entry.path()).collect();
    let except = None;
    names.extend(Sources::scan(module, except).changed_since(&Sources::default()));
    let mut state =
        format!("{}{sources:?}{names:?}{}", module.display(), read_text_or_empty(&module.join(MANIFEST_FILE)));
    for source in sources {
        let is_setting = source.extension().is_some_and(|ending| ending == "json");
        // A comment can hide an import.
        let words = ["import", "from", "require", "<reference", "./", "/*", "*/"];
        state.extend(
            read_text_or_empty(source)
                .lines()
                .filter(|line| is_setting || words.iter().any(|word| line.contains(word))),
        );
    }
    Digest::of(state.as_bytes()).to_string()
}

/// The files that a copied library's bundler and compiler read.
fn list_files_with_tools(module: &Path, manifest: &Manifest) -> Option<Vec<PathBuf>> {
    let run = |tool: &str, flags: &str, file: &Path| {
        let mut command = Command::new(find_installed(module, tool)?);
        let output = command.current_dir(module).args(flags.split(' ')).arg(file).output().ok()?;
        if output.status.success() { String::from_utf8(output.stdout).ok() } else { None }
    };
    let flags =
        "--bundle --format=esm --external:telegraft:* --outdir=.telegraft/listed --metafile=.telegraft/listed.json";
    run(".bin/esbuild", flags, &main_source(module, manifest).ok()?)?;
    let lists: Value = serde_json::from_str(&read_text_or_empty(&module.join(".telegraft/listed.json"))).ok()?;
    // A name may end with the attributes of its import.
    let names = lists["inputs"].as_object()?.keys().filter_map(|name| name.split(" with {").next());
    let mut read: Vec<PathBuf> = names.chain([COPY_FOLDER]).map(PathBuf::from).collect();
    if manifest.language == Language::Typescript {
        let checked = run(".bin/tsc", "--listFilesOnly --lib es5 --project", Path::new(".telegraft/tsconfig.json"))?;
        read.extend(checked.lines().map(PathBuf::from));
    }
    Some(read)
}

/// A project's sources, and the settings that the tools of Node.js read for them but do not list.
pub fn with_node_settings(project: &Path, sources: &[PathBuf]) -> Vec<PathBuf> {
    let project = project.canonicalize().unwrap_or_else(|_| project.to_owned());
    let sources = existing_sources(&project, sources);
    let mut pending = files_in_ancestors(&sources, &TYPESCRIPT_SETTINGS);
    let mut settings_files = BTreeSet::new();
    while let Some(file) = pending.pop() {
        if !settings_files.insert(file.clone()) {
            continue;
        }
        // Follow the key `extends`, which has a string or a list of strings. The file may have comments, so it is not
        // parsed: each quoted text up to the next key is tried as a path.
        let settings = read_text_or_empty(&file);
        let folder = file.parent().unwrap_or(&project);
        let values = settings.split("\"extends\"").skip(1).filter_map(|rest| rest.split("\":").next());
        for base in values.flat_map(|value| value.split('"')) {
            let names = ["", ".json", "/tsconfig.json"].map(|ending| format!("{base}{ending}"));
            let places = names.iter().flat_map(|name| [Some(folder.join(name)), find_installed(folder, name)]);
            pending.extend(places.filter_map(|place| place?.canonicalize().ok()).filter(|place| place.is_file()));
        }
    }
    let settings_files: Vec<PathBuf> = settings_files.into_iter().collect();
    let package_files = files_in_ancestors(&sources, &[&NODE_SETTINGS[..], &LOCK_FILES].concat());
    [package_files, existing_sources(&project, &settings_files), sources].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What the module in `m` reads among these files and some others.
    fn read(language: &str, files: &[(&str, &str)]) -> String {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        let proto = if language == "python" { "proto = 'm.proto'" } else { "" };
        let manifest = format!("name = 'm'\nlanguage = '{language}'\n{proto}");
        let others = ["our rules/a", "m/main", "m/.telegraft/made", "m/unread.json"].map(|name| (name, ""));
        for (name, text) in files.iter().copied().chain(others).chain([("m/telegraft.toml", manifest.as_str())]) {
            crate::files::write(&root.join(name), text.as_bytes()).unwrap();
        }
        let read = read_by(&root.join("m"));
        let names: BTreeSet<&str> = read.iter().filter_map(|path| path.strip_prefix(&root).ok()?.to_str()).collect();
        names.into_iter().collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn rust_reads_what_cargo_lists_unless_a_script_names_no_files() {
        let list = ("m/target/wasm/release/m.d", "m.wasm: ../our\\ rules/a build.rs .telegraft/made\n");
        let with = |script: &str| read("rust", &[list, ("Cargo.toml", ""), ("m/build.rs", script)]);
        assert_eq!(with("rerun-if-changed"), "Cargo.toml, m/build.rs, m/telegraft.toml, our rules/a");
        assert_eq!(with(""), "Cargo.toml, m, m/build.rs, m/telegraft.toml, our rules/a");
        assert_eq!(read("rust", &[]), "m, m/telegraft.toml");
    }

    #[test]
    fn the_tools_of_a_copy_are_asked_again_after_a_new_import_or_file() {
        let folder = tempfile::tempdir().unwrap();
        let after = |name: &str, text: &str| {
            fs::write(folder.path().join(name), text).unwrap();
            imports_fingerprint(folder.path(), &[folder.path().join("a.ts")])
        };
        assert_eq!(after("a.ts", "import 'b';\nlet c;"), after("a.ts", "import 'b';\nlet d;"));
        assert_ne!(after("a.ts", "import 'b';"), after("a.ts", "import 'c';"));
        assert_ne!(after("a.ts", ""), after("b.ts", ""));
    }

    #[test]
    fn a_copy_whose_tools_fail_keeps_its_earlier_sources() {
        let earlier = ("m/.telegraft/imports.json", r#"["", ["../our rules/a"]]"#);
        let files = [earlier, ("m/telegraft/wit/machine.wit", ""), ("m/module.ts", "import")];
        assert_eq!(read("typescript", &files), "m, m/module.ts, m/telegraft.toml, our rules/a");
    }

    #[test]
    fn python_reads_its_folder_and_what_its_requirements_name() {
        let files = [("m/requirements.txt", "-r ../pins.txt"), ("pins.txt", "")];
        assert_eq!(read("python", &files), "m, m/telegraft.toml, pins.txt");
    }

    #[test]
    fn typescript_reads_its_list_and_the_settings_that_it_extends() {
        let files = [
            ("m/.telegraft/read.json", r#"["main", "../our rules/a", ".telegraft/made"]"#),
            ("m/tsconfig.json", r#"{ "extends": ["../base"], "exclude": ["unread.json"] }"#),
            ("base.json", r#"{ "extends": "./m/tsconfig.json" }"#),
        ];
        assert_eq!(read("typescript", &files), "base.json, m/main, m/telegraft.toml, m/tsconfig.json, our rules/a");
    }
}
