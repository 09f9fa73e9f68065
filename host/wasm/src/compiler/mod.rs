//! [`Compiler`]: inspects modules, and compiles them so that they can be instantiated. Shared by all machines of a
//! process.

mod cache;
mod child;
mod claims;
mod compile;
mod complexity;
mod extend;
mod foreign_imports;
mod functions;
mod names;
mod process;
mod shared;
mod similar_labels;

use std::{
    fmt,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use telegraft_ports::{CallAbort, Cancellation, Digest, ErrorWithAdvice, MachineFault, Opaque, chain};
use wasmtime::{
    Engine,
    component::{Component, Linker},
};

pub use self::{
    child::compile_for_parent,
    compile::check_complexity,
    process::CompilerProcess,
    shared::{SHARED_VARIABLE, shared_modules_folder},
};

use self::{
    cache::Cache,
    claims::{CLAIM_TIMEOUT, Claim, ClaimOutcome, ModuleSlots},
    compile::compile,
    process::Priority,
};
use crate::{
    engine::{self, CompilerError},
    imports,
    inspect::{BadModule, Inspection, check_preamble, check_world, source},
    instance::{Guest, describe},
    limits::InstanceLimits,
    prepared::PreparedModule,
    slots::{Capacity, SlotGuard, Slots},
    spares::InstancePool,
    state::GuestState,
    wasi,
    watch::watch_inspection,
};

/// Number of modules that may be compiled ahead of their activation at a time. A log that is applied again may bring
/// hundreds of uploads within seconds, and each compilation takes a process with its memory.
const BACKGROUND_COMPILATIONS_MAX: usize = 3;

/// Options of a compiler. They may differ between hosts, so none of them may decide a result.
#[derive(Clone, Debug)]
pub struct CompilerOptions {
    /// Folder for compiled modules. Created if it does not exist.
    pub cache_dir: PathBuf,
    /// Maximum size of a module that [`Compiler::inspect`] accepts, in bytes.
    pub module_bytes_max: u64,
    /// The program that compiles modules, with its limits. With `None`, this process compiles them without limits,
    /// which is only for trusted modules.
    pub process: Option<CompilerProcess>,
}

impl CompilerOptions {
    /// Options with a limit of 32 MiB, for compilation in this process.
    #[must_use]
    pub fn new(cache_dir: impl Into<PathBuf>) -> Self {
        CompilerOptions { cache_dir: cache_dir.into(), module_bytes_max: 32 << 20, process: None }
    }
}

/// The engine, the linker and the compiled modules. Cheap to clone; one per process.
#[derive(Clone)]
pub struct Compiler {
    inner: Opaque<Inner>,
    /// Whether [`Compiler::fresh`] may return a restored instance.
    restores: bool,
}

struct Inner {
    engine: Engine,
    linker: Linker<GuestState>,
    cache: Cache,
    module_bytes_max: u64,
    process: Option<CompilerProcess>,
    modules: ModuleSlots<Result<PreparedModule, BadModule>>,
    query_slots: Slots,
    kept_slots: Capacity,
    spares: InstancePool,
    inspection_lock: Mutex<()>,
}

impl fmt::Debug for Compiler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Compiler").finish_non_exhaustive()
    }
}

impl Compiler {
    /// Starts the engine and opens the cache.
    ///
    /// # Errors
    ///
    /// If the engine does not start or the folder cannot be used.
    pub fn new(options: CompilerOptions) -> Result<Self, CompilerError> {
        let engine = engine::engine()?;
        let linker = imports::linker(&engine)?;
        let cache = Cache::open(&options.cache_dir, &engine)
            .map_err(|error| ErrorWithAdvice::new(error, "Make it writable or name another"))
            .map_err(|error| CompilerError::Cache(options.cache_dir.display().to_string(), error))?;
        Ok(Compiler {
            inner: Opaque::new(Inner {
                engine,
                linker,
                cache,
                module_bytes_max: options.module_bytes_max,
                process: options.process,
                modules: ModuleSlots::default(),
                query_slots: Slots::new(engine::QUERY_INSTANCES_MAX as usize),
                kept_slots: Capacity::new(engine::KEPT_INSTANCES_MAX as usize),
                spares: InstancePool::new(),
                inspection_lock: Mutex::default(),
            }),
            restores: true,
        })
    }

    /// The same compiler, but with a new instance for each call. Results are the same, which tests check with it.
    #[must_use]
    pub fn without_restoring(&self) -> Self {
        Compiler { restores: false, ..self.clone() }
    }

    /// Checks a module before it is replicated: its size, form, world and imports, and that `describe` returns a valid
    /// description within its limits. Compiles the module at idle priority, and keeps the result for the activation.
    /// Takes up to a second of CPU time, and many seconds for large modules: do not call it on a thread that
    /// others wait for.
    ///
    /// # Errors
    ///
    /// The first problem that was found in the module, with what to do about it.
    pub fn inspect(&self, bytes: &[u8]) -> Result<Inspection, BadModule> {
        let size = bytes.len() as u64;
        if size > self.inner.module_bytes_max {
            return Err(BadModule::TooLarge { size, max: self.inner.module_bytes_max });
        }
        check_preamble(bytes)?;
        // One at a time, because inspections share the few instance slots that neither apply nor reads take.
        let _inspection_guard = self.inner.inspection_lock.lock();
        let digest = Digest::of(bytes);
        self.compile_and_describe(digest, bytes).inspect_err(|bad| {
            // The compiled module is not needed again, and many of them would fill the disk.
            if !bad.is_host_failure() {
                self.inner.cache.remove(&digest);
            }
        })
    }

    /// Inspects bytes whose size and preamble were checked.
    fn compile_and_describe(&self, digest: Digest, bytes: &[u8]) -> Result<Inspection, BadModule> {
        let prepared = match self.inner.modules.slot(&digest).claim(Duration::MAX) {
            ClaimOutcome::Done(outcome) => outcome?,
            ClaimOutcome::Claimed(claim) => {
                let outcome =
                    self.load_cached(&digest).unwrap_or_else(|| self.compile_and_cache(&digest, bytes, Priority::Idle));
                settle_claim(claim, outcome)?
            }
        };
        let (outcome, activity) = watch_inspection(|| describe(&prepared, InstanceLimits::DEFAULT));
        let (description, service) = match outcome {
            Ok(described) => described.map_err(|bad| bad.with_log(&activity))?,
            Err(fault) => {
                return Err(BadModule::NotChecked("its description cannot be read".to_owned(), Some(source(fault))));
            }
        };
        Ok(Inspection {
            digest,
            size: bytes.len() as u64,
            name: description.name,
            version: description.version,
            schema: description.schema,
            contract: prepared.functions.contract,
            imports: prepared.imports.to_vec(),
            exports: prepared.exports.to_vec(),
            methods: service.methods.clone(),
            service: service.bytes.clone(),
        })
    }

    /// Whether this module is compiled and in memory.
    #[must_use]
    pub fn is_ready(&self, digest: &Digest) -> bool {
        self.inner.modules.is_done(digest)
    }

    /// Whether this module is being compiled, so that its activation would have to wait.
    #[must_use]
    pub fn is_compiling(&self, digest: &Digest) -> bool {
        self.inner.modules.is_compiling(digest)
    }

    /// Returns the compiled module with this digest: from memory, from the cache folder, or compiled at normal priority
    /// from the bytes that `load` returns. If another thread is compiling it, waits briefly for that, and if two are,
    /// until one ends.
    ///
    /// The outer error is that of `load`. The inner error is a property of the bytes, the same on every host, unless it
    /// [is a failure of this host](BadModule::is_host_failure).
    pub fn prepare(
        &self,
        digest: &Digest,
        load: impl FnOnce() -> Result<Vec<u8>, MachineFault>,
    ) -> Result<Result<PreparedModule, BadModule>, MachineFault> {
        let claim = match self.inner.modules.slot(digest).claim(CLAIM_TIMEOUT) {
            ClaimOutcome::Done(outcome) => return Ok(outcome),
            ClaimOutcome::Claimed(claim) => claim,
        };
        let outcome = match self.load_cached(digest) {
            Some(outcome) => outcome,
            None => self.compile_and_cache(digest, &load()?, Priority::Normal),
        };
        Ok(settle_claim(claim, outcome))
    }

    /// Compiles a module at idle priority on a thread of its own, so that a later [`Compiler::prepare`] finds it done.
    /// Does nothing while several modules are being compiled.
    pub fn prepare_in_background(&self, digest: Digest, bytes: Vec<u8>) {
        if self.inner.modules.compiling_count() >= BACKGROUND_COMPILATIONS_MAX {
            return;
        }
        // Claim it here, so that it counts as being compiled before the thread starts.
        let Some(claim) = self.inner.modules.slot(&digest).claim_if_free() else {
            return;
        };
        let compiler = self.clone();
        let spawned = std::thread::Builder::new().name("tg-module".to_owned()).spawn(move || {
            let outcome = compiler.load_cached(&digest).unwrap_or_else(|| compiler.compile_and_cache(&digest, &bytes, Priority::Idle));
            if let Err(bad) = settle_claim(claim, outcome)
                && bad.is_host_failure()
            {
                tracing::warn!(%digest, bad = %chain(&bad), "this host cannot compile a module, and would halt at its activation");
            }
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start a thread to compile a module ahead of time; its activation will wait");
        }
    }

    /// Drops the compiled form of a module, in memory and on disk. If the module is needed again, it is compiled again.
    pub fn forget(&self, digest: &Digest) {
        self.inner.modules.forget(digest);
        self.inner.cache.remove(digest);
    }

    /// Removes all files from the cache folder except those of these modules for this engine. A removed module that is
    /// needed again is compiled again.
    pub fn keep_only(&self, digests: &[Digest]) {
        self.inner.cache.keep_only(digests);
    }

    /// Removes unfinished files of earlier processes from the cache folder. Must be called before modules are compiled.
    pub fn clear_leftovers(&self) {
        self.inner.cache.clear_leftovers();
    }

    /// A fresh instance of a module: a new one, or one that was [given back](Self::give_back) and restored. No call can
    /// tell them apart.
    ///
    /// # Errors
    ///
    /// Those of [`Guest::instantiate`].
    pub fn fresh(
        &self,
        prepared: &PreparedModule,
        limits: InstanceLimits,
        label: Arc<str>,
    ) -> Result<Guest, CallAbort> {
        if self.restores {
            self.inner.spares.take(prepared, limits, label)
        } else {
            let default_fuel = None;
            Guest::instantiate(prepared, limits, label, default_fuel)
        }
    }

    /// Takes an instance that is no longer needed. Restores it for a later [`Self::fresh`] if it can, and drops it
    /// otherwise.
    pub fn give_back(&self, guest: Guest) {
        self.inner.spares.give_back(guest);
    }

    /// Drops the restored instances that have had no call since the previous call of this function. May take
    /// milliseconds.
    pub fn drop_idle_instances(&self) {
        self.inner.spares.drop_idle();
    }

    /// The bytes that restored instances and the images of their modules count toward their bound.
    #[must_use]
    pub fn restored_bytes(&self) -> usize {
        self.inner.spares.bytes()
    }

    /// Whether an instance may be kept for further calls. Only a limited number may, of all machines together, so
    /// `true` also means that the instance now holds one of those slots.
    pub fn may_keep(&self, guest: &mut Guest) -> bool {
        let reserve = 0;
        guest.take_slot(&self.inner.kept_slots, reserve)
    }

    /// Like [`Self::may_keep`], for an instance that answers reads. Such instances leave three quarters of the slots to
    /// instances that apply entries.
    pub fn may_keep_for_reads(&self, guest: &mut Guest) -> bool {
        guest.take_slot(&self.inner.kept_slots, engine::KEPT_INSTANCES_MAX as usize / 4 * 3)
    }

    /// Waits for one of the instance slots that reads may use; `None` if the read is canceled meanwhile.
    pub fn query_slot(&self, cancellation: &Cancellation) -> Option<SlotGuard<'_>> {
        self.inner.query_slots.take(cancellation)
    }

    /// The module from the cache folder; `None` if it is not there.
    fn load_cached(&self, digest: &Digest) -> Option<Result<PreparedModule, BadModule>> {
        let component = self.inner.cache.load(&self.inner.engine, digest)?;
        Some(self.link(digest, &component))
    }

    /// Compiles a module, and stores it in the cache folder.
    fn compile_and_cache(
        &self,
        digest: &Digest,
        bytes: &[u8],
        priority: Priority,
    ) -> Result<PreparedModule, BadModule> {
        check_preamble(bytes)?;
        let started_at = Instant::now();
        let Inner { engine, cache, process, .. } = &*self.inner;
        let component = match process {
            Some(process) => {
                let compile_and_load = |restorable| {
                    process.compile(bytes, restorable, cache, priority).map(|draft| cache.adopt(engine, digest, draft))
                };
                // The parts that make a module restorable may take it over a limit of the instance pool. Only this
                // process has the pool, so that shows when the module is loaded, and the module is then compiled
                // without the parts.
                let loaded = match compile_and_load(true)? {
                    Ok(component) => Ok(component),
                    Err(error) => {
                        tracing::info!(%digest, %error, "each call of this module gets a new instance");
                        compile_and_load(false)?
                    }
                };
                loaded
                    .map_err(|error| BadModule::NotChecked("the engine rejected it".to_owned(), Some(source(error))))?
            }
            None => {
                let component =
                    compile(bytes, /* restorable */ true, |bytes| Component::from_binary(engine, bytes))?;
                cache.store(digest, &component);
                component
            }
        };
        tracing::debug!(%digest, took = ?started_at.elapsed(), "module compiled");
        self.link(digest, &component)
    }

    /// Checks a compiled component's exports and the types of its imports against the contract, and connects it to the
    /// host's functions.
    fn link(&self, digest: &Digest, component: &Component) -> Result<PreparedModule, BadModule> {
        let interfaces = check_world(&self.inner.engine, component, digest)?;
        let contract = interfaces.contract;
        wasi::linker_for(component, &self.inner.linker)
            .and_then(|linker| linker.instantiate_pre(component))
            .and_then(|pre| PreparedModule::new(*digest, pre, interfaces))
            .map_err(|error| {
                BadModule::WrongTypes(
                    contract,
                    source(ErrorWithAdvice::new(error, "Build it against this host's wit/machine.wit")),
                )
            })
    }
}

/// Ends a claim with the outcome of a compilation, and returns the outcome that the caller must use.
///
/// An outcome that the module's bytes decided is stored for all threads. A failure of this host is not stored, so that
/// the next caller tries again; if another thread has stored a result meanwhile, that result replaces the failure.
fn settle_claim(
    claim: Claim<Result<PreparedModule, BadModule>>,
    outcome: Result<PreparedModule, BadModule>,
) -> Result<PreparedModule, BadModule> {
    match outcome {
        Err(bad) if bad.is_host_failure() => claim.result_of_another_thread().unwrap_or(Err(bad)),
        outcome => claim.fill(outcome),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_stays_on_disk_of_a_module_that_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let compiler = Compiler::new(CompilerOptions::new(folder.path())).unwrap();
        // This component compiles, but it is refused.
        let refusal = compiler.inspect(&wat::parse_str("(component)").unwrap()).unwrap_err();
        assert!(matches!(refusal, BadModule::WrongWorld { .. }), "{refusal}");
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[test]
    fn few_modules_are_compiled_ahead_at_one_time() {
        let folder = tempfile::tempdir().unwrap();
        let program = "sleep".into();
        let arguments = vec!["10".into()];
        let process =
            CompilerProcess { program, arguments, memory_bytes_max: 1 << 30, time_max: Duration::from_secs(60) };
        let options = CompilerOptions { process: Some(process), ..CompilerOptions::new(folder.path()) };
        let compiler = Compiler::new(options).unwrap();
        let uploads = (0..20_u8).map(|number| [&b"\0asm\x0d\0\x01\0"[..], &[number]].concat());
        let digests: Vec<Digest> = uploads
            .map(|bytes| {
                let digest = Digest::of(&bytes);
                compiler.prepare_in_background(digest, bytes);
                digest
            })
            .collect();
        assert_eq!(digests.iter().filter(|digest| compiler.is_compiling(digest)).count(), BACKGROUND_COMPILATIONS_MAX);
    }
}
