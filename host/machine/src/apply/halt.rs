//! Decides where the machine halts instead of applying an entry. An entry that only this host cannot apply must halt
//! the machine: the host must neither guess the result nor reject the entry alone. An entry that all hosts reject, or
//! answer from a session, halts none. This is checked before an entry begins, so nothing has to be undone. After a
//! restart the host continues at this entry if the cause is gone.

use prost::Message;
use telegraft_ports::{Digest, FaultKind, MachineFault, WaitReason, anchor, chain};
use telegraft_proto::internal::{Activate, Command, Rollback, caller::Kind, command::Body, rollback::Way};
use telegraft_raft::Index;
use telegraft_sqlite::{Image as _, REBUILD_ADVICE};

use crate::{
    core::{Core, Halt, batch::MemoryState},
    modules::{catalog, rollback::RollbackTarget},
    state::{active::engine_mismatch, keeper::SPACE_MARGIN_BYTES, session_request::session_request},
};

impl Core {
    /// Why the machine must halt before this entry; `None` if it can apply it. `data` are the entry's bytes, and
    /// `command` is decoded from them.
    pub(crate) fn halt_before_entry(
        &self,
        now: &MemoryState,
        command: &Command,
        data: &[u8],
    ) -> Result<Option<Halt>, MachineFault> {
        let stop = self.options().crash_halt.as_ref();
        if let Some(stop) = stop.filter(|stop| stop.before.is_none_or(|index| index == now.meta.applied + 1)) {
            return Ok(Some(stop.clone().into()));
        }
        if has_unknown_parts(command, data) {
            let why = "the next entry has a part that this version of Telegraft does not know: a newer one wrote it. \
                       Run that version here";
            return Ok(Some(why.to_owned().into()));
        }
        let Some(body) = &command.body else {
            return Ok(None);
        };
        let why = if command.skipped { self.halt_for_active_engine(now) } else { self.halt_for_body(now, body)? };
        let Some(why) = why else {
            return Ok(None);
        };
        // This host could not run the entry. That does not matter if no host runs it, because its session has the
        // answer already.
        Ok(match session_request(command, body) {
            Ok(None) => Some(why),
            Ok(Some(request)) => self.remembered_answer(now.meta.applied + 1, &request)?.is_none().then_some(why),
            // The entry is rejected on all hosts.
            Err(_) => None,
        })
    }

    /// Why this host cannot apply an entry that other hosts can; `None` if it can.
    fn halt_for_body(&self, now: &MemoryState, body: &Body) -> Result<Option<Halt>, MachineFault> {
        match body {
            _ if self.is_idle_step(now, body)? => Ok(self.halt_for_active_engine(now)),
            Body::Activate(activate) => match self.halt_for_named_engine(now, &activate.engine) {
                Some(halt) => Ok(Some(halt)),
                // This host has lost the module. The machine does not halt, but waits until the host has fetched it.
                None if self.lost_module(&activate.digest)?.is_some() => Ok(None),
                None => match self.compile_problem(&activate.digest)? {
                    Some(why) => Ok(Some(why.into())),
                    None => self.halt_for_kept_state_space(now, activate),
                },
            },
            Body::Rollback(rollback) => self.halt_for_rollback(now, rollback),
            Body::SetEngine(set) => Ok(self.halt_for_named_engine(now, &set.engine)),
            // Their effects are the same on every engine, and idle machines have only these.
            Body::Checkpoint(_) | Body::DigestReport(_) | Body::ResumeService(_) => Ok(None),
            Body::Call(_)
            | Body::ModuleChunk(_)
            | Body::SetLimits(_)
            | Body::ChangeSettings(_)
            | Body::RunSql(_)
            | Body::ChangeFiles(_)
            | Body::InheritSettings(_)
            | Body::Remove(_)
            | Body::EndReuse(_)
            | Body::FireAlarm(_)
            | Body::ChangeAlarms(_)
            | Body::Delivery(_)
            | Body::EndCalls(_)
            | Body::HandleResult(_)
            | Body::SetRoute(_)
            | Body::AmendCalls(_)
            | Body::Release(_)
            | Body::Seal(_)
            | Body::RepairIndexes(_)
            | Body::SetEvents(_) => Ok(self.halt_for_active_engine(now)),
        }
    }

    /// The halt that is needed if the active module belongs to another engine than this host's; `None` if this host may
    /// run the module, or no module is active.
    fn halt_for_active_engine(&self, now: &MemoryState) -> Option<Halt> {
        let why = engine_mismatch(&now.active.as_ref()?.record, &self.options().engine)?;
        (!self.stands_in(now, now.meta.applied + 1)).then(|| Halt {
            why: why.message(),
            waits_for: Some(WaitReason::State),
            needed_bytes: 0,
        })
    }

    /// Whether this replica applies the entry at `index` as a stand-in for an engine that no host has any more (see
    /// `MachineOptions::stands_in`). Standing in ends as soon as the active module has this host's engine.
    pub(super) fn stands_in(&self, now: &MemoryState, index: Index) -> bool {
        self.options().stands_in.as_ref().is_some_and(|entries| entries.contains(&index))
            && (now.active.is_none() || self.belongs_to_another_engine(now))
    }

    /// Why this host cannot apply a rollback that other hosts can; `None` if it can.
    fn halt_for_rollback(&self, now: &MemoryState, rollback: &Rollback) -> Result<Option<Halt>, MachineFault> {
        // A rollback that every host rejects halts none of them. `into_rejection()` passes on only a fault.
        let (top, below) = match self.rollback_target(now, rollback) {
            Ok(RollbackTarget { undone: top, previous: below, .. }) => (top, below),
            Err(ended) => return ended.into_rejection().map(|_| None),
        };
        if let Some(halt) = self.halt_for_named_engine(now, &rollback.engine) {
            return Ok(Some(halt));
        }
        if self.lost_module(&rollback.digest)?.is_some() {
            return Ok(None);
        }
        if let Some(why) = self.compile_problem(&rollback.digest)? {
            return Ok(Some(why.into()));
        }
        if rollback.way() != Way::KeptState {
            return Ok(None);
        }
        match self.keeper().image(top.at).and_then(|image| self.keeper().check_index(top.at, image)) {
            Ok(()) => return Ok(None),
            // A full disk does not show that the kept state is missing or damaged.
            Err(fault) if fault.kind == FaultKind::NoSpace => return Err(fault),
            Err(_) => {}
        }
        // This host lacks the kept state, which does not matter if all hosts reject the module anyway. That is checked
        // last, because it calls the module.
        let next = now.meta.applied + 1;
        if let Err(ended) = self.load_for_activation(next, &rollback.digest, below.reuse, String::new(), now.limits()) {
            return ended.into_rejection().map(|_| None);
        }
        let why = format!(
            "the next entry restores the state kept at index {}, but the copy of it on this host is missing or incomplete: {REBUILD_ADVICE}",
            top.at
        );
        Ok(Some(why.into()))
    }

    /// The halt that is needed if the next entry names an `engine` other than this host's. `None` if the entry names
    /// none or this host's, or if this replica stands in.
    fn halt_for_named_engine(&self, now: &MemoryState, engine: &str) -> Option<Halt> {
        let own = &*self.options().engine;
        (!engine.is_empty() && engine != own && !self.stands_in(now, now.meta.applied + 1)).then(|| Halt {
            why: format!(
                "the next entry activates a module for the engine [{engine}], and this host has [{own}], whose results \
                 could differ. Run the version of Telegraft with that engine here"
            ),
            waits_for: Some(WaitReason::Named(engine.to_owned())),
            needed_bytes: 0,
        })
    }

    /// Why this host in particular cannot compile a module whose bytes it has. `None` if it can, and also if the module
    /// is unknown or invalid, because then all hosts reject the entry alike.
    fn compile_problem(&self, digest: &[u8]) -> Result<Option<String>, MachineFault> {
        let Ok(digest) = Digest::try_from(digest) else {
            return Ok(None);
        };
        let conn = self.conn()?;
        if catalog::module(conn, &digest)?.is_none() {
            return Ok(None);
        }
        Ok(match self.compiler().prepare(&digest, || self.module_bytes(&digest))? {
            Err(bad) if bad.is_host_failure() => Some(format!(
                "the next entry makes module {digest} active, which this host cannot run: {}. Remove the cause and \
                 start this host again: it continues with that entry",
                chain(&bad)
            )),
            _ => None,
        })
    }

    /// The halt that is needed if the next entry, this activation, must keep the state before it, and the disk has no
    /// room for that. `None` if there is room, or no state will be kept. The checks go from cheap to expensive.
    fn halt_for_kept_state_space(&self, now: &MemoryState, activate: &Activate) -> Result<Option<Halt>, MachineFault> {
        if now.active.is_none() {
            return Ok(None);
        }
        let at = now.meta.applied + 1;
        let conn = self.conn()?;
        let free_bytes = match (self.options().free_bytes)(self.dir()) {
            Ok(free_bytes) => free_bytes,
            Err(error) => {
                // The free space is unknown: writing the file will show whether there is room.
                tracing::warn!(dir = %self.dir().display(), %error, "the free disk space cannot be determined");
                return Ok(None);
            }
        };
        let pinned = self.keeper().pin()?;
        if free_bytes >= pinned.bytes().saturating_add(SPACE_MARGIN_BYTES) {
            return Ok(None);
        }
        // An activation that is refused or leaves the schema unchanged keeps no state.
        let active = match self.load_for_activation(at, &activate.digest, activate.reuse, String::new(), now.limits()) {
            Ok(active) => active,
            Err(ended) => return ended.into_rejection().map(|_| None),
        };
        let data_schema = catalog::schema_version(conn, &active.record.name)?;
        if data_schema.is_some_and(|data_schema| data_schema >= active.record.schema) {
            return Ok(None);
        }
        let needed = self.keeper().bytes_to_keep(&pinned, self.options(), 0)?.saturating_add(SPACE_MARGIN_BYTES);
        Ok((free_bytes < needed).then(|| Halt {
            why: format!(
                "the next entry, {at}, activates module {}, which changes the schema, and the state before it is kept for \
                 a rollback. That needs {} MiB of free disk space in {}, and there are {}. Nothing was changed: make room, \
                 and the machine continues with that entry",
                active.label,
                needed.div_ceil(1 << 20),
                anchor::name_of(self.dir()).display(),
                free_bytes >> 20
            ),
            waits_for: None,
            needed_bytes: needed,
        }))
    }
}

/// Whether a command has fields or enum values that only a newer version knows. Unknown fields show in that `data` is
/// longer than the decoded command. Without them, this host could do something else than the others. A command without
/// a time is not from a host, so it is not checked.
fn has_unknown_parts(command: &Command, data: &[u8]) -> bool {
    let has_unknown_way =
        || matches!(&command.body, Some(Body::Rollback(rollback)) if Way::try_from(rollback.way).is_err());
    let has_unknown_kind = || command.caller.as_ref().is_some_and(|caller| Kind::try_from(caller.kind).is_err());
    command.time_us > 0 && (command.encoded_len() < data.len() || has_unknown_way() || has_unknown_kind())
}
