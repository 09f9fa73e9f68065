//! The dry runs of a plan. A host runs one trial at a time, so they follow each other, and wait for those of others.

use std::time::{Duration, Instant};

use bytes::Bytes;
use telegraft_project::{
    Plan,
    losses::{NOT_TRIED, is_allowed, not_tried_advice},
};
use telegraft_proto::v1::{DryRunReport, TryModule, modules_client::ModulesClient};
use tonic::Status;

use crate::{
    api::{CHANGE_TIMEOUT, ClusterApi, LONG_TIMEOUT, RETRY_PAUSE, call, upload_stream},
    failures::{is_halted, is_transient, reason, with_machine_name},
};

impl ClusterApi {
    /// Makes the dry runs of a plan, with the modules that the cluster has. A dry run that cannot be made becomes an
    /// obstacle, unless the `allowed` losses accept that. `report_progress` receives a line for people before each one.
    ///
    /// # Errors
    ///
    /// Fails if a machine does not answer.
    pub async fn run_trials(
        &self,
        plan: &mut Plan,
        allowed: &[String],
        report_progress: &(dyn Fn(String) + Sync),
    ) -> Result<(), Status> {
        let allows_untried = is_allowed(allowed, NOT_TRIED);
        let busy_timeout = if allows_untried { CHANGE_TIMEOUT } else { LONG_TIMEOUT };
        for trial in &mut plan.trials {
            while let Some(request) = trial.next_request() {
                report_progress(format!("dry run on {}", request.machine));
                match self.dry_run(&request, &Bytes::new(), busy_timeout).await {
                    Ok(report) => trial.reports.push(report),
                    Err(status) if allows_untried && matches!(&*reason(&status), "TRIAL_FAILED" | "OVERLOADED") => {
                        plan.notes.push(format!("not tried on {}", status.message()));
                        trial.skip_machine();
                    }
                    Err(status) if is_transient(&status) && !is_halted(&status) => return Err(status),
                    Err(status) => {
                        let may_be_allowed = reason(&status) == "TRIAL_FAILED";
                        let advice = if may_be_allowed { format!("\n  {}", not_tried_advice()) } else { String::new() };
                        plan.obstacles.push(format!("{}{advice}", status.message()));
                        // No report stands for the machines that are left.
                        trial.machines.truncate(trial.reports.len());
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Makes one dry run, and retries it after transient failures. The first attempt names the module only by its
    /// digest. The bytes of `module` are sent only if the host then says that it lacks them. It waits for the host's
    /// other trials at most for `busy_timeout`.
    pub(crate) async fn dry_run(
        &self,
        request: &TryModule,
        module: &Bytes,
        busy_timeout: Duration,
    ) -> Result<DryRunReport, Status> {
        let started_at = Instant::now();
        let mut sent = Bytes::new();
        loop {
            let messages = upload_stream(&sent, |data| TryModule { data, ..request.clone() });
            let status = match call!(self, LONG_TIMEOUT, ModulesClient.dry_run(messages)) {
                Ok(report) => return Ok(DryRunReport { service: Bytes::new(), ..report }),
                Err(status) => status,
            };
            // The host is busy with another trial, which may be the backup of a large machine, and may take long.
            let retry_timeout = if reason(&status) == "OVERLOADED" { busy_timeout } else { CHANGE_TIMEOUT };
            if reason(&status) == "BAD_MODULE" && sent.len() < module.len() {
                sent = module.clone();
            } else if is_transient(&status) && !is_halted(&status) && started_at.elapsed() < retry_timeout {
                tokio::time::sleep(RETRY_PAUSE).await;
            } else {
                return Err(with_machine_name(&request.machine, &status));
            }
        }
    }
}
