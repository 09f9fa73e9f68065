//! The first step of every call on the client port. Most calls are for a module's own service on this host; they skip the
//! router and its layers, which clone and box each service that a call passes.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use futures::future::Either;
use tonic::{body::Body, service::Routes};
use tower::Service;

use super::{native::NativeService, relay};

/// The beginnings of the paths of the host's own services.
const ROUTED: [&str; 2] = ["/telegraft.", "/grpc."];

type Request = http::Request<Body>;

/// All services of the client port.
#[derive(Clone)]
pub struct Front {
    /// Answers any call.
    pub routes: Routes,
    /// Answers the calls of modules' services.
    pub native: NativeService,
}

impl Service<Request> for Front {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Either<<Routes as Service<Request>>::Future, <NativeService as Service<Request>>::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<Request>::poll_ready(&mut self.routes, context)
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let path = request.uri().path();
        if ROUTED.iter().any(|own| path.starts_with(own))
            || relay::may_forward(&self.native.machines, request.headers())
        {
            Either::Left(self.routes.call(request))
        } else {
            Either::Right(self.native.call(request))
        }
    }
}
