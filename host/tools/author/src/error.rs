//! The errors of creating and building projects, classified by what must be fixed. A message does not repeat its
//! source: show an error with all of its sources.

use std::{error::Error, io, path::PathBuf};

/// Why a project could not be created or built.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// A tool is not installed, or cannot be used; nothing was built.
    #[error("{tool} is required, but {problem}")]
    MissingTool {
        /// The missing tool, for example "cargo" or "the target wasm32-unknown-unknown".
        tool: String,
        /// What is wrong, for example "it is not installed".
        problem: String,
        /// What the user can do. The message does not have it, because it belongs after the source.
        advice: String,
        /// The operating system's error, if the tool is there and cannot be run.
        source: Option<io::Error>,
    },
    /// A tool ran and rejected the sources.
    #[error("{tool} failed ({status})\n{output}")]
    ToolFailed {
        /// The tool that failed, for example "cargo build".
        tool: String,
        /// The tool's exit status.
        status: String,
        /// The last lines of the tool's output.
        output: String,
    },
    /// A file of the project is invalid.
    #[error("{}", file.display())]
    Project {
        /// The invalid file.
        file: PathBuf,
        /// What is wrong with the file.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// A module's descriptors cannot be turned into a client.
    #[error("no stubs can be generated for this module")]
    Stubs(#[source] Box<dyn Error + Send + Sync>),
    /// The build produced a file that hosts do not accept as a module.
    #[error("{} is not a valid module", file.display())]
    Component {
        /// The file that was built.
        file: PathBuf,
        /// Why a host would refuse the file.
        source: Box<dyn Error + Send + Sync>,
    },
    /// A file operation failed.
    #[error("{}", path.display())]
    Io {
        /// The file or folder that the operation failed on.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

impl BuildError {
    /// Whether the user must fix the command line, the project's manifest or the installed tools, not the module's
    /// code.
    pub fn is_usage(&self) -> bool {
        matches!(self, Self::MissingTool { .. } | Self::Project { .. } | Self::Usage(_) | Self::Stubs(_))
    }

    /// Creates the error for a tool that did not start.
    pub(crate) fn tool_not_started(tool: impl Into<String>, error: io::Error, advice: &str) -> Self {
        let (problem, source) = match error.kind() {
            io::ErrorKind::NotFound => ("it is not installed", None),
            _ => ("it cannot be run", Some(error)),
        };
        Self::MissingTool { tool: tool.into(), problem: problem.to_owned(), advice: advice.to_owned(), source }
    }

    /// Creates the error for an invalid file of the project. `why` is the error of its parser or compiler, or a text.
    pub(crate) fn invalid(file: impl Into<PathBuf>, why: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Project { file: file.into(), source: why.into() }
    }

    /// Creates the error for a build result that is not a module, with the reason.
    pub(crate) fn component(file: impl Into<PathBuf>, why: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Component { file: file.into(), source: why.into() }
    }

    /// Adds a path to an I/O error, for use with `map_err`.
    pub fn at(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { path, source }
    }
}
