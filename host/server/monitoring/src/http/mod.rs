//! HTTP without gRPC: `/metrics`, `/livez` and `/readyz`, and the way to the console.

mod bounds;
mod conditions;
mod console;
mod meters;
pub mod metrics;
pub mod ready;
mod tls;

use std::sync::Arc;

use axum::{
    Router,
    extract::State,
    http::{StatusCode, Uri, header::CONTENT_TYPE},
    response::IntoResponse,
    routing::get,
};
use telegraft_server_cluster::machines::Machines;
use tokio::sync::Mutex;

/// The routes for `/metrics`, `/livez`, `/readyz` and `/ui`.
pub fn router(machines: Arc<Machines>) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .route("/ui", get(console::redirect_to_console))
        .route("/ui/{*page}", get(console::redirect_to_console))
        .with_state(machines)
}

async fn ready(State(machines): State<Arc<Machines>>, uri: Uri) -> impl IntoResponse {
    ready::answer(&machines, uri.query().unwrap_or_default()).await
}

/// Answers a request for the metrics, in Prometheus's text format. If the host stalls meanwhile, it answers with the
/// fallback page instead of waiting for the whole one.
async fn metrics(State(machines): State<Arc<Machines>>) -> Result<impl IntoResponse, StatusCode> {
    // Rendering looks at every machine and at files, so it runs on a thread that may block, where it cannot delay
    // Raft's messages. The lock keeps concurrent requests from taking many such threads.
    static RENDER_LOCK: Mutex<()> = Mutex::const_new(());
    let host = machines.host.clone();
    let whole = async {
        let guard = RENDER_LOCK.lock().await;
        let render = move || {
            let _guard = guard;
            metrics::render(&machines)
        };
        tokio::task::spawn_blocking(render).await
    };
    let text = tokio::select! {
        text = whole => text,
        text = metrics::fallback_page_on_stall(&host) => Ok(text),
    };
    Ok(([(CONTENT_TYPE, prometheus::TEXT_FORMAT)], text.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?))
}
