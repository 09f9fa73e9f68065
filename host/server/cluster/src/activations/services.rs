//! The gRPC services of the active modules, including those of machines that have no replica on this host.

use std::collections::BTreeSet;

use bytes::Bytes;
use telegraft_directory::{DIRECTORY_GROUP, has_replica};
use telegraft_machine::ActiveModule;
use telegraft_proto::internal::{ModuleService, ServicesRequest};
use telegraft_server_member::calling::client::Call;

use crate::machines::Machines;

/// Maximum number of modules in a list.
const MODULES_MAX: usize = 64;

/// The service of a module.
pub fn module_service(module: &ActiveModule) -> ModuleService {
    let digest = &module.record.digest.0;
    let descriptors = &module.service.bytes;
    ModuleService { digest: Bytes::copy_from_slice(digest), descriptors: Bytes::copy_from_slice(descriptors) }
}

/// The services of those of the groups that run on this host, each once.
pub fn services_of_groups(machines: &Machines, groups: &BTreeSet<u64>) -> Vec<ModuleService> {
    let modules = machines.running.active_modules(|group| groups.contains(&group));
    modules.iter().take(MODULES_MAX).map(|module| module_service(module)).collect()
}

/// The services of all machines whose names are `visible`, each once, with those of this host's replicas first. The
/// machines of a host that does not answer are left out.
pub async fn services_of_cluster(machines: &Machines, visible: impl Fn(&str) -> bool) -> Vec<ModuleService> {
    let host = &machines.host;
    let directory = machines.host.directory.current();
    let records = directory.machines.values().filter(|record| record.group != DIRECTORY_GROUP && visible(&record.name));
    let (here, elsewhere): (Vec<_>, Vec<_>) = records.partition(|record| has_replica(record, host.id()));
    let mut services = services_of_groups(machines, &here.iter().map(|record| record.group).collect());
    let calls = host.peer_ids().into_iter().filter(|id| !host.is_down(*id)).filter_map(|id| {
        let groups: Vec<u64> = elsewhere.iter().filter(|one| one.voters.contains(&id)).map(|one| one.group).collect();
        (!groups.is_empty()).then(|| Call::to(host, id).services(ServicesRequest { groups }))
    });
    let answers = futures::future::join_all(calls.collect::<Vec<_>>()).await;
    services.extend(answers.into_iter().flatten().flat_map(|reply| reply.services));
    let mut digests = BTreeSet::new();
    services.retain(|service| digests.insert(service.digest.clone()));
    services.truncate(MODULES_MAX);
    services
}
