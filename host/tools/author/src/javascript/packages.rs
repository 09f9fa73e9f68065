//! The packages of a project: where they are, and when npm or pnpm must install them. Several modules can share one
//! `package.json`, which can be part of a workspace.

use std::{
    collections::BTreeSet,
    fs,
    path::{Component, Path, PathBuf},
    process::{Command, Stdio},
    sync::LazyLock,
};

use serde_json::Value;
use telegraft_ports::Digest;

use crate::{
    BuildError, Language,
    files::{EACH_LIBRARY, NODE_LIBRARY, lock_exclusively, read_text_or_empty},
    generated::GeneratedFolder,
    library::{self, FOLDER},
    tool,
};

/// The oldest major version of Node.js that the tools support.
const NODE_MIN: u32 = 20;

pub(super) const GET_NODE: &str =
    "install Node.js 20.19 or later with npm: https://nodejs.org, or the distribution's packages nodejs and npm";

const GET_PACKAGES: &str = "npm (it needs a package registry; `npm config set registry` sets another than the default)";

/// The file with which Node.js runs a copied library, which is in TypeScript.
pub(super) const LOADER: &str = "./telegraft/loader.js";

const LIBRARY: &str = "@telegraft/module";

/// The tools that copied libraries had in a project's `package.json`, and that authors have no other use for.
const OBSOLETE_TOOLS: [&str; 3] = ["@bytecodealliance/componentize-js", "@bytecodealliance/jco", "componentize-qjs"];

/// The digests of the embedded library's files. A change of the library requires a new installation, because its
/// dependencies may differ, and because pnpm installs a copy of it.
static LIBRARY_DIGESTS: LazyLock<String> =
    LazyLock::new(|| NODE_LIBRARY.iter().chain(EACH_LIBRARY).map(|file| Digest::of(file.bytes).to_string()).collect());

/// A folder, which need not exist, and those above it, without links.
fn canonical_ancestors(folder: &Path) -> Vec<PathBuf> {
    let folder = std::path::absolute(Path::new(".").join(folder)).unwrap_or_default();
    let real = |above: &Path| Some(above.canonicalize().ok()?.join(folder.strip_prefix(above).ok()?));
    let real: PathBuf = folder.ancestors().find_map(real).unwrap_or_default().components().collect();
    real.ancestors().map(Path::to_owned).collect()
}

/// A package, or another path in `node_modules`, where Node.js finds it from a folder.
pub fn find_installed(folder: &Path, name: &str) -> Option<PathBuf> {
    canonical_ancestors(folder)
        .into_iter()
        .map(|above| above.join("node_modules").join(name))
        .find(|path| path.exists())
}

/// The folder of the installed library.
pub(super) fn library_of(project: &Path) -> Result<PathBuf, BuildError> {
    let why = "@telegraft/module is not installed for this folder; in a workspace, add the folder to its packages";
    find_installed(project, LIBRARY).ok_or_else(|| BuildError::invalid(project, why))
}

fn depends_on_library(folder: &Path) -> bool {
    // The file is searched and not parsed. Otherwise a syntax error in it would make the modules below it get packages
    // of their own, instead of being reported by npm.
    read_text_or_empty(&folder.join("package.json")).contains("\"@telegraft/module\":")
}

/// The folder of a module's nearest `package.json`, if that depends on the library.
pub(crate) fn package_root(module: &Path) -> Option<PathBuf> {
    canonical_ancestors(module)
        .into_iter()
        .find(|above| above.join("package.json").exists())
        .filter(|root| depends_on_library(root))
}

/// Whether pnpm has installed a folder's packages, or will do so because the folder is in its workspace and has no lock
/// file of npm.
pub(crate) fn uses_pnpm(folder: &Path) -> bool {
    let folders = canonical_ancestors(folder);
    let has_npm_lock = folder.join("package-lock.json").exists();
    folders.iter().any(|above| {
        let member = folders[0].strip_prefix(above).unwrap_or(folder).display().to_string();
        let importer = format!("\n  {}:", if member.is_empty() { "." } else { member.as_str() });
        let lock = fs::read_to_string(above.join("pnpm-lock.yaml")).unwrap_or_default();
        lock.contains(&importer) || !has_npm_lock && above.join("pnpm-workspace.yaml").exists()
    })
}

/// The file that defines the nearest workspace around a folder.
fn workspace_of(folder: &Path) -> Option<PathBuf> {
    canonical_ancestors(folder).into_iter().find_map(|above| {
        let pnpm = above.join("pnpm-workspace.yaml");
        let npm = above.join("package.json");
        if pnpm.exists() { Some(pnpm) } else { read_text_or_empty(&npm).contains("\"workspaces\":").then_some(npm) }
    })
}

/// The text of the lock files in a folder.
fn locks_in(folder: &Path) -> String {
    ["package-lock.json", "pnpm-lock.yaml"]
        .map(|name| fs::read_to_string(folder.join(name)).unwrap_or_default())
        .concat()
}

/// Supplies the library in `root`, and in the other projects of its workspace: npm links all of them to the library of
/// one, and pnpm installs nothing while one is missing.
pub(crate) fn supply_to_workspace(root: &Path) -> Result<(), BuildError> {
    let folders = canonical_ancestors(root);
    let mut projects: BTreeSet<PathBuf> = folders.first().into_iter().cloned().collect();
    for above in &folders {
        let locks = locks_in(above);
        // A lock file names each member that uses the library, as `MEMBER/.telegraft/library`.
        let members = locks.match_indices(FOLDER).filter_map(|(at, _)| locks[..at].rsplit(['"', ':', '\n']).next());
        let is_inside = |member: &&Path| member.components().all(|part| matches!(part, Component::Normal(_)));
        projects.extend(members.map(Path::new).filter(is_inside).map(|member| above.join(member)));
    }
    projects.iter().filter(|it| depends_on_library(it)).try_for_each(|it| library::supply(it, Language::Typescript))
}

/// Installs a folder's packages if its package files or the library have changed. Returns a digest of these.
///
/// # Errors
///
/// Fails if Node.js is missing, or if npm or pnpm fails.
pub fn prepare(root: &Path, say: &mut dyn FnMut(&str)) -> Result<String, BuildError> {
    let generated = GeneratedFolder::open(root)?;
    let file = root.join("package.json");
    let package = fs::read_to_string(&file).map_err(BuildError::at(&file))?;
    let parsed: Value = serde_json::from_str(&package).unwrap_or_default();
    let digests = if depends_on_library(root) { LIBRARY_DIGESTS.as_str() } else { "" };
    let fingerprint = || {
        let locks: String = canonical_ancestors(root).iter().map(|above| locks_in(above)).collect();
        // `npm ci --omit=dev` removes packages, and changes none of these files.
        let tools = parsed["devDependencies"].as_object().into_iter().flatten().map(|(name, _)| name.as_str());
        let places: Vec<_> = tools.chain([".bin", LIBRARY]).map(|name| find_installed(root, name)).collect();
        Digest::of(format!("{package}{locks}{digests}{places:?}").as_bytes()).to_string()
    };
    // Two installations at once would damage a shared `node_modules`.
    let _lock = lock_exclusively(&workspace_of(root).unwrap_or(file));
    supply_to_workspace(root)?;
    let before = fingerprint();
    if generated.is_made_from("node", &[&before]) {
        return Ok(before);
    }
    require_node()?;
    say(if find_installed(root, ".bin").is_some() {
        "Bringing node_modules up to date"
    } else {
        "Downloading packages into node_modules (once; about 140 MB)"
    });
    let only_lock = false;
    install(root, only_lock, say)?;
    // The lock file of a workspace may be new.
    supply_to_workspace(root)?;
    let after = fingerprint();
    generated.record_inputs("node", &[&after]).map(|()| after)
}

/// Installs what is missing, also with `NODE_ENV=production`, and adds to the lock file what that lacks. With
/// `only_lock`, updates only the lock file, and installs nothing.
fn install(root: &Path, only_lock: bool, say: &mut dyn FnMut(&str)) -> Result<(), BuildError> {
    if uses_pnpm(root) {
        let mut pnpm = Command::new("pnpm");
        pnpm.current_dir(root).args(["install", "--prod=false", "--no-frozen-lockfile"]);
        // pnpm would ask before it replaces `node_modules`, but it has no terminal here.
        pnpm.arg("--config.confirmModulesPurge=false").args(only_lock.then_some("--lockfile-only"));
        return tool::run(&mut pnpm, "pnpm", "this module uses it: npm install --global pnpm", say);
    }
    let mut npm = Command::new("npm");
    npm.current_dir(root).args(["install", "--include=dev", "--no-audit", "--no-fund", "--loglevel=error"]);
    // npm would never refresh a copy of the library.
    npm.args(depends_on_library(root).then_some("--install-links=false"))
        .args(only_lock.then_some("--package-lock-only"));
    tool::run(&mut npm, GET_PACKAGES, GET_NODE, say)
}

/// Checks that Node.js is installed and new enough. An old version would fail later, with a syntax error.
fn require_node() -> Result<(), BuildError> {
    const TOOL: &str = "Node.js";
    let printed = Command::new("node").arg("--version").stdin(Stdio::null()).output();
    let printed = printed.map_err(|error| BuildError::tool_not_started(TOOL, error, GET_NODE))?;
    let text = String::from_utf8_lossy(&printed.stdout);
    let version = text.trim();
    let major = version.trim_start_matches('v').split('.').next().and_then(|major| major.parse::<u32>().ok());
    if major.is_none_or(|major| major < NODE_MIN) {
        return Err(BuildError::MissingTool {
            tool: TOOL.to_owned(),
            problem: format!("it is version {version}"),
            advice: GET_NODE.to_owned(),
            source: None,
        });
    }
    Ok(())
}

/// Adds the library to `package.json` and its lock file. npm makes the changes, so the rest of the file stays as it is.
pub(crate) fn add_library(project: &Path, say: &mut dyn FnMut(&str)) -> Result<(), BuildError> {
    let file = project.join("package.json");
    let before = fs::read(&file).map_err(BuildError::at(&file))?;
    let (set, deleted) =
        package_json_edits(&serde_json::from_slice(&before).map_err(|error| BuildError::invalid(&file, error))?);
    say("Adding @telegraft/module to package.json and its lock file");
    let mut edits = [("delete", deleted), ("set", set)].into_iter().filter(|(_, keys)| !keys.is_empty());
    let edited = edits.try_for_each(|(verb, keys)| {
        tool::run(Command::new("npm").current_dir(project).args(["pkg", verb]).args(keys), "npm", GET_NODE, say)
    });
    let only_lock = true;
    let added = edited.and_then(|()| supply_to_workspace(project)).and_then(|()| install(project, only_lock, say));
    if added.is_err() {
        // Otherwise the file would not fit its lock file, and the next update would find nothing to do.
        fs::write(&file, before).map_err(BuildError::at(&file))?;
    }
    added
}

/// The edits that make a `package.json` use the supplied library: the arguments of `npm pkg set`, and of
/// `npm pkg delete`.
fn package_json_edits(package: &Value) -> (Vec<String>, Vec<String>) {
    let mut set = vec![format!("dependencies[{LIBRARY}]=file:{FOLDER}")];
    let mut deleted = Vec::new();
    for section in ["devDependencies", "overrides"] {
        let dropped = OBSOLETE_TOOLS.into_iter().filter(|name| package[section].get(name).is_some());
        deleted.extend(dropped.map(|name| format!("{section}[{name}]")));
    }
    for (name, script) in package["scripts"].as_object().into_iter().flatten() {
        if let Some(script) = script.as_str().filter(|script| script.contains("node --test")) {
            let script = script.replace("node --test", &format!("node --import {LIBRARY}/loader --test"));
            set.push(format!("scripts[{name}]={script}"));
        }
    }
    (set, deleted)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::files::write;

    #[test]
    fn the_packages_and_scripts_of_the_author_stay() {
        let (set, deleted) = package_json_edits(&json!({
            "scripts": { "test": "tidy && node --test", "own": "node own.js" },
            "dependencies": { "zod": "4", "typescript": "5" },
            "devDependencies": { "acorn": "8", "@bytecodealliance/jco": "1" },
        }));
        let test = "scripts[test]=tidy && node --import @telegraft/module/loader --test";
        assert_eq!(set, ["dependencies[@telegraft/module]=file:.telegraft/library", test]);
        assert_eq!(deleted, ["devDependencies[@bytecodealliance/jco]"]);
    }

    #[test]
    fn each_project_in_the_clone_of_a_workspace_gets_the_library_and_finds_hoisted_packages() {
        for (name, lock) in [
            ("package-lock.json", r#""apps/b/.telegraft/library": {}, "../c/.telegraft/library": {}"#),
            ("pnpm-lock.yaml", "importers:\n  apps/a:\n  apps/b:\n    version: file:apps/b/.telegraft/library\n"),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let at = |place: &str| folder.path().canonicalize().unwrap().join("workspace").join(place);
            write(&at(name), lock.as_bytes()).unwrap();
            write(&at("node_modules/.bin/tsc"), b"").unwrap();
            let projects = ["apps/a", "apps/b", "../c"].map(at);
            for project in &projects {
                write(&project.join("package.json"), br#"{"dependencies": {"@telegraft/module": ""}}"#).unwrap();
            }
            supply_to_workspace(&package_root(&at("apps/a/modules/one")).unwrap()).unwrap();
            assert_eq!(projects.map(|project| project.join(FOLDER).exists()), [true, true, false]);
            assert_eq!(find_installed(&at("apps/a"), ".bin/tsc"), Some(at("node_modules/.bin/tsc")));
            assert_eq!(uses_pnpm(&at("apps/a")), name == "pnpm-lock.yaml");
            assert!(!uses_pnpm(&at("no-member")));
            let workspace = at(if name == "pnpm-lock.yaml" { "pnpm-workspace.yaml" } else { "package.json" });
            write(&workspace, br#"{"workspaces": []}"#).unwrap();
            assert_eq!(workspace_of(&at("apps/a")), Some(workspace));
        }
    }
}
