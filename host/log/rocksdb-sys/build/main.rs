//! Compiles and links RocksDB, and generates the declarations of its C interface.
//!
//! The published `librocksdb-sys` compiles 343 files one by one, each of which spends most of its time on the same headers, and
//! does so for every build folder and profile. This script compiles the same sources many at a time (`unity`), and keeps the
//! library in the user's cache folder (`cache`). `ROCKSDB_LIB_DIR` names a library to link instead, a static one if
//! `ROCKSDB_STATIC` is set.

mod cache;
mod unity;

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

/// The C interface, in the folder of the sources.
const HEADER: &str = "rocksdb/include/rocksdb/c.h";

/// What differs between operating systems.
struct System {
    /// The macros that the published crate defines for it.
    defined: &'static [&'static str],
    cxx_library: &'static str,
}

const LINUX: System = System {
    defined: &[
        "OS_LINUX",
        "ROCKSDB_PLATFORM_POSIX",
        "ROCKSDB_LIB_IO_POSIX",
        "ROCKSDB_SCHED_GETCPU_PRESENT",
        "ROCKSDB_AUXV_GETAUXVAL_PRESENT",
        "ROCKSDB_FALLOCATE_PRESENT",
        "ROCKSDB_RANGESYNC_PRESENT",
    ],
    cxx_library: "stdc++",
};

const MACOS: System =
    System { defined: &["OS_MACOSX", "ROCKSDB_PLATFORM_POSIX", "ROCKSDB_LIB_IO_POSIX"], cxx_library: "c++" };

fn main() -> Result<()> {
    println!("cargo::rerun-if-changed=upstream/Cargo.lock");
    for name in ["ROCKSDB_LIB_DIR", "ROCKSDB_STATIC", "CXX", "CXXFLAGS"] {
        println!("cargo::rerun-if-env-changed={name}");
    }
    let system = match env::var("CARGO_CFG_TARGET_OS")?.as_str() {
        "linux" => LINUX,
        "macos" => MACOS,
        _ => bail!("Telegraft can be built only for Linux and macOS. On Windows, use WSL 2"),
    };
    let out = PathBuf::from(env::var("OUT_DIR")?);
    if let Ok(own) = env::var("ROCKSDB_LIB_DIR") {
        fs::copy(sources()?.join(HEADER), out.join("c.h"))?;
        link(Path::new(&own), if env::var_os("ROCKSDB_STATIC").is_some() { "static" } else { "dylib" }, &system);
    } else {
        let compiler = unity::Compiler::new(system.defined)?;
        cache::fill(&out, &["c.h", "librocksdb.a"], &compiler.fingerprint()?, || {
            let sources = sources()?;
            fs::copy(sources.join(HEADER), out.join("c.h"))?;
            compiler.compile(&sources, &out)
        })?;
        link(&out, "static", &system);
    }
    let bindings = bindgen::builder().header(out.join("c.h").to_string_lossy()).allowlist_item("(?i)rocksdb_.*");
    Ok(bindings.derive_debug(false).ctypes_prefix("libc").generate()?.write_to_file(out.join("bindings.rs"))?)
}

fn link(folder: &Path, kind: &str, system: &System) {
    println!("cargo::rustc-link-search=native={}", folder.display());
    println!("cargo::rustc-link-lib={kind}=rocksdb");
    println!("cargo::rustc-link-lib=dylib={}", env::var("CXXSTDLIB").as_deref().unwrap_or(system.cxx_library));
}

/// The folder of the published crate, which cargo downloads if it is missing.
fn sources() -> Result<PathBuf> {
    let manifest = Path::new(&env::var("CARGO_MANIFEST_DIR")?).join("upstream/Cargo.toml");
    let mut cargo = Command::new(env::var("CARGO")?);
    cargo.args(["metadata", "--locked", "--format-version=1", "--filter-platform", &env::var("TARGET")?]);
    let ran = cargo.arg("--manifest-path").arg(&manifest).output().context("cannot run cargo")?;
    ensure!(
        ran.status.success(),
        "cannot get RocksDB's sources. To build without a network, first run `cargo fetch --manifest-path {}`\n{}",
        manifest.display(),
        String::from_utf8_lossy(&ran.stderr)
    );
    let metadata: Value = serde_json::from_slice(&ran.stdout)?;
    let version = env::var("CARGO_PKG_VERSION")?;
    let mut packages = metadata["packages"].as_array().into_iter().flatten();
    let found = packages.find(|package| package["name"] == "librocksdb-sys" && package["version"] == *version);
    let path = found.and_then(|package| package["manifest_path"].as_str());
    let path = path.with_context(|| format!("{} does not name librocksdb-sys {version}", manifest.display()))?;
    Ok(Path::new(path).with_file_name(""))
}
