//! Refuses Raft messages that no correct host sends, and that would do lasting harm. The core refuses what contradicts
//! itself or the log; these checks need a clock or the formats of snapshots, which the core does not have.

use prost::Message as _;
use telegraft_directory::DIRECTORY_GROUP;
use telegraft_machine::decode_snapshot_info;
use telegraft_proto::internal::DirectoryState;
use telegraft_raft::{Message, MessageKind, Snapshot, Term};
use telegraft_server_base::admission::bounds::Bound;
use telegraft_server_member::host::state::HostState;

/// Terms up to this one are accepted whatever the clock says. Elections without a pause need 20 years to reach it.
const TERM_ALWAYS_MAX: Term = 1 << 32;
/// Number of terms by which a message may always be ahead of its receiver, so that elections continue if the clocks are
/// set back after a forged term.
const TERMS_AHEAD_MAX: Term = 16;

/// Whether a peer's message may be passed to its group, whose term on this host is `own_term`. Counts it if not.
pub fn is_plausible(host: &HostState, group: u64, message: &Message, own_term: impl FnOnce() -> Term) -> bool {
    let Message { from, term, .. } = *message;
    let (bound, what) = if term > TERM_ALWAYS_MAX && term > term_max(host.clock.now_us(), own_term()) {
        (Bound::PeerTerm, format!("the term {term}, which elections cannot have reached"))
    } else if message.kind == MessageKind::Propose {
        // Hosts forward commands by `Peer.Forward`, where they are checked.
        (Bound::PeerCommand, "a proposal in a Raft message".to_owned())
    } else if let Some(flaw) = message.snapshot.as_ref().and_then(|snapshot| snapshot_flaw(host, group, snapshot)) {
        (Bound::PeerSnapshot, format!("a snapshot that {flaw}"))
    } else {
        return true;
    };
    let why =
        format!("a message was dropped: host {from}, or a process that claims to be it, sent {what} (group {group})");
    host.ports.bounds.count_refusal(bound, &why);
    false
}

/// The highest term that is accepted: the number of microseconds since the Unix epoch. A group that gets the highest
/// term that the core accepts can never elect a leader again. This bound is far below that one, and rises faster than
/// elections can raise a term. It is about the same on all hosts, so it also admits the current term on a host that was
/// away for years.
fn term_max(now_us: u64, own_term: Term) -> Term {
    now_us.max(own_term.saturating_add(TERMS_AHEAD_MAX))
}

/// Why a machine could not be restored from a snapshot; `None` if it could. A failed restoration stops the host,
/// because the core has already given up its log. The files of a snapshot are checked when they have arrived.
fn snapshot_flaw(host: &HostState, group: u64, snapshot: &Snapshot) -> Option<&'static str> {
    if group == DIRECTORY_GROUP {
        // Compare with the directory's id, not the host's. The directory keeps the id with which it was founded, while
        // a recovery gives the hosts another one. A host that has joined since has no directory yet, and accepts any
        // id.
        let own = &host.directory.current().cluster_id;
        return match DirectoryState::decode(snapshot.data.clone()) {
            Ok(state) if !state.cluster_id.is_empty() && (own.is_empty() || state.cluster_id == *own) => None,
            _ => Some("is not a directory of this cluster"),
        };
    }
    match decode_snapshot_info(&snapshot.data) {
        None => Some("describes no files"),
        Some(info) if (info.index, info.term) != (snapshot.meta.index, snapshot.meta.term) => {
            Some("describes the files of another entry")
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use telegraft_config::settings::Settings;

    use super::*;

    #[tokio::test]
    async fn a_host_that_was_away_accepts_every_term_that_another_host_has_accepted() {
        let host = HostState::standalone_for_tests(Settings::default());
        let accepts =
            |term, own| is_plausible(&host, 1, &Message { term, ..Message::new(MessageKind::Vote, 2, 1) }, || own);
        assert!(accepts(TERM_ALWAYS_MAX, 0) && accepts(host.clock.now_us(), 0));
        let tomorrow = host.clock.now_us() + 86_400_000_000;
        assert!(!accepts(tomorrow, 7) && !accepts(u64::MAX / 4, 7));
        assert!(accepts(tomorrow + 1, tomorrow), "the clock was set back");
    }
}
