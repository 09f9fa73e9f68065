//! The packages of a project: where they are, and when npm or pnpm must install them. With another package manager,
//! the author installs them. Several modules can share one `package.json`, which can be part of a workspace.

use std::{
    collections::BTreeSet,
    fs,
    path::{Component, Path, PathBuf},
    process::{Command, Stdio},
    sync::LazyLock,
};

use serde_json::Value;
use telegraft_ports::Digest;

use super::managers::{LOCK_FILES, PackageManager, package_and_workspaces};
use crate::{
    BuildError, Language,
    files::{EACH_LIBRARY, NODE_LIBRARY, canonical_ancestors, lock_exclusively, read_text_or_empty, write},
    generated::GeneratedFolder,
    library::{self, FOLDER},
    tool,
};

/// The oldest major version of Node.js that the tools support.
const NODE_MIN: u32 = 26;

pub(super) const GET_NODE: &str = "install Node.js 26 or later with npm: https://nodejs.org";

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
    // One lock file of Bun is binary.
    LOCK_FILES
        .map(|name| String::from_utf8_lossy(&fs::read(folder.join(name)).unwrap_or_default()).into_owned())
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
        // That of Yarn 2 and later names all members, as `"NAME@workspace:MEMBER"`.
        let members = members.chain(locks.split("@workspace:").skip(1).filter_map(|rest| rest.split('"').next()));
        let is_inside = |member: &&Path| member.components().all(|part| matches!(part, Component::Normal(_)));
        projects.extend(members.map(Path::new).filter(is_inside).map(|member| above.join(member)));
    }
    projects.iter().filter(|it| depends_on_library(it)).try_for_each(|it| library::supply(it, Language::Typescript))
}

/// Installs a folder's packages if its package files or the library have changed. Returns a digest of these.
///
/// # Errors
///
/// Fails if Node.js is missing, if npm or pnpm fails, or if another package manager has yet to install the packages.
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
    let manager = PackageManager::of(root);
    if let Some(advice) = manager.install_advice() {
        require_installed(root, &parsed, manager, advice)?;
        return generated.record_inputs("node", &[&before]).map(|()| before);
    }
    say(if find_installed(root, ".bin").is_some() {
        "Bringing node_modules up to date"
    } else {
        "Downloading packages into node_modules (once; about 140 MB)"
    });
    let only_lock = false;
    install(root, manager, only_lock, say)?;
    // The lock file of a workspace may be new.
    supply_to_workspace(root)?;
    let after = fingerprint();
    generated.record_inputs("node", &[&after]).map(|()| after)
}

/// Checks that the author has installed a folder's packages with `manager`, including the present library.
fn require_installed(root: &Path, package: &Value, manager: PackageManager, advice: &str) -> Result<(), BuildError> {
    let sections = ["dependencies", "devDependencies"].map(|section| package[section].as_object());
    let mut names = sections.into_iter().flatten().flat_map(|section| section.keys());
    let problem = if let Some(missing) = names.find(|name| find_installed(root, name).is_none()) {
        format!("the package {missing:?} is not in node_modules")
    } else if depends_on_library(root) && !is_library_current(root) {
        format!("node_modules has another version of {LIBRARY} than this program")
    } else {
        return Ok(());
    };
    let why =
        format!("{problem}. {} manages these packages, so the build does not install them: {advice}", manager.name());
    Err(BuildError::invalid(root.join("package.json"), why))
}

/// Whether the installed library, which may be a copy, has the sources that this program supplies.
fn is_library_current(root: &Path) -> bool {
    let Some(installed) = find_installed(root, LIBRARY) else { return false };
    let mut files = NODE_LIBRARY.iter().chain(EACH_LIBRARY);
    files.all(|file| fs::read(installed.join(file.place)).is_ok_and(|bytes| bytes == file.bytes))
}

/// Has npm or pnpm install what is missing, also with `NODE_ENV=production`, and add to the lock file what that lacks.
/// With `only_lock`, updates only the lock file, and installs nothing.
fn install(root: &Path, manager: PackageManager, only_lock: bool, say: &mut dyn FnMut(&str)) -> Result<(), BuildError> {
    if manager == PackageManager::Pnpm {
        let mut pnpm = Command::new("pnpm");
        pnpm.current_dir(root).args(["install", "--prod=false", "--no-frozen-lockfile"]);
        // pnpm would fail because it skips the installation script of esbuild, which works without it.
        pnpm.arg("--config.strict-dep-builds=false");
        // pnpm would ask before it replaces `node_modules`, but it has no terminal here.
        pnpm.arg("--config.confirmModulesPurge=false").args(only_lock.then_some("--lockfile-only"));
        return tool::run(&mut pnpm, "pnpm", "this module uses it: npm install --global pnpm", say);
    }
    let mut npm = Command::new("npm");
    npm.current_dir(root).args(["install", "--include=dev", "--no-audit", "--no-fund", "--loglevel=error"]);
    // npm would never refresh a copy of the library.
    npm.args(depends_on_library(root).then_some("--install-links=false"))
        .args(only_lock.then_some("--package-lock-only"));
    // npm rewrites a `yarn.lock` beside its own lock file, even with `--no-save`.
    let yarn_files = package_and_workspaces(root).into_iter().map(|owner| owner.join("yarn.lock"));
    let yarn_locks: Vec<_> = yarn_files.filter_map(|file| Some((fs::read(&file).ok()?, file))).collect();
    let outcome = tool::run(&mut npm, GET_PACKAGES, GET_NODE, say);
    for (bytes, file) in yarn_locks {
        if !fs::read(&file).is_ok_and(|present| present == bytes) {
            write(&file, &bytes)?;
        }
    }
    outcome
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

/// Adds the library to `package.json`, and to a lock file of npm or pnpm. npm makes the changes, so the rest of the file
/// stays as it is.
pub(crate) fn add_library(project: &Path, say: &mut dyn FnMut(&str)) -> Result<(), BuildError> {
    let file = project.join("package.json");
    let before = fs::read(&file).map_err(BuildError::at(&file))?;
    let (set, deleted) =
        package_json_edits(&serde_json::from_slice(&before).map_err(|error| BuildError::invalid(&file, error))?);
    say("Adding @telegraft/module to package.json");
    let mut edits = [("delete", deleted), ("set", set)].into_iter().filter(|(_, keys)| !keys.is_empty());
    let edited = edits.try_for_each(|(verb, keys)| {
        tool::run(Command::new("npm").current_dir(project).args(["pkg", verb]).args(keys), "npm", GET_NODE, say)
    });
    let added = edited.and_then(|()| supply_to_workspace(project)).and_then(|()| update_lock_file(project, say));
    if added.is_err() {
        // Otherwise the file would not fit its lock file, and the next update would find nothing to do.
        fs::write(&file, before).map_err(BuildError::at(&file))?;
    }
    added
}

/// Brings the lock file up to date, or tells the author to do that if it belongs to another manager than npm or pnpm.
fn update_lock_file(project: &Path, say: &mut dyn FnMut(&str)) -> Result<(), BuildError> {
    let manager = PackageManager::of(project);
    if let Some(advice) = manager.install_advice() {
        say(&format!("{} manages these packages: {advice}", manager.name()));
        return Ok(());
    }
    let only_lock = true;
    install(project, manager, only_lock, say)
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
    use crate::{new, update};

    const BERRY_LOCK: &str = "# Yarn\n\n__metadata:\n  version: 8\n\n\"root@workspace:.\":\n  linkType: soft\n";

    fn refusal_of(root: &Path) -> String {
        telegraft_ports::chain(&prepare(root, &mut |_| {}).unwrap_err())
    }

    #[test]
    fn a_build_uses_the_packages_of_another_manager_and_never_installs_them() {
        for (lock_name, lock, command) in [
            ("yarn.lock", BERRY_LOCK, "`yarn install`"),
            ("yarn.lock", "# yarn lockfile v1\n", "`yarn install --force`"),
            ("bun.lock", "{}", "`bun install --force`"),
            ("deno.lock", "{}", "`deno install`"),
        ] {
            let folder = tempfile::tempdir().unwrap();
            let workspace = folder.path();
            write(&workspace.join("package.json"), br#"{"workspaces": ["apps/*"]}"#).unwrap();
            write(&workspace.join(lock_name), lock.as_bytes()).unwrap();
            let module = new("polls", Language::Javascript, &workspace.join("apps/polls")).unwrap().folder;
            let refusal = refusal_of(&module);
            assert!(refusal.contains("is not in node_modules") && refusal.contains(command), "{refusal}");

            let installed = workspace.join("node_modules");
            for package in ["@bufbuild/protobuf", "@types/node", "moment-timezone", "oxlint", "typescript", LIBRARY] {
                fs::create_dir_all(installed.join(package)).unwrap();
            }
            assert!(refusal_of(&module).contains("another version of @telegraft/module"));
            for file in NODE_LIBRARY.iter().chain(EACH_LIBRARY) {
                write(&installed.join(LIBRARY).join(file.place), file.bytes).unwrap();
            }
            prepare(&module, &mut |_| {}).unwrap();

            // An update gives a module the package files that it lacks.
            fs::remove_file(module.join("package.json")).unwrap();
            update(&module, &mut |_| {}).unwrap();
            assert_eq!(fs::read_to_string(workspace.join(lock_name)).unwrap(), lock);
            assert!(!workspace.join("package-lock.json").exists() && !module.join("package-lock.json").exists());
        }
    }

    #[test]
    fn npm_leaves_a_lock_file_of_yarn_beside_its_own_unchanged() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        for (name, text) in [
            ("package.json", r#"{"dependencies": {"rules": "file:rules"}}"#),
            ("package-lock.json", r#"{"lockfileVersion": 3, "packages": {}}"#),
            ("rules/package.json", r#"{"name": "rules", "version": "1.0.0"}"#),
            ("yarn.lock", BERRY_LOCK),
        ] {
            write(&root.join(name), text.as_bytes()).unwrap();
        }
        prepare(root, &mut |_| {}).unwrap();
        assert!(find_installed(root, "rules").is_some());
        assert_eq!(fs::read_to_string(root.join("yarn.lock")).unwrap(), BERRY_LOCK);
    }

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
            ("yarn.lock", r#""a@workspace:apps/a": "b@workspace:apps/b": "c@workspace:../c":"#),
            ("bun.lock", r#"["@telegraft/module@file:apps/b/.telegraft/library", {}]"#),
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
            assert_eq!(PackageManager::of(&at("apps/a")) == PackageManager::Pnpm, name == "pnpm-lock.yaml");
            assert_eq!(PackageManager::of(&at("no-member")), PackageManager::Npm);
            let workspace = at(if name == "pnpm-lock.yaml" { "pnpm-workspace.yaml" } else { "package.json" });
            write(&workspace, br#"{"workspaces": []}"#).unwrap();
            assert_eq!(workspace_of(&at("apps/a")), Some(workspace));
        }
    }
}
