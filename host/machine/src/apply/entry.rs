//! Decodes an entry's command, and decides what kind of transaction it needs.

use prost::Message;
use telegraft_proto::internal::{Command, command::Body, rollback::Way};
use telegraft_raft::{Entry, EntryKind};

/// The decoded data of an entry.
pub(crate) enum DecodedEntry {
    /// The entry has no command for the machine.
    Nothing,
    /// The data cannot be decoded: no host writes such an entry.
    Malformed,
    Command(Box<Command>),
}

impl DecodedEntry {
    pub(crate) fn decode(entry: &Entry) -> DecodedEntry {
        if entry.kind != EntryKind::Normal || entry.data.is_empty() {
            return DecodedEntry::Nothing;
        }
        Command::decode(entry.data.clone())
            .map_or(DecodedEntry::Malformed, |command| DecodedEntry::Command(Box::new(command)))
    }

    /// The body of the command; `None` if the entry has no command, or the command has no body.
    pub(crate) fn body(&self) -> Option<&Body> {
        match self {
            DecodedEntry::Command(command) => command.body.as_ref(),
            _ => None,
        }
    }
}

/// Whether a transaction must begin with this entry. An activation or rollback needs that, because the state before it
/// is copied from the last commit.
pub(crate) fn begins_a_transaction(body: &Body) -> bool {
    matches!(body, Body::Activate(_) | Body::Rollback(_))
}

/// Whether the entry replaces the guest's tables by those of a kept state. Foreign keys must be off for that.
pub(crate) fn replaces_the_data(body: &Body) -> bool {
    matches!(body, Body::Rollback(rollback) if rollback.way() == Way::KeptState)
}
