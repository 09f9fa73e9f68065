//! The repository's files and packages, for the checks.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

/// The root folder of the repository.
pub fn root() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().unwrap_or(tests).to_owned()
}

/// All hand-written files with their paths from the root.
pub fn files() -> Result<Vec<(String, PathBuf)>> {
    let root = root();
    let mut found = Vec::new();
    let mut folders = vec![root.clone()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).with_context(|| format!("reading {}", folder.display()))? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if path.is_dir() {
                if !matches!(
                    name.as_str(),
                    ".cargo"
                        | ".git"
                        | ".telegraft"
                        | "target"
                        | "data"
                        | "telegraft-dev"
                        | "proptest-regressions"
                        | "node_modules"
                ) {
                    folders.push(path);
                }
            } else {
                found.push((path.strip_prefix(&root)?.to_string_lossy().into_owned(), path));
            }
        }
    }
    found.sort();
    ensure!(found.len() > 40, "only {} files below {}: is this the repository?", found.len(), root.display());
    Ok(found)
}

pub fn rust_files() -> Result<Vec<(String, String)>> {
    files()?
        .into_iter()
        .filter(|(name, _)| name.ends_with(".rs"))
        .map(|(name, path)| Ok((name, fs::read_to_string(path)?)))
        .collect()
}

/// A package: its folder, name and dependencies. Those for tests and builds are in parentheses.
pub struct Package {
    pub folder: PathBuf,
    pub name: String,
    pub manifest: toml::Table,
    pub dependencies: BTreeSet<String>,
}

pub fn packages() -> Result<Vec<Package>> {
    let mut packages = Vec::new();
    // These only forward from the paths of earlier releases.
    let is_moved = |name: &str| ["guest/Cargo.toml", "guest/build/Cargo.toml"].contains(&name);
    for (file, path) in files()?.into_iter().filter(|(name, _)| name.ends_with("Cargo.toml") && !is_moved(name)) {
        let table: toml::Table = fs::read_to_string(&path)?.parse().with_context(|| format!("reading {file}"))?;
        let Some(name) = table.get("package").and_then(|package| package.get("name")).and_then(toml::Value::as_str)
        else {
            continue;
        };
        let mut dependencies = BTreeSet::new();
        for (section, table) in sections(&table) {
            let wrap = |name: &String| if section == "dependencies" { name.clone() } else { format!("({name})") };
            dependencies.extend(table.keys().map(wrap));
        }
        packages.push(Package {
            folder: path.with_file_name(""),
            name: name.to_owned(),
            dependencies,
            manifest: table,
        });
    }
    ensure!(packages.len() >= 10, "only {} packages found", packages.len());
    Ok(packages)
}

/// The tables of dependencies, including those for certain platforms.
fn sections(package: &toml::Table) -> Vec<(&'static str, &toml::Table)> {
    let mut found = Vec::new();
    let platforms = package.get("target").and_then(toml::Value::as_table);
    let platforms = platforms.into_iter().flat_map(|table| table.values()).filter_map(toml::Value::as_table);
    for table in platforms.chain([package]) {
        for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
            found.extend(table.get(section).and_then(toml::Value::as_table).map(|table| (section, table)));
        }
    }
    found
}

pub fn bare(dependency: &str) -> &str {
    dependency.trim_matches(['(', ')'])
}

/// Fails with a list of `offenders` if there are any. `what` describes them.
pub fn ensure_none(what: &str, offenders: &[String]) -> Result<()> {
    ensure!(offenders.is_empty(), "{what}:\n  {}", offenders.join("\n  "));
    Ok(())
}
