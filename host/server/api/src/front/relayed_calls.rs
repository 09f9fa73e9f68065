//! Answers the calls that other hosts relay to this one, because it has a replica of their machine.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use axum::{body::Body, extract::Request, response::Response};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use telegraft_server_access::who::Who;
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_member::{calling::identity::identify, host::state::HostState};
use tonic::metadata::MetadataMap;

use super::Front;
use crate::request::{set_timeout, timeout};

/// How long a forwarded call waits for this host's directory to catch up with that of the forwarding host.
const DIRECTORY_SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// The services for clients, once this host has them. Other hosts forward their clients' calls to them.
#[derive(Clone, Default)]
pub struct RelayedCalls(Arc<Inner>);

#[derive(Default)]
struct Inner {
    front: OnceLock<Front>,
    /// Number of calls that are being answered.
    in_flight: AtomicUsize,
}

/// Counts a call until it is dropped.
struct InFlightGuard(RelayedCalls);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.0.in_flight.fetch_sub(1, Relaxed);
    }
}

impl RelayedCalls {
    /// Begins to serve.
    pub fn open(&self, front: Front) {
        let _ = self.0.front.set(front);
    }

    /// Whether no call is being answered.
    pub fn is_idle(&self) -> bool {
        self.0.in_flight.load(Relaxed) == 0
    }

    /// Answers a call that another host has forwarded.
    pub async fn answer(self, host: Arc<HostState>, mut request: Request) -> Result<Response, Refusal> {
        self.0.in_flight.fetch_add(1, Relaxed);
        let in_flight = InFlightGuard(self.clone());
        let metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
        let caller = identify(&metadata, &host)?;
        request.extensions_mut().insert(Who::forwarded(&metadata));
        *request.headers_mut() = metadata.into_headers();
        if host.directory.current().index < caller.as_of {
            await_directory(&host, caller.as_of, request.headers_mut()).await;
        }
        let starting = || Refusal::new(Cause::StartingOrStopping, "this host is starting: try again");
        let Ok(response) = self.0.front.get().ok_or_else(starting)?.call(request.map(tonic::body::Body::new)).await;
        // The call counts as in flight until its body is dropped.
        let counted = move |frame| {
            let _ = &in_flight;
            frame
        };
        Ok(response.map(|body| Body::new(body.map_frame(counted))))
    }
}

/// Waits until this host's directory has applied `index`, because the other host may know of a machine that was just
/// created. A host that is cut off from the directory's leader waits in vain. So the wait takes at most half of the
/// call's time, and the call's timeout in `headers` is reduced by it.
async fn await_directory(host: &HostState, index: u64, headers: &mut HeaderMap) {
    let started_at = Instant::now();
    let limit = timeout(headers);
    let wait_max = limit.map_or(DIRECTORY_SYNC_TIMEOUT, |limit| DIRECTORY_SYNC_TIMEOUT.min(limit / 2));
    host.directory.wait_until(started_at + wait_max, |state| state.index >= index).await;
    if let Some(limit) = limit {
        set_timeout(headers, limit.saturating_sub(started_at.elapsed()));
    }
}
