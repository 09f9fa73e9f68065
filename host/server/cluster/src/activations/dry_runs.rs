//! What a caller may ask of a dry run besides trying its bytes: a stored module, a return, a machine that does not
//! exist yet, and other settings and limits.

use std::collections::BTreeMap;

use bytes::Bytes;
use telegraft_directory::{ClusterFeature, MAIN_NAME, Permission, check_machines};
use telegraft_machine::{Limits, trial::Candidate};
use telegraft_ports::settings;
use telegraft_proto::v1::{self, TryModule};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_replica::routing::reads::read_blocking;

use super::cluster;
use crate::{
    machines::{Machines, initial_config::effective_limits, limits::validate_requested, resolved::ResolvedMachine},
    modules::trials::candidate,
    requester::Requester,
};

/// Whether a dry run uses any of the options of this file.
pub fn has_options(request: &TryModule) -> bool {
    request.returns || request.stored || request.empty || !request.settings.is_empty() || request.limits.is_some()
}

/// Builds the candidate for a dry run on `machine`, or on an empty machine if that is `None`. The candidate has the
/// module's bytes only if the request names a stored module. Otherwise the caller adds the uploaded ones.
pub async fn prepare(
    machines: &Machines,
    requester: &Requester<'_>,
    machine: Option<&ResolvedMachine>,
    request: &TryModule,
) -> Result<Candidate, Refusal> {
    let name = if request.machine.is_empty() { MAIN_NAME } else { request.machine.as_str() };
    requester.permit(Permission::Modules, name)?;
    let plain = candidate(requester.host, Bytes::new(), request.reuse);
    if !has_options(request) {
        return Ok(plain);
    }
    requester.require_feature(ClusterFeature::ModuleReturns, "these options of a dry run").await?;
    check_options(request).map_err(Refusal::bad_call)?;
    let (mut settings, current_limits) = if let Some(machine) = machine {
        machine.until_current(requester.deadline()).await?;
        (BTreeMap::new(), effective_limits(machine)?.limits)
    } else {
        check_machines(name).map_err(Refusal::bad_call)?;
        let directory = machines.directory.current_state(requester.deadline()).await?;
        let inherited = directory.settings(name).into_iter().map(|rule| (rule.name.clone(), rule.value.clone()));
        let inherited: BTreeMap<_, _> = inherited.collect();
        let (limits, _) = directory.template_limits(name).unwrap_or_default();
        (inherited, Limits::from(&limits).or(requester.host.initial_limits()))
    };
    settings.extend(request.settings.clone());
    let limits = match request.limits.filter(|limits| *limits != v1::Limits::default()) {
        // An existing machine has its limits already. An empty one must be given those that it would begin with.
        None => machine.is_none().then_some(current_limits),
        some => Some(Limits::from(&validate_requested(some)?).or(current_limits)),
    };
    // Limits protect the host in a trial too, so other limits need the same permission as changing them.
    if limits.is_some_and(|limits| limits != current_limits) {
        requester.permit(Permission::Machines, name)?;
    }
    let bytes = if request.stored {
        read_stored_module(machines, requester, machine, &request.digest, name).await?
    } else {
        Bytes::new()
    };
    Ok(Candidate { bytes, returns: request.returns, settings, other_limits: limits, ..plain })
}

fn check_options(request: &TryModule) -> Result<(), String> {
    if request.stored && !request.data.is_empty() {
        return Err("the dry run of a `stored` module takes no `data`".to_owned());
    }
    let all = || request.settings.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    all().try_for_each(|(name, value)| settings::check(name, value))?;
    if settings::fit_limits(all()) { Ok(()) } else { Err(settings::too_many_message()) }
}

/// Reads a module of the machine, or else one of the cluster.
async fn read_stored_module(
    machines: &Machines,
    requester: &Requester<'_>,
    machine: Option<&ResolvedMachine>,
    digest: &str,
    name: &str,
) -> Result<Bytes, Refusal> {
    if let Some(machine) = machine
        && let Ok(digest) = machine.module_by_digest(digest, "digest")
        && machine.reader.module_digests().contains(&digest)
    {
        return read_blocking(|| machine.reader.module_bytes(&digest)).map(Bytes::from);
    }
    Ok(cluster::find_bytes(machines, requester, digest, name).await?.1)
}
