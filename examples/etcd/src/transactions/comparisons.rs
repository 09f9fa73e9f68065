//! Evaluates the comparisons of a transaction.

use std::cmp::Ordering;

use telegraft_guest::{Failure, Query};

use crate::{
    changes::Change,
    key_range::KeyRange,
    proto::{
        Compare,
        compare::{Operand, Operator, Target},
    },
};

pub(super) fn all_hold(query: &Query<'_>, comparisons: &[Compare]) -> Result<bool, Failure> {
    for comparison in comparisons {
        if !holds(query, comparison)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn holds(query: &Query<'_>, comparison: &Compare) -> Result<bool, Failure> {
    if Operator::try_from(comparison.result).is_err() || Target::try_from(comparison.target).is_err() {
        return Err(Failure::invalid_argument("a comparison has an unknown operator or target"));
    }
    let puts = Change::load_current(query, KeyRange::new(&comparison.key, &comparison.range_end))?;
    let number = number_operand(comparison);
    if puts.is_empty() {
        return Ok(comparison.target() != Target::Value && accepts(comparison.result(), 0.cmp(&number)));
    }
    for put in puts {
        let ordering = match comparison.target() {
            Target::Version => put.version.cmp(&number),
            Target::Create => put.create_revision.cmp(&number),
            Target::Mod => put.revision.cmp(&number),
            Target::Lease => put.lease.cmp(&number),
            Target::Value => put.load_value(query)?.as_slice().cmp(value_operand(comparison)),
        };
        if !accepts(comparison.result(), ordering) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The number to compare with. An operand that is missing, or that belongs to another target, counts as 0.
fn number_operand(comparison: &Compare) -> i64 {
    match (comparison.target(), &comparison.operand) {
        (Target::Version, Some(Operand::Version(number)))
        | (Target::Create, Some(Operand::CreateRevision(number)))
        | (Target::Mod, Some(Operand::ModRevision(number)))
        | (Target::Lease, Some(Operand::Lease(number))) => *number,
        _ => 0,
    }
}

fn value_operand(comparison: &Compare) -> &[u8] {
    match &comparison.operand {
        Some(Operand::Value(value)) => value,
        _ => &[],
    }
}

fn accepts(operator: Operator, ordering: Ordering) -> bool {
    match operator {
        Operator::Equal => ordering.is_eq(),
        Operator::Greater => ordering.is_gt(),
        Operator::Less => ordering.is_lt(),
        Operator::NotEqual => ordering.is_ne(),
    }
}
