//! Changes of a machine's modules: upload, activation, rollback and removal. Owns their entries, and the checks before
//! them. The directory keeps a module's bytes, once for all machines.

use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message as _;
use telegraft_directory::{ClusterFeature, command};
use telegraft_machine::{Limits, ModuleRecord, engine_name};
use telegraft_ports::{Cause as Rejected, Digest, cause::Limit};
use telegraft_proto::{
    internal::{
        AccessKind, Activate, Command, ModuleChunk, Remove, Rollback, StoreModule, command::Body,
        directory_command::Body as Change, rollback::Way,
    },
    v1::{ActivateModule, PendingWork, RemovedModules},
};
use telegraft_raft::Index;
use telegraft_server_base::refusal::{Cause, ROLLBACK_NOTHING_BEFORE, Refusal};
use telegraft_server_member::host::{confirmations::ConfirmedDirectory, state::HostState};
use telegraft_server_replica::{
    routing::{reads::read_blocking, writes::WriteRouter},
    start::module_files,
};
use telegraft_wasm::{Compiler, Inspection, Method};
use tokio::task::spawn_blocking;

use super::gate::ModuleChange;
use crate::{
    levels::check_feature,
    machines::{inheritance::until_inherited, resolved::ResolvedMachine},
    modules::signature::SignedModule,
};

/// Bytes of a module that one log entry carries.
const CHUNK_BYTES: usize = 256 << 10;
/// Number of times that an activation passes the gate, if other activations keep coming between the gate and its entry.
const GATE_ATTEMPTS_MAX: usize = 3;

/// Refuses a module that none of the cluster's signers has signed. Returns the name of the signer, or `None` if the
/// cluster has no signers and so takes any module.
pub fn check_signature(directory: &ConfirmedDirectory, module: &[u8]) -> Result<Option<String>, Refusal> {
    let mut signers = directory.access.list(AccessKind::Signer).peekable();
    if signers.peek().is_none() {
        return Ok(None);
    }
    let refuse =
        |why: &str| Refusal::new(Cause::Unsigned, format!("this cluster takes only signed modules, and {why}"));
    let signature =
        SignedModule::parse(module).ok_or_else(|| refuse("this one is not: sign it with `telegraft module sign`"))?;
    let signer = signers.find(|signer| signer.key == signature.key);
    let signer = signer.ok_or_else(|| refuse("this one's key is not among those of `telegraft signer list`"))?;
    if signature.is_valid() {
        Ok(Some(signer.name.clone()))
    } else {
        Err(refuse("this one was changed after it was signed"))
    }
}

/// Validates a complete module on a thread that may block, and reads its name, version and imports.
pub async fn inspect(compiler: Compiler, bytes: Bytes) -> Result<Inspection, Refusal> {
    let checked = spawn_blocking(move || compiler.inspect(&bytes)).await;
    let checked = checked.map_err(|e| Refusal::panicked("the check of the module", e))?;
    checked.map_err(|bad| Refusal::new(Cause::BadModule, "the module is refused").caused_by(bad))
}

/// Refuses a module that some hosts of the cluster could not run, because they lack one of its imports or kinds of
/// method.
pub async fn check_imports(host: &HostState, module: &Inspection) -> Result<(), Refusal> {
    let check = || {
        let level = host.directory.current().level;
        check_imports_at(level, &module.imports).and_then(|()| check_methods_at(level, &module.methods))
    };
    if check().is_err() {
        // This host's directory may be behind, and not have the cluster's newest feature level yet.
        host.confirmations.confirm().await;
    }
    check()
}

/// Refuses a module with an import that a cluster of this feature level lacks.
fn check_imports_at(level: u32, imports: &[String]) -> Result<(), Refusal> {
    let feature_of = |import: &str| match import.split_once('@')?.0 {
        "telegraft:machine/calls" | "telegraft:machine/settings" => Some(ClusterFeature::Calls),
        "telegraft:machine/files" => Some(ClusterFeature::Files),
        "telegraft:machine/replies" | "telegraft:machine/continuity" => Some(ClusterFeature::GeneralServices),
        "telegraft:machine/tokens" => Some(ClusterFeature::ProjectAccess),
        "telegraft:machine/cancellation" => Some(ClusterFeature::CallCancellation),
        interface if interface.starts_with("wasi:") => Some(ClusterFeature::Wasi),
        _ => None,
    };
    let needs = imports.iter().filter_map(|import| Some((feature_of(import)?, import)));
    // The message names the first of the imports that need the highest level. `max_by_key` returns the last of equal
    // ones.
    let Some((feature, import)) = needs.rev().max_by_key(|(feature, _)| feature.level()) else { return Ok(()) };
    let checked = check_feature(feature, level, &format!("a module that imports {import}"));
    checked.map_err(|refusal| Refusal { cause: Cause::BadModule, ..refusal })
}

/// Refuses a module with a method that hosts below this feature level would refuse, or would serve wrongly.
fn check_methods_at(level: u32, methods: &[Method]) -> Result<(), Refusal> {
    let Some(method) = methods.iter().find(|method| method.runs_in_steps() || method.is_linearizable) else {
        return Ok(());
    };
    let kind = if method.runs_in_steps() { "the stream" } else { "the linearizable read" };
    let checked =
        check_feature(ClusterFeature::GeneralServices, level, &format!("a module with {kind} {}", method.name));
    checked.map_err(|refusal| Refusal { cause: Cause::BadModule, ..refusal })
}

/// Like [`check_imports`], for a module of a backup.
pub async fn check_restored_module(host: &HostState, compiler: &Compiler, bytes: &Bytes) -> Result<(), Refusal> {
    // This is the newest feature that a module can need, so such a cluster can run every module.
    if host.directory.current().supports(ClusterFeature::CallCancellation) {
        return Ok(());
    }
    // A module that no host can run does no harm unless it is the active one, which is checked later.
    match inspect(compiler.clone(), bytes.clone()).await {
        Ok(module) => check_imports(host, &module).await,
        Err(_) => Ok(()),
    }
}

/// The chunks in which a module is written to a log, each with its offset.
fn chunks_of(bytes: &Bytes) -> impl Iterator<Item = (u64, Bytes)> {
    let starts = (0..bytes.len()).step_by(CHUNK_BYTES);
    starts.map(|start| (start as u64, bytes.slice(start..bytes.len().min(start + CHUNK_BYTES))))
}

/// Whether the directory offers a module, and this host has its file. If only the file is lost, the module must be
/// stored again, which replaces the file.
fn is_stored(host: &HostState, digest: &Digest) -> bool {
    let state = host.directory.current();
    let files = module_files(&host.settings.data_dir);
    state.offers_module(digest) && state.modules.get(digest).is_some_and(|module| files.has(digest, module))
}

/// Writes a module to the directory, unless it is there.
pub async fn store_in_directory(
    host: &HostState,
    directory: &WriteRouter,
    digest: &Digest,
    bytes: Bytes,
    timeout: Option<Duration>,
) -> Result<(), Refusal> {
    if is_stored(host, digest) {
        return Ok(());
    }
    for (offset, data) in chunks_of(&bytes) {
        let digest = Bytes::copy_from_slice(&digest.0);
        let size = bytes.len() as u64;
        let chunk = StoreModule { digest, size, offset, data };
        directory.submit(command(Change::StoreModule(chunk)), directory.deadline(timeout)).await?;
    }
    Ok(())
}

/// Replaces this host's file of a module that was uploaded before, if that is lost or damaged.
pub async fn repair_stored_module(
    host: &HostState,
    directory: &WriteRouter,
    digest: Digest,
    bytes: Bytes,
    timeout: Option<Duration>,
) -> Result<(), Refusal> {
    if !host.directory.current().has_module(&digest) {
        return Ok(());
    }
    // Reading the file sets a damaged one aside.
    let files = module_files(&host.settings.data_dir);
    let _ = tokio::task::spawn_blocking(move || files.bytes(&digest).map(drop)).await;
    store_in_directory(host, directory, &digest, bytes, timeout).await
}

/// The entry that activates a module. A machine without limits gets `limits`.
pub fn activation_entry(host: &HostState, digest: Digest, reuse: bool, limits: Limits) -> Activate {
    Activate {
        digest: Bytes::copy_from_slice(&digest.0),
        reuse,
        limits: Some(limits.into()),
        engine: engine_name().to_owned(),
        prunes: host.directory.current().supports(ClusterFeature::ModulePruning),
        ..Activate::default()
    }
}

impl ResolvedMachine {
    /// Adds a module to the machine. `head` describes the module, and `limits` are those of the machine. If the
    /// directory lacks the module, gets its bytes from `bytes` and writes them there first. Returns the index at which
    /// the machine has the module.
    pub async fn replicate_module(
        &self,
        directory: &WriteRouter,
        head: &ModuleChunk,
        limits: Limits,
        bytes: impl FnOnce() -> Result<Bytes, Refusal>,
        timeout: Option<Duration>,
    ) -> Result<Index, Refusal> {
        // The directory does not know the machine's limit.
        let max = limits.module_bytes;
        if head.size > max {
            let cause = Rejected::LimitReached { limit: Limit::ModuleBytes, max, actual: Some(head.size) };
            return Err(Refusal::rejected(cause.into()));
        }
        if let Ok(digest) = Digest::try_from(&*head.digest)
            && !is_stored(&self.host, &digest)
        {
            store_in_directory(&self.host, directory, &digest, bytes()?, timeout).await?;
        }
        let stored = Body::ModuleChunk(ModuleChunk { stored: true, ..head.clone() });
        let command = Command { body: Some(stored), ..Command::default() };
        Ok(self.submit(command, self.writes.deadline(timeout)).await?.0)
    }

    /// Makes a module that the machine has already count as uploaded now. Then the activation of another module does
    /// not prune it, and all hosts compile it again. Does nothing for a module that is in use. Returns the index from
    /// which the module counts as uploaded.
    pub async fn renew_module(&self, module: &ModuleRecord, timeout: Option<Duration>) -> Result<Index, Refusal> {
        let ModuleRecord { digest, size, name, version, schema, uploaded_index, .. } = module.clone();
        // The entry refers to the directory's copy of the bytes. Modules from before there was a directory have no such
        // copy.
        let directory = self.host.directory.current();
        if !directory.supports(ClusterFeature::ModulePruning)
            || !directory.offers_module(&digest)
            || self.reader.modules_in_use().contains(&digest)
        {
            return Ok(uploaded_index);
        }
        let digest = Bytes::copy_from_slice(&digest.0);
        let head =
            ModuleChunk { digest, size, name, version, schema, stored: true, renews: true, ..ModuleChunk::default() };
        Ok(self.change(Body::ModuleChunk(head), self.writes.deadline(timeout)).await?.0)
    }

    /// Activates a module once all hosts have compiled it, if it passes the gate, and they have the disk space for its
    /// migration. A machine without limits gets `limits`. The `machine` and the `digest` of `options` are not used.
    /// Returns the activation's index, and the work that the module has taken over from one of another name.
    pub async fn activate_module(
        &self,
        digest: Digest,
        options: &ActivateModule,
        limits: Limits,
        timeout: Option<Duration>,
    ) -> Result<(Index, Option<PendingWork>), Refusal> {
        let ActivateModule { reuse, returns, expected_index, .. } = *options;
        // The module's migration may read the settings, so the machine must have those of its prefixes first.
        until_inherited(&self.host, &self.group, &self.reader, self.writes.deadline(timeout)).await?;
        if !self.reader.module_digests().contains(&digest) {
            // This host may not have applied the upload yet.
            self.until_current(self.writes.deadline(timeout)).await?;
        }
        let entry = Activate { returns, expected_index, ..activation_entry(&self.host, digest, reuse, limits) };
        let propose = async |entry: Activate| self.change(Body::Activate(entry), self.writes.deadline(timeout)).await;
        // A module that the machine lacks needs no preparation: the machine rejects its activation.
        let Some(module) = self.module(digest)? else { return Ok((propose(entry).await?.0, None)) };
        self.renew_module(&module, timeout).await?;
        // Even a module in use may have no compiled code: the code was removed earlier, or the compilers were busy at
        // its upload.
        self.readiness.begin_compiling(&self.reader, digest, timeout).await;
        self.readiness.wait_until_compiled(digest, timeout).await;
        let module = ModuleRecord { reuse, ..module };
        let change = ModuleChange { module: &module, returns, allowed_losses: &options.allowed_losses };
        let has_expectations = self.host.directory.current().supports(ClusterFeature::ModuleReturns);
        let mut attempts = 0;
        loop {
            attempts += 1;
            // No accepted loss helps if the migration does not fit, so that is found first.
            self.readiness.reserve_space(&self.reader, &digest.0, &module.name, module.schema, timeout).await?;
            let clearance = self.pass_gate(&change, timeout).await?;
            // A reservation may end during a long trial.
            self.readiness.reserve_space(&self.reader, &digest.0, &module.name, module.schema, timeout).await?;
            let cleared_entry = Activate {
                expected_index: expected_index.or(has_expectations.then_some(clearance.activated_index)),
                has_failed_trial: clearance.has_failed_trial,
                ..entry.clone()
            };
            match propose(cleared_entry).await {
                Err(refusal)
                    if refusal.is_rejection(&Rejected::ActivatedMeanwhile { at: 0, expected: 0 })
                        && expected_index.is_none()
                        && attempts < GATE_ATTEMPTS_MAX =>
                {
                    self.until_current(self.writes.deadline(timeout)).await?;
                }
                answer => return Ok((answer?.0, clearance.pending_work)),
            }
        }
    }

    /// Passes the gate for a `rollback` that this host has planned, and notes in it whether its trial has failed. Returns
    /// the work that it hands over.
    ///
    /// # Errors
    ///
    /// See [`Self::pass_gate`].
    pub async fn pass_gate_back(
        &self,
        rollback: &mut Rollback,
        allowed_losses: &[String],
        timeout: Option<Duration>,
    ) -> Result<Option<PendingWork>, Refusal> {
        // Whoever asks for the kept state gives up all that came after it. That state has its own alarms and calls.
        if rollback.way() == Way::KeptState {
            return Ok(None);
        }
        let leaves_active = || self.reader.active().is_some_and(|active| active.record.digest.0 == *rollback.from);
        if !leaves_active() {
            // The caller may know a newer activation than this host.
            self.until_current(self.writes.deadline(timeout)).await?;
        }
        // The machine rejects a rollback from another module than the active one, or without one to return to.
        if !leaves_active() {
            return Ok(None);
        }
        let Ok(digest) = Digest::try_from(&*rollback.digest) else { return Ok(None) };
        let Some(module) = self.module(digest)? else { return Ok(None) };
        let change = ModuleChange { module: &module, returns: true, allowed_losses };
        let clearance = self.pass_gate(&change, timeout).await?;
        rollback.has_failed_trial = clearance.has_failed_trial;
        Ok(clearance.pending_work)
    }

    /// Prepares a rollback from the module `from_digest`, or from the active one if that is empty. With `discard`, it
    /// may return to the state from before the activation. Returns the module that it activates, and its entry.
    pub async fn plan_rollback(
        &self,
        from_digest: &str,
        discard: bool,
        timeout: Option<Duration>,
    ) -> Result<(Digest, Rollback), Refusal> {
        // The gate must see the module that the entry leaves. A host that stays behind may still be right.
        let _ = self.catch_up(timeout).await;
        // The active module is read before its predecessor. If an activation comes between the two reads, `from` or
        // `to` differs from what the machine finds when it applies the entry, so the machine rejects the rollback.
        let look_up = || {
            let from = match from_digest {
                "" => self.reader.active().map(|active| active.record.digest),
                digest => Some(self.module_by_digest(digest, "from_digest")?),
            };
            Ok((from, self.module_before(from)?))
        };
        let (from, to) = self.find_or_catch_up(timeout, look_up).await?;
        // A rollback that discards writes needs the kept state. Each replica that lacks that state would halt at the
        // entry.
        if discard && read_blocking(|| self.reader.lacks_kept_state())? {
            let message = "the state from before the activation is damaged or lost on this host, so nothing was changed: ask \
                           another host, if one has a replica of the machine";
            return Err(Refusal::new(Cause::PreconditionFailed, message));
        }
        self.readiness.compile_for_rollback(&self.reader, &to.0, timeout).await;
        let way = if discard { Way::KeptState } else { Way::Unspecified };
        let rollback = Rollback {
            digest: Bytes::copy_from_slice(&to.0),
            way: way.into(),
            engine: engine_name().to_owned(),
            from: from.map(|from| Bytes::copy_from_slice(&from.0)).unwrap_or_default(),
            ..Rollback::default()
        };
        Ok((to, rollback))
    }

    /// The module that a rollback from `from` would activate, according to what this host has applied.
    fn module_before(&self, from: Option<Digest>) -> Result<Digest, Refusal> {
        let predecessor = read_blocking(|| self.reader.module_before())?;
        predecessor.map(|record| record.digest).ok_or_else(|| {
            let active = self.reader.active();
            let message = describe_missing_predecessor(active.as_ref().map(|active| &active.record), from);
            Refusal::new(Cause::NoModule, message).with_cause_name(ROLLBACK_NOTHING_BEFORE)
        })
    }

    /// Has the machine remove modules, and waits until this host has removed them too.
    pub async fn remove_modules(&self, remove: Remove, deadline: Instant) -> Result<RemovedModules, Refusal> {
        let (index, reply) = self.change(Body::Remove(remove), deadline).await?;
        let removed = RemovedModules::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
        Ok(RemovedModules { index, ..removed })
    }

    /// Repeats a removal until an entry finds nothing to remove: one entry removes a limited number of bytes.
    pub async fn prune_modules(&self, remove: Remove, deadline: Instant) -> Result<RemovedModules, Refusal> {
        let mut all = RemovedModules::default();
        loop {
            let removed = self.remove_modules(remove.clone(), deadline).await?;
            all.index = removed.index;
            all.rollbacks += removed.rollbacks;
            if removed.modules.is_empty() {
                return Ok(all);
            }
            all.modules.extend(removed.modules);
        }
    }
}

/// Explains why there is no module to roll back to. If `from` is not the active module, the message says that first.
fn describe_missing_predecessor(active: Option<&ModuleRecord>, from: Option<Digest>) -> String {
    let first = match (active, from) {
        (Some(ModuleRecord { name, version, digest, .. }), Some(from)) if from != *digest => format!(
            "the active module is {name} {version} {digest}, not {from}, from which the rollback was requested; and "
        ),
        _ => String::new(),
    };
    format!("{first}there is no earlier module to roll back to: `telegraft machine history` shows which were active")
}

#[cfg(test)]
mod tests {
    use super::check_imports_at;

    #[test]
    fn a_module_needs_the_level_of_its_newest_import() {
        let imports = ["store", "calls", "files"].map(|name| format!("telegraft:machine/{name}@0.2.0"));
        let lowest = |count: usize| (9..=12).find(|level| check_imports_at(*level, &imports[..count]).is_ok());
        assert_eq!([1, 2, 3].map(lowest), [Some(9), Some(10), Some(12)]);
        let message = check_imports_at(9, &imports).unwrap_err().message;
        assert!(message.contains("files@0.2.0 needs the feature level 12"), "{message}");
    }

    #[test]
    fn a_module_that_cancels_calls_needs_level_14() {
        let imports = ["telegraft:machine/cancellation@0.2.0".to_owned()];
        assert!(check_imports_at(13, &imports).is_err() && check_imports_at(14, &imports).is_ok());
    }

    #[test]
    fn a_module_that_imports_wasi_needs_level_13() {
        let imports = ["telegraft:machine/store@0.2.0", "wasi:io/poll@0.2.6"].map(str::to_owned);
        let message = check_imports_at(12, &imports).unwrap_err().message;
        assert!(message.contains("wasi:io/poll@0.2.6 needs the feature level 13"), "{message}");
        assert!(check_imports_at(13, &imports).is_ok());
    }
}
