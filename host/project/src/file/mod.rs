//! A project's `telegraft.toml` (docs/modules/projects.md), from its text to a manifest. Reads no file and no variable
//! itself.
//!
//! | file | owns |
//! |---|---|
//! | `keys` | the keys that describe an application |
//! | `project` | the environments, and the lines of errors |
//! | `check` | the rules that need no cluster |
//! | `sign_in` | `[sign_in]` as the rules that hosts serve |
//! | `visitors` | `[visitors]` as the rules that hosts serve |
//! | `files` | `[files]` as the storage that hosts serve |
//! | `warnings` | valid values that are probably mistakes |
//! | `manifest` | what a deployment submits, and what `telegraft dev` leaves out of it |

mod check;
mod files;
mod keys;
mod manifest;
mod project;
mod sign_in;
#[cfg(test)]
mod tests;
mod visitors;
mod warnings;

pub use keys::{
    Clients, Destination, Dev, Files, Group, Keys, Machines, Page, Provider, Route, Secret, SignIn, Signature, Table,
    Visitors, Webhook,
};
pub use manifest::{BuildOutput, DeploymentInput, visible_url};
pub use project::{DEV, ExternalRules, FileError, ProjectFile};
pub(crate) use sign_in::check_sign_in;
