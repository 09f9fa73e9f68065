//! [`Output`]: what a write produces besides rows.

#[cfg(target_family = "wasm")]
use std::time::Duration;

use crate::HttpRequest;
#[cfg(target_family = "wasm")]
use crate::bindings::telegraft::machine::{alarms, calls, events};

/// One call of the imports `events`, `alarms` and `calls`, or in a native test of `cancellation`.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub enum Output<'a> {
    Emit {
        topic: &'a str,
        payload: &'a [u8],
    },
    Follow {
        topic: &'a str,
        other: &'a str,
    },
    Unfollow {
        topic: &'a str,
        other: &'a str,
    },
    SetAlarm {
        name: &'a str,
        at_us: u64,
        payload: &'a [u8],
    },
    CancelAlarm {
        name: &'a str,
    },
    Http {
        request: &'a HttpRequest,
        callback: Option<Callback<'a>>,
    },
    Write {
        machine: &'a str,
        method: &'a str,
        request: &'a [u8],
        callback: Option<Callback<'a>>,
    },
    #[cfg(not(target_family = "wasm"))]
    CancelCall {
        name: &'a str,
    },
}

/// The name of a call's handler, and its value.
#[derive(Clone, Copy, Debug)]
pub struct Callback<'a>(pub &'a str, pub &'a [u8]);

#[cfg(target_family = "wasm")]
impl Output<'_> {
    /// Calls the host. This is not a function of `Store`, and is always inlined, so that a component imports only the
    /// functions that its module uses.
    #[inline(always)]
    pub(crate) fn send(self) {
        let passed = |Callback(handler, value)| calls::Callback { handler, value };
        match self {
            Self::Emit { topic, payload } => events::emit(topic, payload),
            Self::Follow { topic, other } => events::follow(topic, other),
            Self::Unfollow { topic, other } => events::unfollow(topic, other),
            Self::SetAlarm { name, at_us, payload } => alarms::set(name, at_us, payload),
            Self::CancelAlarm { name } => alarms::cancel(name),
            Self::Http { request, callback } => http(request, callback.map(passed)),
            Self::Write { machine, method, request, callback } => {
                calls::write(machine, method, request, callback.map(passed))
            }
        }
    }
}

#[cfg(target_family = "wasm")]
fn http(request: &HttpRequest, callback: Option<calls::Callback<'_>>) {
    let HttpRequest { method, url, headers, body, timeout, retry } = request;
    // Rounded up, because 0 stands for a default.
    let ms = |time: Duration| time.as_nanos().div_ceil(1_000_000);
    let short_ms = |time| ms(time).try_into().unwrap_or(u32::MAX);
    let headers: Vec<_> = headers
        .iter()
        .map(|it| calls::Header { name: &it.name, value: &it.value, secret: it.secret.as_deref() })
        .collect();
    let retry = calls::Retry {
        attempts: retry.attempts,
        first_pause_ms: short_ms(retry.first_pause),
        pause_max_ms: short_ms(retry.pause_max),
        give_up_after_ms: ms(retry.give_up_after).try_into().unwrap_or(u64::MAX),
        statuses: &retry.statuses,
    };
    calls::http(
        calls::HttpRequest { method, url, headers: &headers, body, timeout_ms: short_ms(*timeout), retry },
        callback,
    );
}
