//! [`PreparedModule`], a module that is compiled, checked and linked.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use telegraft_ports::{Digest, Opaque};
use wasmtime::component::{ComponentExportIndex, InstancePre};

use crate::{
    bindings::Contract,
    inspect::{BadModule, Description, Interfaces, Service, decode_service},
    limits::InstanceLimits,
    restore::part_prefix,
    state::GuestState,
};

/// A module that can be instantiated.
#[derive(Clone)]
pub struct PreparedModule {
    pub(crate) digest: Digest,
    pub(crate) pre: Opaque<InstancePre<GuestState>>,
    pub(crate) functions: Arc<ExportedFunctions>,
    pub(crate) imports: Arc<[String]>,
    pub(crate) exports: Arc<[String]>,
    metadata: Arc<Mutex<ModuleMetadata>>,
}

/// Where a module's instances have the functions that the host calls.
pub(crate) struct ExportedFunctions {
    /// The version of the contract, which decides their types.
    pub contract: Contract,
    pub describe: ComponentExportIndex,
    pub init: ComponentExportIndex,
    pub apply: ComponentExportIndex,
    pub query: ComponentExportIndex,
    pub downgrade: Option<ComponentExportIndex>,
    /// The [parts](crate::restore) that restore an instance; empty if the module is not restorable.
    pub parts: Vec<ComponentExportIndex>,
}

impl ExportedFunctions {
    /// Looks up the functions that the host calls in a module. Fails if one of the interface `machine` is missing.
    /// `downgrade` is optional, and so are the parts, which only a module that was made restorable has.
    fn find(pre: &InstancePre<GuestState>, contract: Contract, digest: &Digest) -> wasmtime::Result<Self> {
        let find = |interface: &str, name: &str| {
            let component = pre.component();
            let interface = contract.qualified_name(interface);
            let within = component.get_export_index(None, interface.as_str());
            let missing = || wasmtime::Error::msg(format!("its export `{interface}` has no `{name}`"));
            within.and_then(|within| component.get_export_index(Some(&within), name)).ok_or_else(missing)
        };
        let prefix = part_prefix(digest);
        let part = |number: u32| pre.component().get_export_index(None, format!("{prefix}{number}").as_str());
        Ok(Self {
            contract,
            describe: find("machine", "describe")?,
            init: find("machine", "init")?,
            apply: find("machine", "apply")?,
            query: find("machine", "query")?,
            downgrade: find("downgrade", "downgrade").ok(),
            parts: (0..).map_while(part).collect(),
        })
    }
}

/// What the module has said about itself. All machines that run it share this.
#[derive(Default)]
struct ModuleMetadata {
    /// Its description, with the limits of the call that returned it.
    description: Option<(InstanceLimits, Description)>,
    service: Option<Arc<Service>>,
}

impl PreparedModule {
    /// Fails if a function of the interface `machine` is missing.
    pub(crate) fn new(digest: Digest, pre: InstancePre<GuestState>, interfaces: Interfaces) -> wasmtime::Result<Self> {
        let Interfaces { contract, imports, exports } = interfaces;
        let functions = Arc::new(ExportedFunctions::find(&pre, contract, &digest)?);
        let known = Arc::default();
        Ok(Self {
            digest,
            pre: Opaque::new(pre),
            functions,
            imports: imports.into(),
            exports: exports.into(),
            metadata: known,
        })
    }

    /// Whether the module imports this interface of the newest contract, such as "replies".
    #[must_use]
    pub fn imports_interface(&self, interface: &str) -> bool {
        self.imports.contains(&Contract::NEWEST.qualified_name(interface))
    }

    fn metadata(&self) -> MutexGuard<'_, ModuleMetadata> {
        self.metadata.lock()
    }

    /// The module's description, if a call with these limits has returned it.
    pub(crate) fn description(&self, limits: InstanceLimits) -> Option<Description> {
        match &self.metadata().description {
            Some((described_with, description)) if *described_with == limits => Some(description.clone()),
            _ => None,
        }
    }

    /// Remembers the module's description.
    pub(crate) fn set_description(&self, limits: InstanceLimits, description: Description) {
        self.metadata().description = Some((limits, description));
    }

    /// The module's service, decoded from the descriptors that the module has returned.
    ///
    /// # Errors
    ///
    /// If they are incomplete, or describe services that a module cannot have.
    pub fn service(&self, bytes: &[u8]) -> Result<Arc<Service>, BadModule> {
        if let Some(cached) = self.metadata().service.clone().filter(|cached| cached.bytes == bytes) {
            return Ok(cached);
        }
        let service = Arc::new(decode_service(bytes)?);
        self.metadata().service = Some(service.clone());
        Ok(service)
    }

    /// Whether the module exports `downgrade`, which migrates its data back for an older version of itself.
    #[must_use]
    pub fn downgrades(&self) -> bool {
        self.exports.contains(&self.functions.contract.qualified_name("downgrade"))
    }
}
