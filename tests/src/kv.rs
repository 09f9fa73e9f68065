//! The load of the module `kv` that the campaign of faults and the simulator of whole hosts share: what clients send to
//! a machine by its name, the record of what they saw, and its check. Each runner sends the calls in its own way.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Result, bail};
use telegraft_client::{Client, Consistency};
use telegraft_linearizability::{
    Call, History, Outcome, Verdict, check,
    names::{Content, Names, Op},
};
use telegraft_proto::kv::{GetReply, KeyValue, PutRequest, ScanReply, ScanRequest};
use tokio::time::Instant;

/// The key that all clients of names write and read.
pub const KEY: &str = "key";
/// The method that writes a key.
pub const PUT: &str = "kv.v1.Kv/Put";
/// The number of the operator in a record of names. Clients count from 1.
pub const OPERATOR: u8 = 0;

/// A write of [`KEY`].
pub fn put(value: u64) -> PutRequest {
    PutRequest { key: KEY.to_owned(), value: value.to_be_bytes().to_vec().into() }
}

/// What a read of [`KEY`] has returned.
pub fn content(reply: &GetReply) -> Content {
    Content { value: reply.value[..].try_into().map_or(u64::MAX, u64::from_be_bytes), version: reply.version }
}

/// A machine's keys with a prefix, read linearizably.
///
/// # Errors
///
/// If a page cannot be read.
pub async fn scan(client: &Client, prefix: &str) -> Result<Vec<KeyValue>> {
    let client = client.with_consistency(Consistency::Linearizable);
    let mut all = Vec::new();
    let mut request = ScanRequest { prefix: prefix.to_owned(), limit: 1_000, page_token: String::new() };
    loop {
        let page: ScanReply = client.read("kv.v1.Kv/Scan", &request).await?;
        all.extend(page.items);
        if page.next_page_token.is_empty() {
            return Ok(all);
        }
        request.page_token = page.next_page_token;
    }
}

/// A history to which concurrent clients add their operations as they happen.
pub struct Record<O, R> {
    began: Instant,
    history: Mutex<History<O, R>>,
}

impl<O, R> Record<O, R> {
    /// An empty record, whose times are microseconds since `began`.
    pub fn new(began: Instant) -> Self {
        Self { began, history: Mutex::default() }
    }

    /// The time on the record's clock.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.now().as_micros()).unwrap_or(u64::MAX)
    }

    /// The operations so far.
    pub fn history(&self) -> MutexGuard<'_, History<O, R>> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the beginning of an operation. Its outcome is unknown until it is ended.
    pub fn begin(&self, client: impl Into<u64>, op: O) -> Call {
        self.history().call(client.into(), op, self.now_us())
    }

    /// Records that it has returned, or with `None` that it has had no effect.
    pub fn end(&self, call: Call, ret: Option<R>) {
        match ret {
            Some(ret) => self.history().returned(call, ret, self.now_us()),
            None => self.history().no_effect(call),
        }
    }

    /// The number of operations that a check must explain, and how many of these have an unknown outcome.
    pub fn counts(&self) -> (usize, usize) {
        let history = self.history();
        let unknown = history.operations().iter().filter(|one| matches!(one.outcome, Outcome::Unknown)).count();
        (history.operations().iter().filter(|one| one.ret().is_some()).count() + unknown, unknown)
    }
}

/// Checks that one order of all calls by name and all changes of names explains what the clients saw.
///
/// # Errors
///
/// If there is none, or that cannot be decided.
pub fn check_names(history: &History<Op, Content>) -> Result<()> {
    match check(history, &Names) {
        Verdict::Linearizable => Ok(()),
        Verdict::NotLinearizable { explanation, .. } => bail!("the calls by name are not linearizable: {explanation}"),
        Verdict::Undecided { explanation, .. } => bail!("the history is too hard to check: {explanation}"),
    }
}
