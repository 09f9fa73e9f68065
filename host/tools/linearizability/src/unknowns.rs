//! The operations with an unknown outcome in a search, grouped by request, and how many of each group are placed.

use std::collections::HashMap;

use super::{Model, Moment, Operation, Outcome};

/// Number of placed operations in each group: pairs of group and number, in ascending order of groups.
pub(super) type PlacedCounts = Box<[(u32, u32)]>;

/// Unknown operations with the same request, in the order of their calls. The first `taken` are placed.
pub(super) struct UnknownGroup<'a, M: Model> {
    pub(super) op: &'a M::Op,
    /// When each operation was called, and its position in the slice that is searched.
    pub(super) calls: Vec<(Moment, usize)>,
    pub(super) taken: usize,
}

/// Groups the unknown operations that may change a state. They must be in the order of their calls.
pub(super) fn group_by_request<'a, M: Model>(
    operations: impl Iterator<Item = (usize, &'a Operation<M::Op, M::Ret>)>,
    model: &M,
) -> Vec<UnknownGroup<'a, M>>
where
    M::Ret: 'a,
{
    let mut groups: Vec<UnknownGroup<'a, M>> = Vec::new();
    let mut by_op: HashMap<&M::Op, usize> = HashMap::new();
    for (place, Operation { op, called, outcome, .. }) in operations {
        let unknown_result = None;
        if !matches!(outcome, Outcome::Unknown) || model.changes_nothing(op, unknown_result) {
            continue;
        }
        let group = *by_op.entry(op).or_insert_with(|| {
            groups.push(UnknownGroup { op, calls: Vec::new(), taken: 0 });
            groups.len() - 1
        });
        groups[group].calls.push((*called, place));
    }
    groups
}

/// The numbers of operations that are currently placed.
pub(super) fn placed_counts<M: Model>(groups: &[UnknownGroup<'_, M>]) -> PlacedCounts {
    (groups.iter().enumerate())
        .filter(|(_, group)| group.taken > 0)
        .map(|(group, UnknownGroup { taken, .. })| (group as u32, *taken as u32))
        .collect()
}

/// Whether `less` takes no more of any group than `more` does.
pub(super) fn is_subset(less: &PlacedCounts, more: &PlacedCounts) -> bool {
    let mut more = more.iter();
    less.iter().all(|(group, taken)| {
        more.find(|(other, _)| other >= group).is_some_and(|(other, most)| other == group && most >= taken)
    })
}
