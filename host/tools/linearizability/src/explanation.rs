//! Explains where and why a history stops being linearizable.
//!
//! If a linearizable history is truncated at a point in time, with the operations then in progress having unknown
//! outcomes, the result is linearizable too (Herlihy and Wing, 1990: linearizability is a safety property). So there is
//! a first response with which the history no longer is, and bisection finds it. Everything that happened later is left
//! out.

use std::fmt;

use super::search::simplify_and_find_order;
use super::{Model, Moment, Operation, Outcome, SearchResult};

/// Maximum number of operations shown from the end of the order that was found.
const PLACED_SHOWN_MAX: usize = 8;
/// Maximum number of operations shown that are not in this order, for those with a response and for those without.
const UNPLACED_SHOWN_MAX: usize = 8;
/// Width of a bar, in characters. It represents the time span that is shown.
const BAR_WIDTH: u64 = 32;
/// Maximum length of an operation's request and response, in characters.
const WHAT_WIDTH_MAX: usize = 60;

/// Why a history is not linearizable, or how far an undecided search got. Its text has a small timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The time of the first response with which the history is not linearizable, or that could not be explained.
    pub at: u64,
    /// Whether the history is known to be linearizable without that response. If not, the search reached the step limit
    /// first.
    pub is_first: bool,
    /// The number of operations, up to that time, in the longest prefix of an order.
    pub placed: usize,
    text: String,
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Explains operations that are known not to be linearizable.
pub(super) fn explain<M: Model>(operations: &[Operation<M::Op, M::Ret>], model: &M, steps_max: u64) -> Explanation {
    let mut returns: Vec<Moment> = operations.iter().filter_map(Operation::returned_at).collect();
    returns.sort_unstable();
    // Bisection: the history up to response number `good_count` is linearizable, and that up to `bad_count` is not. A
    // history without any response always is.
    let mut good_count = 0;
    let mut bad_count = returns.len();
    while bad_count - good_count > 1 {
        let middle = good_count.midpoint(bad_count);
        match simplify_and_find_order(&truncate_at::<M>(operations, returns[middle - 1]), model, steps_max) {
            SearchResult::Order(_) => good_count = middle,
            SearchResult::Stuck { .. } => bad_count = middle,
            SearchResult::OutOfSteps { .. } => break,
        }
    }
    let is_first = bad_count - good_count == 1;
    let end = returns[bad_count - 1];
    let operations = truncate_at::<M>(operations, end);
    let longest = match simplify_and_find_order(&operations, model, steps_max) {
        SearchResult::Stuck { longest } | SearchResult::OutOfSteps { longest, .. } => longest,
        SearchResult::Order(_) => Vec::new(),
    };
    let mut opening = format!("it stops being linearizable at time {}", end.time());
    if !is_first {
        opening.push_str(" or before (the step limit was reached before the exact time was known)");
    }
    for operation in operations.iter().filter(|operation| operation.returned_at() == Some(end)) {
        let description = model.describe(&operation.op, operation.ret());
        opening.push_str(&format!(", when client {} sees: {description}", operation.process));
    }
    let text = Timeline { model, operations: &operations, longest: &longest, end }.render(opening);
    Explanation { at: end.time(), is_first, placed: longest.len(), text }
}

/// Describes how far an undecided search got.
pub(super) fn explain_progress<M: Model>(
    operations: &[Operation<M::Op, M::Ret>],
    model: &M,
    longest: &[usize],
) -> Explanation {
    let mut is_open: Vec<bool> = operations.iter().map(|operation| operation.ret().is_some()).collect();
    for &position in longest {
        is_open[position] = false;
    }
    let open = operations.iter().zip(is_open).filter(|(_, is_open)| *is_open);
    let last = operations.iter().map(|operation| operation.called).max();
    let Some(end) = open.filter_map(|(operation, _)| operation.returned_at()).min().or(last) else {
        return Explanation { at: 0, is_first: false, placed: 0, text: "there are no operations".to_owned() };
    };
    // Include later responses, because the order that was found depends on them.
    let opening = format!("the search got to time {}", end.time());
    let text = Timeline { model, operations, longest, end }.render(opening);
    Explanation { at: end.time(), is_first: false, placed: longest.len(), text }
}

/// The operations as they were known at `end`: later calls have no effect, and later responses are unknown. The
/// operations keep their positions.
fn truncate_at<M: Model>(operations: &[Operation<M::Op, M::Ret>], end: Moment) -> Vec<Operation<M::Op, M::Ret>> {
    let mut operations = operations.to_vec();
    for operation in &mut operations {
        if operation.called > end {
            operation.outcome = Outcome::NoEffect;
        } else if operation.returned_at().is_some_and(|at| at > end) {
            operation.outcome = Outcome::Unknown;
        }
    }
    operations
}

/// Draws the end of the longest order that was found, and the operations that could not follow it.
struct Timeline<'a, M: Model> {
    model: &'a M,
    operations: &'a [Operation<M::Op, M::Ret>],
    longest: &'a [usize],
    end: Moment,
}

impl<M: Model> Timeline<'_, M> {
    /// Returns the text of the explanation: `opening`, followed by the timeline.
    fn render(&self, opening: String) -> String {
        let mut text = opening;
        let placed = &self.longest[self.longest.len().saturating_sub(PLACED_SHOWN_MAX)..];
        let (answered_candidates, unanswered_candidates) = self.unplaced();
        let shown: Vec<usize> =
            placed.iter().chain(&answered_candidates).chain(&unanswered_candidates).copied().collect();
        // Show the time span of the completed operations. An operation with an unknown outcome may have been called
        // long before.
        let answered =
            || shown.iter().map(|&position| &self.operations[position]).filter(|operation| operation.ret().is_some());
        let from = answered().map(|operation| operation.called).min().unwrap_or(self.end).time();
        let to = answered().filter_map(Operation::returned_at).max().unwrap_or(self.end).time();
        let width = shown
            .iter()
            .map(|&position| self.describe_operation(position).chars().count())
            .max()
            .unwrap_or(0)
            .min(WHAT_WIDTH_MAX);

        let state = self.state_after_longest();
        let count = self.longest.len();
        text.push_str(&format!("\n  the longest order found has {count} operations and leaves {state}"));
        if placed.len() < count {
            text.push_str(&format!("; its last {}", placed.len()));
        }
        text.push_str(":\n");
        self.append_rows(&mut text, placed, from, to, width);
        text.push_str("  none of these fits next:\n");
        self.append_rows(&mut text, &answered_candidates, from, to, width);
        if !unanswered_candidates.is_empty() {
            text.push_str("  not needed or not usable, as their outcome was not known at that time:\n");
            self.append_rows(&mut text, &unanswered_candidates, from, to, width);
        }
        text
    }

    /// The operations that could come next in the order, as two lists of positions: the first few that have a response,
    /// and the last few that have none.
    fn unplaced(&self) -> (Vec<usize>, Vec<usize>) {
        let mut is_placed = vec![false; self.operations.len()];
        for &position in self.longest {
            is_placed[position] = true;
        }
        let mut unplaced: Vec<usize> = (0..self.operations.len())
            .filter(|&position| !is_placed[position] && !matches!(self.operations[position].outcome, Outcome::NoEffect))
            .collect();
        unplaced.sort_by_key(|&position| self.operations[position].called);
        let (mut answered, mut unanswered): (Vec<usize>, Vec<usize>) =
            unplaced.into_iter().partition(|&position| self.operations[position].ret().is_some());
        let first_return = answered.iter().filter_map(|&position| self.operations[position].returned_at()).min();
        answered.retain(|&position| first_return.is_none_or(|first| self.operations[position].called <= first));
        unanswered.retain(|&position| {
            let Operation { op, called, .. } = &self.operations[position];
            let unknown_result = None;
            !self.model.changes_nothing(op, unknown_result) && first_return.is_none_or(|first| *called <= first)
        });
        answered.truncate(UNPLACED_SHOWN_MAX);
        unanswered.drain(..unanswered.len().saturating_sub(UNPLACED_SHOWN_MAX));
        (answered, unanswered)
    }

    /// Describes the model's state after the operations in `longest` have run in that order, for the explanation.
    fn state_after_longest(&self) -> String {
        let mut state = self.model.init();
        for &position in self.longest {
            let operation = &self.operations[position];
            if let Some(next) = self.model.step(&state, &operation.op, operation.ret()) {
                state = next;
            }
        }
        self.model.describe_state(&state)
    }

    fn describe_operation(&self, position: usize) -> String {
        let Operation { op, outcome, .. } = &self.operations[position];
        match outcome {
            Outcome::Returned { ret, .. } => self.model.describe(op, Some(ret)),
            Outcome::Unknown | Outcome::NoEffect => {
                format!("{} -> ?", self.model.describe(op, /* unknown_result */ None))
            }
        }
    }

    /// Appends one row for each of these operations. The bars show the time from `from` to `to`, and the descriptions
    /// are padded to `width` characters.
    fn append_rows(&self, text: &mut String, positions: &[usize], from: u64, to: u64, width: usize) {
        for &position in positions {
            let operation = &self.operations[position];
            let called = operation.called.time();
            let returned = operation.returned_at().map(Moment::time);
            let description: String = self.describe_operation(position).chars().take(WHAT_WIDTH_MAX).collect();
            let times = match returned {
                Some(returned) => format!("{called}..{returned}"),
                None => format!("{called}.."),
            };
            let since = |time: u64| time.clamp(from, to) - from;
            let bar = bar(since(called), returned.map(since), to - from);
            let row = format!("    client {:<4} {description:<width$}  {times:<17} {bar}", operation.process);
            text.push_str(row.trim_end());
            text.push('\n');
        }
    }
}

/// Draws the interval of an operation. `span` is the time that [`BAR_WIDTH`] characters represent.
fn bar(called: u64, returned: Option<u64>, span: u64) -> String {
    let column = |time: u64| (u128::from(time) * u128::from(BAR_WIDTH - 1) / u128::from(span.max(1))) as usize;
    let start = column(called);
    let end = column(returned.unwrap_or(span));
    let mut bar = " ".repeat(start);
    bar.push('|');
    if end > start {
        bar.push_str(&"-".repeat(end - start - 1));
        bar.push(if returned.is_some() { '|' } else { '>' });
    }
    bar
}

#[cfg(test)]
mod tests {
    use super::bar;

    #[test]
    fn a_bar_spans_its_interval() {
        assert_eq!(bar(0, Some(310), 310), format!("|{}|", "-".repeat(30)));
        assert_eq!(bar(310, Some(310), 310), format!("{}|", " ".repeat(31)));
        assert_eq!(bar(300, None, 310), format!("{}|>", " ".repeat(30)));
        assert_eq!(bar(0, Some(0), 0), "|");
        assert_eq!(bar(u64::MAX - 1, Some(u64::MAX), u64::MAX).len(), 32);
    }
}
