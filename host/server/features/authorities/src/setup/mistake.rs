//! The error of a start that cannot succeed until the operator changes something.

/// A join token, a recovery file or a setting is wrong. Starting the host again as it is would not help.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SetupMistake(String);

/// The error for a mistake. The message says what to do.
pub(super) fn mistake(message: impl Into<String>) -> anyhow::Error {
    SetupMistake(message.into()).into()
}

/// Marks an error as a mistake.
pub(super) fn as_mistake(error: anyhow::Error) -> anyhow::Error {
    mistake(telegraft_ports::chain(&*error))
}
