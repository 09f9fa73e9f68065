//! A certificate that falls due during a fault, while its [CA](super::authority) works, hangs or limits its rate.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use telegraft_tests::handshake::Handshake;
use tokio::time::{sleep, timeout};

use super::{
    authority::{ASKED_PAUSE, Authority, LIFE, LIMITED, Mood},
    episode::Episode,
    hosts::{DOMAIN, RETRY_TIME, address},
    operator::Operator,
};

/// What `status` says of a certificate that is due in a held cluster.
pub const AWAITS_RELEASE: &str = "orders none before its release";
/// By how much the hosts' clocks, in whole seconds, may shorten a pause.
const SKEW: Duration = Duration::from_secs(5);
/// More than the longest pause between two attempts.
const RENEWAL_TIME_MAX: Duration = RETRY_TIME.saturating_mul(70);

pub async fn certify(episode: &Episode<'_>, operator: &Operator, ca: &Authority) -> Result<()> {
    let stage = episode.stage;
    let mood = episode.stage.pick(&[Mood::Works, Mood::Hangs, Mood::Limits]);
    if mood != Mood::Works {
        until_renewed(ca).await?;
    }
    stage.note(format_args!("the CA {mood:?}"));
    ca.mood.set(mood);
    ca.asked.borrow_mut().clear();
    if mood == Mood::Limits {
        until_noted(operator, episode.cast.terminal, LIMITED).await?;
        ca.quiet_until.set(*ca.asked.borrow().last().context("no order was refused")? + ASKED_PAUSE - SKEW);
        ca.mood.set(Mood::Works);
    }
    episode.during_fault(stage.pause(6_000..12_000)).await?;
    if mood == Mood::Hangs {
        until_noted(operator, episode.cast.terminal, "an order has failed").await?;
        sleep(LIFE).await;
        // A fault may have delayed any one request, but the pauses add up.
        let asked = ca.asked.take();
        let pauses: Duration =
            (0..asked.len().saturating_sub(2)).map(|before| RETRY_TIME * (1_u32 << before.min(6))).sum();
        ensure!(asked.first().is_none_or(|first| *first + pauses <= stage.now() + SKEW), "no backoff: {asked:?}");
        ca.mood.set(Mood::Works);
    }
    until_renewed(ca).await?;
    if stage.one_in(2) { copy(operator, ca).await } else { Ok(()) }
}

/// Waits until all members present one new certificate, whose challenge each of them has answered.
pub async fn until_renewed(ca: &Authority) -> Result<()> {
    let before = ca.orders.borrow().len();
    let is_renewed = async || {
        let mut numbers = Vec::new();
        for host in ca.hosts.members() {
            numbers.push(presented(ca, host).await?);
        }
        let is_new = numbers[0] >= before && ca.orders.borrow()[numbers[0]].is_proven_by_all;
        ensure!(is_new && numbers.iter().all(|number| *number == numbers[0]), "hosts have the orders {numbers:?}");
        Ok(())
    };
    ca.stage.within(RENEWAL_TIME_MAX, "a certificate is not renewed", is_renewed).await
}

/// The number of the order whose certificate a host presents.
async fn presented(ca: &Authority, host: u8) -> Result<usize> {
    let seen = timeout(RETRY_TIME, Handshake::with(address(host), DOMAIN, "h2")).await??;
    let number = ca.orders.borrow().iter().position(|order| order.der == seen.certificate);
    number.with_context(|| format!("host {host} has no certificate of the CA"))
}

async fn until_noted(operator: &Operator, host: u8, text: &str) -> Result<()> {
    let is_noted = async || {
        // It is a note at first, and a problem when the certificate is about to expire.
        let status = operator.attempt(host, "status").await?.document.to_string();
        ensure!(status.contains(text), "no {text:?} in {status}");
        Ok(())
    };
    operator.stage.until("`status` does not say why a certificate is due", is_noted).await
}

/// Creates another cluster from a backup. It presents the certificate, and lets it fall due.
async fn copy(operator: &Operator, ca: &Authority) -> Result<()> {
    operator.until_healthy().await?;
    operator.insist("backup certified.tar").await?;
    let copy = operator.start_copy(&ca.hosts, &ca.outside, "certified.tar").await?;
    ca.stage.until("a restored cluster lacks its certificate", async || presented(ca, copy).await).await?;
    until_noted(operator, copy, AWAITS_RELEASE).await?;
    sleep(RETRY_TIME).await;
    ca.hosts.kill(copy)
}
