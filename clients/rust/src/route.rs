//! The host that has a stream of events or of live reads, and how the stream is opened again at another one.

use std::sync::Arc;

use tokio::time::{Instant, sleep};

use crate::{
    client::{BACKOFF_FIRST, BACKOFF_MAX, Client, TIMEOUT_MAX},
    error::{Applied, Error},
    host::StreamRequest,
    host_choice::HostChoice,
    token::Token,
};

/// Chooses the host of one stream, independently of the client's calls.
pub(crate) struct Route {
    pub client: Client,
    place: HostChoice,
    /// When the stream may be opened again after it has ended. It is a time and not a duration, so that a caller who
    /// drops the future and calls again does not start the pause over.
    resume_at: Instant,
}

impl Route {
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone(), place: HostChoice::at(client.current_host().0), resume_at: Instant::now() }
    }

    pub fn address(&self) -> &str {
        &self.client.cluster.hosts[self.place.host].address
    }

    /// Opens a stream at the first host that accepts it within the client's time limit. Also returns the token that has
    /// opened it.
    pub async fn open<A: StreamRequest>(
        &mut self,
        request: &A,
    ) -> Result<(A::Message, tonic::Streaming<A::Message>, Arc<Token>), Error> {
        if let Some(remaining) = self.resume_at.checked_duration_since(Instant::now()) {
            sleep(remaining).await;
        }
        let cluster = self.client.cluster.clone();
        let deadline = Instant::now() + self.client.time_limit();
        let mut attempt_timeout = cluster.options.attempt_timeout.min(TIMEOUT_MAX);
        let mut backoff = BACKOFF_FIRST;
        let mut slow_hosts = Vec::new();
        let mut was_token_refused = false;
        loop {
            self.place = self.place.for_next_attempt(&cluster.hosts, deadline - self.client.retry_time_min()).await;
            let host = self.place.host;
            // The timeout doubles only when a slow host is tried again, so that a few frozen hosts do not use up the
            // time.
            if slow_hosts.contains(&host) {
                attempt_timeout = (attempt_timeout * 2).min(TIMEOUT_MAX);
                slow_hosts.clear();
            }
            let token = cluster.tokens.get(deadline).await?;
            let started_at = Instant::now();
            let limits = cluster.attempt_limits(deadline.min(started_at + attempt_timeout), deadline, attempt_timeout);
            let error = match cluster.hosts[host].open(request.clone(), &token, limits).await {
                Ok((first, stream)) => return Ok((first, stream, token)),
                Err(error) => error,
            };
            // If the token was refused, retry at once with a new one, but not twice in a row.
            let is_token_refused = cluster.tokens.invalidate_if_refused(&token, &error);
            let tries_new_token = is_token_refused && !was_token_refused;
            was_token_refused = is_token_refused;
            if tries_new_token {
                continue;
            }
            let error = self.leave_host(error)?;
            let wait =
                backoff.mul_f64(rand::random_range(0.5..1.0)).saturating_add(error.retry_delay.unwrap_or_default());
            if deadline.saturating_duration_since(Instant::now()) <= wait {
                return Err(error);
            }
            if started_at.elapsed() >= attempt_timeout / 2 {
                slow_hosts.push(host);
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
            sleep(wait).await;
        }
    }

    /// Handles the end of the stream that `token` had opened. Returns the error as `Ok` if the stream can be resumed,
    /// at another host or with a new token, and as `Err` if it cannot.
    pub fn handle_stream_end(&mut self, token: &Arc<Token>, error: Error) -> Result<Error, Error> {
        self.resume_at = Instant::now() + BACKOFF_FIRST.mul_f64(rand::random_range(0.5..1.0));
        if self.client.cluster.tokens.invalidate_if_refused(token, &error) { Ok(error) } else { self.leave_host(error) }
    }

    /// Marks the host as failed and returns the error as `Ok` if it is transient. Otherwise returns it as `Err`,
    /// because every host would give the same answer.
    fn leave_host(&mut self, error: Error) -> Result<Error, Error> {
        let error = Error { applied: Applied::No, ..error };
        if !error.is_transient() {
            return Err(error);
        }
        let hosts = &self.client.cluster.hosts;
        hosts[self.place.host].reach.record_attempt(error.is_answer());
        self.place.mark_failed(hosts);
        Ok(error)
    }
}
