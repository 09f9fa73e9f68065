//! The token of a client: when it is replaced, and that concurrent calls ask for a new one only once.

use std::{
    pin::Pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use tokio::time::{Instant, timeout_at};
use tonic::{Code, metadata::AsciiMetadataValue};

use crate::{
    error::{Applied, Error, OptionsError},
    lock::locked,
};

pub(crate) type Cause = Box<dyn std::error::Error + Send + Sync>;
type TokenProvider = Box<dyn Fn() -> Pin<Box<dyn Future<Output = Result<String, Cause>> + Send>> + Send + Sync>;

/// One token, or the lack of one.
#[derive(Default)]
pub(crate) struct Token {
    pub authorization: Option<AsciiMetadataValue>,
    /// Whose sessions its writes are in, as a host has said. A token that is never replaced does not need to know.
    pub principal: OnceLock<String>,
    is_refused: AtomicBool,
}

impl Token {
    fn new(text: &str) -> Result<Self, OptionsError> {
        let mut bearer: AsciiMetadataValue = format!("Bearer {text}").parse().map_err(|_| OptionsError::Token)?;
        bearer.set_sensitive(true);
        Ok(Self { authorization: Some(bearer), ..Self::default() })
    }
}

/// Where a client gets its token.
pub(crate) enum TokenSource {
    Fixed(Arc<Token>),
    Fresh {
        function: TokenProvider,
        current: Mutex<Option<Arc<Token>>>,
        /// Held while the function runs.
        refresh_lock: tokio::sync::Mutex<()>,
    },
}

impl TokenSource {
    pub fn fixed(text: Option<&str>) -> Result<Self, OptionsError> {
        let token = text.map(Token::new).transpose()?.unwrap_or_default();
        Ok(Self::Fixed(Arc::new(Token { principal: String::new().into(), ..token })))
    }

    pub fn fresh(function: TokenProvider) -> Self {
        Self::Fresh { function, current: Mutex::default(), refresh_lock: tokio::sync::Mutex::default() }
    }

    /// The token for the next attempt.
    pub async fn get(&self, deadline: Instant) -> Result<Arc<Token>, Error> {
        let (function, current, turn) = match self {
            Self::Fixed(token) => return Ok(token.clone()),
            Self::Fresh { function, current, refresh_lock: turn } => (function, current, turn),
        };
        let usable = || locked(current).clone().filter(|token| !token.is_refused.load(Relaxed));
        if let Some(token) = usable() {
            return Ok(token);
        }
        let refresh = async {
            let _guard = turn.lock().await;
            // Another call may have fetched a token while this one waited for the lock.
            if let Some(token) = usable() {
                return Ok(token);
            }
            let token = Arc::new(Token::new(&function().await?)?);
            *locked(current) = Some(token.clone());
            Ok::<_, Cause>(token)
        };
        let timed_out =
            |_| Error::new(Code::DeadlineExceeded, "the function for tokens has not returned in time", Applied::No);
        timeout_at(deadline, refresh).await.map_err(timed_out)?.map_err(|cause| {
            let message = format!("the function for tokens has failed: {cause}");
            Error { source: Some(cause.into()), ..Error::new(Code::Unauthenticated, message, Applied::No) }
        })
    }

    /// Marks `token` as refused if `error` says so and a new token can be fetched. Returns whether it has done so: the
    /// next [`Self::get`] then fetches a new token.
    pub fn invalidate_if_refused(&self, token: &Token, error: &Error) -> bool {
        let is_refused = error.reason == "UNAUTHENTICATED" && matches!(self, Self::Fresh { .. });
        token.is_refused.fetch_or(is_refused, Relaxed);
        is_refused
    }
}
