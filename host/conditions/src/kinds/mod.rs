//! All kinds of conditions, in one file for each area. A kind must be in its file's `KINDS`.

pub mod backups;
pub mod controllers;
pub mod hosts;
pub mod machines;
pub mod modules;
pub mod placement;
pub mod projects;
pub mod security;

use crate::kind::Kind;

/// All kinds.
pub fn all() -> impl Iterator<Item = &'static Kind> {
    [
        hosts::KINDS,
        machines::KINDS,
        placement::KINDS,
        controllers::KINDS,
        backups::KINDS,
        security::KINDS,
        projects::KINDS,
        modules::KINDS,
    ]
    .into_iter()
    .flatten()
    .copied()
}
