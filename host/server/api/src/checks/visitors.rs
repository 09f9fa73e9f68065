//! Owns which of the host's own methods a visitor may use to reach a module's open methods (docs/modules/visitors.md).
//!
//! The host that the client is connected to gives such a call a *pass*, and counts it for the client's address. The
//! pass belongs to that one call, and travels with it. The host that runs the call compares the pass with the method.

use axum::{extract::Request, response::Response};
use telegraft_directory::Permission;
use telegraft_server_access::{
    credentials::Credentials,
    guard::{AuthenticatedCaller, Guard, VisitorCall},
    who::Who,
};
use telegraft_server_base::{admission::bounds::Bound, refusal::Cause};
use telegraft_server_member::host::state::HostState;
use telegraft_server_transport::listen::Remote;
use tonic::Status;

use super::{client_address, guard::is_method_of_module, naming};

/// In the extensions of a call of `Modules/Describe` that a host makes to translate a call of this method from or to
/// JSON. The client never sees the description.
#[derive(Clone)]
pub struct DescriptorLookup(pub String);

/// A way to call a module that visitors may use.
pub struct Entrance {
    /// The permissions with all of which a caller needs no pass.
    permissions: &'static [Permission],
    /// The module's method; `None` if it is in the request's message.
    method: Option<String>,
}

/// The entrance of a client's request that the guard has authenticated; `None` if no pass could help it.
pub fn entrance_of(guard: &Guard, request: &Request) -> Option<Entrance> {
    if request.extensions().get::<Who>().is_none() || !guard.has_open_methods() {
        return None;
    }
    let path = request.uri().path();
    let entrance = match path {
        "/telegraft.v1.Telegraft/ClientRequest" => Entrance { permissions: &[Permission::Write], method: None },
        "/telegraft.v1.Telegraft/ClientQuery" | "/telegraft.v1.Events/Live" => {
            Entrance { permissions: &[Permission::Read], method: None }
        }
        // The client libraries locate a machine before they write.
        "/telegraft.v1.Telegraft/Locate" => Entrance { permissions: &[Permission::Describe], method: None },
        "/telegraft.v1.Modules/Describe" => {
            let DescriptorLookup(method) = request.extensions().get::<DescriptorLookup>()?;
            Entrance { permissions: &[Permission::Describe], method: Some(method.clone()) }
        }
        // Only the module knows whether this is a read, and a custom role may write without reading.
        _ if is_method_of_module(path) => Entrance {
            permissions: &[Permission::Read, Permission::Write],
            method: Some(path.trim_start_matches('/').to_owned()),
        },
        _ => return None,
    };
    Some(entrance)
}

/// Gives a request a pass if its caller needs one, and its machine has open methods. Then also returns that caller.
///
/// # Errors
///
/// Returns the response to a request that names no valid machine, or that exceeds the limit of its address.
pub async fn admit(
    guard: &Guard,
    host: &HostState,
    entrance: Entrance,
    request: Request,
) -> Result<(Request, Option<AuthenticatedCaller>), Response> {
    let (mut request, machine) = naming::resolve_machine(request, &host.live).await?;
    let Some(machine) = machine else { return Ok((request, None)) };
    let certificate = request.extensions().get::<Remote>().and_then(Remote::certificate_name);
    let call = VisitorCall {
        credentials: Credentials::from_request(request.headers(), certificate),
        who: Who::from_extensions(request.extensions()),
        machine: &machine,
        method: entrance.method.as_deref(),
        permissions: entrance.permissions,
        address: client_address::of_request(host, request.headers(), request.extensions()),
        is_lookup: request.extensions().get::<DescriptorLookup>().is_some(),
    };
    let address = call.address;
    match guard.admit_visitor(call).await {
        Ok(visitor) => {
            if let Some(visitor) = &visitor {
                request.extensions_mut().insert(visitor.who().clone());
            }
            Ok((request, visitor))
        }
        Err(refusal) => {
            if refusal.cause == Cause::Overloaded {
                let address = address.map(|address| address.to_string()).unwrap_or_default();
                let line = format!(
                    "a visitor's call from {address} was refused: {}. \
                     If that is your own proxy, add it to web.trusted_proxies",
                    refusal.message
                );
                host.ports.bounds.count_refusal(Bound::VisitorRate, &line);
                if let Some(proxy) = client_address::untrusted_proxy(host, request.headers(), request.extensions()) {
                    host.ports.bounds.record_proxy_refusal(proxy);
                }
            }
            Err(Status::from(refusal).into_http())
        }
    }
}
