//! Passes the requests of a project's sign-in to that feature, and limits their rate, because anyone can make a host
//! call the provider this way.

use http::{Response, StatusCode, request::Parts};
use telegraft_server_base::admission::bounds::Bound;
use telegraft_server_signin::{Endpoint, SignInRequest, browser::refusal_page};
use tokio::time::Instant;
use tonic::{Status, body::Body};

use super::{
    failure::Failure,
    rates::Sender,
    routes::{RouteServer, with_body},
    sites::Site,
};
use crate::checks::client_address;

/// Maximum number of requests per second that begin or finish a sign-in, for each project on each host.
const RATE: u32 = 100;

/// Answers a request.
pub async fn answer(
    routes: &RouteServer,
    site: &Site,
    endpoint: Endpoint,
    head: &Parts,
) -> Result<Response<Body>, Failure> {
    let logins = routes.guard.logins().ok_or_else(|| Status::unavailable("this host is starting"))?;
    let visit = SignInRequest {
        feature: &routes.features.sign_in,
        machines: &routes.machines,
        logins,
        project: &site.name,
        head,
    };
    if visit.may_ask_provider(endpoint) {
        let address = client_address::of_request(&routes.machines.host, &head.headers, &head.extensions);
        if !site.sign_in_limiter.lock().admit(RATE, Sender::new("", address), Instant::now()) {
            let why = "too many users are signing in: try again";
            routes.record_refusal(Bound::RouteRate, &site.name, None, why);
            if matches!(endpoint, Endpoint::Callback) {
                return Ok(with_body(refusal_page(StatusCode::TOO_MANY_REQUESTS, why, "/"), &head.method));
            }
            return Err(Status::resource_exhausted(why).into());
        }
    }
    match Box::pin(visit.answer(endpoint)).await {
        Ok(response) => Ok(with_body(response, &head.method)),
        Err(refusal) => Err(Failure::from(refusal).without_details()),
    }
}
