//! The state that a guest's call shares with the SQL functions that it uses: its step count, the time and randomness of
//! its entry, and the reason for a refusal.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use rusqlite::Error as SqlError;
use telegraft_guest_text::Rules;

use crate::{cost::meter::Meter, postponed::PostponedWords, stamp::EntrySource};

/// The shared state of the current call. One per connection. Fields are atomic only because functions and hooks must be
/// `Send`; one thread uses them at a time.
#[derive(Debug, Default)]
pub(crate) struct GuestCall {
    /// Counts what the running statement costs.
    pub(crate) meter: Meter,
    /// The source of the functions' answers.
    pub(crate) entry: EntrySource,
    /// The rows whose words the running statement has left out of text indexes.
    pub(crate) postponed: PostponedWords,
    /// Whether the call is replayed for an engine with the first rules for texts.
    pub(crate) has_first_text_rules: AtomicBool,
    /// Why a statement was refused, for a message that says more than "not authorized".
    denied: Mutex<Option<String>>,
    is_denied: AtomicBool,
}

impl GuestCall {
    /// The state for a read-only connection, whose statements may be canceled.
    pub(crate) fn for_queries() -> GuestCall {
        GuestCall { meter: Meter::for_queries(), ..GuestCall::default() }
    }

    pub(crate) fn text_rules(&self) -> Rules {
        if self.has_first_text_rules.load(Relaxed) { Rules::First } else { Rules::Latest }
    }

    /// Whether the words of text indexes are postponed, because they would cost more in the running statement.
    pub(crate) fn postpones_words(&self) -> bool {
        self.meter.is_counting() && self.meter.weight() > 1 && self.text_rules() == Rules::Latest
    }

    /// Records why the statement is refused. Only the first reason is kept.
    pub(crate) fn deny(&self, why: impl Into<String>) {
        self.is_denied.store(true, Relaxed);
        let mut denied = self.denied.lock();
        denied.get_or_insert_with(|| why.into());
    }

    /// Records a refusal, and returns it as the error of the function that refuses.
    pub(crate) fn refuse(&self, why: String) -> SqlError {
        self.deny(why.clone());
        SqlError::UserFunctionError(why.into())
    }

    /// Takes the reason for which the last statement was refused; `None` if it was not refused.
    pub(crate) fn take_denied(&self) -> Option<String> {
        if !self.is_denied.swap(false, Relaxed) {
            return None;
        }
        self.denied.lock().take()
    }
}
