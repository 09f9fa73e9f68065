//! Checks that the settings which keep builds short leave out no test, and forget no crate, and that all packages have
//! one version.

use std::{collections::BTreeSet, fs, path::Path};

use anyhow::{Context as _, Result};
use toml::{Table, Value};

use crate::tree::{Package, ensure_none, packages, root, rust_files};

/// Whether a text has an example that rustdoc would compile.
fn has_example(text: &str) -> bool {
    let fences = text.lines().filter_map(|line| {
        let line = line.trim_start();
        line.strip_prefix("///").or_else(|| line.strip_prefix("//!"))?.trim().strip_prefix("```")
    });
    fences.step_by(2).any(|language| matches!(language, "" | "rust" | "no_run" | "should_panic" | "compile_fail"))
}

/// The sources that only a target has: those of `src/bin/NAME` for such a program, and else the others in `src`.
fn sources<'a>(package: &Package, target: &Value, all: &'a [(String, String)]) -> Vec<&'a (String, String)> {
    let source = package.folder.join("src");
    let program = target.get("name").and_then(Value::as_str).map(|name| source.join("bin").join(name));
    let is_own = |file: &Path| match &program {
        Some(program) if program.is_dir() => file.starts_with(program),
        Some(_) => file == source.join("main.rs") || !source.join("lib.rs").exists() && file.starts_with(&source),
        None => file.starts_with(&source) && !file.starts_with(source.join("bin")),
    };
    all.iter().filter(|(name, _)| is_own(&root().join(name))).collect()
}

#[test]
fn no_target_with_tests_has_them_turned_off() -> Result<()> {
    let all = rust_files()?;
    let mut wrong = Vec::new();
    for package in packages()? {
        let programs = package.manifest.get("bin").and_then(Value::as_array).into_iter().flatten();
        for target in programs.chain(package.manifest.get("lib")) {
            let is_off = |key| target.get(key).and_then(Value::as_bool) == Some(false);
            for (name, text) in sources(&package, target, &all) {
                if is_off("test") && text.contains("#[cfg(test)]") || is_off("doctest") && has_example(text) {
                    wrong.push(name.clone());
                }
            }
        }
    }
    ensure_none("files whose tests do not run, because of `test = false` or `doctest = false` in Cargo.toml", &wrong)
}

#[test]
fn each_file_beside_the_root_of_a_test_program_is_in_one() -> Result<()> {
    let all = rust_files()?;
    let mut wrong = Vec::new();
    for package in packages()? {
        let folder = package.folder.join("tests");
        let Ok(main) = fs::read_to_string(folder.join("main.rs")) else { continue };
        let programs = package.manifest.get("test").and_then(Value::as_array).context("no [[test]]")?;
        for (name, _) in &all {
            let path = root().join(name).with_extension("");
            let module = match path.strip_prefix(&folder).map(|path| path.iter().collect::<Vec<_>>()).as_deref() {
                Ok([file]) if *file != "main" => file.to_string_lossy().into_owned(),
                Ok([folder, file]) if *file == "mod" || *file == "main" => folder.to_string_lossy().into_owned(),
                _ => continue,
            };
            let is_program = programs.iter().any(|program| program["name"].as_str() == Some(&module));
            if !is_program && !main.lines().any(|line| line == format!("mod {module};")) {
                wrong.push(name.clone());
            }
        }
    }
    ensure_none("files that tests/main.rs of their package does not name, so that their tests do not run", &wrong)
}

#[test]
fn each_crate_has_its_level_of_optimization_in_the_quick_build() -> Result<()> {
    let workspace: Table = fs::read_to_string(root().join("Cargo.toml"))?.parse()?;
    let is_member = |package: &Package| !package.manifest.contains_key("workspace");
    let members = packages()?.into_iter().filter(is_member).map(|package| package.name);
    let missing: Vec<_> = members.filter(|name| workspace["profile"]["dev"]["package"].get(name).is_none()).collect();
    ensure_none("crates that [profile.dev.package] in Cargo.toml lacks, so that each edit optimizes them", &missing)
}

#[test]
fn an_edit_of_the_machine_compiles_no_crate_that_does_not_run_it() -> Result<()> {
    let packages = packages()?;
    let mut users = BTreeSet::from(["telegraft-machine".to_owned()]);
    while let Some(next) =
        packages.iter().find(|package| !users.contains(&package.name) && !package.dependencies.is_disjoint(&users))
    {
        users.insert(next.name.clone());
    }
    let may =
        ["machine", "server", "sim", "scenario", "restore", "program", "fuzz"].map(|name| format!("telegraft-{name}"));
    let wrong: Vec<_> =
        users.into_iter().filter(|name| !may.contains(name) && !name.starts_with("telegraft-server-")).collect();
    ensure_none("crates that depend on telegraft-machine", &wrong)
}

/// The files whose tools cannot read the version from Cargo.toml, each with the text that repeats it.
const REPEATED_VERSIONS: [(&str, &str); 9] = [
    ("clients/python/pyproject.toml", "\nversion = \"VERSION\"\n"),
    ("clients/typescript/package.json", "\n  \"version\": \"VERSION\","),
    ("clients/typescript/package-lock.json", "\n  \"version\": \"VERSION\","),
    ("clients/typescript/package-lock.json", "\"@telegraft/client\",\n      \"version\": \"VERSION\","),
    ("deploy/helm/telegraft/Chart.yaml", "\nversion: VERSION\nappVersion: \"VERSION\"\n"),
    ("docs/operating/containers.md", "/telegraft:VERSION\n"),
    ("guest/python/pyproject.toml", "\nversion = \"VERSION\"\n"),
    ("guest/typescript/package.json", "\n  \"version\": \"VERSION\","),
    ("package.json", "\n  \"version\": \"VERSION\","),
];

#[test]
fn all_packages_have_the_version_of_the_workspace() -> Result<()> {
    let has_own = |package: &Package| {
        let is_member = package.name.starts_with("telegraft-") && !package.manifest.contains_key("workspace");
        is_member && package.manifest["package"].get("version").is_none_or(Value::is_str)
    };
    let mut wrong: Vec<_> = packages()?.into_iter().filter(has_own).map(|package| package.name).collect();
    for (file, text) in REPEATED_VERSIONS {
        let text = text.replace("VERSION", env!("CARGO_PKG_VERSION"));
        if !fs::read_to_string(root().join(file))?.contains(&text) {
            wrong.push(format!("{file} lacks {text:?}"));
        }
    }
    ensure_none("packages with another version than that in Cargo.toml", &wrong)
}
