//! Shortens a script that fails, by leaving out all that it does not need in order to fail in the same way.

use super::{
    comparison::compare,
    difference::Difference,
    script::{Ending, Script, Step},
    tally::Tally,
};

/// Returns the shortened script with its difference.
pub fn shrink(script: Script, difference: Difference) -> (Script, Difference) {
    let mut shortest = FailedScript { script, difference };
    shortest.try_edit(|script| script.reuses_instances = false);
    shortest.remove_steps();
    for position in 0..shortest.script.steps.len() {
        shortest.simplify_call(position);
    }
    shortest.remove_steps();
    (shortest.script, shortest.difference)
}

struct FailedScript {
    script: Script,
    difference: Difference,
}

impl FailedScript {
    /// Keeps the edit if the script still fails in the same way.
    fn try_edit(&mut self, edit: impl FnOnce(&mut Script)) {
        let mut script = self.script.clone();
        edit(&mut script);
        if let Err(difference) = compare(&script, &mut Tally::default())
            && difference.kind == self.difference.kind
        {
            *self = FailedScript { script, difference };
        }
    }

    /// Tries long runs of steps first. It begins at the end, because later steps depend on earlier ones.
    fn remove_steps(&mut self) {
        let mut length = self.script.steps.len();
        while length > 1 {
            length = length.div_ceil(2);
            for start in (0..self.script.steps.len()).step_by(length).rev() {
                let end = self.script.steps.len().min(start + length);
                self.try_edit(|script| drop(script.steps.drain(start..end)));
            }
        }
    }

    fn simplify_call(&mut self, position: usize) {
        let Step::Call(call) = &self.script.steps[position] else { return };
        let statement_count = call.statements.len();
        if call.obstacle.is_some() || call.ending != Ending::Reply {
            self.try_edit(|script| {
                if let Step::Call(call) = &mut script.steps[position] {
                    call.obstacle = None;
                    call.ending = Ending::Reply;
                }
            });
        }
        if statement_count == 1 {
            return;
        }
        for statement in (0..statement_count).rev() {
            self.try_edit(|script| {
                if let Step::Call(call) = &mut script.steps[position] {
                    call.statements.remove(statement);
                }
            });
        }
    }
}
