//! Finds the descriptor of a method, which JSON, streams and GET need.
//!
//! The lookup must not tell a caller more about a module than the services would. So a module on this host is examined
//! only when a service reads the request's body, which is after the call was admitted. For a module on other hosts,
//! this host calls `Modules/Describe` with the caller's own headers.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, request::Parts};
use prost_reflect::MethodDescriptor;
use telegraft_proto::v1::{DescribeModule, ModuleDescription};
use telegraft_server_base::{
    refusal::{Cause, Refusal},
    telemetry::methods::Streams,
};
use telegraft_server_cluster::{machines::Machines, modules::descriptors};
use telegraft_server_member::host::live_settings::LiveSettings;
use tonic::{Status, body::Body};

use super::{bridge::GrpcBridge, head::ConnectHead};
use crate::{
    checks::{naming, visitors::DescriptorLookup},
    codec::{
        frames::{FrameReader, PLAIN, framed},
        metadata::CONSISTENCY,
    },
    descriptors::{ModuleDescriptors, method_in, refuse_undescribed},
    request::message_bytes_max,
};

const DESCRIBE: &str = "/telegraft.v1.Modules/Describe";

/// What is known of a request's method before the call is made.
pub struct MethodLookup {
    /// Its descriptor. `None` if [`ModuleSource::method`] is to find it later, or if the request needs none.
    pub method: Option<MethodDescriptor>,
    /// Its module, if it has one and the request needs a descriptor.
    pub module: Option<ModuleSource>,
}

/// The active module of a request's machine.
pub struct ModuleSource {
    methods: Arc<Methods>,
    machine: String,
    /// If the module has to be described by a call: the client's request, whose credentials that call uses.
    describe_with: Option<Box<(Parts, GrpcBridge)>>,
}

impl ModuleSource {
    /// Finds a method. A replica may be behind, so one that is missing is looked for again, in the newest module.
    ///
    /// # Errors
    ///
    /// Returns the refusal that a gRPC call of the method would get.
    pub async fn method(&self, method: &str) -> Result<MethodDescriptor, Refusal> {
        match self.look_up(method, false).await {
            Err(refusal) if refusal.cause == Cause::NotServed && self.describe_with.is_some() => {}
            result => return result,
        }
        self.method_in_newest(method).await
    }

    /// Like [`Self::method`], with all activations that were committed before.
    ///
    /// # Errors
    ///
    /// Also fails if the replica cannot confirm that it has them.
    pub async fn method_in_newest(&self, method: &str) -> Result<MethodDescriptor, Refusal> {
        Box::pin(self.look_up(method, true)).await
    }

    /// Finds a method in the module that a replica has active. If it `catches_up`, the replica first applies all
    /// committed entries.
    async fn look_up(&self, method: &str, catches_up: bool) -> Result<MethodDescriptor, Refusal> {
        let Some((request, inside)) = self.describe_with.as_deref() else {
            let starting = || Refusal::new(Cause::NoCluster, "this host runs no machines yet");
            let machines = self.methods.machines.as_ref().ok_or_else(starting)?;
            return self.methods.descriptors.find_locally(machines, &self.machine, method, catches_up).await;
        };
        let mut request = request.clone();
        request
            .headers
            .insert(CONSISTENCY, HeaderValue::from_static(if catches_up { "linearizable" } else { "local" }));
        // Asked for each call, since this host does not learn of the machine's activations.
        let described = describe(&self.machine, request, inside.clone()).await?;
        self.methods.descriptors.find_in(described, method).await
    }
}

/// The methods of the host and of the active modules.
pub struct Methods {
    machines: Option<Arc<Machines>>,
    live: Arc<LiveSettings>,
    descriptors: ModuleDescriptors,
}

impl Methods {
    /// Creates the methods of a host with these settings.
    pub fn new(machines: Option<Arc<Machines>>, live: Arc<LiveSettings>) -> Self {
        Self { machines, live, descriptors: ModuleDescriptors::default() }
    }

    /// Maximum size of a request's message, in bytes, as it is sent and after decompression.
    pub fn bytes_max(&self, method: &str) -> usize {
        if descriptors::is_health(method) {
            return descriptors::HEALTH_MESSAGE_BYTES_MAX;
        }
        let of_modules = message_bytes_max(&self.live);
        if is_own(method) { of_modules.max(descriptors::MESSAGE_BYTES_MAX) } else { of_modules }
    }

    /// Looks for the method of a request.
    ///
    /// # Errors
    ///
    /// Fails if the method does not exist, or if a module on other hosts cannot be described.
    pub async fn find(
        self: &Arc<Self>,
        head: &ConnectHead,
        request: &Parts,
        inside: &GrpcBridge,
    ) -> Result<MethodLookup, Refusal> {
        let service = head.method.split('/').next().unwrap_or_default();
        if descriptors::POOL.get_service_by_name(service).is_some() {
            return Ok(MethodLookup { method: Some(method_in(&descriptors::POOL, &head.method)?), module: None });
        }
        if !head.form.is_stream && !head.form.is_json && head.url_message.is_none() {
            return Ok(MethodLookup { method: None, module: None });
        }
        let machine = naming::machine_in_metadata(&request.headers)?.to_owned();
        let is_elsewhere = self.machines.as_ref().is_some_and(|machines| {
            machines.forwarding.forwarding_target(&machine, false).is_some()
                || machines.forwarding.target_if_replica_broken(&machine).is_some()
        });
        let elsewhere = is_elsewhere.then(|| Box::new((request.clone(), inside.clone())));
        let module = ModuleSource { methods: self.clone(), machine, describe_with: elsewhere };
        let method = if is_elsewhere { Some(module.method(&head.method).await?) } else { None };
        Ok(MethodLookup { method, module: Some(module) })
    }

    /// Whether a request's path names a method of a module that its caller may see.
    ///
    /// # Errors
    ///
    /// Fails if that cannot be told now.
    pub async fn has_method(self: &Arc<Self>, request: &Parts, inside: GrpcBridge) -> Result<bool, Refusal> {
        use Cause::{BadCall, Denied, NoSuchTarget, NotServed, Unauthenticated};

        let Ok(machine) = naming::machine_in_metadata(&request.headers) else { return Ok(false) };
        // The request has not been admitted, so a module on this host is described by a call too.
        let elsewhere = Some(Box::new((request.clone(), inside)));
        let module = ModuleSource { methods: self.clone(), machine: machine.to_owned(), describe_with: elsewhere };
        match module.method(request.uri.path().trim_start_matches('/')).await {
            Err(refusal) if matches!(refusal.cause, NotServed | NoSuchTarget | BadCall | Unauthenticated | Denied) => {
                Ok(false)
            }
            result => result.map(|_| true),
        }
    }

    /// Which sides of a method stream, without its descriptor. `None` unless the request's machine runs on this host,
    /// and its module has the method. Only a caller that was admitted may learn the result.
    pub fn local_streams(&self, headers: &HeaderMap, method: &str) -> Option<Streams> {
        let machine = naming::machine_in_metadata(headers).ok()?;
        let active = self.machines.as_ref()?.running.by_name(machine)?.reader.active()?;
        let method = active.service.method(method)?;
        Some(Streams { client: method.streams_requests, server: method.streams_replies })
    }

    /// Whether a request's method streams its requests, according to the description of its module. `false` if that
    /// cannot be told.
    pub async fn streams_requests(self: &Arc<Self>, request: &Parts, inside: GrpcBridge) -> bool {
        let Ok(machine) = naming::machine_in_metadata(&request.headers) else { return false };
        let describe_with = Some(Box::new((request.clone(), inside)));
        let module = ModuleSource { methods: self.clone(), machine: machine.to_owned(), describe_with };
        let method = module.method(request.uri.path().trim_start_matches('/')).await;
        method.is_ok_and(|method| method.is_client_streaming())
    }
}

/// Whether a method belongs to one of the host's own services.
pub fn is_own(method: &str) -> bool {
    method.split_once('/').is_some_and(|(service, _)| descriptors::POOL.get_service_by_name(service).is_some())
}

/// Asks for the description of a machine's active module, in the name of a request's caller.
async fn describe(machine: &str, mut request: Parts, inside: GrpcBridge) -> Result<ModuleDescription, Refusal> {
    let method = request.uri.path().trim_start_matches('/').to_owned();
    request.extensions.insert(DescriptorLookup(method));
    request.uri = http::Uri::from_static(DESCRIBE);
    let message_frame = framed(PLAIN, &prost::Message::encode_to_vec(&DescribeModule { machine: machine.to_owned() }));
    let (head, body) = inside.call(request, Body::new(http_body_util::Full::new(message_frame))).await.into_parts();
    if let Some(status) = Status::from_header_map(&head.headers) {
        return Err(refuse_undescribed(&status));
    }
    let mut frames = FrameReader::new(body, descriptors::MESSAGE_BYTES_MAX);
    let described = frames.next().await.ok().flatten().and_then(|(_, reply)| prost::Message::decode(reply).ok());
    // Read the trailers too, or the call would count as canceled.
    let _ = frames.next().await;
    let lost = || Refusal::new(Cause::LeaderChanged, "the host that has this machine became unreachable");
    described.ok_or_else(lost)
}
