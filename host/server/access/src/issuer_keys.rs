//! The keys that a host fetches from one issuer: when it asks, and what holds while the issuer gives no usable answer.
//!
//! It asks at its start, at an interval, and for a JWT with an unknown key (OpenID Connect Core, section 10.1.1). The
//! newest set is also kept in the data folder, as `issuer-HASH.json`, for a host that starts while the issuer is down.
//! `HASH` is 16 hexadecimal digits that stand for the issuer's settings. The file has the set's text as one JSON
//! string.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Context as _;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use telegraft_conditions::{
    Condition, Subject,
    kinds::security::{ISSUER_FAILING, ISSUER_WITHOUT_KEYS},
};
use telegraft_config::settings::IssuerSettings;
use telegraft_ports::{anchor, chain};
use telegraft_retry::Backoff;
use telegraft_server_base::disk::files::replace_file;
use telegraft_server_controllers::Trigger;
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, timeout},
};

use crate::{
    discovery::Discovery,
    jwt::{Keys, NO_KEY, UnverifiedJwt},
};

/// Minimum time between two fetches that callers cause. Anybody can send a JWT with an unknown key.
const ON_DEMAND_PAUSE: Duration = Duration::from_secs(5);
/// Maximum time for which a call waits for a fetch. It is less than the first attempt of a client library takes.
const FETCH_WAIT_MAX: Duration = Duration::from_millis(1_500);
/// The pauses after failed fetches.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Wakes the controllers that all issuers share.
#[derive(Clone, Default)]
pub struct Triggers {
    /// Woken when a caller requests a fetch.
    pub requested: Trigger,
    /// Woken when an issuer's keys may have changed.
    pub changed: Trigger,
}

/// The keys of one issuer.
pub struct FetchedKeys {
    /// Tells it from all others of this process. One URL may have settings for several audiences.
    pub serial: u64,
    /// The issuer's URL.
    pub issuer: String,
    discovery: Discovery,
    /// The time between two fetches while the issuer answers.
    interval: Duration,
    triggers: Triggers,
    /// The pauses after failures. The lock is held during a fetch, so that fetches do not overlap.
    retry_pauses: tokio::sync::Mutex<Backoff>,
    /// The text of the set that this process has last written to the data folder.
    stored_text: Mutex<Arc<str>>,
    /// The folder and the name of the file with the newest set.
    folder: PathBuf,
    file_name: String,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    keys: Arc<Keys>,
    /// The text that `keys` were read from. Empty before the first one.
    text: Arc<str>,
    /// Why the newest fetch has failed.
    failure: Option<String>,
    /// The number of fetches that have started. Fetches are numbered from 1, so this is also the newest one's number.
    fetches_started: u64,
    /// The number of fetches that have finished, with or without success.
    fetches_finished: u64,
    /// The newest fetch that a caller has requested. It may have happened already.
    requested_fetch: Option<FetchRequest>,
    /// When the next fetch is due if no caller requests one. `None` before the first.
    next_fetch_at: Option<Instant>,
}

/// A caller's request for a fetch ahead of the interval.
#[derive(Clone, Copy)]
struct FetchRequest {
    /// The number of the fetch that fulfills the request.
    number: u64,
    not_before: Instant,
}

impl State {
    /// Whether a caller has requested a fetch that has not started yet.
    fn has_pending_request(&self) -> bool {
        self.requested_fetch.is_some_and(|request| request.number > self.fetches_started)
    }
}

impl FetchedKeys {
    /// The state of an issuer that has not been asked yet.
    pub fn new(settings: &IssuerSettings, interval: Duration, data_dir: &Path, triggers: &Triggers) -> Arc<Self> {
        static NEXT_SERIAL: AtomicU64 = AtomicU64::new(0);
        let IssuerSettings { issuer, keys_url, audience, .. } = settings;
        let hash = Sha256::digest(format!("{issuer}\n{keys_url}\n{audience}"));
        let name = format!("issuer-{:016x}.json", hash.iter().take(8).fold(0, |all, byte| all << 8 | u64::from(*byte)));
        Arc::new(Self {
            serial: NEXT_SERIAL.fetch_add(1, Relaxed),
            issuer: issuer.clone(),
            discovery: Discovery::new(settings),
            interval,
            triggers: triggers.clone(),
            retry_pauses: tokio::sync::Mutex::new(RETRY_PAUSES),
            stored_text: Mutex::default(),
            folder: data_dir.to_owned(),
            file_name: name,
            state: watch::Sender::new(State::default()),
        })
    }

    /// The keys that are valid now.
    pub fn keys(&self) -> Arc<Keys> {
        self.state.borrow().keys.clone()
    }

    /// Requests a fetch if no key fits a JWT, and waits up to [`FETCH_WAIT_MAX`] for the key. If the rate limit puts
    /// that fetch beyond this time, waits only for the fetch that is already running, if any.
    pub async fn fetch_if_key_unknown(&self, jwt: &UnverifiedJwt) {
        if !self.keys().lack_key_for(jwt) {
            return;
        }
        let now = Instant::now();
        let mut awaited_fetch = None;
        let is_new_request = self.state.send_if_modified(|state| {
            // A fetch that has already started may have missed the key, so only a pending request can be shared.
            let is_new = !state.has_pending_request();
            if is_new {
                let not_before = match state.requested_fetch {
                    None => now,
                    // A periodic fetch has fulfilled the last request early, so that request's time is still unused.
                    Some(last) if last.not_before > now => last.not_before,
                    Some(last) => now.max(last.not_before + ON_DEMAND_PAUSE),
                };
                state.requested_fetch = Some(FetchRequest { number: state.fetches_started + 1, not_before });
            }
            awaited_fetch = state.requested_fetch.map(|request| {
                if request.not_before < now + FETCH_WAIT_MAX { request.number } else { state.fetches_started }
            });
            is_new
        });
        if is_new_request {
            self.triggers.requested.wake();
        }
        let mut changes = self.state.subscribe();
        let answered =
            changes.wait_for(|state| Some(state.fetches_finished) >= awaited_fetch || !state.keys.lack_key_for(jwt));
        let _ = timeout(FETCH_WAIT_MAX, answered).await;
    }

    /// Whether no key fits a JWT while this host's set may be outdated: a fetch is running, or the last one has failed.
    /// The JWT may then be valid, so its holder should try again.
    pub fn may_lack_new_key(&self, claimed: &UnverifiedJwt) -> bool {
        let state = self.state.borrow();
        let is_current =
            state.fetches_finished > 0 && state.fetches_finished == state.fetches_started && state.failure.is_none();
        !is_current && state.keys.lack_key_for(claimed)
    }

    /// What is wrong with the issuer's answers, for an operator.
    pub fn failure(&self) -> Option<Condition> {
        let state = self.state.borrow();
        let issuer = &self.issuer;
        let message = match (&state.failure, state.keys.is_empty()) {
            (Some(why), true) => format!("JWTs of {issuer} are refused, because its keys cannot be fetched: {why}"),
            (Some(why), false) => {
                format!("the keys of {issuer} cannot be fetched, so its earlier ones stay valid: {why}")
            }
            (None, true) if state.fetches_finished > 0 => format!("JWTs of {issuer} are refused, because {NO_KEY}"),
            (None, _) => return None,
        };
        let kind = if state.keys.is_empty() { &ISSUER_WITHOUT_KEYS } else { &ISSUER_FAILING };
        Some(Condition::new(kind, Subject::Issuer(issuer.clone()), message))
    }

    /// Whether the data folder may lack the newest set.
    pub fn needs_storing(&self) -> bool {
        self.state.borrow().text != *self.stored_text.lock()
    }

    /// Writes the newest set to the data folder.
    pub async fn store(&self) -> anyhow::Result<()> {
        let text = self.state.borrow().text.clone();
        // The path is from before the data folder was locked.
        let folder = anchor::resolve(&self.folder);
        let name = self.file_name.clone();
        let written_text = text.clone();
        let written = spawn_blocking(move || replace_file(&folder, &name, &&*written_text)).await?;
        written.with_context(|| format!("cannot store the issuer's keys in {} for the next start", self.file_name))?;
        *self.stored_text.lock() = text;
        Ok(())
    }

    /// The number of the newest fetch that a caller has requested.
    pub fn newest_request(&self) -> Option<u64> {
        self.state.borrow().requested_fetch.map(|request| request.number)
    }

    /// The time until the next fetch is due: at the interval, sooner after a failure, or at a caller's request.
    pub fn time_until_fetch(&self) -> Duration {
        let state = self.state.borrow();
        let Some(planned_at) = state.next_fetch_at else { return Duration::ZERO };
        let due_at = match state.requested_fetch {
            Some(request) if state.has_pending_request() => planned_at.min(request.not_before),
            _ => planned_at,
        };
        due_at.saturating_duration_since(Instant::now())
    }

    /// Fetches the keys if that is due, and plans the next fetch. Returns whether the issuer has answered with a set.
    pub async fn fetch_if_due(&self) -> bool {
        let mut retry_pauses = self.retry_pauses.lock().await;
        if !self.time_until_fetch().is_zero() {
            return false;
        }
        let has_answered = self.fetch().await;
        let pause = if has_answered {
            retry_pauses.reset();
            self.interval
        } else {
            retry_pauses.next_pause().min(self.interval)
        };
        self.state.send_modify(|state| state.next_fetch_at = Some(Instant::now() + pause));
        has_answered
    }

    /// Fetches the keys once. Returns whether the issuer has answered with a set.
    async fn fetch(&self) -> bool {
        let reported = self.failure();
        self.state.send_modify(|state| state.fetches_started += 1);
        let (set, failure) = match self.discovery.fetch_keys().await {
            Ok(set) => (Some(set), None),
            Err(error) => (self.load_stored_set().await, Some(chain(&*error))),
        };
        let has_answered = failure.is_none();
        self.state.send_modify(|state| {
            // An unchanged set is not replaced, because that would drop its cache of verified JWTs.
            if let Some((text, keys)) = set.filter(|(text, _)| **text != *state.text) {
                state.text = text.into();
                state.keys = Arc::new(keys);
            }
            state.failure = failure;
            state.fetches_finished = state.fetches_started;
        });
        self.triggers.changed.wake();
        match self.failure() {
            Some(failure) if Some(&failure) != reported.as_ref() => tracing::warn!("{}", failure.message),
            None if reported.is_some() => tracing::info!(issuer = self.issuer, "the issuer's keys were fetched again"),
            _ => {}
        }
        has_answered
    }

    /// The set from before this host's start, if it has no newer one. It counts only after a failure, because the
    /// issuer may have withdrawn a key meanwhile.
    async fn load_stored_set(&self) -> Option<(String, Keys)> {
        if !self.state.borrow().text.is_empty() {
            return None;
        }
        let path = anchor::resolve(&self.folder.join(&self.file_name));
        let text: String = serde_json::from_slice(&tokio::fs::read(path).await.ok()?).ok()?;
        Keys::parse_allowing_empty(&text).ok().map(|keys| (text, keys))
    }
}
