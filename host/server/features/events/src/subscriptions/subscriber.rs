//! [`Subscriber`]: one subscription on this host. It reads the database up to the index from which the hub has its
//! entries, and then takes them from the hub. Where both overlap, its position drops the duplicates.

use std::{
    future::poll_fn,
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::BoxFuture;
use telegraft_machine::{Position, Subscription};
use telegraft_raft::Index;
use telegraft_server_base::refusal::{Cause, POSITION_KEY, Refusal, subscription_ended};

use super::{
    bounds::SubscriberPermit,
    event::Event,
    hub::{Continuation, EntryBatch, Hub},
    stored::Page,
};

/// Time without events or progress after which the position is reported again. Proxies end a stream that is silent for
/// long, most of them after 60 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(12);

/// Has a module select the topics again, for a subscription that needs a check.
pub(super) type SelectTopics =
    Box<dyn Fn(Subscription) -> BoxFuture<'static, Result<Subscription, Refusal>> + Send + Sync>;

/// A subscription that has begun. It ends when this is dropped.
pub struct Subscriber {
    hub: Arc<Hub>,
    id: usize,
    permit: SubscriberPermit,
    subscription: Subscription,
    /// The index at which the module that has selected the topics was activated.
    activated_index: Option<Index>,
    /// Set if a module has selected the topics.
    pub(super) select: Option<SelectTopics>,
    /// The index after which the hub has the entries. `None` if it must be told the topics first.
    queued_after: Option<Index>,
    /// Events up to the subscription's position that the caller has not had yet.
    ready: Vec<Event>,
    /// The position up to which the caller has had all events.
    position: Position,
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.hub.leave(self.id);
    }
}

impl Subscriber {
    /// Counts events that have been sent to the client.
    pub fn count_sent(&self, events: usize) {
        self.hub.stored.subscribers.count_sent(events);
    }

    /// Begins with a slot of the hub. Reads the first events, which shows whether the position is within the window.
    pub(super) async fn begin(
        hub: Arc<Hub>,
        id: usize,
        seat: SubscriberPermit,
        subscription: Subscription,
        activated: Option<Index>,
        deadline: Instant,
    ) -> Result<Self, Refusal> {
        let position = subscription.position();
        let mut new = Self {
            hub,
            id,
            permit: seat,
            subscription,
            activated_index: activated,
            select: None,
            queued_after: None,
            ready: Vec::new(),
            position,
        };
        if let Some(needed) = new.catch_up_index()? {
            new.read_from_database(needed, deadline).await?;
        }
        Ok(new)
    }

    /// The position up to which [`Self::next`] has returned all events.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Names the log that its positions belong to.
    pub fn origin(&self) -> String {
        self.hub.stored.origin()
    }

    /// Waits for the next events. If there are none, returns an empty list about every eight seconds if
    /// [`Self::position`] has moved, and half as often otherwise. Dropping the future loses no event.
    ///
    /// # Errors
    ///
    /// Returns the refusal that ends the subscription. It can be resumed after [`Self::position`], unless the cause is
    /// [`Cause::PositionTooOld`]. A caller that lets events wait for `events.slow_time` gets
    /// [`Cause::SubscriberTooSlow`].
    pub async fn next(&mut self) -> Result<Vec<Event>, Refusal> {
        let started_at = Instant::now();
        while self.ready.is_empty() {
            match self.step().await {
                Ok(true)
                    if self.subscription.position() > self.position || started_at.elapsed() >= KEEPALIVE_INTERVAL =>
                {
                    break;
                }
                Ok(_) if self.ready.is_empty() => tokio::task::yield_now().await,
                Ok(_) => {}
                Err(refusal) => return Err(refusal.with_metadata(POSITION_KEY, self.position)),
            }
        }
        self.position = self.subscription.position();
        Ok(mem::take(&mut self.ready))
    }

    /// Takes the next entries from the database or the hub, and puts their selected events into `ready`. Returns `true`
    /// if this is a good moment to report progress without events: the hub has woken the subscriber without entries, or
    /// more pages of the database must be read.
    async fn step(&mut self) -> Result<bool, Refusal> {
        if let Some(select) = &self.select
            && self.subscription.needs_recheck()
        {
            self.subscription = select(self.subscription.clone()).await?;
            self.queued_after = None;
            self.check_module()?;
        }
        if let Some(needed) = self.catch_up_index()? {
            self.hub.check(self.id)?;
            let deadline = Instant::now() + self.hub.stored.host.settings.requests.timeout_max;
            Box::pin(self.read_from_database(needed, deadline)).await?;
            return Ok(self.queued_after.is_some_and(|after| self.subscription.position().complete_through() < after));
        }
        let EntryBatch { entries, continuation: then } =
            poll_fn(|context| self.hub.poll_take(self.id, context)).await?;
        self.check_module()?;
        for entry in &entries {
            if entry.deliver(&mut self.subscription, &mut self.ready) {
                // The queue lacks the entries of new topics.
                self.queued_after = None;
                return Ok(false);
            }
        }
        match then {
            Continuation::More => {}
            Continuation::CaughtUp(through) => self.subscription.skip_to(through),
            Continuation::Gap => self.queued_after = None,
        }
        Ok(entries.is_empty())
    }

    /// The index up to which the database must be read. `None` if the hub has the next entries. Registers the topics
    /// with the hub first, if they have changed or the queue has had a gap.
    fn catch_up_index(&mut self) -> Result<Option<Index>, Refusal> {
        let after = match self.queued_after {
            Some(after) => after,
            None => {
                self.permit.account_for_topics(&self.subscription, &self.hub.stored.host.ports.bounds)?;
                *self.queued_after.insert(self.hub.select(self.id, &self.subscription))
            }
        };
        Ok((self.subscription.position().complete_through() < after).then_some(after))
    }

    /// Reads the subscription's next page of stored events into `ready`, and advances the subscription past them. If
    /// its topics have changed on the way, `queued_after` is reset.
    async fn read_from_database(&mut self, needed: Index, deadline: Instant) -> Result<(), Refusal> {
        let page = self.hub.stored.read_page(self.subscription.clone(), needed, deadline).await?;
        self.check_module()?;
        let Page { subscription, events, topics_changed: has_changed } = page;
        self.subscription = subscription;
        self.ready = events;
        if has_changed {
            self.queued_after = None;
        }
        Ok(())
    }

    /// Fails if the module that has selected the topics is no longer the active one.
    fn check_module(&self) -> Result<(), Refusal> {
        let now = || self.hub.stored.reader.active().map(|active| active.record.activated_index);
        match self.activated_index {
            Some(activated) if now() != Some(activated) => {
                Err(subscription_ended(Cause::Resume, "another module was activated"))
            }
            _ => Ok(()),
        }
    }
}
