//! The search for an order of operations that the model allows.
//!
//! A *configuration* is the set of operations placed so far and the state they lead to. From each, the search tries the
//! operations that may come next: those called before the first return among the operations still open. It continues
//! from the configuration that explains the most responses, with a penalty for each unknown operation needed for that:
//! so it searches depth-first as Wing and Gong's does, but returns to a simple explanation before it pursues a
//! far-fetched one. Three rules make the search small; each leaves some order to be found if there is one:
//!
//! 1. *An operation that fits and never changes anything is placed at once*, without alternatives (a read, a refused
//!    compare-and-set). Move it to the front of any completion: it fits there, and the rest finds the same states. This
//!    does not hold for one that merely changes nothing here, like a write of the present value: its effect may be
//!    needed later.
//! 2. *An operation of unknown outcome is left out unless it is needed*: it is tried only if it changes the state and
//!    the model says that it may help an open operation to fit. And a configuration is dead if another with the same
//!    known operations, the same state, and no more of the unknown ones has been seen: whatever completes the first
//!    completes the second.
//! 3. *Of unknown operations with the same request, the earliest called is taken first*: all that may be placed now may
//!    be placed at any later time too, and are then interchangeable. So a set of unknown operations is a number for
//!    each distinct request.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::hash::{BuildHasherDefault, DefaultHasher};

use super::placing::{OpenList, PlacedSet};
use super::unknowns::{self, PlacedCounts, UnknownGroup, is_subset};
use super::{Model, Moment, Operation, Outcome};

/// How many more responses an explanation must cover than another to have used one unknown operation more. If it is too
/// low, the search pursues far-fetched explanations; if it is too high, it tries all variations of a simple one that
/// leads nowhere.
const UNKNOWN_COST: i64 = 8;

/// The result of a search. Operations are named by their position in the slice that was searched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchResult {
    /// An order that the model allows. It contains all operations that returned, and of the unknown ones those that had
    /// to take effect.
    Order(Vec<usize>),
    /// There is no such order.
    Stuck {
        /// The longest prefix of an order that the search found, first to last.
        longest: Vec<usize>,
    },
    /// The search reached the step limit.
    OutOfSteps {
        /// The number of steps taken.
        after: u64,
        /// The longest prefix of an order that was found so far, first to last.
        longest: Vec<usize>,
    },
}

/// Searches for an order of the operations, after the model has simplified them.
pub(super) fn simplify_and_find_order<M: Model>(
    operations: &[Operation<M::Op, M::Ret>],
    model: &M,
    steps_max: u64,
) -> SearchResult {
    find_order(&model.simplify(operations.to_vec()), model, steps_max)
}

/// Searches for an order of one object's operations that `model` allows, with at most `steps_max` of its steps.
pub fn find_order<M: Model>(operations: &[Operation<M::Op, M::Ret>], model: &M, steps_max: u64) -> SearchResult {
    let mut search = Search::new(operations, model, steps_max);
    let result = search.run();
    let longest = search.longest;
    let order = search.order_of(longest);
    match result {
        Ok(true) => SearchResult::Order(order),
        Ok(false) => SearchResult::Stuck { longest: order },
        Err(OutOfSteps) => SearchResult::OutOfSteps { after: steps_max, longest: order },
    }
}

/// The search reached the step limit.
struct OutOfSteps;

/// An operation whose response is known.
struct KnownOperation<'a, M: Model> {
    /// The operation's position in the slice that is searched.
    position: usize,
    op: &'a M::Op,
    ret: &'a M::Ret,
    returned: Moment,
    changes_nothing: bool,
}

/// An operation that is placed in the order.
#[derive(Clone, Copy)]
enum Choice {
    /// The operation at this index of `Search::known`.
    Known(usize),
    /// The next operation of the group at this index of `Search::unknown`.
    Unknown(usize),
}

/// A state of the order under construction, to which the search can return by undoing later choices.
#[derive(Clone, Copy)]
struct Mark {
    placed: usize,
    first_open: usize,
    top: usize,
}

/// A configuration, reached from an earlier one.
struct Configuration<State> {
    parent: usize,
    /// Number of configurations before this one on its path.
    generation: usize,
    /// The order under construction as it was at the parent.
    before: Mark,
    /// The operations that were placed after the parent's.
    placed: Box<[Choice]>,
    /// Total number of known operations that are placed.
    known: usize,
    /// Total number of operations with an unknown outcome that are placed.
    unknown: usize,
    state: State,
}

/// What the search can try next from a configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TrialKind {
    Unknown,
    Known,
}

/// A step that the search has yet to try. The greatest trial comes first, and the fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Trial {
    /// How promising the step is; see [`score_of`].
    score: i64,
    kind: TrialKind,
    /// The parent of `config`. Among equals, the children of the latest and thus deepest parent come first.
    parent: usize,
    /// The configuration from which to continue. Among siblings, the one that was added first comes first.
    config: Reverse<usize>,
}

/// For each distinct set of known operations and state, the minimal sets of unknown operations it was reached with.
type VisitedConfigurations<State> = HashMap<(Box<[u64]>, State), Vec<PlacedCounts>, BuildHasherDefault<DefaultHasher>>;

struct Search<'a, M: Model> {
    model: &'a M,
    known: Vec<KnownOperation<'a, M>>,
    unknown: Vec<UnknownGroup<'a, M>>,
    /// The operations that are not placed in the configuration `current`.
    open: OpenList,
    /// The order under construction.
    placed: Vec<Choice>,
    placed_known: PlacedSet,
    current: usize,
    configs: Vec<Configuration<M::State>>,
    /// The first configuration with the largest number of known operations.
    longest: usize,
    trials: BinaryHeap<Trial>,
    visited: VisitedConfigurations<M::State>,
    steps: u64,
    steps_max: u64,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(operations: &'a [Operation<M::Op, M::Ret>], model: &'a M, steps_max: u64) -> Self {
        let mut by_call: Vec<usize> = (0..operations.len()).collect();
        by_call.sort_by_key(|&place| operations[place].called);
        let mut known = Vec::new();
        let mut calls = Vec::new();
        for &place in &by_call {
            let Operation { op, called, outcome, .. } = &operations[place];
            if let Outcome::Returned { ret, at } = outcome {
                let changes_nothing = model.changes_nothing(op, Some(ret));
                known.push(KnownOperation { position: place, op, ret, returned: *at, changes_nothing });
                calls.push(*called);
            }
        }
        let unknown = unknowns::group_by_request(by_call.iter().map(|&place| (place, &operations[place])), model);
        let returns: Vec<Moment> = known.iter().map(|known| known.returned).collect();
        Search {
            model,
            open: OpenList::new(&calls, &returns),
            placed_known: PlacedSet::new(known.len()),
            known,
            unknown,
            placed: Vec::new(),
            current: 0,
            // Nothing is placed in the root: all other configurations start there.
            configs: vec![Configuration {
                parent: 0,
                generation: 0,
                before: Mark { placed: 0, first_open: 0, top: 0 },
                placed: Box::default(),
                known: 0,
                unknown: 0,
                state: model.init(),
            }],
            longest: 0,
            trials: BinaryHeap::new(),
            visited: VisitedConfigurations::default(),
            steps: 0,
            steps_max,
        }
    }

    /// Runs the search. Returns whether there is an order; if so, `longest` is its end.
    fn run(&mut self) -> Result<bool, OutOfSteps> {
        let before = self.mark();
        let state = self.model.init();
        self.add_configuration(before, state)?;
        loop {
            if self.configs[self.longest].known == self.known.len() {
                return Ok(true);
            }
            let Some(Trial { kind, config: Reverse(config), .. }) = self.trials.pop() else { return Ok(false) };
            match kind {
                TrialKind::Known => self.try_known(config)?,
                TrialKind::Unknown => self.try_unknown(config)?,
            }
        }
    }

    /// Continues with each known operation that may come next and fits, first with those that return first.
    fn try_known(&mut self, config: usize) -> Result<(), OutOfSteps> {
        self.go_to(config);
        let before = self.mark();
        let state = self.configs[config].state.clone();
        let mut next: Vec<usize> = self.open.calls().filter(|&index| !self.known[index].changes_nothing).collect();
        next.sort_by_key(|&index| self.known[index].returned);
        for index in next {
            let KnownOperation { op, ret, .. } = self.known[index];
            if let Some(next) = self.step(&state, op, Some(ret))? {
                self.place(Choice::Known(index));
                self.add_configuration(before, next)?;
            }
        }
        let Configuration { parent, known, unknown, .. } = self.configs[config];
        // Unknown operations are tried from here only later, when nothing more promising is left.
        let score = score_of(known, unknown + 1);
        self.trials.push(Trial { score, kind: TrialKind::Unknown, parent, config: Reverse(config) });
        Ok(())
    }

    /// Continues with each unknown operation that may come next, changes something and may help.
    fn try_unknown(&mut self, config: usize) -> Result<(), OutOfSteps> {
        self.go_to(config);
        let before = self.mark();
        let state = self.configs[config].state.clone();
        let Some(first_return) = self.open.first_return().map(|index| self.known[index].returned) else {
            return Ok(());
        };
        for group in 0..self.unknown.len() {
            let UnknownGroup { op, calls, taken, .. } = &self.unknown[group];
            let op = *op;
            if calls.get(*taken).is_some_and(|(called, _)| *called < first_return)
                && self.may_help(&state, op)?
                && let Some(next) = self.step(&state, op, /* unknown_result */ None)?
                && next != state
            {
                self.place(Choice::Unknown(group));
                self.add_configuration(before, next)?;
            }
        }
        Ok(())
    }

    /// Whether an unknown operation may help a known one that could come next.
    fn may_help(&mut self, state: &M::State, op: &M::Op) -> Result<bool, OutOfSteps> {
        let helped = self.open.calls().position(|index| {
            let KnownOperation { op: open, ret, .. } = self.known[index];
            self.model.may_help(state, op, open, ret)
        });
        // Each question to the model counts as a step.
        self.count_steps(helped.map_or_else(|| self.open.calls().count(), |position| position + 1))?;
        Ok(helped.is_some())
    }

    /// Adds the order under construction, which leads to `state`, as a child of the current configuration, unless an
    /// earlier configuration makes it redundant. Then undoes all choices since `before`.
    fn add_configuration(&mut self, before: Mark, state: M::State) -> Result<(), OutOfSteps> {
        self.place_what_changes_nothing(&state)?;
        if self.record_if_new(&state) {
            let known = self.placed_known.len;
            let unknown = self.placed.len() - known;
            let generation = self.configs[self.current].generation + 1;
            let placed = self.placed[before.placed..].into();
            self.trials.push(Trial {
                score: score_of(known, unknown),
                kind: TrialKind::Known,
                parent: self.current,
                config: Reverse(self.configs.len()),
            });
            if known > self.configs[self.longest].known {
                self.longest = self.configs.len();
            }
            self.configs.push(Configuration {
                parent: self.current,
                generation,
                before,
                placed,
                known,
                unknown,
                state,
            });
        }
        self.undo_to(before);
        Ok(())
    }

    /// Applies rule 1: places each operation that may come next, fits `state`, and never changes anything. One pass is
    /// enough: the state stays the same, so an operation that did not fit earlier in the pass does not fit later
    /// either.
    fn place_what_changes_nothing(&mut self, state: &M::State) -> Result<(), OutOfSteps> {
        let mut entry = self.open.first();
        while let Some(index) = self.open.call(entry) {
            entry = self.open.after(entry);
            let KnownOperation { op, ret, changes_nothing, .. } = self.known[index];
            if changes_nothing && self.step(state, op, Some(ret))?.is_some() {
                // The entry after a call may be its own return, which leaves the list with it.
                if self.open.is_return_of(entry, index) {
                    entry = self.open.after(entry);
                }
                self.place(Choice::Known(index));
            }
        }
        Ok(())
    }

    fn step(&mut self, state: &M::State, op: &M::Op, ret: Option<&M::Ret>) -> Result<Option<M::State>, OutOfSteps> {
        self.count_steps(1)?;
        Ok(self.model.step(state, op, ret))
    }

    fn count_steps(&mut self, steps: usize) -> Result<(), OutOfSteps> {
        self.steps += steps as u64;
        if self.steps > self.steps_max { Err(OutOfSteps) } else { Ok(()) }
    }

    /// Applies rule 2: returns whether no earlier configuration makes the current one redundant. If so, records the
    /// current one.
    fn record_if_new(&mut self, state: &M::State) -> bool {
        let taken = unknowns::placed_counts(&self.unknown);
        let minimal_sets = self.visited.entry((self.placed_known.key(), state.clone())).or_default();
        // Count a long comparison as steps too. Otherwise the limit would not bound the work.
        self.steps += minimal_sets.len() as u64 / 16;
        if minimal_sets.iter().any(|earlier| is_subset(earlier, &taken)) {
            return false;
        }
        minimal_sets.retain(|earlier| !is_subset(&taken, earlier));
        minimal_sets.push(taken);
        true
    }

    /// Changes the order under construction to that of another configuration: undoes choices back to the last common
    /// ancestor, and repeats the choices from there to `config`.
    fn go_to(&mut self, config: usize) {
        let mut ahead = Vec::new();
        let mut target = config;
        while target != self.current {
            if self.configs[target].generation > self.configs[self.current].generation {
                ahead.push(target);
                target = self.configs[target].parent;
            } else {
                let Configuration { before, parent, .. } = self.configs[self.current];
                self.undo_to(before);
                self.current = parent;
            }
        }
        for config in ahead.into_iter().rev() {
            for choice in 0..self.configs[config].placed.len() {
                self.place(self.configs[config].placed[choice]);
            }
        }
        self.current = config;
    }

    fn mark(&self) -> Mark {
        Mark { placed: self.placed.len(), first_open: self.placed_known.first_open, top: self.placed_known.top }
    }

    /// Appends an operation to the order that is being tried, so that it cannot be chosen again. The caller advances
    /// the model's state.
    fn place(&mut self, choice: Choice) {
        match choice {
            Choice::Known(index) => {
                self.open.lift(index);
                self.placed_known.insert(index);
            }
            Choice::Unknown(group) => self.unknown[group].taken += 1,
        }
        self.placed.push(choice);
    }

    /// Backtracks: takes back the operations that were placed since `mark`, the last one first, so that they can be
    /// chosen again.
    fn undo_to(&mut self, mark: Mark) {
        for choice in self.placed.drain(mark.placed..).rev() {
            match choice {
                Choice::Known(index) => {
                    self.open.unlift(index);
                    self.placed_known.remove(index);
                }
                Choice::Unknown(group) => self.unknown[group].taken -= 1,
            }
        }
        self.placed_known.first_open = mark.first_open;
        self.placed_known.top = mark.top;
    }

    /// The positions of the operations in the order that leads to a configuration. This starts again from the root, so
    /// it works even if the search stopped in the middle of another configuration.
    fn order_of(&mut self, config: usize) -> Vec<usize> {
        self.undo_to(self.configs[0].before);
        self.current = 0;
        self.go_to(config);
        let mut taken = vec![0; self.unknown.len()];
        (self.placed.iter())
            .map(|choice| match *choice {
                Choice::Known(index) => self.known[index].position,
                Choice::Unknown(group) => {
                    taken[group] += 1;
                    self.unknown[group].calls[taken[group] - 1].1
                }
            })
            .collect()
    }
}

/// Rates how promising a configuration is. The search continues from the highest.
fn score_of(known: usize, unknown: usize) -> i64 {
    known as i64 - UNKNOWN_COST * unknown as i64
}
