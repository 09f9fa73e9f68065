//! `/ui` of the HTTP port. The console is on the client port, where its calls go, so this leads there.

use std::sync::Arc;

use axum::{
    extract::State,
    http::{HeaderMap, StatusCode, Uri, header::HOST, uri::Authority},
    response::{IntoResponse as _, Redirect, Response},
};
use telegraft_server_cluster::machines::Machines;

/// Redirects to the console. Behind a port mapping, the host cannot know its address, and says how to find it.
pub async fn redirect_to_console(State(machines): State<Arc<Machines>>, uri: Uri, headers: HeaderMap) -> Response {
    let host = &machines.host;
    let settings = &host.settings;
    let listen = host.settings.client_listen;
    let [client, ..] = settings.tls.ports();
    let scheme = if client.is_on() { "https" } else { "http" };
    let called = headers.get(HOST).and_then(|called| Authority::try_from(called.as_bytes()).ok());
    let address = match called {
        Some(called) if called.port_u16() != Some(settings.http_listen.port()) => {
            let advice = format!(
                "The console is at /ui of this host's client port, not of its HTTP port. You have come through a port mapping or \
                 a proxy: open /ui at the address that leads to port {} of this host.\n",
                listen.port()
            );
            return (StatusCode::NOT_FOUND, advice).into_response();
        }
        // The advertised name may exist only among containers. With TLS, it is the one that the certificate has.
        Some(called) if listen.ip().is_unspecified() && !client.is_on() => {
            format!("{}:{}", called.host(), listen.port())
        }
        _ => host.address.client.clone(),
    };
    let page = uri.path_and_query().map_or("/ui", |page| page.as_str());
    Redirect::temporary(&format!("{scheme}://{address}{page}")).into_response()
}
