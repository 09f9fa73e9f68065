//! The active module, as threads share it.

use std::{fmt, sync::Arc};

use telegraft_ports::{CallAbort, Cause, Rejection};
use telegraft_wasm::{Compiler, Guest, PreparedModule, Service, label};

use super::{limits::Limits, record::ModuleRecord};

/// The smallest fuel limit with which instances are reused. If a reused instance uses more than half of the limit, a
/// fresh one decides, because a fresh instance uses more fuel than one that has worked before (an interpreter loads
/// what it needs), and replicas have instances of different ages. Half of this limit is far more than interpreters use
/// when they start (a few million).
const REUSE_FUEL_MIN: u64 = 100_000_000;

fn reuses(record: &ModuleRecord, limits: &Limits) -> bool {
    record.reuse && limits.fuel >= REUSE_FUEL_MIN
}

/// The active module, with its descriptors. Replaced by every activation, and whenever its limits or its reuse change.
#[derive(Clone)]
pub struct ActiveModule {
    /// The machine's record of the module.
    pub record: ModuleRecord,
    /// Whether one instance serves many entries: the activation allows it, and the fuel limit is large enough.
    pub reuse: bool,
    /// The machine's limits.
    pub limits: Limits,
    /// The service that the module declares.
    pub service: Arc<Service>,
    /// Whether it imports `replies`, so that its calls may wait.
    pub may_wait: bool,
    pub(crate) prepared: PreparedModule,
    pub(crate) label: Arc<str>,
}

impl ActiveModule {
    pub(crate) fn new(
        record: ModuleRecord,
        limits: Limits,
        service: Arc<Service>,
        prepared: PreparedModule,
    ) -> ActiveModule {
        ActiveModule {
            reuse: reuses(&record, &limits),
            limits,
            service,
            may_wait: prepared.imports_interface("replies"),
            prepared,
            label: label(&record.name, &record.version),
            record,
        }
    }

    /// A fresh instance. Give it back to the compiler after the call.
    pub(crate) fn fresh_instance(&self, compiler: &Compiler) -> Result<Guest, CallAbort> {
        compiler.fresh(&self.prepared, self.limits.into(), Arc::clone(&self.label))
    }

    /// The same module with other limits.
    pub(crate) fn with_limits(&self, limits: Limits) -> ActiveModule {
        ActiveModule { limits, reuse: reuses(&self.record, &limits), ..self.clone() }
    }

    /// The same module with a fresh instance for every entry.
    pub(crate) fn without_reuse(&self) -> ActiveModule {
        let mut active = self.clone();
        active.reuse = false;
        active.record.reuse = false;
        active
    }

    /// Whether a method (`chat.v1.Chat/SendMessage`) is a read; `None` if the module declares no such method.
    #[must_use]
    pub fn is_query(&self, method: &str) -> Option<bool> {
        self.service.is_query(method)
    }

    /// Whether a method answers an HTTP route. The module relies on the host's check of the signature, so no client may
    /// call it.
    #[must_use]
    pub fn answers_route(&self, method: &str) -> bool {
        self.service.method(method).is_some_and(|one| one.input == telegraft_proto::route::REQUEST)
    }

    /// Whether it imports `continuity`.
    pub(crate) fn reads_continuity(&self) -> bool {
        self.prepared.imports_interface("continuity")
    }

    /// Whether it can migrate data back.
    #[must_use]
    pub fn downgrades(&self) -> bool {
        self.prepared.downgrades()
    }
}

impl fmt::Debug for ActiveModule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActiveModule").field("record", &self.record).finish_non_exhaustive()
    }
}

/// The rejection for calls of a module that was activated for another engine than `own`; `None` if the engine is the
/// same.
pub(crate) fn engine_mismatch(record: &ModuleRecord, own: &str) -> Option<Rejection> {
    (record.engine != own).then(|| {
        let label = format!("{} {}", record.name, record.version);
        Cause::OtherEngine { label, engine: record.engine.clone(), own: own.to_owned() }.into()
    })
}
