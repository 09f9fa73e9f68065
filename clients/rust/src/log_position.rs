//! How far a client has seen its machine's log, and which log that is.
//!
//! Origins have no order, and a reply may come from a host that is behind. So only `OTHER_ORIGIN`, which a host says
//! after a majority has confirmed it, moves a client from one origin to another.

/// An index with its origin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogPosition {
    pub index: u64,
    /// Empty until a host has named one. Hosts of release 021b4586 do so only for subscriptions.
    pub origin: String,
}

impl LogPosition {
    /// Raises the index to `index`, unless `origin` names another log. An empty `origin` stands for the client's own.
    pub fn observe(&mut self, index: u64, origin: &str) {
        if self.origin.is_empty() {
            origin.clone_into(&mut self.origin);
        }
        if origin.is_empty() || origin == self.origin {
            self.index = self.index.max(index);
        }
    }

    /// Moves to the log `current`, after a host has refused the origin `refused`. If a concurrent call has moved on
    /// already, this only observes the index.
    pub fn start_over(&mut self, refused: &str, current: Self) {
        if self.origin == refused && current.origin != refused {
            *self = current;
        } else {
            self.observe(current.index, &current.origin);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(index: u64, origin: &str) -> LogPosition {
        LogPosition { index, origin: origin.to_owned() }
    }

    #[test]
    fn only_a_refusal_of_its_own_origin_moves_a_client() {
        let mut client = LogPosition::default();
        client.observe(200, "old");
        client.observe(6, "new");
        assert_eq!(client, seen(200, "old"));
        client.start_over("old", seen(6, "new"));
        client.observe(8, "new");
        // Late answers to calls that were under way.
        client.observe(201, "old");
        client.start_over("old", seen(7, "new"));
        client.start_over("older", seen(199, "old"));
        assert_eq!(client, seen(8, "new"));
        client.observe(9, "");
        assert_eq!(client, seen(9, "new"));
    }
}
