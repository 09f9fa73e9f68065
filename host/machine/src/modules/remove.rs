//! Applies the entry that removes modules that the machine does not need: those that are neither active nor the target
//! of a rollback. Only the replicated state decides which these are, so operators who remove modules at the same time,
//! through different hosts, cannot remove one that is needed.
//!
//! An activation removes those of them that are *obsolete*: not among the modules that were activated last, which
//! somebody may want again after a rollback, and not uploaded since their last activation.
//!
//! The cluster keeps the bytes until no log has an entry from before the removal, so that entries can be applied again.

use std::cmp::Reverse;

use bytes::Bytes;
use prost::Message;
use rusqlite::Connection;
use telegraft_ports::{CallAbort, Cause, Digest, MachineFault};
use telegraft_proto::{
    internal::{Activate, Remove},
    v1::{RemovedModule, RemovedModules},
};

use super::{activations, catalog};
use crate::{
    core::{Core, batch::Batch},
    state::{
        detail::{Detail, Part, words},
        history::{self, HistoryEvent},
        record::ModuleRecord,
    },
};

/// Total bytes of removed modules after which an entry stops; the next one continues. SQLite reads each page that it
/// frees, and the entries that follow wait for it.
const BYTES_MAX: u64 = 256 << 20;

/// Maximum number of modules that one entry removes: its answer names them all.
const MODULES_MAX: usize = 256;

/// Maximum number of modules that the line in the history names.
const NAMED_MAX: usize = 4;

/// Number of modules that are not obsolete because they were activated last, besides the new one. As many as there are
/// rollbacks.
const RECENT_KEPT: usize = 31;

/// Maximum number of modules that one activation removes: its line in the history must have room for all digests.
const OBSOLETE_MAX: usize = 32;

/// Modules and rollbacks that can be removed.
pub(crate) struct RemovalPlan {
    /// The modules, the oldest upload first.
    modules: Vec<ModuleRecord>,
    /// The number of rollbacks to give up.
    rollbacks: usize,
}

impl Core {
    /// Removes one module, or all that are not needed.
    pub(crate) fn remove(&self, batch: &mut Batch, remove: &Remove) -> Result<Bytes, CallAbort> {
        let conn = self.conn()?;
        let plan = if remove.digest.is_empty() {
            plan_removal(conn, remove)?
        } else {
            plan_single_removal(conn, &remove.digest)?
        };
        let plan = plan.for_one_entry();
        if plan.rollbacks > 0 {
            activations::give_up_oldest(conn, plan.rollbacks)?;
            batch.schedule_kept_state_cleanup();
        }
        for module in &plan.modules {
            catalog::remove(conn, &module.digest)?;
            batch.remove_module(module.digest);
        }
        if plan.rollbacks > 0 || !plan.modules.is_empty() {
            let only = if let [module] = plan.modules.as_slice() { Some(module) } else { None };
            history::add(conn, batch.meta(), HistoryEvent::ModulesRemoved, only, plan.detail())?;
        }
        Ok(plan.to_reply().encode_to_vec().into())
    }

    /// Removes the obsolete modules, if the activation asks for that. The activation must be on the stack already.
    /// Returns the text of its line in the history: `summary`, followed by the digests of the removed modules, from
    /// which hosts learn which modules a log still needs.
    pub(super) fn remove_obsolete(&self, activate: &Activate, summary: String) -> Result<Detail, MachineFault> {
        let conn = self.conn()?;
        let mut parts = vec![words(summary)];
        if !activate.prunes {
            return Ok(Detail(parts));
        }
        // No rollback reaches the state before the oldest activation.
        activations::give_up_oldest(conn, 0)?;
        let mut others = catalog::modules(conn)?;
        others.retain(|module| module.digest.0 != *activate.digest);
        others.sort_by_key(|module| Reverse(module.activated_index));
        let recent_from = others.get(RECENT_KEPT - 1).map_or(0, |module| module.activated_index);
        let mut plan = plan_removal(conn, &Remove::default())?;
        // Obsolete means: activated after its last upload, and before the recent ones.
        plan.modules.retain(|module| (module.uploaded_index..recent_from).contains(&module.activated_index));
        for module in plan.for_one_entry().modules.iter().take(OBSOLETE_MAX) {
            catalog::remove(conn, &module.digest)?;
            let separator = if parts.len() == 1 { "; removed " } else { ", " };
            parts.extend([words(separator), Part::Digest(module.digest.to_string())]);
        }
        Ok(Detail(parts))
    }
}

/// Plans the removal of one module. Rejects it if the module is unknown or active, or if a rollback could return to it.
fn plan_single_removal(conn: &Connection, digest: &[u8]) -> Result<RemovalPlan, CallAbort> {
    let digest = Digest::try_from(digest).map_err(|_| Cause::BadModuleDigest)?;
    let Some(module) = catalog::module(conn, &digest)? else {
        return Err(Cause::RemoveUnknown { digest: digest.to_string() }.into());
    };
    let label = format!("{} {}", module.name, module.version);
    let digest = digest.to_string();
    if module.active {
        return Err(Cause::RemoveActive { label, digest }.into());
    }
    let activations = activations::activations(conn)?;
    if let Some(rollbacks) = activations.iter().position(|activation| activation.digest == module.digest) {
        return Err(Cause::RemoveNeeded { label, digest, rollbacks: rollbacks as u64 }.into());
    }
    Ok(RemovalPlan { modules: vec![module], rollbacks: 0 })
}

/// All modules and rollbacks that `remove` allows to be removed, ignoring its digest.
pub(crate) fn plan_removal(conn: &Connection, remove: &Remove) -> Result<RemovalPlan, MachineFault> {
    let activations = activations::activations(conn)?;
    // The newest activation is that of the active module, so it is no rollback.
    let wanted = remove.rollbacks.map_or(usize::MAX, |rollbacks| (rollbacks as usize).saturating_add(1));
    let (needed, given_up) = activations.split_at(wanted.min(activations.len()));
    let is_needed =
        |module: &ModuleRecord| module.active || needed.iter().any(|activation| activation.digest == module.digest);
    let newest_first = catalog::modules(conn)?.into_iter().rev();
    let named = newest_first.filter(|module| remove.name.is_empty() || module.name == remove.name);
    let mut modules: Vec<_> = named.skip(remove.keep as usize).filter(|module| !is_needed(module)).collect();
    modules.reverse();
    Ok(RemovalPlan { modules, rollbacks: given_up.len() })
}

impl RemovalPlan {
    /// Limits the modules to those that one entry removes: at least one, if there is any.
    fn for_one_entry(mut self) -> RemovalPlan {
        let mut bytes = 0;
        let fits = |module: &&ModuleRecord| {
            let room = bytes < BYTES_MAX;
            bytes += module.size;
            room
        };
        let many = self.modules.iter().take(MODULES_MAX).take_while(fits).count();
        self.modules.truncate(many);
        self
    }

    /// The answer to the operator.
    pub(crate) fn to_reply(&self) -> RemovedModules {
        let removed = |module: &ModuleRecord| RemovedModule {
            digest: module.digest.to_string(),
            name: module.name.clone(),
            version: module.version.clone(),
            size: module.size,
        };
        RemovedModules {
            modules: self.modules.iter().map(removed).collect(),
            rollbacks: self.rollbacks as u32,
            index: 0,
        }
    }

    /// The text for the history.
    fn detail(&self) -> Detail {
        let bytes: u64 = self.modules.iter().map(|module| module.size).sum();
        let label = |module: &ModuleRecord| {
            vec![words(format!("{} {} ", module.name, module.version)), Part::Digest(module.digest.to_string())]
        };
        let mut items: Vec<Vec<Part>> = self.modules.iter().take(NAMED_MAX).map(label).collect();
        if self.modules.len() > NAMED_MAX {
            items.push(vec![Part::Count((self.modules.len() - NAMED_MAX) as u64), words(" more")]);
        }
        items.push(vec![Part::Count(bytes), words(" bytes")]);
        if self.rollbacks > 0 {
            items.push(vec![words("rollbacks given up: "), Part::Count(self.rollbacks as u64)]);
        }
        Detail::list(items)
    }
}
