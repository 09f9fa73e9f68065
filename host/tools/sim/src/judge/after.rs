//! The checks that need the whole run: acknowledgements are compared with the committed entries, reads with a model,
//! and the clients' history is checked as a whole.

use std::collections::BTreeMap;

use telegraft_linearizability::{Verdict, kv};
use telegraft_raft::Index;

use crate::{
    clients::{ClientObservations, Consistency, NonLinearizableRead, get_call, read_result},
    judge::{Judge, Violation, violation},
    machine::{MachineDisk, plain::PlainDisk},
};

/// Checks the run with everything that the clients observed. A history that is too hard to decide does not pass.
/// `has_swapped_modules` says whether another module was active for some time.
///
/// # Errors
/// Violations of **D**, **S** and **X**.
pub fn check_observations(
    judge: &mut Judge,
    observations: &ClientObservations,
    has_swapped_modules: bool,
) -> Result<(), Violation> {
    if let Some(absurd) = &observations.impossible_result {
        return violation('X', format!("a result that no machine should give: {absurd}"));
    }
    for acknowledged in &observations.acknowledged {
        judge.checks += 1;
        match judge.committed_at(acknowledged.index) {
            Some(committed) if committed.data == acknowledged.data => {}
            Some(_) => {
                let index = acknowledged.index;
                return violation(
                    'D',
                    format!("the write acknowledged at index {index} is not what is committed there"),
                );
            }
            None => {
                let index = acknowledged.index;
                return violation('D', format!("a write was acknowledged at index {index}, which is not committed"));
            }
        }
    }
    // While another module is active, the model below would answer differently from the machine.
    if !has_swapped_modules {
        check_reads_against_model(judge, &observations.plain_reads)?;
    }
    match kv::check(&observations.history) {
        Verdict::Linearizable => Ok(()),
        verdict => violation('X', format!("{verdict}")),
    }
}

/// Applies the committed entries to a plain machine. Reads that named an index must show its state there.
fn check_reads_against_model(judge: &mut Judge, reads: &[NonLinearizableRead]) -> Result<(), Violation> {
    let mut by_index: BTreeMap<Index, Vec<&NonLinearizableRead>> = BTreeMap::new();
    for read in reads {
        if let Consistency::AtLeast(min_index) = read.consistency
            && read.index < min_index
        {
            return violation('X', format!("a read that asked for index {min_index} was answered at {}", read.index));
        }
        by_index.entry(read.index).or_default().push(read);
    }
    let Ok(mut model) = PlainDisk::default().open() else {
        return violation('S', "the model does not start".to_owned());
    };
    let mut applied = 0;
    for (index, reads) in by_index {
        let Some(newly_committed) = judge.committed.get(applied as usize..index as usize) else {
            return violation('D', format!("a read was answered at index {index}, which is not committed"));
        };
        let entries: Vec<_> = newly_committed.iter().map(|committed| committed.entry.clone()).collect();
        applied = index;
        if model.apply(&entries).is_err() {
            return violation('S', "the model cannot apply what is committed".to_owned());
        }
        for read in reads {
            let (method, payload) = get_call(read.key);
            let no_caller = None;
            let expected = model.query(method, &payload, no_caller).ok().and_then(|(_, outcome)| read_result(&outcome));
            judge.checks += 1;
            if expected.as_ref() != Some(&read.seen) {
                return violation(
                    'X',
                    format!(
                        "a read of key {} at index {index} saw {:?}, the state there is {expected:?}",
                        read.key, read.seen
                    ),
                );
            }
        }
    }
    Ok(())
}
