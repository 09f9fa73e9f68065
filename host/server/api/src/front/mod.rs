//! The steps that every gRPC call of a client takes, in their order: it is recorded (`call_telemetry`), counted against
//! the bounds (`admission`), checked and perhaps forwarded (`relay`), and answered by the host's own services or by a
//! module's. The calls that other hosts forward take them too (`relayed_calls`), except for the writes that share a
//! stream (`relayed_writes`).
//!
//! The steps are plain functions instead of axum middleware, which clones and allocates at each layer for every call.

mod call_telemetry;
pub mod relayed_calls;
pub mod relayed_writes;

use std::{
    collections::HashSet,
    convert::Infallible,
    pin::pin,
    sync::{Arc, LazyLock},
};

use axum::{extract::Request, response::Response};
use futures::{FutureExt as _, future::BoxFuture};
use telegraft_server_access::guard::Guard;
use telegraft_server_cluster::{machines::Machines, modules::descriptors};
use telegraft_server_events::subscriptions::Subscriptions;
use telegraft_server_transport::listen::ShutdownReceiver;
use tonic::{body::Body, service::Routes};
use tower::Service as _;

use crate::{
    calls::native::NativeService,
    checks::admission,
    codec::single_message::single_message,
    relay::outgoing,
    request::{explain_oversize, message_bytes_max},
};

/// The beginnings of the paths that may belong to the host's own services.
const HOST_PATH_PREFIXES: [&str; 2] = ["/telegraft.", "/grpc."];

/// The paths of the host's own methods that take exactly one message.
static SINGLE_MESSAGE_PATHS: LazyLock<HashSet<String>> = LazyLock::new(|| {
    let methods = descriptors::methods().into_iter().filter(|(_, method)| !method.is_client_streaming());
    methods.map(|(name, _)| format!("/{name}")).collect()
});

/// The response to a call, once its head is there.
pub type AnswerFuture = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

/// Answers gRPC calls. Cheap to clone.
#[derive(Clone)]
pub struct Front(Arc<dyn Fn(http::Request<Body>) -> AnswerFuture + Send + Sync>);

impl Front {
    /// The front of a member of a cluster. `own` has the host's own services.
    pub fn new(
        own: Routes,
        guard: Guard,
        machines: Arc<Machines>,
        subscriptions: Arc<Subscriptions>,
        stopped: ShutdownReceiver,
    ) -> Self {
        call_telemetry::add_own_methods();
        let native = NativeService { machines: machines.clone(), subscriptions, stopped: stopped.clone() };
        let of_modules = native.clone();
        let of_modules = move |request| async move { of_modules.serve(request).await };
        let own = Routes::from(own.into_axum_router().fallback(of_modules)).prepare();
        let steps = Arc::new(CallPipeline { host_services: own, native, guard, machines, stopped });
        Self(Arc::new(move |request| {
            let steps = steps.clone();
            let request = request.map(axum::body::Body::new);
            let call = call_telemetry::ObservedCall::begin(&steps.machines, &request);
            async move {
                let answer = pin!(steps.admit(request));
                Ok(call.around(answer).await.map(Body::new))
            }
            .boxed()
        }))
    }

    /// A front that only passes calls to `routes`.
    pub fn from_routes(routes: Routes) -> Self {
        let routes = routes.prepare();
        Self(Arc::new(move |request| routes.clone().call(request).boxed()))
    }

    /// Answers a call.
    pub fn call(&self, request: http::Request<Body>) -> AnswerFuture {
        (self.0)(request)
    }
}

struct CallPipeline {
    host_services: Routes,
    native: NativeService,
    guard: Guard,
    machines: Arc<Machines>,
    stopped: ShutdownReceiver,
}

impl CallPipeline {
    /// Takes a request through the pipeline's stages: admission, then authorization and routing, and `serve` if this
    /// host is to answer it.
    fn admit(&self, request: Request) -> impl Future<Output = Response> + Send {
        let inflated_bytes_max = message_bytes_max(&self.machines.host.live) as u64;
        admission::admit(inflated_bytes_max, request, |request| {
            outgoing::authorize_and_route(
                &self.guard,
                &self.machines,
                &self.native.subscriptions,
                &self.stopped,
                request,
                |request| self.serve(request),
            )
        })
    }

    fn serve(&self, request: Request) -> BoxFuture<'_, Response> {
        if !HOST_PATH_PREFIXES.iter().any(|own| request.uri().path().starts_with(own)) {
            return self.native.serve(request).map(explain_oversize).boxed();
        }
        let takes_one_message = SINGLE_MESSAGE_PATHS.contains(request.uri().path());
        let request = if takes_one_message { request.map(single_message) } else { request };
        let answer = self.host_services.clone().call(request);
        answer.map(|Ok(response)| explain_oversize(response.map(axum::body::Body::new))).boxed()
    }
}
