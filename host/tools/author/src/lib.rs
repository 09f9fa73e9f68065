//! Tools for module authors: new projects from templates ([`new`]), their builds ([`build`]), conversions of those
//! with a copied library ([`update()`]), and the stubs of their clients ([`client`]).
//!
//! A project is a folder with a `telegraft.toml` ([`Manifest`]). The command line (`telegraft
//! module new`, `telegraft module build`, `telegraft dev --module FOLDER --watch`) belongs to the
//! host; this crate does the work, and depends on neither the machine nor gRPC.
//!
//! # Templates
//!
//! `templates/LANGUAGE` is embedded in the binary unchanged, with two rules. A file whose name ends
//! in `.template` loses the ending, and in its text `{{name}}` (`my-poll`), `{{snake}}`
//! (`my_poll`), `{{language}}` and `{{ending}}` (`ts`) are replaced; all other files are copied byte
//! by byte. A part of a path that begins with `dot-` begins with a dot in the project.
//! `templates/node` has what TypeScript and JavaScript share, and `templates/application` what
//! `telegraft new` adds to them. `templates/teams` replaces the poll in that.
//! `templates/chat` has only a README, because `build.rs` embeds the chat's sources from `guest-chat`.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod checks;
pub mod client;
mod component;
mod derived;
mod error;
mod files;
mod generated;
pub mod javascript;
mod library;
mod manifest;
mod manifest_keys;
pub mod python;
mod reads;
pub mod rust;
mod scaffold;
pub mod service;
mod sources;
pub mod tool;
mod update;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

pub use checks::refuse_lenient_checks;
pub use component::{BuiltComponent, check};
pub use error::BuildError;
pub use library::{has_copied_library, use_program};
pub use manifest::{Language, Manifest, Sql, check_name};
pub use manifest_keys::{APPLICATION_KEYS, MANIFEST_FILE, MODULE_KEYS};
pub use reads::{read_by, with_node_settings};
pub use scaffold::{NewProject, new, new_application, new_chat, new_teams};
pub use sources::{Sources, project_of};
pub use update::{UpdateReport, update};

/// The tools of one project that stay running between its builds, until this is dropped.
#[derive(Default)]
pub struct Tools {
    own: Option<javascript::process::BuildProcess>,
    /// The checker of SQL, beside a copied library.
    checker: Option<javascript::process::BuildProcess>,
    /// Those that derive the services of called modules, by their folders.
    called: BTreeMap<PathBuf, Option<javascript::process::BuildProcess>>,
}

/// Builds the project in a folder, and checks the component. The component's file is replaced atomically, after the new
/// one has passed the check. Reports progress to `say`, line by line.
///
/// # Errors
///
/// Fails if a tool is missing, the manifest is invalid, the sources do not compile, or no host would accept the
/// component.
pub fn build(project: &Path, say: &mut dyn FnMut(&str)) -> Result<BuiltComponent, BuildError> {
    build_with(project, &mut Tools::default(), say)
}

/// Like [`build`], with the tools of the project's earlier builds.
///
/// # Errors
///
/// As for [`build`].
pub fn build_with(project: &Path, tools: &mut Tools, say: &mut dyn FnMut(&str)) -> Result<BuiltComponent, BuildError> {
    let manifest = Manifest::load(project)?;
    update::complete_checkout(project, &manifest, say)?;
    derived::derive_own_service(project, &manifest, &mut tools.own, say)?;
    derived::derive_callee_services(project, &manifest, &mut tools.called, say)?;
    // Builds of one module share its generated files, so they take turns. The lock is taken only now, after the
    // services are derived: two modules may call each other, so a build that held two locks could deadlock.
    let _lock = files::lock_exclusively(project);
    let out = manifest.out(project);
    let folder = out.parent().unwrap_or(project);
    fs::create_dir_all(folder).map_err(BuildError::at(folder))?;
    // The file is hidden, and in the same folder so that the rename is atomic.
    let unfinished = folder.join(format!(".{}.unfinished.wasm", manifest.name));
    let built = match manifest.language {
        Language::Rust => rust::build(project, &manifest, &unfinished, say).and_then(|()| check(&unfinished)),
        Language::Python => python::build(project, &manifest, &unfinished, say)
            .and_then(|inputs| Ok(BuiltComponent { inputs, ..check(&unfinished)? })),
        Language::Typescript | Language::Javascript => {
            javascript::build(project, &manifest, Some(&unfinished), &mut tools.own, &mut tools.checker, say)
                .and_then(|()| check(&unfinished))
                .and_then(|built| {
                    Ok(BuiltComponent { inputs: javascript::inputs::recorded_inputs(project, &built.digest)?, ..built })
                })
        }
    };
    match built {
        Ok(built) => {
            fs::rename(&unfinished, &out).map_err(BuildError::at(&out))?;
            Ok(BuiltComponent { file: out, ..built })
        }
        Err(error) => {
            // The file may not exist, and the build's own error is the one to report.
            let _ = fs::remove_file(&unfinished);
            Err(error)
        }
    }
}
