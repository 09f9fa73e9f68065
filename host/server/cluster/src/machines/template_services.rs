//! The services of templates' modules, by which calls are checked and converted before their machine exists.

use std::{collections::BTreeMap, sync::Arc};

use telegraft_directory::ModuleFiles;
use telegraft_ports::Digest;
use telegraft_proto::internal::ClusterModule;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_wasm::{Compiler, InstanceLimits, Service, describe};
use tokio::{sync::Mutex, task::spawn_blocking};

/// Maximum number of modules whose services are kept.
const CACHED_MODULES_MAX: usize = 64;

/// The services, by digest.
pub struct TemplateServices {
    compiler: Compiler,
    files: ModuleFiles,
    cache: parking_lot::Mutex<BTreeMap<Digest, Arc<Service>>>,
    /// Held while a module is described, which may need its compilation.
    describe_lock: Mutex<()>,
}

impl TemplateServices {
    pub fn new(compiler: Compiler, files: ModuleFiles) -> Self {
        Self { compiler, files, cache: parking_lot::Mutex::default(), describe_lock: Mutex::default() }
    }

    /// The services of a module that the directory has.
    pub async fn get_or_describe(&self, module: &ClusterModule) -> Result<Arc<Service>, Refusal> {
        let digest = Digest::try_from(&*module.digest)
            .map_err(|e| Refusal::defect("a template's module has no digest").caused_by(e))?;
        let cached = || self.cache.lock().get(&digest).cloned();
        if let Some(service) = cached() {
            return Ok(service);
        }
        let _describing = self.describe_lock.lock().await;
        if let Some(service) = cached() {
            return Ok(service);
        }
        let compiler = self.compiler.clone();
        let files = self.files.clone();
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
