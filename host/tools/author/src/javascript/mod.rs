//! Builds modules written in TypeScript or JavaScript: npm or pnpm installs the packages, and Node.js runs the
//! library's own build. That checks the types, bundles the sources, and puts them into a component with the engine
//! `QuickJS`.
//!
//! It reads `.telegraft/description.js`, which is written here from the manifest and the `.proto`.

mod fallback_checker;
mod imported_methods;
pub(crate) mod inputs;
pub(crate) mod managers;
mod older;
pub(crate) mod packages;
pub(crate) mod process;

use std::path::{Path, PathBuf};

pub use self::packages::{find_installed, prepare};
use self::{
    packages::GET_NODE,
    process::{BuildProcess, SERVE},
};
use crate::{
    BuildError, MANIFEST_FILE, Manifest, Sql, files, generated::GeneratedFolder, has_copied_library, library, service,
    tool,
};

/// The build of the library of release 9eb2c300, which runs once.
const BUILD: &str = "telegraft/build/main.ts";

/// Builds the project's component into the file `out`; without one, only derives its service. Reports progress to
/// `say`, line by line. `checker` is for the SQL of a project with a copied library.
///
/// # Errors
///
/// Fails if a tool is missing, or if a tool rejects the sources.
pub(crate) fn build(
    project: &Path,
    manifest: &Manifest,
    out: Option<&Path>,
    running: &mut Option<BuildProcess>,
    checker: &mut Option<BuildProcess>,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    // Lock the project while deriving the service, so that a concurrent build does not bundle half-finished generated
    // files. When a component is built, the caller holds that lock already.
    let _lock = out.is_none().then(|| files::lock_exclusively(project));
    let generated = GeneratedFolder::open(project)?;
    let main = main_source(project, manifest)?;
    let has_copy = has_copied_library(project);
    if has_copy && (manifest.proto.is_empty() || manifest.sql == Sql::Checked) {
        let why = "the module's copy of the library needs the key proto, and has no types for SQL: run `telegraft module update`";
        return Err(BuildError::invalid(project.join(MANIFEST_FILE), why));
    }
    let mut service = Vec::new();
    let mut imported = Vec::new();
    if out.is_some() {
        service = service::file_descriptor_set(project, manifest)?;
        imported = imported_methods::imported_writes(project, manifest, &service)?;
    }
    if has_copy {
        // A copy lists no sources, so this would be the list of another commit.
        let _ = std::fs::remove_file(generated.path("read.json"));
    }
    // A project with a copied library always has its own packages. Others may share those of a folder above.
    let root = if has_copy { None } else { packages::package_root(project) };
    let installation = prepare(root.as_deref().unwrap_or(project), say)?;
    generated.write("description.js", &description_source(manifest, has_copy, &service, &imported))?;

    let Some(out) = out else {
        let arguments = serde_json::json!([manifest.language.as_str(), main.to_string_lossy(), ""]);
        return BuildProcess::build(running, project, &installation, &arguments, say);
    };
    let out = std::path::absolute(out).map_err(BuildError::at(out))?;
    if !has_copy {
        return build_component(project, manifest, &out, running, &installation, say);
    }
    let build = || build_component(project, manifest, &out, running, &installation, say);
    let report = fallback_checker::check_during(project, &main, checker, &installation, build)?;
    for line in &report.lines {
        say(line);
    }
    report.verdict
}

/// Runs the build of the project's library, once its packages and its description are there.
fn build_component(
    project: &Path,
    manifest: &Manifest,
    out: &Path,
    running: &mut Option<BuildProcess>,
    installation: &str,
    say: &mut dyn FnMut(&str),
) -> Result<(), BuildError> {
    let generated = GeneratedFolder::open(project)?;
    let main = main_source(project, manifest)?;
    let has_copy = has_copied_library(project);
    if has_copy && ![BUILD, SERVE].iter().any(|file| project.join(file).is_file()) {
        let main = project.join(main).canonicalize().map_err(BuildError::at(project))?;
        return older::build(&project.canonicalize().map_err(BuildError::at(project))?, &generated, &main, out, say);
    }
    say("Building a component from the engine and the module");
    if !has_copy || project.join(SERVE).is_file() {
        let arguments = serde_json::json!([manifest.language.as_str(), main.to_string_lossy(), out.to_string_lossy()]);
        return BuildProcess::build(running, project, installation, &arguments, say);
    }
    let mut command = inputs::recording_command(project, BUILD)?;
    command.arg(manifest.language.as_str()).arg(main).arg(out);
    tool::run(&mut command, "the build", GET_NODE, say)
}

/// The manifest's `main`, by default `module.ts` or `module.js`.
pub(crate) fn main_source(project: &Path, manifest: &Manifest) -> Result<PathBuf, BuildError> {
    let main = manifest.main.clone().unwrap_or_else(|| Path::new("module").with_extension(manifest.language.ending()));
    if !project.join(&main).is_file() {
        let why = "the file does not exist; set `main` in telegraft.toml to the module's source";
        return Err(BuildError::invalid(project.join(main), why));
    }
    Ok(main)
}

/// Generates the source file with the module's name, version and service, and the writes of imported services.
fn description_source(manifest: &Manifest, has_copy: bool, service: &[u8], imported: &[[String; 3]]) -> String {
    let name = manifest.name.as_str();
    let version = manifest.version.as_deref().unwrap_or("0.0.0");
    let sql = if manifest.sql == Sql::Checked { "checked" } else { "warn" };
    let program = library::program_path_json();
    // A copy bundles this file, which must then be the same on every computer.
    let more = if has_copy {
        String::new()
    } else {
        let derived = service::is_derived(manifest);
        format!("export const sql = \"{sql}\";\nexport const program = {program};\nexport const derived = {derived};\n")
    };
    // A JSON text is a JavaScript expression.
    let name = serde_json::Value::from(name);
    let version = serde_json::Value::from(version);
    let service = serde_json::Value::from(service);
    let imported = serde_json::json!(imported);
    format!(
        "// Generated by `telegraft module build` from telegraft.toml and the .proto file.\n\
         export const name = {name};\nexport const version = {version};\nexport const service = new Uint8Array({service});\n\
         export const imported = {imported};\n{more}"
    )
}
