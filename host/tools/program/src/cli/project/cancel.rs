//! `telegraft deploy --cancel`: ends a project's newest revision, and gives an account of what it has changed.

use telegraft_cli_base::{
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    output::Output,
    safe_text::one_line,
};
use telegraft_project::{list_names, owed_machines};
use telegraft_proto::v1::{CancelRevision, Revision, revision_progress::State};

use super::{
    advice::ClusterFlags,
    revisions::{RevisionClient, progress_of},
    status,
};
use crate::cli::rollout;

/// Cancels the newest revision of a project. If that has been canceled already, gives the same account again.
pub async fn run(target: &Target, name: &str, flags: &ClusterFlags, output: Output) -> Result<(), Failure> {
    let revisions = RevisionClient::connect(target, name).await?;
    let newest = revisions.list().await?.revisions.into_iter().next();
    let newest = newest.ok_or_else(|| Failure::refused(format!("the cluster has no project {name}")))?;
    let host = revisions.host();
    let request = host.request(CancelRevision { project: name.to_owned(), number: newest.number });
    let canceled = Operation::repeatable("canceling the revision").run(host.projects().cancel(request)).await?;
    if output.json {
        return output.json(&status::to_json(&canceled));
    }
    if progress_of(&canceled).state() == State::Done {
        print_given_up(&canceled, flags, output);
    } else {
        print_cancellation(host, &canceled, flags, output).await;
    }
    Ok(())
}

/// Prints the result for a revision that was done already. Canceling it has only given up its deferred machines.
fn print_given_up(revision: &Revision, flags: &ClusterFlags, output: Output) {
    let names: Vec<String> = owed_machines(revision).map(str::to_owned).collect();
    output.line(&format!(
        "revision {} stays deployed, but no longer tries to reach {}",
        revision.number,
        list_names(&names)
    ));
    output.line(&flags.add_to("the next `telegraft deploy` includes all machines again"));
}

/// Prints how far a canceled revision had come, and which of its changes stay. If it has a rollout, that is fetched
/// from `host` and printed too; a failure to fetch it is ignored.
async fn print_cancellation(host: &Connection, revision: &Revision, flags: &ClusterFlags, output: Output) {
    let progress = progress_of(revision);
    output.line(&format!(
        "revision {} is canceled, after {} of {} steps",
        revision.number, progress.steps_done, progress.steps
    ));
    if !progress.made.is_empty() {
        output.line("these changes stay:");
        status::print_made(&progress, usize::MAX, output);
    }
    if !progress.step.is_empty() {
        output.line("this step was under way, and may have been made in part or in full:");
        output.line(&format!("    {}", one_line(&progress.step)));
    }
    if progress.rollout > 0
        && let Ok(rollout) = rollout::watch::get(host, progress.rollout, true).await
    {
        rollout::display::print_lines(&rollout, &|text| output.line(&flags.add_to(text)));
    }
    output.line(&flags.add_to("`telegraft deploy --status` shows what is left, and where a rollback would lead"));
}
