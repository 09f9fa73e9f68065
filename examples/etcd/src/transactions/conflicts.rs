//! Refuses a transaction that could change a key twice, whichever branches it takes.
//!
//! So a key has at most one change in each revision. Deletions may overlap, because the second one finds nothing.

use std::collections::BTreeSet;

use telegraft_guest::Failure;

use super::tree::{Operation, Transaction};
use crate::{errors, key_range::KeyRange};

/// The keys that some operations may change.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletions: Vec<KeyRange<'a>>,
}

impl WriteSet<'_> {
    fn deletes_a_put_of(&self, other: &Self) -> bool {
        self.deletions.iter().any(|range| other.puts.range(range.key..).next().is_some_and(|key| range.contains(key)))
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        !self.puts.is_disjoint(&other.puts) || self.deletes_a_put_of(other) || other.deletes_a_put_of(self)
    }

    fn add(&mut self, other: Self) {
        self.puts.extend(other.puts);
        self.deletions.extend(other.deletions);
    }
}

pub(super) fn check(transactions: &[Transaction]) -> Result<(), Failure> {
    let mut write_sets: Vec<WriteSet<'_>> = transactions.iter().map(|_| WriteSet::default()).collect();
    // Going backward reaches each nested transaction before the one that contains it.
    for (index, transaction) in transactions.iter().enumerate().rev() {
        let mut write_set = check_branch(&transaction.success, &mut write_sets)?;
        // Only one of the two branches runs, so they cannot conflict.
        write_set.add(check_branch(&transaction.failure, &mut write_sets)?);
        write_sets[index] = write_set;
    }
    Ok(())
}

fn check_branch<'a>(branch: &'a [Operation], nested_sets: &mut [WriteSet<'a>]) -> Result<WriteSet<'a>, Failure> {
    let mut branch_set = WriteSet::default();
    for operation in branch {
        let mut operation_set = WriteSet::default();
        match operation {
            Operation::Range(_) => {}
            Operation::Put(put) => operation_set.puts.extend([put.key.as_slice()]),
            Operation::Delete(request) => operation_set.deletions.push(KeyRange::new(&request.key, &request.range_end)),
            Operation::Nested(index) => operation_set = std::mem::take(&mut nested_sets[*index]),
        }
        if branch_set.conflicts_with(&operation_set) {
            return Err(errors::duplicate_key());
        }
        branch_set.add(operation_set);
    }
    Ok(branch_set)
}
