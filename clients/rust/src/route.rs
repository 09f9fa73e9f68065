//! The host that has a stream of events or of live reads, and how the stream is opened again at another one.

use std::sync::Arc;

use tokio::time::{Instant, sleep};

use crate::{
    client::{Client, PAUSES, TIMEOUT_MAX},
    error::{Applied, Error},
    host::Opening,
    place::Place,
    token::Token,
};

pub(crate) struct Route {
    pub client: Client,
    place: Place,
    /// The end of the pause after a stream. A wait that is dropped does not begin it again.
    resume_at: Instant,
}

impl Route {
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone(), place: Place::at(client.current().0), resume_at: Instant::now() }
    }

    pub fn address(&self) -> &str {
        &self.client.cluster.hosts[self.place.host].address
    }

    /// Opens a stream at the first host that accepts it within the client's time limit. Also returns the token that has opened it.
    pub async fn open<A: Opening>(
        &mut self,
        asked: &A,
    ) -> Result<(A::Message, tonic::Streaming<A::Message>, Arc<Token>), Error> {
        if let Some(left) = self.resume_at.checked_duration_since(Instant::now()) {
            sleep(left).await;
        }
        let cluster = self.client.cluster.clone();
        let deadline = Instant::now() + self.client.time_limit();
        let mut limit = cluster.options.attempt_timeout.min(TIMEOUT_MAX);
        let mut pause = PAUSES.0;
        let mut slow_hosts = Vec::new();
        let mut was_refused = false;
        loop {
            self.place = self.place.chosen(&cluster.hosts, deadline - self.client.retry_time()).await;
            let host = self.place.host;
            // Only when a host is asked again, so that a few frozen ones do not use up the time.
            if slow_hosts.contains(&host) {
                limit = (limit * 2).min(TIMEOUT_MAX);
                slow_hosts.clear();
            }
            let token = cluster.tokens.get(deadline).await?;
            let begun = Instant::now();
            let ends = cluster.limit(deadline.min(begun + limit), deadline, limit);
            let error = match cluster.hosts[host].open(asked.clone(), &token, ends).await {
                Ok((first, stream)) => return Ok((first, stream, token)),
                Err(error) => error,
            };
            // A new token gets one chance.
            let is_refused = cluster.tokens.replaces(&token, &error);
            if !std::mem::replace(&mut was_refused, is_refused) && is_refused {
                continue;
            }
            let error = self.move_on(error)?;
            let wait =
                pause.mul_f64(rand::random_range(0.5..1.0)).saturating_add(error.retry_delay.unwrap_or_default());
            if deadline.saturating_duration_since(Instant::now()) <= wait {
                return Err(error);
            }
            if begun.elapsed() >= limit / 2 {
                slow_hosts.push(host);
            }
            pause = (pause * 2).min(PAUSES.1);
            sleep(wait).await;
        }
    }

    /// Takes in that the stream which `token` had opened has ended. Fails if it cannot be resumed.
    pub fn ended(&mut self, token: &Arc<Token>, error: Error) -> Result<Error, Error> {
        self.resume_at = Instant::now() + PAUSES.0.mul_f64(rand::random_range(0.5..1.0));
        if self.client.cluster.tokens.replaces(token, &error) { Ok(error) } else { self.move_on(error) }
    }

    /// Leaves the host. Fails if no host would answer otherwise.
    fn move_on(&mut self, error: Error) -> Result<Error, Error> {
        let error = Error { applied: Applied::No, ..error };
        if !error.is_transient() {
            return Err(error);
        }
        let hosts = &self.client.cluster.hosts;
        hosts[self.place.host].reach.note(error.is_answer());
        self.place.leave(hosts);
        Ok(error)
    }
}
