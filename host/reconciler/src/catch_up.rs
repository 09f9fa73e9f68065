//! Brings one machine to a revision that has deferred it. The machine first gets the dry runs that the revision's
//! submission could not make.

use telegraft_project::{Change, catch_up, losses::remove_examples};
use telegraft_proto::v1::{DeployProject, Revision};
use tonic::Status;

use crate::{
    api::{ClusterApi, LONG_TIMEOUT},
    failures::{is_outdated, is_transient},
    reconcile::{PLANS_MAX, has_record},
};

/// Why a machine has not got a revision yet.
#[derive(Debug)]
pub enum CatchUpError {
    /// The machine does not answer, or has changed meanwhile. Another attempt may succeed.
    Transient(Status),
    /// The machine refuses the revision, for this reason.
    Refused(String),
}

impl From<Status> for CatchUpError {
    fn from(status: Status) -> Self {
        if is_transient(&status) || is_outdated(&status) {
            Self::Transient(status)
        } else {
            Self::Refused(status.message().to_owned())
        }
    }
}

impl ClusterApi {
    /// Carries out the steps of a revision for one `machine`, until a fresh plan is empty. Only a host can do this.
    ///
    /// # Errors
    ///
    /// Fails at the first call or check that does. The next attempt continues from the machine's state.
    pub async fn catch_up(
        &self,
        project: &str,
        revision: &Revision,
        history: &[Revision],
        machine: &str,
    ) -> Result<(), CatchUpError> {
        // First wait until the machine has what its prefixes give it: the limits of a template overwrite the machine's
        // own.
        self.await_prefix_change(machine.to_owned(), 0).await?;
        self.fence(machine).await?;
        let allowances = DeployProject {
            allow_edited_migrations: revision.allow_edited_migrations,
            allowed_losses: revision.allowed_losses.clone(),
            ..DeployProject::default()
        };
        let selectors = [machine.to_owned()];
        for _ in 0..PLANS_MAX {
            let observed = self.observe(project, &selectors).await?;
            let mut plan = catch_up(revision, history, &observed, machine);
            self.run_trials(&mut plan, &allowances.allowed_losses, &|_| {}).await?;
            // The revision stores the reason of a refusal.
            for report in plan.trials.iter_mut().flat_map(|trial| &mut trial.reports) {
                remove_examples(&mut report.data_losses);
                report.value_changes.clear();
            }
            plan.evaluate_trials(&allowances);
            if !plan.obstacles.is_empty() {
                return Err(CatchUpError::Refused(plan.obstacles.join("\n")));
            }
            if plan.steps.is_empty() {
                for name in &plan.resized {
                    self.resize(name, 0, LONG_TIMEOUT).await?;
                }
                if !has_record(&observed, &plan.record) {
                    self.set_record(plan.record).await?;
                }
                return Ok(());
            }
            for step in plan.steps {
                let activates = matches!(step.change, Change::Activate(_));
                self.apply_change(&step.target, step.change).await?;
                // After the downgrade of a missed rollback, the next plan has the dry run of the revision's own module.
                if activates {
                    break;
                }
            }
        }
        Err(CatchUpError::Refused("its steps were made several times, and something else undoes them".to_owned()))
    }
}
