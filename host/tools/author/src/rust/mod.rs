//! Builds modules written in Rust: cargo builds a small core module without paths of the build computer, `finish`
//! prepares it for hosts, and `wit-component` makes it a component. Only the toolchain's Wasm target needs to be
//! installed.

mod data;
mod finish;
mod linked;
mod outside;
mod own_sources;
mod source_map;
mod stand_ins;
mod statics;
mod unavailable;

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use serde::Deserialize;

use crate::{
    BuildError, Manifest, component,
    library::{COPY_FOLDER, FOLDER},
    tool,
};

const TARGET: &str = "wasm32-unknown-unknown";

const GET_RUST: &str = "install Rust with rustup, https://rustup.rs";

/// Size of the module's shadow stack, in bytes. It is small, because the size of the memory determines the cost of a
/// new instance. The stack is at the bottom of memory, so an overflow traps and never corrupts the heap.
const STACK_BYTES: u32 = 16 * 1024;

/// Size of the shadow stack of a module that uses other crates, in bytes. Parsers and generators of random numbers need
/// more than [`STACK_BYTES`].
const STACK_WITH_CRATES_BYTES: u32 = 128 * 1024;

/// Size of the heap that the module's memory has from the start, in bytes. Otherwise the heap gets only what the data
/// leaves of its last page, which may be next to nothing. Each call would then grow the memory. A host cannot restore
/// such an instance, and must create a new one for every call.
const INITIAL_HEAP_BYTES: u32 = 64 * 1024;

/// Builds the project's component into the file `out`. Passes cargo's output to `say`, line by line.
///
/// # Errors
///
/// Fails if a tool is missing, if cargo rejects the sources, or if no component can be made from the module.
pub fn build(project: &Path, _: &Manifest, out: &Path, say: &mut dyn FnMut(&str)) -> Result<(), BuildError> {
    require_target(project)?;
    let project = project.canonicalize().map_err(BuildError::at(project))?;
    let core = compile_core_module(&project, say)?;
    let bytes = fs::read(&core).map_err(BuildError::at(&core))?;
    let sources = own_sources::read(&project, &core.with_extension("d"));
    unavailable::warn(&sources, say);
    statics::check(&sources, say)?;
    let finished = finish::finish(&bytes).map_err(|why| BuildError::component(&core, why))?;
    fs::write(out, component::encode(&finished, &core)?).map_err(BuildError::at(out))
}

/// Runs cargo in a canonical folder. Returns the file of the core module.
fn compile_core_module(project: &Path, say: &mut dyn FnMut(&str)) -> Result<PathBuf, BuildError> {
    let Library { name, has_crates, is_plain, workspace } = library_of(project)?;
    let target_folder = project.join("target");
    let mut command = cargo(project);
    command.args(["build", "--release", "--lib", "--target", TARGET, "--target-dir"]).arg(&target_folder);
    let crates = if is_plain { BTreeSet::new() } else { outside::local_crates(cargo(project), project, TARGET) };
    let mut all_flags = Vec::new();
    if !crates.is_empty() {
        let user_wrapper =
            ["RUSTC_WRAPPER", "CARGO_BUILD_RUSTC_WRAPPER"].into_iter().find_map(env::var_os).unwrap_or_default();
        outside::wrap_compiler(&mut command, &target_folder, user_wrapper.as_ref())
            .map_err(BuildError::at(&target_folder))?;
        all_flags.push(remap(&workspace, "/workspace"));
        all_flags.extend(crates.iter().map(|(folder, name)| remap(folder, &format!("/crates/{name}"))));
    }
    all_flags.push(remap_standard_library(project)?);
    all_flags.extend(compiler_flags(project, &target_folder, has_crates));
    // The flags are encoded because a path may contain a space. They apply only to the Wasm target.
    command.env("CARGO_ENCODED_RUSTFLAGS", all_flags.join("\x1f"));
    tool::run(&mut command, "cargo", GET_RUST, say).map_err(|mut error| {
        if let BuildError::ToolFailed { output, .. } = &mut error
            && let Some(advice) = advice_for_failure(output)
        {
            say(&advice);
            *output = format!("{output}\n{advice}");
        }
        error
    })?;
    Ok(target_folder.join(TARGET).join("release").join(format!("{name}.wasm")))
}

/// What to do about a dependency that cargo's output blames. Cargo has no other form of this than its text.
fn advice_for_failure(output: &str) -> Option<String> {
    let name = failed_dependency(output)?;
    let remedy = match name {
        "getrandom" => "`telegraft module update` brings a library that gives it random numbers".to_owned(),
        "uuid" => "random ids need one of its features: cargo add uuid --features rng-getrandom".to_owned(),
        _ => format!(
            "a module has no operating system and no C library. `cargo tree --invert {name}` shows what needs it: turn off that \
             feature (default-features = false), or use another crate"
        ),
    };
    Some(format!("The crate {name} does not compile for modules ({TARGET}): {remedy}"))
}

/// The crate that cargo could not build, if its sources are from a registry.
fn failed_dependency(output: &str) -> Option<&str> {
    let after = |start: &str| output.lines().find_map(|line| line.strip_prefix(start));
    if let Some(rest) = after("error: failed to run custom build command for `") {
        // Only a package with a path has it in parentheses.
        return rest.split_once(' ').filter(|(_, version)| !version.contains('(')).map(|(name, _)| name);
    }
    let (name, _) = after("error: could not compile `")?.split_once('`')?;
    let is_in_registry = |line: &str| line.contains("/registry/src/") && line.contains(&format!("/{name}-"));
    output.lines().any(is_in_registry).then_some(name)
}

/// A `cargo` command without arguments that runs in `project`, cleared of the variables that would make the build
/// depend on how this process was started.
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
    let printed = rustc.output().map_err(|error| BuildError::tool_not_started("rustc", error, GET_RUST))?;
    let folder = PathBuf::from(String::from_utf8_lossy(&printed.stdout).trim());
    if !printed.status.success() || !folder.is_dir() {
        let advice = format!(
            "rustup target add {TARGET}\n  (if Rust is not from rustup: install the distribution's package of the standard library for {TARGET})"
        );
        let tool = format!("Rust's target {TARGET}");
        let problem = "it is not installed".to_owned();
        return Err(BuildError::MissingTool { tool, problem, advice, source: None });
    }
    Ok(())
}

/// The fields of `cargo metadata`'s output that are used here.
#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
    workspace_root: PathBuf,
}

#[derive(Deserialize)]
struct Package {
    manifest_path: PathBuf,
    targets: Vec<Target>,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `None` unless it is only for tests or for the build script.
    kind: Option<String>,
    path: Option<PathBuf>,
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

/// A package's library.
struct Library {
    /// The name, as its file name has it.
    name: String,
    /// Whether it depends on more than Telegraft's library.
    has_crates: bool,
    /// Whether it and its build script depend only on Telegraft's library, from the project's folder. Then it has no
    /// local crates outside of the project.
    is_plain: bool,
    /// The folder of its workspace.
    workspace: PathBuf,
}

/// Runs `cargo metadata` to learn the name of a project's library, its workspace, and which kinds of dependencies it
/// has. Fails if the project has no library of the type `cdylib`.
fn library_of(project: &Path) -> Result<Library, BuildError> {
    let file = project.join("Cargo.toml");
    let invalid = |why: String| BuildError::invalid(&file, why);
    let mut command = cargo(project);
    command.args(["metadata", "--no-deps", "--format-version", "1"]).stdin(Stdio::null());
    let printed = command.output().map_err(|error| BuildError::tool_not_started("cargo", error, GET_RUST))?;
    if !printed.status.success() {
        return Err(invalid(String::from_utf8_lossy(&printed.stderr).trim().to_owned()));
    }
    let metadata: Metadata =
        serde_json::from_slice(&printed.stdout).map_err(|error| BuildError::invalid(&file, UnknownMetadata(error)))?;
    let package = metadata.packages.into_iter().find(|package| package.manifest_path == file);
    let Package { targets, dependencies, .. } = package.ok_or_else(|| invalid("it defines no package".to_owned()))?;
    let has_crates = dependencies.iter().any(|it| it.kind.is_none() && it.name != "telegraft-guest");
    let library = targets.into_iter().find(|target| target.crate_types.iter().any(|kind| kind == "cdylib"));
    let is_ours = |path: &PathBuf| [COPY_FOLDER, FOLDER].iter().any(|folder| path.starts_with(project.join(folder)));
    let workspace = metadata.workspace_root;
    // The metadata leave out patches, which may replace a dependency of the library.
    let settings =
        project.ancestors().map(|folder| folder.join(".cargo/config.toml")).chain([workspace.join("Cargo.toml")]);
    let may_patch = settings.filter_map(|file| fs::read_to_string(file).ok()).any(|text| text.contains("patch"));
    let is_plain = !may_patch
        && dependencies.iter().all(|it| it.kind.as_deref() == Some("dev") || it.path.as_ref().is_some_and(is_ours));
    library.map(|library| Library { name: library.name.replace('-', "_"), has_crates, is_plain, workspace }).ok_or_else(|| {
        invalid(
            "its library is not a cdylib, so no module can be built; add\n  [lib]\n  crate-type = [\"cdylib\", \"rlib\"]"
                .to_owned(),
        )
    })
}

/// If rustup's component `rust-src` is installed, the compiler names the standard library's files by their paths on
/// this computer. This flag gives them the names that they have without that component.
fn remap_standard_library(project: &Path) -> Result<String, BuildError> {
    let ask_rustc = |arguments: &[&str]| -> Result<String, BuildError> {
        let mut rustc = Command::new("rustc");
        rustc.current_dir(project).args(arguments).stdin(Stdio::null());
        let printed = rustc.output().map_err(|error| BuildError::tool_not_started("rustc", error, GET_RUST))?;
        Ok(String::from_utf8_lossy(&printed.stdout).into_owned())
    };
    let sources = Path::new(ask_rustc(&["--print", "sysroot"])?.trim()).join("lib/rustlib/src/rust");
    let version = ask_rustc(&["-vV"])?;
    let commit = version.lines().find_map(|line| line.strip_prefix("commit-hash: ")).unwrap_or("unknown");
    Ok(remap(&sources, &format!("/rustc/{commit}")))
}

fn remap(from: &Path, to: &str) -> String {
    format!("--remap-path-prefix={}={to}", from.display())
}

/// The compiler flags of the module. They remap paths, because paths in panic messages would give
/// the same sources a different digest on each computer.
fn compiler_flags(project: &Path, target_folder: &Path, has_crates: bool) -> Vec<String> {
    let stack_bytes = if has_crates { STACK_WITH_CRATES_BYTES } else { STACK_BYTES };
    let mut flags = vec![format!("-Clink-arg=-zstack-size={stack_bytes}")];
    flags.push(format!("-Clink-arg=--initial-heap={INITIAL_HEAP_BYTES}"));
    // A missing function of C becomes an import, so that `finish` can name its caller, or remove it if nothing calls it.
    flags.push("-Clink-arg=--import-undefined".to_owned());
    // These override the profile. The line tables are made from the debug information, which does not stay in the
    // module.
    flags.extend(["-Cdebuginfo=1", "-Cstrip=none", "-Clink-arg=--no-demangle"].map(str::to_owned));
    // For `guest/rust/src/system.rs`.
    flags.extend(["--cfg=telegraft_build", "--cfg=getrandom_backend=\"custom\""].map(str::to_owned));
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| env::home_dir().map(|home| home.join(".cargo")));
    flags.extend(home.map(|home| remap(&home, "/cargo")));
    // If two mappings match, the last one applies.
    flags.extend([remap(project, "/module"), remap(target_folder, "/target")]);
    flags
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The finished module of a new folder, whose crate uses `../near`, which uses `../far (1)`.
    fn with_crates_outside(number: u8) -> Vec<u8> {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        let module = "lib.crate-type = ['cdylib']\ndependencies.near.path = '../near'\n\
                      profile.release = { lto = true, codegen-units = 1 }";
        let far = format!("pub struct Far; pub fn at(n: usize) -> u8 {{ [1, {number}][n] }}");
        let run = "#[unsafe(no_mangle)] fn run(n: usize, id: &mut std::any::TypeId) -> u8 { \
                   *id = std::any::TypeId::of::<near::Far>(); near::at(n) }";
        for (place, name, keys, source) in [
            ("module", "module", module, run),
            ("near", "near", "dependencies.far.path = '../far (1)'", "pub use far::*;"),
            ("far (1)", "far", "", far.as_str()),
        ] {
            let manifest = format!("{keys}\n[package]\nname = '{name}'\nedition = '2024'\n[workspace]");
            fs::create_dir_all(root.join(place).join("src")).unwrap();
            fs::write(root.join(place).join("Cargo.toml"), manifest).unwrap();
            fs::write(root.join(place).join("src/lib.rs"), source).unwrap();
        }
        finish::finish(&fs::read(compile_core_module(&root.join("module"), &mut |_| {}).unwrap()).unwrap()).unwrap()
    }

    #[test]
    fn crates_outside_the_folder_give_the_same_module_in_a_clone_until_they_are_edited() {
        let first = with_crates_outside(2);
        assert!(with_crates_outside(2) == first);
        assert!(with_crates_outside(3) != first);
    }

    #[test]
    fn a_patch_may_bring_in_a_crate_from_outside() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        let package = "lib = { crate-type = ['cdylib'], path = 'lib.rs' }\npackage.name = 'module'\n[workspace]";
        for (more, is_plain) in [("", true), ("[patch.crates-io]\nprost.path = '../prost'", false)] {
            fs::write(root.join("Cargo.toml"), format!("{package}\n{more}")).unwrap();
            assert_eq!(library_of(&root).unwrap().is_plain, is_plain);
        }
    }

    #[test]
    fn only_a_crate_from_a_registry_is_blamed() {
        let at = " --> /home/ada/.cargo/registry/src/index-1/mio-1.1.0/src/lib.rs:44:1";
        let script = "error: failed to run custom build command for";
        for (output, blamed) in [
            (format!("{at}\nerror: could not compile `mio` (lib) due to 48 previous errors"), Some("mio")),
            (format!("{at}\nerror: could not compile `poll` (lib) due to 1 previous error"), None),
            (format!("{script} `openssl-sys v0.9.1`"), Some("openssl-sys")),
            (format!("{script} `poll v0.1.0 (/home/ada/poll)`"), None),
        ] {
            assert_eq!(failed_dependency(&output), blamed, "{output}");
        }
    }
}
