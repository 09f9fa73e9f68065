//! When this host's copy of the directory was last known to be current. Owns the age up to which calls may rely on it.
//!
//! A confirmation is a linearizable read of the directory: afterwards the copy has every change that was acknowledged
//! before the read began. Only calls ask for a confirmation, so an idle cluster stays idle. All calls share the newest
//! one, and ask for the next when half of its lifetime is over, so no call has to wait as long as calls keep coming.
//!
//! Whatever grants access by the directory needs a [`ConfirmedDirectory`] or its [`Confirmation`], which only this file
//! makes.

use std::{
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use telegraft_directory::{AccessRecords, Confirmation, Rules, State};
use telegraft_retry::Backoff;
use telegraft_server_base::refusal::{Cause, Refusal};
use tokio::sync::{Notify, watch};

use crate::clock::since_boot;

/// How long a call waits for a confirmation. Less than the first attempt of a client library, which then gets a refusal
/// instead of being left in doubt.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The pauses after a confirmation has failed. Then the calls that still wait ask again.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(100));

/// The lifetime of confirmations on a host whose `access.revocation_time` is zero.
const UNLIMITED_US: u64 = u64::MAX;

/// A state of the directory that a majority has confirmed within `access.revocation_time`, or a later state. Use it for
/// one decision, and do not keep it, because it does not expire by itself.
pub struct ConfirmedDirectory {
    state: Arc<State>,
    /// Its confirmation.
    pub confirmation: Confirmation,
    /// Its tokens, grants, custom roles and signers.
    pub access: AccessRecords,
    /// Its destinations and secrets.
    pub rules: Rules,
}

impl Deref for ConfirmedDirectory {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

/// The refusal of a call that needs a [`ConfirmedDirectory`].
pub fn unconfirmed() -> Refusal {
    let message = "this host runs, but no majority confirms that its tokens, grants, roles and routes are current \
                   (access.revocation_time): ask another host, or call with the cluster's recovery file if it has one \
                   (`--profile recovery.toml --host ADDR`), or as an admin of the host's configuration, such as with the \
                   token in access.admin_token_file";
    Refusal::new(Cause::NotCaughtUp, message)
}

/// The confirmations of one host.
pub struct Confirmations {
    directory: watch::Receiver<Arc<State>>,
    /// Whether no majority is ever asked.
    is_waived: bool,
    /// How long a confirmation lasts, in microseconds; [`UNLIMITED_US`] if calls need none.
    lifetime_us: AtomicU64,
    /// When the newest one began, in microseconds of the boot clock; 0 if there was none.
    newest_began_us: AtomicU64,
    /// Wakes [`Self::serve`] when a call needs a new confirmation.
    wanted: Notify,
    /// Wakes the waiting calls after each attempt at a confirmation, also after one that has failed.
    renewed: Notify,
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn lifetime_us(revocation_time: Duration) -> u64 {
    // As for leases, this host's clock may be 10% slow.
    if revocation_time.is_zero() { UNLIMITED_US } else { micros(revocation_time) / 10 * 9 }
}

fn now_us() -> Option<u64> {
    since_boot().ok().map(micros)
}

impl Confirmations {
    /// Creates the confirmations of a host with this `access.revocation_time`. If that is zero, calls need no
    /// confirmation.
    pub fn new(revocation_time: Duration, directory: watch::Receiver<Arc<State>>) -> Self {
        Self {
            directory,
            is_waived: false,
            lifetime_us: AtomicU64::new(lifetime_us(revocation_time)),
            newest_began_us: AtomicU64::new(0),
            wanted: Notify::new(),
            renewed: Notify::new(),
        }
    }

    /// Creates confirmations that treat the copy of the directory as confirmed, however old it is. Only for a host
    /// without a cluster, and for the rescue of a host whose directory is quarantined.
    pub fn waived(directory: watch::Receiver<Arc<State>>) -> Self {
        Self { is_waived: true, ..Self::new(Duration::ZERO, directory) }
    }

    /// Follows a change of `access.revocation_time`. It also holds for the confirmations that exist.
    pub(super) fn set_revocation_time(&self, revocation_time: Duration) {
        self.lifetime_us.store(lifetime_us(revocation_time), SeqCst);
    }

    /// The newest confirmation. It covers the states of the directory that are read after this call.
    fn newest(&self) -> Confirmation {
        Confirmation::vouch(self.newest_began_us.load(SeqCst))
    }

    /// The current state of the directory, with the confirmation `by`, which the caller must have read beforehand.
    fn covered_by(&self, by: Confirmation) -> ConfirmedDirectory {
        let state = self.directory.borrow().clone();
        let (access, rules) = state.confirmed_records(by);
        ConfirmedDirectory { state, confirmation: by, access, rules }
    }

    /// The directory, if its newest confirmation is still valid. Does not wait.
    pub fn current_if_valid(&self) -> Option<ConfirmedDirectory> {
        let newest = self.newest();
        self.is_valid(newest).then(|| self.covered_by(newest))
    }

    /// The directory, after a new confirmation if the newest one has expired. Fails if no majority confirms it in time.
    pub async fn recent(&self) -> Result<ConfirmedDirectory, Refusal> {
        match self.current_if_valid() {
            Some(confirmed) => Ok(confirmed),
            None => Box::pin(self.confirm()).await.ok_or_else(unconfirmed),
        }
    }

    /// Whether there has been any confirmation since this host's start.
    pub fn has_any(&self) -> bool {
        self.newest().began_us() != 0
    }

    /// Whether a call may still rely on a state that `confirmed` covers. If so, and the newest confirmation has reached
    /// half of its lifetime, also asks for the next one in the background.
    pub fn is_valid(&self, confirmed: Confirmation) -> bool {
        self.is_valid_at(confirmed, now_us().unwrap_or(u64::MAX))
    }

    fn is_valid_at(&self, confirmed: Confirmation, now_us: u64) -> bool {
        let lasts_us = self.lifetime_us.load(SeqCst);
        if lasts_us == UNLIMITED_US {
            return true;
        }
        let began_us = confirmed.began_us();
        let is_valid = began_us != 0 && now_us.saturating_sub(began_us) < lasts_us;
        if is_valid && now_us.saturating_sub(self.newest().began_us()) >= lasts_us / 2 {
            self.wanted.notify_one();
        }
        is_valid
    }

    /// Waits until the copy has every change that was acknowledged before this call. Returns `None` if no majority
    /// confirms that soon.
    pub async fn confirm(&self) -> Option<ConfirmedDirectory> {
        if self.is_waived {
            return self.current_if_valid();
        }
        let requested_at_us = now_us()?;
        let renewed = async {
            loop {
                let renewed = self.renewed.notified();
                let newest = self.newest();
                // Only a read that began after this call is certain to include all changes that were acknowledged
                // before it.
                if newest.began_us() >= requested_at_us.max(1) {
                    return self.covered_by(newest);
                }
                self.wanted.notify_one();
                renewed.await;
            }
        };
        tokio::time::timeout(CONFIRMATION_TIMEOUT, renewed).await.ok()
    }

    /// Makes a confirmation whenever a call asks for one. Never ends. `read` makes a linearizable read of the directory
    /// before the given deadline, and returns whether it has succeeded.
    pub async fn serve<F: Future<Output = bool>>(&self, read: impl Fn(Instant) -> F) {
        let mut pauses = RETRY_PAUSES;
        loop {
            self.wanted.notified().await;
            if let Some(began_us) = now_us()
                && read(Instant::now() + CONFIRMATION_TIMEOUT).await
            {
                self.newest_began_us.store(began_us.max(1), SeqCst);
                pauses.reset();
            } else {
                tokio::time::sleep(pauses.next_pause()).await;
            }
            self.renewed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn lasting_for(time: Duration) -> Confirmations {
        Confirmations::new(time, watch::channel(Arc::default()).1)
    }

    #[test]
    fn a_confirmation_is_renewed_at_half_of_its_time_and_ends_before_the_revocation_time() {
        let confirmations = lasting_for(Duration::from_micros(1_000));
        assert!(!confirmations.is_valid_at(confirmations.newest(), 1), "there was none");
        confirmations.newest_began_us.store(5_000, SeqCst);
        for (now_us, lasts, is_wanted) in [(5_449, true, false), (5_450, true, true), (5_900, false, false)] {
            assert_eq!(confirmations.is_valid_at(confirmations.newest(), now_us), lasts, "{now_us}");
            assert_eq!(confirmations.wanted.notified().now_or_never().is_some(), is_wanted, "{now_us}");
        }
    }

    #[tokio::test]
    async fn a_call_that_waits_asks_again_after_a_failure() {
        let confirmations = lasting_for(Duration::from_secs(10));
        let reads = AtomicU64::new(0);
        tokio::select! {
            () = confirmations.serve(|_| std::future::ready(reads.fetch_add(1, SeqCst) > 0)) => {}
            confirmed = confirmations.confirm() => assert!(confirmed.is_some()),
        }
        assert_eq!(reads.load(SeqCst), 2);
    }

    #[test]
    fn without_a_revocation_time_calls_need_no_confirmation() {
        let confirmations = lasting_for(Duration::ZERO);
        assert!(confirmations.is_valid_at(confirmations.newest(), u64::MAX));
        assert!(confirmations.wanted.notified().now_or_never().is_none());
    }
}
