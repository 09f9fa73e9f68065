//! What a caller may ask of a dry run besides trying its bytes: a stored module, a return, a machine that does not exist yet, and
//! other settings and limits.

use std::collections::BTreeMap;

use bytes::Bytes;
use telegraft_directory::{ClusterFeature, MAIN_NAME, Permission, check_machines};
use telegraft_machine::{Limits, trial::Candidate};
use telegraft_ports::settings;
use telegraft_proto::v1::{self, TryModule};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_replica::routing::reads::read_blocking;

use super::{cluster, requests::candidate};
use crate::{
    machines::{Machines, beginning::limits_of, limits::checked, named::Named},
    requester::Requester,
};

/// Whether a trial asks for any of that.
pub fn has_options(asked: &TryModule) -> bool {
    asked.returns || asked.stored || asked.empty || !asked.settings.is_empty() || asked.limits.is_some()
}

/// The candidate for a dry run on the machine `of`, or on an empty one. It has its bytes only if the module is stored.
pub async fn prepare(
    machines: &Machines,
    by: &Requester<'_>,
    of: Option<&Named>,
    asked: &TryModule,
) -> Result<Candidate, Refusal> {
    let name = if asked.machine.is_empty() { MAIN_NAME } else { asked.machine.as_str() };
    by.permit(Permission::Modules, name)?;
    let plain = candidate(by.host, Bytes::new(), asked.reuse);
    if !has_options(asked) {
        return Ok(plain);
    }
    by.require_feature(ClusterFeature::ModuleReturns, "these options of a dry run").await?;
    check(asked).map_err(Refusal::bad_call)?;
    let (mut settings, present) = if let Some(of) = of {
        of.until_current(by.deadline()).await?;
        (BTreeMap::new(), limits_of(of)?.1)
    } else {
        check_machines(name).map_err(Refusal::bad_call)?;
        let directory = machines.current_directory(by.deadline()).await?;
        let inherited = directory.settings(name).into_iter().map(|rule| (rule.name.clone(), rule.value.clone()));
        let inherited: BTreeMap<_, _> = inherited.collect();
        let (limits, _) = directory.template_limits(name).unwrap_or_default();
        (inherited, Limits::from(&limits).or(by.host.initial_limits()))
    };
    settings.extend(asked.settings.clone());
    let limits = match asked.limits.filter(|limits| *limits != v1::Limits::default()) {
        None => of.is_none().then_some(present),
        some => Some(Limits::from(&checked(some)?).or(present)),
    };
    // Limits protect the host in a trial too.
    if limits.is_some_and(|limits| limits != present) {
        by.permit(Permission::Machines, name)?;
    }
    let bytes = if asked.stored { stored(machines, by, of, &asked.digest, name).await? } else { Bytes::new() };
    Ok(Candidate { bytes, returns: asked.returns, settings, other_limits: limits, ..plain })
}

fn check(asked: &TryModule) -> Result<(), String> {
    if asked.stored && !asked.data.is_empty() {
        return Err("the dry run of a `stored` module takes no `data`".to_owned());
    }
    let all = || asked.settings.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    all().try_for_each(|(name, value)| settings::check(name, value))?;
    if settings::fit(all()) { Ok(()) } else { Err(settings::too_many()) }
}

/// Reads a module of the machine, or else one of the cluster.
async fn stored(
    machines: &Machines,
    by: &Requester<'_>,
    of: Option<&Named>,
    digest: &str,
    name: &str,
) -> Result<Bytes, Refusal> {
    if let Some(of) = of
        && let Ok(digest) = of.module_by_digest(digest, "digest")
        && of.reader.module_digests().contains(&digest)
    {
        return read_blocking(|| of.reader.module_bytes(&digest)).map(Bytes::from);
    }
    Ok(cluster::find_bytes(machines, by, digest, name).await?.1)
}
