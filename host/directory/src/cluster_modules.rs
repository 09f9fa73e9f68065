//! The modules that the cluster keeps apart from any machine: which prefixes have them, and which must not be removed.

use bytes::Bytes;
use telegraft_ports::{Code, Digest, Outcome, Rejection};
use telegraft_proto::{
    Selector,
    internal::{ClusterModule, PrefixUpload, RuleKind},
};

use crate::{projects, roles::check_machines, state::State};

/// Number of uploads for prefixes that are remembered. A rollout or a template usually follows its upload at once.
const UPLOADS_MAX: usize = 32;

/// Checks a text that stands for all machines with a prefix.
///
/// # Errors
///
/// Says what such a text looks like.
pub fn check_prefix(machines: &str) -> Result<(), String> {
    check_machines(machines)?;
    if Selector(machines).is_prefix() {
        Ok(())
    } else {
        Err(format!("{machines:?} is not a prefix: write PREFIX* or *"))
    }
}

/// Whether a prefix, `PREFIX*` or `*`, covers the machine with a name, or all machines of another prefix.
#[must_use]
pub fn prefix_covers(prefix: &str, machines: &str) -> bool {
    machines.starts_with(Selector(prefix).stem())
}

/// Remembers an upload, and forgets the oldest one if there are too many.
pub(crate) fn note_upload(state: &mut State, upload: PrefixUpload) -> Outcome {
    check_prefix(&upload.machines).map_err(|rule| Rejection::module(Code::InvalidArgument, rule))?;
    state.claim_module(&upload.digest)?;
    state.uploads.retain(|known| *known != upload);
    state.uploads.push_back(upload);
    if state.uploads.len() > UPLOADS_MAX {
        state.uploads.pop_front();
    }
    Ok(Bytes::new())
}

impl State {
    /// The modules that templates have, and that rollouts still need, each with the record's prefix. Their bytes stay.
    pub fn kept_modules(&self) -> impl Iterator<Item = (&str, &ClusterModule)> {
        let of_templates = self.templates.values().filter_map(|one| Some((&*one.machines, one.module.as_ref()?)));
        of_templates.chain(self.rollouts.values().flat_map(|rollout| {
            // Only a rollout that still moves forward needs its own module.
            let needs_module = rollout.is_open() && rollout.back.is_none();
            let own = if needs_module { rollout.module.as_ref() } else { None };
            let replaced = rollout.templates.iter().filter_map(|one| Some((&*one.machines, one.module.as_ref()?)));
            own.map(|module| (&*rollout.machines, module)).into_iter().chain(replaced)
        }))
    }

    /// Whether a module is among the [kept ones](Self::kept_modules), or belongs to a revision or a project's record.
    #[must_use]
    pub fn keeps_module(&self, digest: &Digest) -> bool {
        self.kept_modules().any(|(_, module)| *module.digest == digest.0)
            || self.revisions.values().flat_map(|revision| &revision.files).any(|file| **file == digest.0)
            || self.rules.list(RuleKind::Project).flat_map(projects::pages).any(|page| page == *digest)
    }

    /// The prefixes for which a module was uploaded lately, or is kept.
    pub fn prefixes_with<'s>(&'s self, digest: &'s Digest) -> impl Iterator<Item = &'s str> {
        let uploaded = self.uploads.iter().map(|upload| (&*upload.machines, &upload.digest));
        let kept = self.kept_modules().map(|(machines, module)| (machines, &module.digest));
        uploaded.chain(kept).filter(|(_, other)| ***other == digest.0).map(|(machines, _)| machines)
    }

    /// Marks a module as in use, because a record is about to name it: a retired module is no longer retired. Refuses a
    /// module that the directory does not have completely.
    pub(crate) fn claim_module(&mut self, digest: &[u8]) -> Result<(), Rejection> {
        let stored = Digest::try_from(digest).ok().and_then(|digest| self.modules.get_mut(&digest));
        match stored {
            Some(module) if module.is_complete() => {
                module.retired = 0;
                Ok(())
            }
            _ => Err(Rejection::module(Code::NotFound, "the cluster no longer has this module: upload it again")),
        }
    }
}
