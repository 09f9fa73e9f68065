//! gRPC server reflection, versions 1 and 1alpha, by tonic: the host's own services, those of the active modules, and
//! the details of errors. The metadata `telegraft-machine` chooses the module of one machine. Calls after an activation
//! see the new module.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    error::Error,
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use prost_reflect::prost_types::FileDescriptorSet;
use telegraft_directory::Permission;
use telegraft_proto::{MACHINE_METADATA, internal::ModuleService};
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::{activations::services, machines::Machines, modules::descriptors};
use tonic::{Status, body::Body, server::NamedService, service::Routes};
use tower::Service;

use crate::request::taking_compressed;

/// The gRPC reflection service. `ALPHA` chooses version 1alpha of the protocol.
#[derive(Clone)]
pub struct Reflection<const ALPHA: bool> {
    machines: Arc<Machines>,
    /// Reflection services by the digests of their modules.
    cache: Arc<Mutex<BTreeMap<Vec<Bytes>, Routes>>>,
}

/// Maximum number of reflection services that are cached.
const CACHED_MAX: usize = 16;

impl<const ALPHA: bool> Reflection<ALPHA> {
    /// Creates the service for the active modules of `machines`.
    pub fn new(machines: Arc<Machines>) -> Self {
        Self { machines, cache: Arc::default() }
    }

    /// The reflection service for the module that is now active on a machine, or on any of the caller's machines if
    /// none is named.
    async fn current(&self, who: &Who, machine: Option<&str>) -> Result<Routes, Refusal> {
        let host = &self.machines.host;
        let modules: Vec<ModuleService> = match machine {
            Some(name) => {
                who.permit(host, Permission::Describe, name)?;
                self.machines
                    .resolver
                    .resolve_for_reading(name)
                    .await?
                    .reader
                    .active()
                    .as_deref()
                    .map(services::module_service)
                    .into_iter()
                    .collect()
            }
            None => {
                let asks_others = self.machines.forwarding.some_are_elsewhere();
                let _permit = if asks_others { Some(host.ports.bounds.begin_inspection().await?) } else { None };
                services::services_of_cluster(&self.machines, |name| who.may(host, Permission::Describe, name)).await
            }
        };
        let digests: Vec<Bytes> = modules.iter().map(|module| module.digest.clone()).collect();
        let mut cache = self.cache.lock();
        if let Some(routes) = cache.get(&digests) {
            return Ok(routes.clone());
        }
        let routes = Self::build(&modules)
            .map_err(|e| Refusal::defect("the modules' descriptors cannot be served").caused_by(e))?;
        if cache.len() >= CACHED_MAX {
            cache.clear();
        }
        cache.insert(digests, routes.clone());
        Ok(routes)
    }

    /// Builds the service. Leaves out a module whose definitions contradict those of an earlier one, or that the
    /// library refuses, for example because a message has no name.
    fn build(modules: &[ModuleService]) -> Result<Routes, Box<dyn Error + Send + Sync>> {
        let mut files = FileDescriptorSet::default();
        let mut builder = tonic_reflection::server::Builder::configure().include_reflection_service(false);
        for module in modules.iter().filter(|module| is_accepted(&module.descriptors)) {
            if descriptors::add_files(&mut files, FileDescriptorSet::decode(&*module.descriptors)?) {
                // Register the files as bytes: decoding would drop their custom options.
                builder = builder.register_encoded_file_descriptor_set(&module.descriptors);
            }
        }
        let builder = builder.register_file_descriptor_set(descriptors::files_beside(&files));
        Ok(if ALPHA {
            Routes::new(taking_compressed!(builder.build_v1alpha()?))
        } else {
            Routes::new(taking_compressed!(builder.build_v1()?))
        })
    }
}

/// Whether the reflection library accepts these descriptors. Each module is checked alone, because one bad module would
/// make the library refuse all of them.
fn is_accepted(descriptors: &[u8]) -> bool {
    let builder = tonic_reflection::server::Builder::configure().include_reflection_service(false);
    builder.register_encoded_file_descriptor_set(descriptors).build_v1().is_ok()
}

impl NamedService for Reflection<false> {
    const NAME: &'static str = "grpc.reflection.v1.ServerReflection";
}

impl NamedService for Reflection<true> {
    const NAME: &'static str = "grpc.reflection.v1alpha.ServerReflection";
}

impl<const ALPHA: bool> Service<http::Request<Body>> for Reflection<ALPHA> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let machine = request.headers().get(MACHINE_METADATA).and_then(|name| name.to_str().ok());
            match this.current(&Who::from_extensions(request.extensions()), machine).await {
                Ok(mut routes) => routes.call(request).await,
                Err(refusal) => Ok(Status::from(refusal).into_http()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::prost_types::{DescriptorProto, FileDescriptorProto};

    use super::*;

    #[test]
    fn descriptors_with_a_nameless_message_are_left_out() {
        let set = |name: Option<&str>| {
            let message = DescriptorProto { name: name.map(str::to_owned), ..DescriptorProto::default() };
            let name = Some("a.proto".to_owned());
            let file = FileDescriptorProto { name, message_type: vec![message], ..FileDescriptorProto::default() };
            FileDescriptorSet { file: vec![file] }.encode_to_vec()
        };
        assert!(is_accepted(&set(Some("Empty"))) && !is_accepted(&set(None)));
    }
}
