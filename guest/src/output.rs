//! [`Output`]: what a write produces besides rows.

/// One call of the imports `events` and `alarms`.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum Output<'a> {
    Emit { topic: &'a str, payload: &'a [u8] },
    Follow { topic: &'a str, other: &'a str },
    Unfollow { topic: &'a str, other: &'a str },
    SetAlarm { name: &'a str, at_us: u64, payload: &'a [u8] },
    CancelAlarm { name: &'a str },
}

#[cfg(target_family = "wasm")]
impl Output<'_> {
    /// Calls the host. This is not a function of `Store`, and is always inlined, so that a component imports only the
    /// functions that its module uses.
    #[inline(always)]
    pub(crate) fn send(self) {
        use crate::bindings::telegraft::machine::{alarms, events};

        match self {
            Self::Emit { topic, payload } => events::emit(topic, payload),
            Self::Follow { topic, other } => events::follow(topic, other),
            Self::Unfollow { topic, other } => events::unfollow(topic, other),
            Self::SetAlarm { name, at_us, payload } => alarms::set(name, at_us, payload),
            Self::CancelAlarm { name } => alarms::cancel(name),
        }
    }
}
