//! Sets alarms in the module `beacon`, and checks how they have fired.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use prost::Message as _;
use telegraft_proto::{
    beacon::{Done, FiredReply, FiredRequest, Firing, Script, SetAlarm, Step, step::Action},
    v1::{AlarmList, Consistency, ListAlarms, ReadCall, alarms_client::AlarmsClient},
};

use crate::{
    client::{ATTEMPT, Answer, HostClient, Session, decoded},
    cluster::Cluster,
    polling::{PATIENCE, until},
};

/// One second, in microseconds.
pub const SECOND_US: u64 = 1_000_000;

/// A step that is carried out once.
pub fn step(action: Action) -> Step {
    Step { action: Some(action), repeats: 0 }
}

/// A step that sets an alarm for `in_us` after its entry. When it fires, the steps `then` are carried out.
pub fn set(name: &str, in_us: u64, then: Vec<Step>) -> Step {
    step(Action::SetAlarm(SetAlarm { name: name.to_owned(), at_us: 0, in_us, then: Some(Script { steps: then }) }))
}

/// Carries out steps in one write, through any host.
///
/// # Errors
///
/// If the write is rejected, or no host answers.
pub async fn run(hosts: &[HostClient], machine: &str, steps: Vec<Step>) -> Result<Done> {
    let mut session = Session::with_machine("alarms", machine);
    let script = Script { steps };
    Ok(session.write(hosts, 0, "beacon.v1.Beacon/Run", &script, PATIENCE).await?.message)
}

/// The alarms that have fired according to one host. The read is local, so it does not wake a quiescent group.
///
/// # Errors
///
/// If the host does not answer.
pub async fn fired(host: &HostClient, machine: &str) -> Result<Vec<Firing>> {
    let mut all = Vec::new();
    loop {
        let after_index = all.last().map_or(0, |last: &Firing| last.index);
        let call = ReadCall {
            machine: machine.to_owned(),
            method: "beacon.v1.Beacon/Fired".to_owned(),
            payload: FiredRequest { after_index }.encode_to_vec().into(),
            consistency: Consistency::Local.into(),
            ..ReadCall::default()
        };
        let page: Answer<FiredReply> = decoded(host.query(call, ATTEMPT).await?)?;
        if page.message.firings.is_empty() {
            return Ok(all);
        }
        all.extend(page.message.firings);
    }
}

/// Checks that no alarm has fired early, and no name twice. Returns the names.
///
/// # Errors
///
/// Names the first alarm that has.
pub fn once_and_not_early(firings: &[Firing]) -> Result<BTreeSet<&str>> {
    let mut names = BTreeSet::new();
    for firing in firings {
        ensure!(firing.time_us >= firing.at_us, "an alarm has fired early: {firing:?}");
        ensure!(names.insert(firing.name.as_str()), "an alarm has fired twice: {firing:?}");
    }
    Ok(names)
}

/// The first page of a machine's alarms.
///
/// # Errors
///
/// If the host does not answer.
pub async fn list(host: &HostClient, machine: &str) -> Result<AlarmList> {
    let request = ListAlarms { machine: machine.to_owned(), ..ListAlarms::default() };
    Ok(AlarmsClient::new(host.channel()).list(request).await?.into_inner())
}

/// Sets the clocks of all hosts ahead. The first call must precede their starts.
///
/// # Errors
///
/// If a clock cannot be set.
pub fn set_clocks_ahead(cluster: &Cluster, seconds: u64) -> Result<()> {
    cluster.ids().into_iter().try_for_each(|id| cluster.host(id)?.set_clock(seconds.try_into()?))
}

/// Sets the clocks ahead by one pause after the other, until a machine's first alarm, which always fails, is parked.
/// Returns the times for which the attempts were planned, by the number of failures before them.
///
/// # Errors
///
/// If the alarm is not tried again.
pub async fn park(cluster: &Cluster, machine: &str) -> Result<Vec<(u32, u64)>> {
    let mut planned = Vec::new();
    let mut failures = 0;
    loop {
        let alarm = until("a further attempt", PATIENCE, async || {
            let alarm = list(cluster.client(1)?, machine).await?.alarms.into_iter().next().context("no alarm")?;
            ensure!(alarm.failures > failures, "{alarm:?}");
            Ok(alarm)
        })
        .await?;
        if alarm.due_us == 0 {
            return Ok(planned);
        }
        failures = alarm.failures;
        planned.push((failures, alarm.due_us));
        set_clocks_ahead(cluster, (1 << failures) - 1)?;
    }
}
