//! The check before every call on the peer port, relayed ones included: the caller's certificate must be that of the
//! member that it claims to be. Only an enrollment needs none.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Request, State},
    middleware::{Next, from_fn_with_state},
    response::Response,
};
use telegraft_config::settings::Plaintext;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::{
    calling::{certificate_names::CertificateNames, identity::claimed_id},
    host::state::HostState,
};
use telegraft_server_transport::listen::Remote;

use super::enrollment::is_enrollment;

/// Adds the check to the routes of the peer port, if that has TLS.
pub fn with_certificate_check(router: Router, host: &Arc<HostState>) -> Router {
    match host.ports.peer.tls() {
        Some(_) => router.layer(from_fn_with_state(host.clone(), check)),
        None => router,
    }
}

/// The name of the certificate of the host that makes a call.
pub fn name(extensions: &http::Extensions) -> Option<Arc<str>> {
    extensions.get::<Remote>()?.host_certificate_name().cloned()
}

/// Refuses a call unless its certificate belongs to the member whose id the call claims.
async fn check(State(host): State<Arc<HostState>>, request: Request, next: Next) -> Result<Response, Refusal> {
    if is_enrollment(&request)? {
        return Ok(next.run(request).await);
    }
    let refuse = |why: String| {
        if host.ports.peer.may_log() {
            tracing::warn!("a call from another host was refused: {why}");
        }
        Err(Refusal::new(Cause::NoMember, why))
    };
    let Some(name) = name(request.extensions()) else {
        if host.ports.peer.tls().is_some_and(|tls| tls.settings.plaintext != Plaintext::Refuse) {
            return Ok(next.run(request).await);
        }
        return refuse("a call between hosts needs a certificate".to_owned());
    };
    // Only `Join` is served without an id, and for that the directory checks the certificate's name.
    let Some(id) = claimed_id(request.headers()) else { return Ok(next.run(request).await) };
    let mut names = CertificateNames::new(&host);
    // A stream of Raft messages is answered only when it ends. While it runs, this host may learn which name the member
    // has, so the check is repeated until that is settled.
    let mut answer = std::pin::pin!(next.run(request));
    loop {
        let is_settled = names.is_settled(id);
        if let Err(why) = names.check(id, &name, |id| !host.is_down(id)) {
            return refuse(why);
        }
        tokio::select! {
            biased;
            () = names.changed(), if !is_settled => {}
            answer = &mut answer => return Ok(answer),
        }
    }
}
