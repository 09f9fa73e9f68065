//! The error of a compilation, and how cargo shows it.

use std::{
    fmt::{self, Debug},
    io,
    path::PathBuf,
};

/// Why no Rust code was generated. `Debug` also shows the message and its causes, because cargo shows a build script's
/// error in that form.
#[derive(thiserror::Error)]
pub enum Error {
    /// The environment has no `OUT_DIR`, because the program was not run by cargo.
    #[error("OUT_DIR is not set: call this from a build.rs, which cargo runs")]
    NoBuildScript,
    /// The file is missing.
    #[error("file {} does not exist: the path must be relative to the folder of the package's Cargo.toml", file.display())]
    NoFile {
        /// The path that was given.
        file: PathBuf,
    },
    /// The file is not valid protobuf, or not supported.
    #[error("{what}")]
    Protobuf {
        /// The error, with its file and line.
        what: String,
    },
    /// The files are valid, but a library has failed on them.
    #[error("no code can be generated")]
    Generate(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The file is valid, but a module cannot implement its service.
    #[error("{file}: {what}")]
    Service {
        /// The file's name in imports.
        file: String,
        /// The method or message, and what to do.
        what: String,
    },
    /// The generated code could not be written.
    #[error("cannot write {}", file.display())]
    Write {
        /// The file or folder.
        file: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

impl Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use std::error::Error as _;
        fmt::Display::fmt(self, f)?;
        std::iter::successors(self.source(), |&cause| cause.source()).try_for_each(|cause| write!(f, ": {cause}"))
    }
}
