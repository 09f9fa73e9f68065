//! Compiles guest crates to components, for the build scripts of `telegraft-modules` and `telegraft-fixtures`: a nested
//! cargo builds core Wasm modules, and `wit-component` makes them components. Only the toolchain's Wasm target needs to
//! be installed.

#![forbid(unsafe_code)]

use std::{
    env,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
};

use anyhow::{Context, Result, bail};
use wit_component::ComponentEncoder;

const TARGET: &str = "wasm32-unknown-unknown";
const PROFILE: &str = "guest";

/// Size of a guest's shadow stack, in bytes. It is small, because the size of the memory determines the cost of a new
/// instance. The frames of a guest's deepest call path (formatting a panic's message) have about one kilobyte in total.
/// The stack is at the bottom of memory, so an overflow is a trap.
const STACK_BYTES: u32 = 16 * 1024;

/// Size of the heap that a guest's memory has from the start, in bytes. Otherwise the heap gets only what the data
/// leaves of its last page, which may be next to nothing. Each call would then grow the memory. A host cannot restore
/// such an instance, and must create a new one for every call.
const INITIAL_HEAP_BYTES: u32 = 64 * 1024;

/// Runs a build script whose package has the workspace's `root` at this path. A failure becomes an error of the outer
/// cargo.
pub fn run(root: &str, build: impl FnOnce(&Guests) -> Result<()>) -> ExitCode {
    match Guests::new(Path::new(root)).and_then(|guests| build(&guests)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            for line in format!("{error:#}").lines() {
                println!("cargo::error={line}");
            }
            ExitCode::FAILURE
        }
    }
}

/// A nested build of guest crates of this workspace.
pub struct Guests {
    root: PathBuf,
    out: PathBuf,
    target_folder: PathBuf,
}

impl Guests {
    fn new(root: &Path) -> Result<Self> {
        let root = root.canonicalize()?;
        let out = PathBuf::from(env::var("OUT_DIR")?);
        for file in ["Cargo.lock", "Cargo.toml", "rust-toolchain.toml"] {
            println!("cargo::rerun-if-changed={}", root.join(file).display());
        }
        require_target()?;
        let target_folder = guests_target_folder(&out);
        Ok(Self { root, out, target_folder })
    }

    /// Compiles the package `guest-NAME` for each name, and writes its component to `OUT_DIR`, as `NAME.wasm`.
    ///
    /// # Errors
    ///
    /// Those of [`Guests::compile`] and [`Guests::make_component`].
    pub fn build(&self, names: &[&str]) -> Result<()> {
        let built = self.compile(&names.iter().map(|name| format!("--package=guest-{name}")).collect::<Vec<_>>())?;
        for name in names {
            self.make_component(&built.join(format!("guest_{name}.wasm")), &format!("{name}.wasm"))?;
        }
        Ok(())
    }

    /// Compiles the packages or examples that `what` names, as arguments of `cargo build`. Returns the folder with the
    /// results. All guests have one profile, so that they share their compiled macros and build dependencies.
    ///
    /// # Errors
    ///
    /// With cargo's messages.
    pub fn compile(&self, what: &[impl AsRef<OsStr>]) -> Result<PathBuf> {
        compile(&self.root, &self.target_folder, what)?;
        Ok(self.target_folder.join(TARGET).join(PROFILE))
    }

    /// Writes the component of a core module to `OUT_DIR`, and has the build script run again when a source of the
    /// module changes. `name` may contain folders. Returns the path.
    ///
    /// # Errors
    ///
    /// If the module cannot be made a component.
    pub fn make_component(&self, module: &Path, name: &str) -> Result<PathBuf> {
        let component = self.out.join(name);
        fs::create_dir_all(component.with_file_name(""))?;
        make_component(module, &component)?;
        for source in sources_of(module)?.into_iter().filter(|source| !source.starts_with(&self.target_folder)) {
            let manifest = source.ancestors().map(|folder| folder.join("Cargo.toml")).find(|file| file.is_file());
            for file in manifest.iter().chain([&source]) {
                println!("cargo::rerun-if-changed={}", file.display());
            }
        }
        Ok(component)
    }

    /// The workspace's root.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The folder for the build script's results.
    #[must_use]
    pub fn out(&self) -> &Path {
        &self.out
    }
}

/// The files from which cargo has built a program or a module, except manifests and the crates of registries. Cargo
/// lists them beside it, in the syntax of `make`.
///
/// # Errors
///
/// If there is no such list.
pub fn sources_of(built: &Path) -> Result<Vec<PathBuf>> {
    let list = built.with_extension("d");
    let text = fs::read_to_string(&list).with_context(|| format!("cannot read {}", list.display()))?;
    let words = text.replace("\\ ", "\0");
    Ok(words.split_ascii_whitespace().skip(1).map(|word| word.replace('\0', " ").into()).collect())
}

fn make_component(module: &Path, component: &Path) -> Result<()> {
    let bytes = fs::read(module).with_context(|| format!("cannot read {}", module.display()))?;
    let made = ComponentEncoder::default()
        .validate(true)
        .module(&bytes)
        .and_then(ComponentEncoder::encode)
        .with_context(|| format!("{} cannot be made a component for wit/machine.wit", module.display()))?;
    Ok(fs::write(component, made)?)
}

/// Checks that the Wasm target is installed, because cargo's message about a missing target is long and easily misread.
fn require_target() -> Result<()> {
    let rustc = env::var("RUSTC")?;
    let printed = Command::new(&rustc)
        .args(["--print", "target-libdir", "--target", TARGET])
        .output()
        .with_context(|| format!("cannot run {rustc}"))?;
    let folder = PathBuf::from(String::from_utf8_lossy(&printed.stdout).trim());
    if !printed.status.success() || !folder.is_dir() {
        bail!("the guests need the Rust target {TARGET}: run `rustup target add {TARGET}` or `make setup`");
    }
    Ok(())
}

/// The target folder for the guests, inside the outer target folder. It outlives this crate's fingerprint, and the
/// nested cargo need not wait for a lock of the outer one.
fn guests_target_folder(out: &Path) -> PathBuf {
    // `out` is TARGET/PROFILE/build/PACKAGE/HASH/out.
    out.ancestors().nth(5).unwrap_or(out).join("guests")
}

fn compile(root: &Path, target_folder: &Path, what: &[impl AsRef<OsStr>]) -> Result<()> {
    let cargo = env::var("CARGO")?;
    let mut command = Command::new(&cargo);
    command.current_dir(root).args(["build", "--profile", PROFILE, "--target", TARGET, "--target-dir"]);
    command.arg(target_folder).args(what);
    for (name, _) in env::vars_os() {
        if name.to_str().is_some_and(belongs_to_outer_build) {
            command.env_remove(name);
        }
    }
    // Overrides a user's configuration. Cargo mixes a wrapper's path into the names of symbols.
    command.env("RUSTC_WORKSPACE_WRAPPER", "");
    // Paths in panic messages would give the same sources a different digest on each computer.
    let home = env::var("CARGO_HOME").ok().or_else(|| Some(format!("{}/.cargo", env::var("HOME").ok()?)));
    let mut flags = vec![format!("-Clink-arg=-zstack-size={STACK_BYTES}")];
    flags.push(format!("-Clink-arg=--initial-heap={INITIAL_HEAP_BYTES}"));
    flags.extend(home.map(|home| remap(Path::new(&home), "/cargo")));
    flags.push(remap_standard_library()?);
    // If two of these match, the last one applies: a target folder is often inside the workspace.
    flags.extend([remap(root, "/telegraft"), remap(target_folder, "/target")]);
    // The flags are encoded, because a path may contain a space. They apply only to the Wasm target.
    command.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));

    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {cargo}"))?;
    if !output.status.success() {
        bail!(
            "building the guests failed ({}, target folder {}):\n{}",
            output.status,
            target_folder.display(),
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(())
}

/// If rustup's component `rust-src` is installed, the compiler names the standard library's files by their paths on
/// this computer. This flag gives them the names that they have without that component.
fn remap_standard_library() -> Result<String> {
    let rustc = env::var("RUSTC")?;
    let ask = |arguments: &[&str]| -> Result<String> {
        let printed = Command::new(&rustc).args(arguments).output().with_context(|| format!("cannot run {rustc}"))?;
        Ok(String::from_utf8(printed.stdout)?)
    };
    let sources = Path::new(ask(&["--print", "sysroot"])?.trim()).join("lib/rustlib/src/rust");
    let version = ask(&["-vV"])?;
    let commit = version.lines().find_map(|line| line.strip_prefix("commit-hash: ")).unwrap_or("unknown");
    Ok(remap(&sources, &format!("/rustc/{commit}")))
}

fn remap(from: &Path, to: &str) -> String {
    format!("--remap-path-prefix={}={to}", from.display())
}

/// Whether a variable describes the outer build (its flags, wrappers such as clippy's driver, features, profile), and
/// so would change the guests or cause needless rebuilds. The jobserver's variables are kept, because it limits the
/// jobs of both builds together.
fn belongs_to_outer_build(name: &str) -> bool {
    const EXACT: [&str; 14] = [
        "CARGO",
        "CARGO_ENCODED_RUSTFLAGS",
        "CARGO_INCREMENTAL",
        "CARGO_TARGET_DIR",
        "CLIPPY_ARGS",
        "DEBUG",
        "HOST",
        "NUM_JOBS",
        "OPT_LEVEL",
        "OUT_DIR",
        "PROFILE",
        "RUSTDOCFLAGS",
        "RUSTFLAGS",
        "TARGET",
    ];
    const PREFIXES: [&str; 9] = [
        "CARGO_BUILD_",
        "CARGO_CFG_",
        "CARGO_FEATURE_",
        "CARGO_MANIFEST_",
        "CARGO_PKG_",
        "CARGO_PROFILE_",
        "CARGO_TARGET_WASM32_UNKNOWN_UNKNOWN_",
        "DEP_",
        "RUSTC_",
    ];
    EXACT.contains(&name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}
