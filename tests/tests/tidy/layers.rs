//! Checks what cargo allows, but the server's layers do not (ARCHITECTURE.md): it only refuses cycles.

use anyhow::Result;

use crate::tree::{Package, bare, ensure_none, packages, root};

/// The only crates that may know a feature.
const KNOW_FEATURES: [&str; 2] = ["telegraft-server", "telegraft-server-api"];

#[test]
fn only_the_api_and_the_server_know_a_feature() -> Result<()> {
    let packages = packages()?;
    let is_feature = |package: &&Package| package.folder.starts_with(root().join("host/server/features"));
    let features: Vec<&str> = packages.iter().filter(is_feature).map(|package| package.name.as_str()).collect();
    assert!(!features.is_empty());
    let mut wrong = Vec::new();
    for package in packages.iter().filter(|package| !KNOW_FEATURES.contains(&package.name.as_str())) {
        let used = package.dependencies.iter().filter(|name| features.contains(&bare(name)));
        wrong.extend(used.map(|name| format!("{} depends on {name}", package.name)));
    }
    ensure_none("crates that know a feature; move what they need into a layer below it", &wrong)
}
