//! The flags that choose among scheduled backups, and the commands that repeat a plan's choice.

use clap::Args;
use telegraft_cli_base::output::quoted;
use telegraft_restore::{
    plan::{Choice, Plan},
    points::Point,
};

use super::failures::escape_line;

/// The flags that choose among scheduled backups.
#[derive(Args, Clone, Debug)]
pub struct ChoiceArgs {
    /// From scheduled backups: the state at a time in UTC (2026-01-31T14:05:00Z), or the `latest` that is archived,
    /// which is the default for a whole cluster. For one machine, also a log index
    #[arg(long, value_name = "TIME|INDEX")]
    pub at: Option<Point>,
    /// Which cluster or machine to restore, if several have written to the folder; `telegraft backup list` shows them
    #[arg(long)]
    pub origin: Option<String>,
    /// Restore the other machines of a cluster, even if the backups of some do not lead to that point
    #[arg(long)]
    pub partial: bool,
}

impl ChoiceArgs {
    /// The choice that these flags express.
    pub fn to_choice(&self) -> Choice {
        Choice { at: self.at, origin: self.origin.clone(), partial: self.partial, continued: None }
    }
}

/// The `restore` command that selects the same backups as `plan`, followed by `flags`.
pub fn restore_command(plan: &Plan, flags: &str) -> String {
    format!("telegraft restore {}{flags}", plan_arguments(plan))
}

/// Like [`restore_command`], for a host that is in no cluster yet.
pub fn init_command(plan: &Plan, flags: &str) -> String {
    format!("telegraft cluster init --from {}{flags}", plan_arguments(plan))
}

/// The place of a plan's backups, and the flags that pin its choice, so that a repetition restores the same point.
fn plan_arguments(Plan { place, repeat_choice: again, .. }: &Plan) -> String {
    let at = again.at.map(|time| format!(" --at {time}")).unwrap_or_default();
    let origin = again.origin.as_ref().map(|origin| format!(" --origin {}", escape_line(origin))).unwrap_or_default();
    format!("{}{at}{origin}{}", quoted(place), if again.partial { " --partial" } else { "" })
}
