//! [`Prepared`], a module that is compiled, checked and linked.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use wasmtime::component::{ComponentExportIndex, InstancePre};

use crate::{
    bindings::{StateMachineIndices, StateMachinePre},
    inspect::{BadModule, DOWNGRADE_INTERFACE, Description, MACHINE_INTERFACE, Service, decode_service},
    limits::InstanceLimits,
    state::GuestState,
};

/// A module that can be instantiated.
#[derive(Clone)]
pub struct Prepared {
    pub(crate) pre: StateMachinePre<GuestState>,
    pub(crate) functions: Arc<Functions>,
    pub(crate) imports: Arc<[String]>,
    pub(crate) exports: Arc<[String]>,
    known: Arc<Mutex<Known>>,
}

/// Where a module's instances have the functions of the interface `machine`.
pub(crate) struct Functions {
    pub all: StateMachineIndices,
    pub apply: ComponentExportIndex,
    pub query: ComponentExportIndex,
}

impl Functions {
    pub(crate) fn of(pre: &InstancePre<GuestState>) -> wasmtime::Result<Self> {
        let find = |within, name: &str| {
            let missing = || wasmtime::Error::msg(format!("the component does not export `{name}`"));
            pre.component().get_export_index(within, name).ok_or_else(missing)
        };
        let (all, machine) = (StateMachineIndices::new(pre)?, find(None, MACHINE_INTERFACE)?);
        Ok(Self { all, apply: find(Some(&machine), "apply")?, query: find(Some(&machine), "query")? })
    }
}

/// What the module has said about itself. All machines that run it share this.
#[derive(Default)]
struct Known {
    /// Its description, with the limits of the call that returned it.
    description: Option<(InstanceLimits, Description)>,
    service: Option<Arc<Service>>,
}

impl Prepared {
    pub(crate) fn new(
        pre: StateMachinePre<GuestState>,
        functions: Functions,
        (imports, exports): (Vec<String>, Vec<String>),
    ) -> Self {
        let (functions, known) = (Arc::new(functions), Arc::default());
        Self { pre, functions, imports: imports.into(), exports: exports.into(), known }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The module's description, if a call with these limits has returned it.
    pub(crate) fn description(&self, limits: InstanceLimits) -> Option<Description> {
        self.known().description.as_ref().filter(|(with, _)| *with == limits).map(|(_, known)| known.clone())
    }

    /// Remembers the module's description.
    pub(crate) fn set_description(&self, limits: InstanceLimits, description: Description) {
        self.known().description = Some((limits, description));
    }

    /// The module's service, decoded from the descriptors that the module has returned.
    ///
    /// # Errors
    ///
    /// If they are incomplete, or describe services that a module cannot have.
    pub fn service(&self, bytes: &[u8]) -> Result<Arc<Service>, BadModule> {
        if let Some(known) = self.known().service.clone().filter(|known| known.bytes == bytes) {
            return Ok(known);
        }
        let service = Arc::new(decode_service(bytes)?);
        self.known().service = Some(service.clone());
        Ok(service)
    }

    /// Whether the module exports `downgrade`, which migrates its data back for an older version of itself.
    #[must_use]
    pub fn downgrades(&self) -> bool {
        self.exports.iter().any(|name| name == DOWNGRADE_INTERFACE)
    }
}
