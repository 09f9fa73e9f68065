//! HTTP without gRPC: `/metrics`, `/livez` and `/readyz`.

mod metrics;
mod tls;

use std::sync::Arc;

use axum::{
    Router, extract::State, http::StatusCode, http::header::CONTENT_TYPE, response::IntoResponse, routing::get,
};
use telegraft_directory::DIRECTORY_GROUP;

use crate::server::machines::Machines;

/// The routes for `/metrics`, `/livez` and `/readyz`.
pub fn router(machines: Arc<Machines>) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .with_state(machines)
}

/// The host is ready if the machine `main` is, which every cluster has.
async fn ready(State(machines): State<Arc<Machines>>) -> impl IntoResponse {
    match machines.not_ready() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {why}\n")),
    }
}

async fn metrics(State(machines): State<Arc<Machines>>) -> impl IntoResponse {
    let directory = machines.replica(DIRECTORY_GROUP).map(|replica| replica.group.clone());
    (
        [(CONTENT_TYPE, "text/plain; version=0.0.4")],
        metrics::render(&machines.shared().host, directory.as_deref(), &machines.all()),
    )
}
