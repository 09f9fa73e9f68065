//! Finds out which package manager owns a folder's packages. A build runs only that one, and only if it is npm or pnpm.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::Value;

use crate::files::{canonical_ancestors, read_text_or_empty};

/// The lock files of all package managers.
pub(crate) const LOCK_FILES: [&str; 6] =
    ["package-lock.json", "pnpm-lock.yaml", "yarn.lock", "bun.lock", "bun.lockb", "deno.lock"];

/// A program that installs packages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PackageManager {
    Npm,
    Pnpm,
    /// Yarn 1.
    YarnClassic,
    /// Yarn 2 or later.
    YarnBerry,
    Bun,
    Deno,
}

impl PackageManager {
    /// The manager of the packages in `folder`, which need not exist yet.
    pub(crate) fn of(folder: &Path) -> Self {
        let owners = package_and_workspaces(folder);
        // Corepack declares a manager by itself. That does not count while only npm has locked the packages.
        let has_npm_lock = owners.last().is_some_and(|outermost| Self::Npm.has_lock_file_in(outermost));
        if let Some(declared) = owners.iter().rev().find_map(|owner| Self::declared_in(owner))
            && (!has_npm_lock || owners.iter().any(|owner| declared.has_lock_file_in(owner)))
        {
            return declared;
        }
        if is_in_pnpm_workspace(folder) {
            return Self::Pnpm;
        }
        // The outermost workspace comes first, because a member may have kept the lock file of its template.
        owners.iter().rev().find_map(|owner| Self::by_files_in(owner)).unwrap_or(Self::Npm)
    }

    /// The manager that a folder's `package.json` names.
    fn declared_in(folder: &Path) -> Option<Self> {
        let package = package_json(folder);
        let engine = &package["devEngines"]["packageManager"];
        let declaration = package["packageManager"].as_str().or(engine["name"].as_str())?;
        let (name, version) = declaration.split_once('@').unwrap_or((declaration, ""));
        match name {
            "npm" => Some(Self::Npm),
            "pnpm" => Some(Self::Pnpm),
            "yarn" if version.is_empty() => Some(Self::yarn_in(folder)),
            "yarn" if version.starts_with("1.") => Some(Self::YarnClassic),
            "yarn" => Some(Self::YarnBerry),
            "bun" => Some(Self::Bun),
            "deno" => Some(Self::Deno),
            _ => None,
        }
    }

    /// The manager whose files a folder has.
    fn by_files_in(folder: &Path) -> Option<Self> {
        // Bun can write a `yarn.lock` beside its own, so it comes before Yarn.
        let managers = [Self::Npm, Self::Pnpm, Self::Bun, Self::yarn_in(folder), Self::Deno];
        let has_berry_settings = folder.join(".yarnrc.yml").exists();
        managers
            .into_iter()
            .find(|manager| manager.has_lock_file_in(folder) || (*manager == Self::YarnBerry && has_berry_settings))
    }

    fn has_lock_file_in(self, folder: &Path) -> bool {
        let names: &[&str] = match self {
            Self::Npm => &["package-lock.json", "npm-shrinkwrap.json"],
            Self::Pnpm => &["pnpm-lock.yaml"],
            Self::YarnClassic | Self::YarnBerry => &["yarn.lock"],
            Self::Bun => &["bun.lock", "bun.lockb"],
            Self::Deno => &["deno.lock"],
        };
        names.iter().any(|name| folder.join(name).exists())
    }

    fn yarn_in(folder: &Path) -> Self {
        let has_berry_lock = read_text_or_empty(&folder.join("yarn.lock")).contains("\n__metadata:");
        if has_berry_lock || folder.join(".yarnrc.yml").exists() { Self::YarnBerry } else { Self::YarnClassic }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Npm => "npm",
            Self::Pnpm => "pnpm",
            Self::YarnClassic | Self::YarnBerry => "Yarn",
            Self::Bun => "Bun",
            Self::Deno => "Deno",
        }
    }

    /// How authors install the packages, and refresh the copy of the library. `None` if builds do that themselves.
    pub(super) fn install_advice(self) -> Option<&'static str> {
        match self {
            Self::Npm | Self::Pnpm => None,
            Self::YarnClassic => {
                Some("run `yarn install --force`. In a workspace, Yarn 1 skips a package.json without a \"version\"")
            }
            Self::YarnBerry => Some("run `yarn install`, with `nodeLinker: node-modules` in .yarnrc.yml"),
            Self::Bun => Some("run `bun install --force`"),
            Self::Deno => Some("run `deno install`"),
        }
    }
}

/// A folder's `package.json`; null if it cannot be read.
fn package_json(folder: &Path) -> Value {
    let text = read_text_or_empty(&folder.join("package.json"));
    serde_json::from_str(text.trim_start_matches('\u{feff}')).unwrap_or_default()
}

/// A package's folder, and then those of the workspaces that it belongs to, from the innermost to the outermost.
pub(super) fn package_and_workspaces(folder: &Path) -> Vec<PathBuf> {
    let mut owners: Vec<PathBuf> = Vec::new();
    for above in canonical_ancestors(folder) {
        if owners.is_empty() || owners.iter().any(|member| has_member(&above, member)) {
            owners.push(above);
        }
    }
    owners
}

/// Whether the key `workspaces` in the `package.json` of `workspace` includes a folder.
fn has_member(workspace: &Path, member: &Path) -> bool {
    let package = package_json(workspace);
    let workspaces = &package["workspaces"];
    let patterns = workspaces.as_array().or(workspaces["packages"].as_array());
    let path = member.strip_prefix(workspace).unwrap_or(member).to_string_lossy();
    let names: Vec<&str> = path.split('/').collect();
    let mut is_member = false;
    for pattern in patterns.into_iter().flatten().filter_map(Value::as_str) {
        let parts: Vec<&str> =
            pattern.trim_start_matches('!').split('/').filter(|it| !["", "."].contains(it)).collect();
        let is_exclusion = pattern.starts_with('!');
        // In case of doubt the folder is a member, because that keeps npm away from the workspace's lock file.
        let is_understood = !pattern.contains(['{', '[', '(', '?']);
        if is_understood && matches_path(&parts, &names) {
            is_member = !is_exclusion;
        } else if !is_understood && !is_exclusion {
            is_member = true;
        }
    }
    is_member
}

/// Whether the parts of a pattern with `*` and `**` match the names of a path.
fn matches_path(parts: &[&str], names: &[&str]) -> bool {
    match (parts, names) {
        ([], []) => true,
        (["**", rest @ ..], _) => (0..=names.len()).any(|skipped| matches_path(rest, &names[skipped..])),
        ([part, other_parts @ ..], [name, other_names @ ..]) => {
            matches_name(part, name) && matches_path(other_parts, other_names)
        }
        _ => false,
    }
}

fn matches_name(pattern: &str, name: &str) -> bool {
    let Some((start, other_parts)) = pattern.split_once('*') else { return pattern == name };
    let Some(rest) = name.strip_prefix(start) else { return false };
    (0..=rest.len()).filter_map(|skipped| rest.get(skipped..)).any(|end| matches_name(other_parts, end))
}

/// Whether pnpm has installed a folder's packages, or will do so because the folder is in its workspace and has no lock
/// file of npm.
fn is_in_pnpm_workspace(folder: &Path) -> bool {
    let folders = canonical_ancestors(folder);
    let has_npm_lock = folder.join("package-lock.json").exists();
    folders.iter().any(|above| {
        let member = folders[0].strip_prefix(above).unwrap_or(folder).display().to_string();
        let importer = format!("\n  {}:", if member.is_empty() { "." } else { member.as_str() });
        let lock = fs::read_to_string(above.join("pnpm-lock.yaml")).unwrap_or_default();
        lock.contains(&importer) || !has_npm_lock && above.join("pnpm-workspace.yaml").exists()
    })
}

#[cfg(test)]
mod tests {
    use super::{PackageManager::*, *};
    use crate::files::write;

    /// The manager of `apps/polls`, which has the lock file of its template, in a repository with these other files.
    fn manager_in(package: &str, files: &[&str]) -> PackageManager {
        let repository = tempfile::tempdir().unwrap();
        write(&repository.path().join("package.json"), package.as_bytes()).unwrap();
        for name in files.iter().chain(&["apps/polls/package-lock.json"]) {
            write(&repository.path().join(name), b"").unwrap();
        }
        PackageManager::of(&repository.path().join("apps/polls"))
    }

    #[test]
    fn the_files_of_a_workspace_name_its_manager() {
        let cases: [(&[&str], PackageManager); 8] = [
            (&[], Npm),
            (&["yarn.lock"], YarnClassic),
            (&["yarn.lock", ".yarnrc.yml"], YarnBerry),
            (&["bun.lock"], Bun),
            (&["bun.lockb", "yarn.lock"], Bun),
            (&["deno.lock"], Deno),
            (&["pnpm-lock.yaml"], Pnpm),
            (&["package-lock.json", "yarn.lock"], Npm),
        ];
        for (files, expected) in cases {
            assert_eq!(manager_in(r#"{"workspaces": ["apps/*"]}"#, files), expected, "{files:?}");
        }
    }

    #[test]
    fn a_declared_manager_wins_over_a_stray_lock_file() {
        for (declaration, expected) in [
            (r#""packageManager": "yarn@4.19.0+sha512.ab""#, YarnBerry),
            (r#""packageManager": "yarn@1.22.22""#, YarnClassic),
            (r#""packageManager": "pnpm@10.0.0""#, Pnpm),
            (r#""devEngines": {"packageManager": {"name": "bun"}}"#, Bun),
        ] {
            let package = format!(r#"{{"workspaces": ["apps/*"], {declaration}}}"#);
            assert_eq!(manager_in(&package, &LOCK_FILES), expected, "{declaration}");
            assert_eq!(manager_in(&package, &[]), expected, "{declaration}");
        }
    }

    #[test]
    fn a_folder_that_is_no_member_of_the_workspace_around_it_keeps_npm() {
        for (workspaces, expected) in [
            (r#"["./apps/po*s/"]"#, YarnClassic),
            (r#"["**"]"#, YarnClassic),
            (r#"["{apps,libraries}/*"]"#, YarnClassic),
            (r#"{"packages": ["apps/polls"]}"#, YarnClassic),
            (r#"["libraries/*", "*"]"#, Npm),
            (r#"["apps/*", "!apps/polls"]"#, Npm),
            ("null", Npm),
        ] {
            assert_eq!(
                manager_in(&format!(r#"{{"workspaces": {workspaces}}}"#), &["yarn.lock"]),
                expected,
                "{workspaces}"
            );
        }
    }
}
