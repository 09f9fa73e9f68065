//! Requests of operators that take several steps: a creation that another host must carry out, the list, and changes of
//! limits.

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
use telegraft_server_member::calling::{identity::request_with_identity, refusals};
use telegraft_server_replica::routing::reads::read_blocking;

use crate::{
    machines::{
        Machines,
        failover::{Attempt, Effect},
        initial_config,
        limits::{to_reply, validate_requested},
        resolved::ResolvedMachine,
    },
    requester::Requester,
};

/// Has another host create a machine, if only others have the one that it is created from. Otherwise returns `None`.
pub async fn create_elsewhere(
    machines: &Machines,
    requester: &Requester<'_>,
    request: &CreateMachine,
) -> Result<Option<MachineInfo>, Refusal> {
    if request.from.is_empty() {
        return Ok(None);
    }
    let Some(peer) = machines.forwarding.forwarding_target(&request.from, false) else { return Ok(None) };
    let send = |attempt: Attempt| {
        let mut forwarded = request_with_identity(requester.host, request.clone(), attempt.timeout);
        requester.who.forward(forwarded.metadata_mut());
        async move { MachinesClient::new(attempt.peer.channel.clone()).create(forwarded).await }.boxed()
    };
    let created = machines.forwarding.failover(&request.from, Effect::Change, requester.timeout).run(peer, send).await;
    let created = created.map_err(|status| refusals::for_client(&status))?.into_inner();
    // The client may send its next call to this host.
    requester
        .host
        .directory
        .wait_until(requester.deadline(), |state| state.machines.contains_key(&created.group))
        .await;
    Ok(Some(created))
}

/// A page of the machines with a prefix that the caller may see. Also returns the next page's token, or an empty one.
pub fn page(requester: &Requester<'_>, prefix: &str, token: &str, limit: usize) -> (Vec<Arc<MachineRecord>>, String) {
    let state = requester.host.directory.current();
    let after = if token.is_empty() { None } else { Some(token) };
    let visible = state
        .machines_with_prefix(prefix, after)
        .filter(|one| requester.who.may(requester.host, Permission::Inspect, &one.name));
    let mut page: Vec<_> = visible.take(limit + 1).cloned().collect();
    let has_more = page.len() > limit;
    page.truncate(limit);
    let next = match page.last() {
        Some(last) if has_more => last.name.clone(),
        _ => String::new(),
    };
    (page, next)
}

/// Changes limits of a machine. Returns all that hold afterwards.
pub async fn set_limits(
    machine: &ResolvedMachine,
    requester: &Requester<'_>,
    request: SetMachineLimits,
) -> Result<MachineLimits, Refusal> {
    machine.check_not_halted()?;
    let limits = validate_requested(request.limits)?;
    let deadline = requester.deadline();
    let machine = &machine.fenced_for(&requester.who).await?;
    let submitted =
        machine.change(Body::SetLimits(initial_config::set_limits_entry(machine, limits, deadline).await?), deadline);
    let (index, reply) =
        requester.audited("machine.limits", &request.machine, &limits_detail(&limits), submitted).await?;
    let in_force = internal::Limits::decode(reply).map_err(|e| Refusal::undecodable("the machine's", e))?;
    let used = read_blocking(|| machine.reader.limits())?.data_bytes;
    Ok(to_reply(index, Limits::from(&in_force), requester.host.initial_limits(), used))
}

/// Changes limits that new machines begin with. Returns all that hold afterwards.
pub async fn set_default_limits(
    requester: &Requester<'_>,
    request: SetClusterLimits,
) -> Result<MachineLimits, Refusal> {
    let (index, reply) =
        requester.change_directory(Change::SetDefaultLimits(validate_requested(request.limits)?)).await?;
    let set = internal::Limits::decode(reply).map_err(|e| Refusal::undecodable("the directory's", e))?;
    Ok(to_reply(index, Limits::from(&set).or(requester.host.initial_limits()), Limits::DEFAULT, 0))
}
