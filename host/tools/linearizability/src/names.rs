//! What calls by a machine's name may return: the cluster as one object, in which each name leads to one versioned
//! value or to none. So a call that reaches a machine after it has lost the name has no place in any order.

use std::collections::HashSet;

use super::{Model, Operation, Outcome};

/// The names of the machines that clients call and the operator changes.
pub const NAMES: [&str; 3] = ["a", "b", "c"];

/// A position in [`NAMES`].
pub type Name = usize;

/// The value of a machine's key. Version 0 says that it has none yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Content {
    /// What the last write has put there.
    pub value: u64,
    /// Number of writes so far.
    pub version: u64,
}

/// A client's call, or an operator's change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    /// A write of this value.
    Put(Name, u64),
    /// A linearizable read.
    Get(Name),
    /// The name gets a new machine with this content, or loses its machine.
    Bind(Name, Option<Content>),
    /// The second name gets the machine of the first.
    Rename(Name, Name),
}

/// The model. Only a `Put` may have an unknown outcome: the operator finds out those of the changes.
pub struct Names;

impl Model for Names {
    type Op = Op;
    /// The content after a `Put` or at a `Get`.
    type Ret = Content;
    type State = [Option<Content>; NAMES.len()];

    fn init(&self) -> Self::State {
        Default::default()
    }

    fn step(&self, state: &Self::State, op: &Op, ret: Option<&Content>) -> Option<Self::State> {
        let mut state = *state;
        match *op {
            Op::Put(name, value) => {
                let version = state[name]?.version + 1;
                state[name] = Some(Content { value, version });
                if ret.is_some_and(|ret| ret.version != version) {
                    return None;
                }
            }
            Op::Get(name) => {
                if ret.is_some() && state[name].as_ref() != ret {
                    return None;
                }
            }
            Op::Bind(name, content) => state[name] = content,
            Op::Rename(from, to) => state[to] = Some(state[from].take()?),
        }
        Some(state)
    }

    fn changes_nothing(&self, op: &Op, _ret: Option<&Content>) -> bool {
        matches!(op, Op::Get(_))
    }

    /// A write only raises the version of the machine that has its name.
    fn may_help(&self, state: &Self::State, unknown: &Op, open: &Op, ret: &Content) -> bool {
        let Op::Put(written, _) = *unknown else { return true };
        let version = state[written].unwrap_or_default().version;
        match *open {
            Op::Put(name, _) => name == written && version + 1 < ret.version,
            Op::Get(name) => name == written && version < ret.version,
            Op::Rename(from, _) => from == written,
            Op::Bind(..) => false,
        }
    }

    /// All values that no read has returned become 0, so that their writes are alike.
    fn simplify(&self, mut operations: Vec<Operation<Op, Content>>) -> Vec<Operation<Op, Content>> {
        let reads = operations.iter().filter(|operation| matches!(operation.op, Op::Get(_)));
        let read: HashSet<u64> = reads.filter_map(|operation| Some(operation.ret()?.value)).collect();
        for operation in &mut operations {
            if let (Op::Put(_, value), Outcome::Unknown) = (&mut operation.op, &operation.outcome)
                && !read.contains(value)
            {
                *value = 0;
            }
        }
        operations
    }

    fn describe(&self, op: &Op, ret: Option<&Content>) -> String {
        let seen = ret.map_or_else(String::new, |ret| format!(" -> {} at version {}", ret.value, ret.version));
        match *op {
            Op::Put(name, value) => format!("put {value} to {}{seen}", NAMES[name]),
            Op::Get(name) => format!("get from {}{seen}", NAMES[name]),
            Op::Bind(name, None) => format!("drop {}", NAMES[name]),
            Op::Bind(name, Some(content)) => format!("give {} a machine at version {}", NAMES[name], content.version),
            Op::Rename(from, to) => format!("rename {} to {}", NAMES[from], NAMES[to]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{History, check};

    /// Checks operations that follow each other. Each has the version that it returned, or an unknown outcome.
    fn is_allowed(operations: &[(Op, Option<u64>)]) -> bool {
        let mut history = History::new();
        history.push(0, Op::Bind(0, Some(Content::default())), 0, Some((Content::default(), 1)));
        for (at, (op, version)) in (1..).zip(operations) {
            history.push(at, *op, at * 10, version.map(|version| (Content { value: 7, version }, at * 10 + 1)));
        }
        check(&history, &Names).is_linearizable()
    }

    #[test]
    fn a_write_follows_its_machine_and_not_an_old_name() {
        let put = Op::Put(0, 7);
        let rename = (Op::Rename(0, 1), Some(0));
        assert!(is_allowed(&[(put, Some(1)), rename, (Op::Get(1), Some(1))]));
        assert!(is_allowed(&[(put, None), rename, (Op::Get(1), Some(1))]));
        assert!(!is_allowed(&[rename, (put, Some(1))]));
        assert!(!is_allowed(&[rename, (put, None), (Op::Get(1), Some(1))]));
    }

    #[test]
    fn a_machine_that_takes_the_place_of_another_has_its_own_writes_and_no_others() {
        let second = (Op::Bind(1, Some(Content::default())), Some(0));
        let own = (Op::Put(0, 7), Some(1));
        let old = (Op::Put(1, 7), Some(1));
        let then = |last| [second, own, old, (Op::Put(1, 7), Some(2)), (Op::Rename(0, 1), Some(0)), last];
        assert!(is_allowed(&then((Op::Put(1, 7), Some(2)))));
        assert!(!is_allowed(&then((Op::Put(1, 7), Some(1)))), "its write is lost");
        assert!(!is_allowed(&then((Op::Put(1, 7), Some(3)))), "a write has reached the old machine");
        assert!(!is_allowed(&then((Op::Get(1), Some(2)))), "a read has");
        assert!(!is_allowed(&then((Op::Get(0), Some(1)))), "it answers by its old name");
    }

    #[test]
    fn a_replaced_machine_answers_no_more_and_a_write_counts_once() {
        let put = Op::Put(0, 7);
        let replace = (Op::Bind(0, Some(Content::default())), Some(0));
        assert!(is_allowed(&[(put, Some(1)), replace, (put, Some(1))]));
        assert!(!is_allowed(&[(put, Some(1)), replace, (Op::Get(0), Some(1))]));
        assert!(!is_allowed(&[(put, None), (Op::Get(0), Some(2))]));
    }
}
