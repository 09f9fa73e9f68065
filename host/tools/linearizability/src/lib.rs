//! Checks a history of client operations: is there one order of them that a single, correct object could have served?
//!
//! A history is *linearizable* (Herlihy and Wing, "Linearizability: A Correctness Condition for Concurrent Objects",
//! 1990) if every operation can be assigned a moment between its call and its return such that the operations, in the
//! order of these moments, are a run of the object's sequential specification: here a [`Model`]. An operation whose
//! client saw no response may take effect at any moment after its call, or never.
//!
//! The search for such an order ([`find_order`]) is that of Wing and Gong ("Testing and Verifying Concurrent Objects",
//! 1993) with Lowe's improvements ("Testing for Linearizability", 2017): always over the operations whose calls precede
//! the first return still open, and never twice from the same set of placed operations and the same state. Additions of
//! this implementation are the order in which it tries, the most promising first, and the rules that keep operations of
//! unknown outcome from multiplying the work; `search.rs` states them and why they are sound. A system of many objects
//! is linearizable exactly if each of its objects is (Herlihy and Wing, section 3.3), so [`check_by_key`] checks each
//! key separately, as Horn and Kroening do ("Faster Linearizability Checking via P-Compositionality", 2015).
//!
//! The decision problem is NP-complete, so a search has a limit: a number of model steps, never a time, so that the
//! same history has the same verdict on every computer. Beyond the limit the verdict is [`Verdict::Undecided`], which
//! does not count as passed.
//!
//! | file | owns |
//! |---|---|
//! | `history.rs` | operations: what clients did and saw, and when |
//! | `model.rs` | what a correct object does |
//! | `search.rs` | the search for an order |
//! | `placing.rs` | which operations are placed in it and which may come next |
//! | `unknowns.rs` | the operations of unknown outcome, by what they ask for |
//! | `explanation.rs` | where and why a history stops being linearizable, in readable form |
//! | `kv.rs` | the model of the key-value module |
//! | `names.rs` | the model of calls by a machine's name |

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod explanation;
mod history;
pub mod kv;
mod model;
pub mod names;
mod placing;
mod search;
mod unknowns;

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Display};

pub use explanation::Explanation;
pub use history::{Call, History, Moment, Operation, Outcome};
pub use model::Model;
pub use search::{SearchResult, find_order};

/// The default step limit for one key. A search with this many steps takes a few seconds and a few hundred megabytes.
pub const STEPS_MAX: u64 = 20_000_000;

/// The result of a check.
#[must_use = "an unread verdict proves nothing"]
#[derive(Clone, Debug)]
pub enum Verdict<K> {
    /// Each key's operations have an order that the model allows.
    Linearizable,
    /// A key's operations have no such order.
    NotLinearizable {
        /// The smallest key that is not linearizable.
        key: K,
        /// Where the key's history stops being linearizable.
        explanation: Explanation,
    },
    /// No key is known not to be linearizable, but at least one could not be decided within the step limit.
    Undecided {
        /// The smallest undecided key.
        key: K,
        /// The number of model steps after which the search gave up.
        after: u64,
        /// How far the search got.
        explanation: Explanation,
    },
}

impl<K> Verdict<K> {
    /// Whether the history is linearizable. `false` if it is undecided.
    #[must_use]
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Verdict::Linearizable)
    }
}

impl<K: Debug> Display for Verdict<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Linearizable => write!(f, "linearizable"),
            Verdict::NotLinearizable { key, explanation } => {
                write!(f, "key {key:?} is not linearizable: {explanation}")
            }
            Verdict::Undecided { key, after, explanation } => write!(
                f,
                "key {key:?} is undecided after {after} steps (shorten its history or raise the step limit): {explanation}"
            ),
        }
    }
}

/// Checks the history of one object, with at most [`STEPS_MAX`] steps.
pub fn check<M: Model>(history: &History<M::Op, M::Ret>, model: &M) -> Verdict<()> {
    check_by_key(history, |op| (&(), op), model)
}

/// Checks a history of many objects, each separately and with at most [`STEPS_MAX`] steps.
///
/// `key_of` returns which object an operation is for, and the request to it:
///
/// ```
/// # use telegraft_linearizability::{History, check_by_key, kv::{Kv, KvOp, KvRet}};
/// let mut history = History::new();
/// let put = history.call(1, ("a", KvOp::put("x")), 0);
/// history.returned(put, KvRet::Version(1), 5);
/// let get = history.call(2, ("a", KvOp::Get), 6);
/// history.returned(get, KvRet::Value(None), 9);
/// let verdict = check_by_key(&history, |(key, op)| (key, op), &Kv);
/// assert!(!verdict.is_linearizable(), "a stale read: {verdict}");
/// ```
pub fn check_by_key<O, K, M, F>(history: &History<O, M::Ret>, key_of: F, model: &M) -> Verdict<K>
where
    K: Ord + Clone,
    M: Model,
    F: for<'a> Fn(&'a O) -> (&'a K, &'a M::Op),
{
    check_by_key_within(history, key_of, model, STEPS_MAX)
}

/// Like [`check_by_key`], with at most `steps_max` model steps for each key's search.
pub fn check_by_key_within<O, K, M, F>(history: &History<O, M::Ret>, key_of: F, model: &M, steps_max: u64) -> Verdict<K>
where
    K: Ord + Clone,
    M: Model,
    F: for<'a> Fn(&'a O) -> (&'a K, &'a M::Op),
{
    let mut by_key: BTreeMap<&K, Operations<M>> = BTreeMap::new();
    for operation in history.operations() {
        let (key, op) = key_of(&operation.op);
        by_key.entry(key).or_default().push(Operation {
            process: operation.process,
            op: op.clone(),
            called: operation.called,
            outcome: operation.outcome.clone(),
        });
    }
    let mut undecided = None;
    for (key, operations) in by_key {
        match search::simplify_and_find_order(&operations, model, steps_max) {
            SearchResult::Order(_) => {}
            SearchResult::Stuck { .. } => {
                let explanation = explanation::explain(&operations, model, steps_max);
                return Verdict::NotLinearizable { key: key.clone(), explanation };
            }
            SearchResult::OutOfSteps { after, longest } => {
                undecided.get_or_insert_with(|| {
                    let explanation = explanation::explain_progress(&operations, model, &longest);
                    Verdict::Undecided { key: key.clone(), after, explanation }
                });
            }
        }
    }
    undecided.unwrap_or(Verdict::Linearizable)
}

/// The operations on one object.
type Operations<M> = Vec<Operation<<M as Model>::Op, <M as Model>::Ret>>;
