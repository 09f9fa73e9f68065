//! The dry runs of a plan. A host runs one trial at a time, so they follow each other, and wait for those of others.

use std::time::Instant;

use bytes::Bytes;
use telegraft_deploy::Plan;
use telegraft_proto::v1::{DryRunReport, TryModule, modules_client::ModulesClient};
use tonic::Status;

use crate::{
    api::{Api, CHANGE, LONG, PAUSE, call, parts},
    failures::{about, is_halted, passes, reason},
};

impl Api {
    /// Makes the dry runs of a plan, with the modules that the cluster has. One that cannot be made is an obstacle. `tell` gets
    /// the progress, for people.
    ///
    /// # Errors
    ///
    /// Fails if a machine does not answer.
    pub async fn try_plan(&self, plan: &mut Plan, tell: &(dyn Fn(String) + Sync)) -> Result<(), Status> {
        for trial in &mut plan.trials {
            while let Some(request) = trial.request() {
                tell(format!("dry run on {}", request.machine));
                match self.dry_run(&request, &Bytes::new()).await {
                    Ok(report) => trial.reports.push(report),
                    Err(status) if passes(&status) && !is_halted(&status) => return Err(status),
                    Err(status) => {
                        plan.obstacles.push(status.message().to_owned());
                        break;
                    }
                }
            }
        }
        Ok(())
    }

    /// Makes one dry run. The `module` is sent only to a host that lacks it.
    pub(crate) async fn dry_run(&self, head: &TryModule, module: &Bytes) -> Result<DryRunReport, Status> {
        let begun = Instant::now();
        let mut sent = Bytes::new();
        loop {
            let messages = parts(&sent, |data| TryModule { data, ..head.clone() });
            let status = match call!(self, LONG, ModulesClient.dry_run(messages)) {
                Ok(report) => return Ok(DryRunReport { service: Bytes::new(), ..report }),
                Err(status) => status,
            };
            // The other trial may be the backup of a large machine.
            let patience = if reason(&status) == "OVERLOADED" { LONG } else { CHANGE };
            if reason(&status) == "BAD_MODULE" && sent.len() < module.len() {
                sent = module.clone();
            } else if passes(&status) && !is_halted(&status) && begun.elapsed() < patience {
                tokio::time::sleep(PAUSE).await;
            } else {
                return Err(about(&head.machine, &status));
            }
        }
    }
}
