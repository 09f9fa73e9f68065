//! Links whose round trips take seconds, which is longer than the usual time limits of connections. Owns the checks
//! that a majority still connects, elects a leader and takes writes, and that the limits are short again afterward.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{
    episode::Episode,
    hosts::output,
    idlers::{Patience, write_main},
    operator::Operator,
    wires::Weather,
};

/// The round trips from which an episode draws.
const ROUND_TRIPS_MS: [u64; 4] = [1_200, 2_500, 4_000, 7_000];
/// The time in which hosts notice that their links are fast again.
const READAPTATION: Duration = Duration::from_secs(30);
/// The time in which a host notices a dead connection on a fast link: six seconds, and a margin.
const DETECTION: Duration = Duration::from_secs(7);

/// Slows all links, breaks all connections, and kills a host. The episode's fault follows while the links are slow.
pub async fn play(episode: &Episode<'_>, operator: &Operator) -> Result<()> {
    let Episode { stage, hosts, .. } = episode;
    let round_trip = Duration::from_millis(stage.pick(&ROUND_TRIPS_MS));
    let patience = Patience::with_round_trip(round_trip);
    stage.note(format_args!("a round trip takes {round_trip:?}"));
    hosts.wires.latency.set(round_trip / 2);
    hosts.wires.reset.notify_waiters();
    let victim = stage.pick(&hosts.members());
    hosts.take_out(victim)?;
    write_main(stage, &hosts.members(), patience).await.context("slow links stop the writes")?;
    stage.note("the writes go on over slow links");

    episode.during_fault(stage.pause(0..1_000)).await?;
    write_main(stage, &hosts.members(), patience).await.context("slow links stop the writes after a further fault")?;
    stage.note("the links are fast again");
    hosts.wires.latency.set(Duration::ZERO);
    hosts.bring_back(victim)?;
    tokio::time::sleep(READAPTATION).await;
    operator.until_healthy().await?;
    check_detection(episode).await
}

/// Cuts the link between two hosts, and checks that one of them notices it as soon as ever.
async fn check_detection(Episode { hosts, .. }: &Episode<'_>) -> Result<()> {
    let members = hosts.members();
    let observer = members[0];
    let peer = members[1];
    let count_losses = || anyhow::Ok(output(observer)?.matches("a peer's stream ended").count());
    let losses_before = count_losses()?;
    hosts.wires.weather.send_replace(Weather { cut: [(observer, peer), (peer, observer)].into(), delay_ms: 0 });
    tokio::time::sleep(DETECTION).await;
    ensure!(count_losses()? > losses_before, "host {observer} does not notice a dead connection on a fast link");
    hosts.wires.weather.send_replace(Weather::default());
    Ok(())
}
