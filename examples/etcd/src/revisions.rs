//! The bounds of the store's history, and the header that reports the revision in each response.

use telegraft_guest::{Failure, Query, params};

use crate::proto::ResponseHeader;

/// A module does not know its hosts, so the machine appears as one member that has always been the leader.
pub(crate) const MEMBER_ID: u64 = 1;
pub(crate) const RAFT_TERM: u64 = 1;
const CLUSTER_ID: u64 = 1;

telegraft_guest::row! {
    /// The only row of the table `revisions`. `pruned <= compacted <= newest` always holds.
    #[derive(Clone, Copy)]
    pub struct Revisions {
        pub newest: i64,
        /// The oldest revision that a range can read, or at which a watch can start.
        pub compacted: i64,
        /// The oldest revision whose events an open watch can still get.
        pub pruned: i64,
    }
}

impl Revisions {
    pub fn load(query: &Query<'_>) -> Result<Self, Failure> {
        query.query_one("SELECT newest, compacted, pruned FROM revisions", params![])
    }

    pub fn header(self) -> Option<ResponseHeader> {
        header_at(self.newest)
    }
}

/// The field `header` of a response.
pub(crate) fn header_at(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { cluster_id: CLUSTER_ID, member_id: MEMBER_ID, revision, raft_term: RAFT_TERM })
}
