//! Builds modules written in Rust: cargo builds a small core module without paths of the build
//! computer, and `wit-component` makes it a component. Only the toolchain's Wasm target needs to be
//! installed.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde::Deserialize;

use crate::{BuildError, Manifest, component, tool};

const TARGET: &str = "wasm32-unknown-unknown";

const GET_RUST: &str = "install Rust with rustup, https://rustup.rs";

/// Size of the module's shadow stack, in bytes. It is small so that the stack, the data and a typical call's heap fit
/// into one page of memory, which determines the cost of a fresh instance. The stack is at the bottom of memory, so an
/// overflow traps and never corrupts the heap.
const STACK_BYTES: u32 = 16 * 1024;

/// Builds the project's component into the file `out`. Passes cargo's output to `say`, line by line.
///
/// # Errors
///
/// Fails if a tool is missing, if cargo rejects the sources, or if no component can be made from the module.
pub fn build(project: &Path, _: &Manifest, out: &Path, say: &mut dyn FnMut(&str)) -> Result<(), BuildError> {
    require_target(project)?;
    let project = project.canonicalize().map_err(BuildError::at(project))?;
    let library = library_of(&project)?;
    let target_folder = project.join("target");
    let mut command = cargo(&project);
    command.args(["build", "--release", "--lib", "--target", TARGET, "--target-dir"]).arg(&target_folder);
    // The flags are encoded because a path may contain a space. They apply only to the Wasm target.
    command.env("CARGO_ENCODED_RUSTFLAGS", flags(&project, &target_folder).join("\x1f"));
    tool::run(&mut command, "cargo", GET_RUST, say)?;

    let core = target_folder.join(TARGET).join("release").join(format!("{library}.wasm"));
    let bytes = fs::read(&core).map_err(BuildError::at(&core))?;
    fs::write(out, component::encode(&bytes, &core)?).map_err(BuildError::at(out))
}

fn cargo(project: &Path) -> Command {
    let mut command = Command::new("cargo");
    // Cargo mixes the path of this wrapper into the names of symbols, which may change the module's digest.
    command.current_dir(project).env("RUSTC_WORKSPACE_WRAPPER", "");
    // If cargo started this process (`cargo run`, a test), its own variables would cause needless
    // rebuilds of the module.
    for (name, _) in env::vars_os() {
        let outer = |name: &str| {
            ["CARGO_PKG_", "CARGO_MANIFEST_", "CARGO_CFG_", "CARGO_FEATURE_"]
                .iter()
                .any(|start| name.starts_with(start))
        };
        if name.to_str().is_some_and(outer) {
            command.env_remove(name);
        }
    }
    command
}

/// Checks that the Wasm target is installed. Cargo's message about a missing target is long and easily misread.
fn require_target(project: &Path) -> Result<(), BuildError> {
    let mut rustc = Command::new("rustc");
    rustc.current_dir(project).args(["--print", "target-libdir", "--target", TARGET]).stdin(Stdio::null());
    let printed = rustc.output().map_err(|error| BuildError::not_run("rustc", error, GET_RUST))?;
    let folder = PathBuf::from(String::from_utf8_lossy(&printed.stdout).trim());
    if !printed.status.success() || !folder.is_dir() {
        let advice = format!(
            "rustup target add {TARGET}\n  (if Rust is not from rustup: install the distribution's package of the standard library for {TARGET})"
        );
        let (tool, problem) = (format!("Rust's target {TARGET}"), "it is not installed".to_owned());
        return Err(BuildError::MissingTool { tool, problem, advice, source: None });
    }
    Ok(())
}

/// The fields of `cargo metadata`'s output that are used here.
#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    manifest_path: PathBuf,
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    crate_types: Vec<String>,
}

/// Cargo described the package in a form that is not known here.
#[derive(Debug, thiserror::Error)]
#[error("the output of cargo metadata cannot be read")]
struct UnknownMetadata(#[source] serde_json::Error);

/// The name of the package's library, as its file name has it.
fn library_of(project: &Path) -> Result<String, BuildError> {
    let file = project.join("Cargo.toml");
    let wrong = |why: String| BuildError::invalid(&file, why);
    let mut command = cargo(project);
    command.args(["metadata", "--no-deps", "--format-version", "1"]).stdin(Stdio::null());
    let printed = command.output().map_err(|error| BuildError::not_run("cargo", error, GET_RUST))?;
    if !printed.status.success() {
        return Err(wrong(String::from_utf8_lossy(&printed.stderr).trim().to_owned()));
    }
    let metadata: Metadata =
        serde_json::from_slice(&printed.stdout).map_err(|error| BuildError::invalid(&file, UnknownMetadata(error)))?;
    let package = metadata.packages.into_iter().find(|package| package.manifest_path == file);
    let targets = package.ok_or_else(|| wrong("it defines no package".to_owned()))?.targets;
    let library = targets.into_iter().find(|target| target.crate_types.iter().any(|kind| kind == "cdylib"));
    library.map(|library| library.name.replace('-', "_")).ok_or_else(|| {
        wrong(
            "its library is not a cdylib, so no module can be built; add\n  [lib]\n  crate-type = [\"cdylib\", \"rlib\"]"
                .to_owned(),
        )
    })
}

/// The compiler flags of the module. They remap paths, because paths in panic messages would give
/// the same sources a different digest on each computer.
fn flags(project: &Path, target_folder: &Path) -> Vec<String> {
    let remap = |from: &Path, to: &str| format!("--remap-path-prefix={}={to}", from.display());
    let mut flags = vec![format!("-Clink-arg=-zstack-size={STACK_BYTES}")];
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| env::home_dir().map(|home| home.join(".cargo")));
    flags.extend(home.map(|home| remap(&home, "/cargo")));
    // If two mappings match, the last one applies.
    flags.extend([remap(project, "/module"), remap(target_folder, "/target")]);
    flags
}
