//! Compiles the accessors of SQLite's private structures (`internals/`) with the source that libsqlite3-sys has, and
//! generates their Rust declarations and the numbers of SQLite's opcodes.

use std::{
    env,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};

/// The variables with which libsqlite3-sys links another SQLite, or compiles its own with other options.
const OVERRIDES: [&str; 5] = [
    "LIBSQLITE3_SYS_USE_PKG_CONFIG",
    "LIBSQLITE3_FLAGS",
    "SQLITE_MAX_COLUMN",
    "SQLITE_MAX_EXPR_DEPTH",
    "SQLITE_MAX_VARIABLE_NUMBER",
];

/// The options with which libsqlite3-sys compiles SQLite. Some of them add fields to its structures, so
/// `src/internals.rs` compares them with those of the linked library.
const OPTIONS: [&str; 18] = [
    "HAVE_ISNAN",
    "HAVE_LOCALTIME_R",
    "HAVE_USLEEP",
    "SQLITE_CORE",
    "SQLITE_DEFAULT_FOREIGN_KEYS",
    "SQLITE_ENABLE_API_ARMOR",
    "SQLITE_ENABLE_COLUMN_METADATA",
    "SQLITE_ENABLE_DBSTAT_VTAB",
    "SQLITE_ENABLE_FTS3",
    "SQLITE_ENABLE_FTS3_PARENTHESIS",
    "SQLITE_ENABLE_FTS5",
    "SQLITE_ENABLE_LOAD_EXTENSION",
    "SQLITE_ENABLE_PREUPDATE_HOOK",
    "SQLITE_ENABLE_RTREE",
    "SQLITE_ENABLE_STAT4",
    "SQLITE_SOUNDEX",
    "SQLITE_THREADSAFE",
    "SQLITE_USE_URI",
];

fn main() -> Result<()> {
    println!("cargo::rerun-if-changed=internals");
    refuse_other_sqlite()?;
    let sources = PathBuf::from(env::var_os("DEP_SQLITE3_INCLUDE").context("libsqlite3-sys has no bundled SQLite")?);
    let out = PathBuf::from(env::var_os("OUT_DIR").context("cargo has not set OUT_DIR")?);

    compile_accessors(&sources)?;
    let declarations = bindgen::builder().header("internals/accessors.h").allowlist_function("telegraft_.*");
    declarations.generate()?.write_to_file(out.join("accessors.rs"))?;
    let amalgamation = fs::read_to_string(sources.join("sqlite3.c")).context("cannot read SQLite's source")?;
    Ok(fs::write(out.join("opcodes.rs"), opcode_constants(&amalgamation)?)?)
}

fn refuse_other_sqlite() -> Result<()> {
    for variable in OVERRIDES {
        println!("cargo::rerun-if-env-changed={variable}");
        ensure!(
            env::var_os(variable).is_none_or(|value| value == "0"),
            "{variable} is set, so the program would get another SQLite than other hosts have, and replicas could \
             differ. Unset the variable, and build again."
        );
    }
    Ok(())
}

fn compile_accessors(sources: &Path) -> Result<()> {
    let mut build = cc::Build::new();
    for option in OPTIONS {
        build.define(option, "1");
    }
    // Without optimization, the compiler would keep the second copy of SQLite's functions.
    build.opt_level(2).warnings(false).include(sources).file("internals/accessors.c");
    Ok(build.try_compile("telegraft_accessors")?)
}

/// A Rust constant for each opcode: `#define OP_MakeRecord 98` becomes `MAKE_RECORD`.
fn opcode_constants(amalgamation: &str) -> Result<String> {
    let mut constants = String::new();
    for definition in amalgamation.lines().filter_map(|line| line.strip_prefix("#define OP_")) {
        let mut words = definition.split_whitespace();
        let name = words.next().context("an opcode has no name")?;
        let number: u8 = words.next().context("an opcode has no number")?.parse()?;
        writeln!(constants, "pub(crate) const {}: u8 = {number};", constant_name(name))?;
    }
    Ok(constants)
}

fn constant_name(opcode: &str) -> String {
    let mut name = String::new();
    for letter in opcode.chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}
