//! Follows a rollout with a progress bar, also through other hosts when one fails.

use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use telegraft_cli_base::{
    cluster,
    connect::{Connection, Target},
    failure::Failure,
    operation::Operation,
    signals::StopSignals,
};
use telegraft_proto::v1::{GetRollout, Rollout, rollout::State};
use tonic::{Code, Status};

use super::display::activity_text;
use crate::cli::many;

/// Pause between two questions.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time without news after which the next host is asked: this one may be cut off from the others.
const STALL_TIME: Duration = Duration::from_secs(10);
/// Time without any answer after which the command gives up.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Asks a host for a rollout.
pub async fn get(connection: &Connection, number: u64, with_outcomes: bool) -> Result<Rollout, Status> {
    Ok(connection.rollouts().get(connection.request(GetRollout { number, with_outcomes })).await?.into_inner())
}

/// Waits until a rollout no longer runs, and returns it with its outcomes.
pub async fn wait_until_ended(target: &Target, rollout: Rollout) -> Result<Rollout, Failure> {
    let number = rollout.number;
    let mut signals = StopSignals::new()?;
    let continuation_note = format!(
        "the cluster goes on with rollout {number}: `telegraft rollout watch {number}` follows it, and `telegraft rollout pause \
         {number}` pauses it"
    );
    let bar = many::machines_bar(activity_text(&rollout), rollout.total.into());
    let operation = Operation::repeatable(&format!("rollout {number}")).with_bar(bar.clone()).counting("machines");
    let watched = async {
        tokio::select! {
            ended = poll(target, rollout, &bar) => ended.map_err(|failure| failure.with_note(&continuation_note)),
            () = signals.wait() => Err(Failure::refused(format!("stopped by a signal; {continuation_note}"))),
        }
    };
    operation.wait(watched).await
}

/// Polls a rollout until it no longer runs. The outcomes of its machines may be many, so they are requested only then,
/// with one more question.
async fn poll(target: &Target, mut known: Rollout, bar: &ProgressBar) -> Result<Rollout, Failure> {
    let mut hosts = failover_connections(target).await?;
    let mut answered_at = Instant::now();
    let mut progressed_at = Instant::now();
    loop {
        let is_over = known.state() != State::Running;
        match get(&hosts[0], known.number, is_over).await {
            // A rollout gets a new turn when it is resumed or rolled back. A host that is behind may still report the
            // end of an earlier turn.
            Ok(current) if current.turn >= known.turn => {
                if is_over && current.state() != State::Running {
                    return Ok(current);
                }
                bar.set_length(current.total.into());
                bar.set_position((current.changed + current.unchanged + current.refused + current.unavailable).into());
                bar.set_message(activity_text(&current));
                answered_at = Instant::now();
                progressed_at = if current == known { progressed_at } else { answered_at };
                known = current;
            }
            Ok(_) => hosts.rotate_left(1),
            Err(status) if is_permanent_error(&status) || answered_at.elapsed() > SILENCE_MAX => {
                return Err(Failure::from_read_status("watching the rollout", &status));
            }
            Err(_) => hosts.rotate_left(1),
        }
        if progressed_at.elapsed() > STALL_TIME {
            progressed_at = Instant::now();
            hosts.rotate_left(1);
        }
        if is_over || known.state() == State::Running {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether another host would give the same refusal, so that failing over is pointless.
pub fn is_permanent_error(status: &Status) -> bool {
    matches!(status.code(), Code::NotFound | Code::PermissionDenied | Code::Unauthenticated)
}

/// Connections to the target's hosts, and then to the cluster's others if the caller may list them. There is at least
/// one.
pub async fn failover_connections(target: &Target) -> Result<Vec<Connection>, Failure> {
    let first = target.connect().await?;
    let others = cluster::hosts(&first).await.unwrap_or_default().into_iter().map(|host| host.client_address);
    let addresses = target.hosts.iter().cloned().chain(others.filter(|address| !target.hosts.contains(address)));
    Ok([first]
        .into_iter()
        .chain(addresses.filter_map(|address| Connection::reconnecting(&address, target).ok()))
        .collect())
}
