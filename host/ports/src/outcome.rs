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
pub enum CallAbort {
    /// The call was rejected, which is a result.
    Rejected(Rejection),
    /// This host failed.
    Fault(MachineFault),
}

impl CallAbort {
    /// The rejection.
    ///
    /// # Errors
    ///
    /// The fault, if the call did not end with a rejection.
    pub fn into_rejection(self) -> Result<Rejection, MachineFault> {
        match self {
            CallAbort::Rejected(rejection) => Ok(rejection),
            CallAbort::Fault(fault) => Err(fault),
        }
    }
}

impl From<Cause> for CallAbort {
    fn from(cause: Cause) -> Self {
        CallAbort::Rejected(cause.into())
    }
}

impl From<MachineFault> for CallAbort {
    fn from(fault: MachineFault) -> Self {
        CallAbort::Fault(fault)
    }
}

impl From<Rejection> for CallAbort {
    fn from(rejection: Rejection) -> Self {
        CallAbort::Rejected(rejection)
    }
}

/// Cuts `text` at a character boundary to at most `max` bytes.
pub fn truncate_text(text: &str, max: usize) -> &str {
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
        assert_eq!(truncate_text("abc", 3), "abc");
        assert_eq!(truncate_text("abc", 2), "ab");
        assert_eq!(truncate_text("aé", 2), "a");
        assert_eq!(truncate_text("é", 1), "");
    }
}
