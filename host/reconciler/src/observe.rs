//! Reads what a plan depends on. An observation includes every change that was acknowledged before it began, because an
//! empty plan is taken as proof that the deployment is done.

use std::collections::BTreeMap;

use futures::{StreamExt as _, stream};
use telegraft_project::{ObservedCluster, ObservedMachine};
use telegraft_proto::{
    Selector,
    v1::{
        AccessEntry, DescribeModule, GetDefaultLimits, GetLimits, GetPrefixSettings, GetSettings, Limits,
        ListAccessEntries, ListDestinations, ListHosts, ListMachines, ListProjects, ListRollouts, ListSecrets,
        ListTemplates, ListWebhooks, MachineInfo, MachineList, ModuleDescription, Project, Setting,
        access_client::AccessClient, access_entry::Kind, cluster_client::ClusterClient,
        destinations_client::DestinationsClient, machines_client::MachinesClient, modules_client::ModulesClient,
        projects_client::ProjectsClient, rollouts_client::RolloutsClient, secrets_client::SecretsClient,
        settings_client::SettingsClient, templates_client::TemplatesClient, webhooks_client::WebhooksClient,
    },
};
use tonic::{Code, Status};

use crate::{
    api::{CONCURRENT_CALLS_MAX, ClusterApi, READ_TIMEOUT, call},
    failures::{is_halted, is_out_of_reach, is_transient, reason, with_machine_name},
};

/// Number of machines on a page of their list.
const MACHINES_PER_PAGE: u32 = 1_000;

/// What was seen of a cluster in which some machines may not answer.
pub struct Observation {
    /// The cluster without the `unreachable` machines. It may be used for a plan only if there are none.
    pub observed: ObservedCluster,
    /// The machines that have not answered, with their failures.
    pub unreachable: BTreeMap<String, Status>,
}

impl Observation {
    /// Notes a machine's failure, or returns it if it does not mean that the machine is out of reach.
    fn note_failure(&mut self, machine: String, status: Status) -> Result<(), Status> {
        if !is_out_of_reach(&status) {
            return Err(status);
        }
        self.observed.machines.remove(&machine);
        self.unreachable.insert(machine, status);
        Ok(())
    }
}

impl ClusterApi {
    /// Observes the cluster for a project with these names and prefixes. Only a host can add the hashes.
    ///
    /// # Errors
    ///
    /// Fails if the directory or one of the machines does not answer.
    pub async fn observe(&self, project: &str, selectors: &[String]) -> Result<ObservedCluster, Status> {
        let Observation { observed, unreachable } = self.observe_reachable(project, selectors).await?;
        unreachable.into_values().next().map_or(Ok(observed), Err)
    }

    /// Like [`Self::observe`], but finds all machines that do not answer.
    ///
    /// # Errors
    ///
    /// Fails if the directory does not answer, or a machine refuses the caller.
    pub async fn observe_reachable(&self, project: &str, selectors: &[String]) -> Result<Observation, Status> {
        // This brings the host's directory up to date, from which it answers some of the other lists without asking.
        let MachineList { mut machines, feature_level: level, .. } = self.list_machines("").await?;
        let mut observed = ObservedCluster {
            project: project.to_owned(),
            level,
            machine_count: machines.len(),
            ..self.observe_records().await?
        };
        machines.retain(|machine| selectors.iter().any(|own| Selector(own).covers(&machine.name)));
        let deferred = machines.extract_if(.., |machine| self.deferred.contains(&machine.name));
        observed.deferred = deferred.map(|machine| machine.name).collect();
        let mut observation = Observation { observed, unreachable: BTreeMap::new() };
        let describe =
            |machine: MachineInfo| async move { (machine.name.clone(), self.observe_machine(machine).await) };
        let mut described = stream::iter(machines).map(describe).buffer_unordered(CONCURRENT_CALLS_MAX).boxed();
        while let Some((name, machine)) = described.next().await {
            match machine {
                Ok(machine) => observation.observed.machines.extend(machine),
                Err(status) => observation.note_failure(name, status)?,
            }
        }
        for name in selectors {
            if Selector(name).is_prefix() {
                let listed = call!(
                    self,
                    READ_TIMEOUT,
                    SettingsClient.get_of_prefix(GetPrefixSettings { machines: name.clone() })
                )?;
                observation.observed.settings.insert(name.clone(), listed.settings);
            } else if observation.observed.machines.contains_key(name) {
                match self.settings_and_limits(name).await {
                    Ok((settings, limits)) => {
                        observation.observed.settings.insert(name.clone(), settings);
                        observation.observed.limits.insert(name.clone(), limits);
                    }
                    Err(status) => observation.note_failure(name.clone(), with_machine_name(name, &status))?,
                }
            }
        }
        Ok(observation)
    }

    /// Reads the lists that the directory has for the whole cluster.
    async fn observe_records(&self) -> Result<ObservedCluster, Status> {
        let hosts = call!(self, READ_TIMEOUT, ClusterClient.hosts(ListHosts {}))?.hosts;
        Ok(ObservedCluster {
            hosts: hosts.iter().filter(|host| host.replicas > 0).count(),
            default_limits: call!(self, READ_TIMEOUT, MachinesClient.default_limits(GetDefaultLimits {}))?
                .limits
                .unwrap_or_default(),
            projects: self.projects().await?,
            templates: call!(self, READ_TIMEOUT, TemplatesClient.list(ListTemplates {}))?.templates,
            access: [self.access(Kind::Role).await?, self.access(Kind::Machine).await?].concat(),
            destinations: call!(self, READ_TIMEOUT, DestinationsClient.list(ListDestinations::default()))?.destinations,
            secrets: call!(self, READ_TIMEOUT, SecretsClient.list(ListSecrets::default()))?.secrets,
            webhooks: call!(self, READ_TIMEOUT, WebhooksClient.list(ListWebhooks::default()))?.webhooks,
            rollouts: call!(self, READ_TIMEOUT, RolloutsClient.list(ListRollouts {}))?.rollouts,
            ..ObservedCluster::default()
        })
    }

    pub(crate) async fn projects(&self) -> Result<Vec<Project>, Status> {
        Ok(call!(self, READ_TIMEOUT, ProjectsClient.list(ListProjects {}))?.projects)
    }

    pub(crate) async fn access(&self, kind: Kind) -> Result<Vec<AccessEntry>, Status> {
        Ok(call!(self, READ_TIMEOUT, AccessClient.list(ListAccessEntries { kind: kind.into() }))?.entries)
    }

    /// All machines whose names begin with a text.
    pub(crate) async fn list_machines(&self, prefix: &str) -> Result<MachineList, Status> {
        let mut machines = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = ListMachines { prefix: prefix.to_owned(), limit: MACHINES_PER_PAGE, page_token };
            let mut page = call!(self, READ_TIMEOUT, MachinesClient.list(request))?;
            machines.append(&mut page.machines);
            if page.next_page_token.is_empty() {
                return Ok(MachineList { machines, ..page });
            }
            page_token = page.next_page_token;
        }
    }

    /// Observes one machine, and returns it with its name. `None` if it has just been dropped.
    async fn observe_machine(&self, info: MachineInfo) -> Result<Option<(String, ObservedMachine)>, Status> {
        let MachineInfo { name, replicas, .. } = info;
        let request = DescribeModule { machine: name.clone() };
        let mut described = call!(self, READ_TIMEOUT, ModulesClient.describe(request.clone()));
        if described.as_ref().is_err_and(|status| is_transient(status) && !is_halted(status)) {
            // That call gives up soon, and only says that the host is behind. The calls for settings and limits wait
            // for an election, and report a halt as such.
            described = match self.settings_and_limits(&name).await {
                Ok(_) => call!(self, READ_TIMEOUT, ModulesClient.describe(request)),
                Err(status) => Err(status),
            };
        }
        let ModuleDescription { module, downgrades, .. } = match described {
            Ok(described) => described,
            Err(status) if reason(&status) == "NO_MODULE" => ModuleDescription::default(),
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            Err(status) => return Err(with_machine_name(&name, &status)),
        };
        Ok(Some((name, ObservedMachine { replicas, module, downgrades })))
    }

    async fn settings_and_limits(&self, machine: &str) -> Result<(Vec<Setting>, Limits), Status> {
        let settings =
            call!(self, READ_TIMEOUT, SettingsClient.get(GetSettings { machine: machine.to_owned() }))?.settings;
        let limits =
            call!(self, READ_TIMEOUT, MachinesClient.limits(GetLimits { machine: machine.to_owned() }))?.limits;
        Ok((settings, limits.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::ready,
        sync::atomic::{AtomicBool, Ordering::Relaxed},
    };

    use tonic::body::Body;

    use super::*;

    #[tokio::test]
    async fn a_machine_is_asked_again_after_its_election() {
        let has_leader = AtomicBool::new(false);
        let api = ClusterApi::new(move |_| {
            // The frame of an empty message.
            let reply = http::Response::builder().header("grpc-status", "0").body(Body::new("\0".repeat(5))).unwrap();
            let answer = if has_leader.swap(true, Relaxed) { Ok(reply) } else { Err(Status::unavailable("behind")) };
            Box::pin(ready(answer))
        });
        let described = api.observe_machine(MachineInfo { name: "shop".into(), ..MachineInfo::default() }).await;
        assert_eq!(described.unwrap(), Some(("shop".to_owned(), ObservedMachine::default())));
    }
}
