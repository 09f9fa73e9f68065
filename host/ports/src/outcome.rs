//! The result of a write or a read: a reply, a rejection (also a result), or a fault of this host.

use bytes::Bytes;

use crate::{cause::Cause, code::Code, fault::MachineFault};

/// A refused write or read. It is a result, the same on every replica, and not a fault.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{:?}: {cause}", cause.code())]
pub struct Rejection {
    /// The reason for the rejection.
    pub cause: Cause,
}

impl Rejection {
    /// A rejection by the module itself.
    pub fn module(code: Code, message: impl Into<String>) -> Self {
        Cause::Module { code, message: message.into() }.into()
    }

    /// The gRPC code for the client.
    #[must_use]
    pub fn code(&self) -> Code {
        self.cause.code()
    }

    /// The message for the client.
    #[must_use]
    pub fn message(&self) -> String {
        self.cause.to_string()
    }
}

impl From<Cause> for Rejection {
    fn from(cause: Cause) -> Self {
        Self { cause }
    }
}

/// The result of one write or read: the encoded reply, or a rejection.
pub type Outcome = Result<Bytes, Rejection>;

/// Why a call has ended without a reply. The reason is classified once, where it occurs.
#[derive(Debug)]
pub enum Ended {
    /// The call was rejected, which is a result.
    Rejected(Rejection),
    /// This host failed.
    Fault(MachineFault),
    /// The call has no result yet and must begin again. Never an outcome.
    Again,
}

impl Ended {
    /// The rejection, if the call cannot begin again.
    ///
    /// # Errors
    ///
    /// The fault, if the call did not end with a rejection.
    pub fn rejected(self) -> Result<Rejection, MachineFault> {
        match self {
            Ended::Rejected(rejection) => Ok(rejection),
            Ended::Fault(fault) => Err(fault),
            Ended::Again => Err(MachineFault::new(
                "a call was to begin again, and did not: this is a bug in Telegraft; please report it",
            )),
        }
    }
}

impl From<Cause> for Ended {
    fn from(cause: Cause) -> Self {
        Ended::Rejected(cause.into())
    }
}

impl From<MachineFault> for Ended {
    fn from(fault: MachineFault) -> Self {
        Ended::Fault(fault)
    }
}

impl From<Rejection> for Ended {
    fn from(rejection: Rejection) -> Self {
        Ended::Rejected(rejection)
    }
}

/// Cuts `text` at a character boundary to at most `max` bytes.
pub fn cut(text: &str, max: usize) -> &str {
    if text.len() <= max {
        return text;
    }
    let end = (0..=max).rev().find(|i| text.is_char_boundary(*i)).unwrap_or(0);
    text.get(..end).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_cut_at_a_character_boundary() {
        assert_eq!(cut("abc", 3), "abc");
        assert_eq!(cut("abc", 2), "ab");
        assert_eq!(cut("aé", 2), "a");
        assert_eq!(cut("é", 1), "");
    }
}
