//! The options with which a change of a module accepts losses. The cluster refuses all others.

use clap::Args;
use telegraft_project::losses::{BREAKING_CHANGES, EDITED_MIGRATIONS};
use telegraft_proto::v1::DryRunReport;
use tonic::Code;

/// The losses that a rollback accepts.
#[derive(Args, Debug)]
pub struct DataLossOptions {
    /// Go on although that loses rows of this table, or values of this column. `pending-work` lets a module of another
    /// name take over alarms and results of calls. `not-tried` accepts a change that cannot be tried on a copy, as on a
    /// full disk. May be repeated
    #[arg(long, value_name = "TABLE[.COLUMN]")]
    pub allow_data_loss: Vec<String>,
}

/// The losses that a new module may cause.
#[derive(Args, Debug)]
pub struct LossOptions {
    #[command(flatten)]
    data: DataLossOptions,
    /// Go on although a migration was edited after it ran. The machines that have run it do not get the change
    #[arg(long)]
    allow_edited_migrations: bool,
    /// Go on although a new version of the module breaks deployed clients
    #[arg(long)]
    allow_breaking_changes: bool,
}

impl LossOptions {
    /// The accepted losses, as the API names them.
    pub fn names(&self) -> Vec<String> {
        let flags = [
            self.allow_edited_migrations.then_some(EDITED_MIGRATIONS),
            self.allow_breaking_changes.then_some(BREAKING_CHANGES),
        ];
        self.data.allow_data_loss.iter().cloned().chain(flags.into_iter().flatten().map(str::to_owned)).collect()
    }
}

/// The report of a dry run, in which losses that are not accepted count as a refusal.
pub fn with_loss_refusal(mut report: DryRunReport) -> DryRunReport {
    if report.refused.is_empty() && !report.loss_refusal.is_empty() {
        report.refused.clone_from(&report.loss_refusal);
        report.refused_code = Code::FailedPrecondition.into();
    }
    report
}
