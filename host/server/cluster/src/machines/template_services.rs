//! The services of templates' modules, by which calls are checked and converted before their machine exists.

use std::{collections::BTreeMap, sync::Arc};

use telegraft_directory::ModuleFiles;
use telegraft_ports::Digest;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_wasm::{Compiler, InstanceLimits, Service, describe};
use tokio::{sync::Mutex, task::spawn_blocking};

/// Maximum number of modules whose services are kept.
const CACHED_MODULES_MAX: usize = 64;

/// The services, by digest.
#[derive(Default)]
pub struct TemplateServices {
    cache: parking_lot::Mutex<BTreeMap<Digest, Arc<Service>>>,
    /// Held while a module is described, which may need its compilation.
    describe_lock: Mutex<()>,
}

impl TemplateServices {
    /// The services of a module that the directory has.
    pub async fn get_or_describe(
        &self,
        digest: Digest,
        compiler: &Compiler,
        files: &ModuleFiles,
    ) -> Result<Arc<Service>, Refusal> {
        let cached = || self.cache.lock().get(&digest).cloned();
        if let Some(service) = cached() {
            return Ok(service);
        }
        let _describing = self.describe_lock.lock().await;
        if let Some(service) = cached() {
            return Ok(service);
        }
        let compiler = compiler.clone();
        let files = files.clone();
        let described = spawn_blocking(move || {
            let unusable =
                |bad| Refusal::new(Cause::ReadFailed, "this host cannot run a template's module").caused_by(bad);
            let prepared =
                compiler.prepare(&digest, || files.bytes(&digest)).map_err(Refusal::read_failed)?.map_err(unusable)?;
            describe(&prepared, InstanceLimits::DEFAULT).map_err(Refusal::read_failed)?.map_err(unusable)
        });
        let (_, service) = described.await.map_err(|e| Refusal::panicked("the description of a module", e))??;
        let mut cache = self.cache.lock();
        if cache.len() >= CACHED_MODULES_MAX {
            cache.clear();
        }
        cache.insert(digest, service.clone());
        Ok(service)
    }
}
