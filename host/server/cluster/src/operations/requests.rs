//! Requests of operators that take several steps: a creation that another host must carry out, the list, and changes of limits.

use std::sync::Arc;

use futures::FutureExt as _;
use prost::Message as _;
use telegraft_directory::{Permission, limits_detail};
use telegraft_machine::Limits;
use telegraft_proto::{
    internal::{self, MachineRecord, command::Body, directory_command::Body as Change},
    v1::{
        CreateMachine, MachineInfo, MachineLimits, SetClusterLimits, SetMachineLimits, machines_client::MachinesClient,
    },
};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_member::calling::{identity::introduced, refusals};
use telegraft_server_replica::routing::reads::read_blocking;

use crate::{
    machines::{
        Machines, beginning,
        failover::{Attempt, Effect, Failover},
        limits::{answer, checked},
        named::Named,
    },
    requester::Requester,
};

/// Has another host create a machine, if only others have the one that it is created from. Otherwise returns `None`.
pub async fn create_elsewhere(
    machines: &Machines,
    by: &Requester<'_>,
    asked: &CreateMachine,
) -> Result<Option<MachineInfo>, Refusal> {
    if asked.from.is_empty() {
        return Ok(None);
    }
    let Some(peer) = machines.elsewhere(&asked.from, false) else { return Ok(None) };
    let send = |attempt: Attempt| {
        let mut request = introduced(by.host, asked.clone(), attempt.timeout);
        by.who.forward(request.metadata_mut());
        async move { MachinesClient::new(attempt.peer.channel.clone()).create(request).await }.boxed()
    };
    let created = Failover::new(machines, &asked.from, Effect::Change, by.timeout).run(peer, send).await;
    let created = created.map_err(|status| refusals::for_client(&status))?.into_inner();
    // The client may send its next call to this host.
    by.host.directory.until(by.deadline(), |state| state.machines.contains_key(&created.group)).await;
    Ok(Some(created))
}

/// A page of the machines with a prefix that the caller may see. Also returns the next page's token, or an empty one.
pub fn page(by: &Requester<'_>, prefix: &str, token: &str, limit: usize) -> (Vec<Arc<MachineRecord>>, String) {
    let state = by.host.directory.current();
    let after = if token.is_empty() { None } else { Some(token) };
    let visible = state.named(prefix, after).filter(|one| by.who.may(by.host, Permission::Inspect, &one.name));
    let mut page: Vec<_> = visible.take(limit + 1).cloned().collect();
    let more = page.len() > limit;
    page.truncate(limit);
    let next = page.last().filter(|_| more).map(|last| last.name.clone()).unwrap_or_default();
    (page, next)
}

/// Changes limits of a machine. Returns all that hold afterwards.
pub async fn set_limits(calls: &Named, by: &Requester<'_>, asked: SetMachineLimits) -> Result<MachineLimits, Refusal> {
    calls.check_not_halted()?;
    let limits = checked(asked.limits)?;
    let deadline = by.deadline();
    let calls = &calls.in_turn(&by.who).await?;
    let submitted = calls.change(Body::SetLimits(beginning::setting(calls, limits, deadline).await?), deadline);
    let (index, reply) = by.audited("machine.limits", &asked.machine, &limits_detail(&limits), submitted).await?;
    let in_force = internal::Limits::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
    let (_, _, used) = read_blocking(|| calls.reader.limits())?;
    Ok(answer(index, Limits::from(&in_force), by.host.initial_limits(), used))
}

/// Changes limits that new machines begin with. Returns all that hold afterwards.
pub async fn set_default_limits(by: &Requester<'_>, asked: SetClusterLimits) -> Result<MachineLimits, Refusal> {
    let (index, reply) = by.change_directory(Change::SetDefaultLimits(checked(asked.limits)?)).await?;
    let set = internal::Limits::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))?;
    Ok(answer(index, Limits::from(&set).or(by.host.initial_limits()), Limits::DEFAULT, 0))
}
