//! The descriptors of modules' methods, which the conversion from and to JSON needs. The caller checks that the client
//! may see them.

use std::collections::HashMap;

use parking_lot::Mutex;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use telegraft_proto::v1::ModuleDescription;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::{
    machines::{Machines, first_write::TemplateModule},
    modules::{descriptors, json::check_maps},
};
use telegraft_server_member::calling::refusals;
use telegraft_server_rollouts::templates::cluster_module_info;
use telegraft_wasm::decode_descriptors;
use tonic::Status;

use crate::codec::offload;

/// Maximum number of modules whose descriptors are kept.
const CACHED_MAX: usize = 64;

/// Finds the methods of modules, and keeps their descriptors.
#[derive(Default)]
pub struct ModuleDescriptors {
    /// Descriptors that have passed the check, by the digests of their modules.
    cache: Mutex<HashMap<String, DescriptorPool>>,
}

impl ModuleDescriptors {
    /// Finds a method of a machine that has a replica on this host, or that a first write would create. If it
    /// `catches_up`, the replica first applies all committed entries.
    ///
    /// # Errors
    ///
    /// Returns the refusal that a gRPC call of the method would get.
    pub async fn find_locally(
        &self,
        machines: &Machines,
        machine: &str,
        method: &str,
        catches_up: bool,
    ) -> Result<MethodDescriptor, Refusal> {
        if let Some(TemplateModule { module, service }) = machines.first_writes.module_for_first_write(machine).await? {
            let digest = cluster_module_info(&module).digest;
            return method_in(&self.cached_pool(digest, move || Ok(service.pool.clone())).await?, method);
        }
        let calls = machines.resolver.resolve_for_calls(machine).await?;
        if catches_up {
            calls.catch_up(None).await?;
        }
        // This fails with the refusal that a gRPC call of the method would get.
        calls.is_query(method, None).await?;
        let active = calls.reader.active().ok_or_else(|| not_served(method))?;
        let pool = active.service.pool.clone();
        method_in(&self.cached_pool(active.record.digest.to_string(), move || Ok(pool)).await?, method)
    }

    /// Finds a method in a reply of `Modules/Describe`.
    ///
    /// # Errors
    ///
    /// Fails if the module lacks the method, or if its descriptors are invalid.
    pub async fn find_in(&self, description: ModuleDescription, method: &str) -> Result<MethodDescriptor, Refusal> {
        let digest = description.module.unwrap_or_default().digest;
        let decode = move || {
            let refuse = |e| Refusal::new(Cause::BadModule, "the module's descriptors cannot be read").caused_by(e);
            decode_descriptors(&description.service).map_err(refuse)
        };
        method_in(&self.cached_pool(digest, decode).await?, method)
    }

    /// The checked descriptors of a module. `decode` provides them if they are not cached.
    async fn cached_pool(
        &self,
        digest: String,
        decode: impl FnOnce() -> Result<DescriptorPool, Refusal> + Send + 'static,
    ) -> Result<DescriptorPool, Refusal> {
        let cached = self.cache.lock().get(&digest).cloned();
        if let Some(pool) = cached {
            return Ok(pool);
        }
        let pool = offload::run(usize::MAX, || decode().and_then(|pool| check_maps(&pool).map(|()| pool))).await?;
        let mut cache = self.cache.lock();
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(digest, pool.clone());
        Ok(pool)
    }
}

/// Finds a method by its full name.
///
/// # Errors
///
/// Fails if the pool lacks it.
pub fn method_in(pool: &DescriptorPool, method: &str) -> Result<MethodDescriptor, Refusal> {
    descriptors::method(pool, method).ok_or_else(|| not_served(method))
}

fn not_served(method: &str) -> Refusal {
    Refusal::new(Cause::NotServed, format!("neither this host nor the active module has a method `{method}`"))
}

/// The refusal of a client's call for which `Modules/Describe` has failed with `status`. The client's own call has not
/// been made, so the refusal does not say that anything may have been applied.
pub fn refuse_undescribed(status: &Status) -> Refusal {
    let refusal = refusals::from_status(status);
    let cause = if refusal.cause == Cause::NoModule { Cause::NotServed } else { refusal.cause };
    let message = format!("the machine's module cannot be described: {}", status.message());
    Refusal::new(cause, message).with_leader(&refusal.leader)
}
