//! The check of `telegraft module activate --refuse-data-loss`, for one machine or a rollout.

use clap::Args;
use telegraft_cli_base::{connect::Target, failure::Failure, machines};
use telegraft_directory::{ClusterFeature, MAIN_NAME};
use telegraft_project::loss_and_work_refusal;

use super::dry_runs::CandidateModule;
use crate::cli::{
    many::{Selection, is_prefix},
    pending_upgrade::needs_upgrade,
};

/// Which data an activation may lose.
#[derive(Args, Debug)]
pub struct DataLossOptions {
    /// First try the migrations on a copy of each machine, and change nothing if they would lose rows or values, or if a
    /// module of another name would take over pending alarms or results of calls
    #[arg(long)]
    refuse_data_loss: bool,
    /// Like --refuse-data-loss, but allow the loss of rows of this table, or of values of this column. `pending-work`
    /// allows taking over alarms and results. May be repeated
    #[arg(long, value_name = "TABLE[.COLUMN]")]
    allow_data_loss: Vec<String>,
}

impl DataLossOptions {
    /// Fails if these options refuse what the module would lose on any machine of the target, or if that cannot be
    /// found out. Without the options, it asks no host.
    pub async fn check(&self, target: &Target, module: &CandidateModule) -> Result<(), Failure> {
        if !self.refuse_data_loss && self.allow_data_loss.is_empty() {
            return Ok(());
        }
        let connection = target.connect().await?;
        if !ClusterFeature::DataLossChecks.is_enabled_at(machines::cluster_facts(&connection).await?.feature_level) {
            return Err(needs_upgrade("the check for lost data"));
        }
        let reports = if is_prefix(&target.machine) {
            // A host runs one trial at a time.
            let selection = Selection::resolve(target, &target.machine).await?.at_once(1);
            let tried = selection.run_each("dry runs", async |machine| module.try_on(&machine).await).await;
            let reports = tried.done.clone();
            tried.into_result().map(|()| reports)
        } else {
            let name = if target.machine.is_empty() { MAIN_NAME } else { &target.machine };
            module.try_on(&connection).await.map(|report| vec![(name.to_owned(), report)])
        };
        let reports =
            reports.map_err(|failure| module.take_refusal().unwrap_or(failure).with_note("nothing was changed"))?;
        let named_reports = reports.iter().map(|(name, report)| (name, report));
        match loss_and_work_refusal(named_reports, &self.allow_data_loss) {
            Some(refusal) => Err(Failure::refused(format!("nothing was changed:\n{refusal}"))),
            None => Ok(()),
        }
    }
}
