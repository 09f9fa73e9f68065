//! How each change of a plan is made: by one or two of the cluster's own operations.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use telegraft_project::Change;
use telegraft_proto::{
    Selector,
    v1::{
        AccessEntry, AwaitSettings, ChangePrefixSettings, ChangeRollout, ChangeSettings, Project, RemoveAccessEntry,
        RemoveWebhook, Rollout, SetMachineLimits, SetMachineReplicas, SetTemplate, Setting, StartRollout,
        access_client::AccessClient, access_entry::Kind, change_rollout, destinations_client::DestinationsClient,
        machines_client::MachinesClient, modules_client::ModulesClient, projects_client::ProjectsClient,
        rollouts_client::RolloutsClient, secrets_client::SecretsClient, settings_client::SettingsClient,
        templates_client::TemplatesClient, webhooks_client::WebhooksClient,
    },
};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::{
    api::{CHANGE_TIMEOUT, CONCURRENT_CALLS_MAX, ClusterApi, LONG_TIMEOUT, RETRY_PAUSE, call},
    failures::with_machine_name,
};

impl ClusterApi {
    /// Makes a change. Returns the rollout that completes it, if there is one.
    ///
    /// # Errors
    ///
    /// Returns the cluster's refusal.
    pub async fn apply_change(&self, target: &str, change: Change) -> Result<Option<Rollout>, Status> {
        match change {
            Change::Role(role) => _ = call!(self, CHANGE_TIMEOUT, AccessClient.set(role))?,
            Change::Grants { add, remove } => self.change_grants(target, add, &remove).await?,
            Change::Secret(secret) => _ = call!(self, CHANGE_TIMEOUT, SecretsClient.set(secret))?,
            Change::SecretDestinations(..) => {
                return Err(Status::failed_precondition(
                    "only a host can keep a secret's value: run `telegraft secret set`",
                ));
            }
            Change::Allow(destination) => _ = call!(self, CHANGE_TIMEOUT, DestinationsClient.allow(destination))?,
            Change::Disallow(destination) => _ = call!(self, CHANGE_TIMEOUT, DestinationsClient.remove(destination))?,
            Change::Settings(set, unset) => self.change_settings(target.to_owned(), set, unset).await?,
            Change::Limits(limits) => {
                let request = SetMachineLimits { machine: target.to_owned(), limits: Some(limits) };
                call!(self, CHANGE_TIMEOUT, MachinesClient.set_limits(request))?;
            }
            Change::Template(template) => {
                let changed = call!(self, LONG_TIMEOUT, TemplatesClient.set(template))?;
                self.await_prefix_change_on_all(changed.machines, changed.version).await?;
            }
            Change::Create(machine) => _ = call!(self, CHANGE_TIMEOUT, MachinesClient.create(machine))?,
            Change::Replicas(replicas) => self.resize(target, replicas, LONG_TIMEOUT).await?,
            Change::Activate(activation) => _ = call!(self, LONG_TIMEOUT, ModulesClient.activate(activation))?,
            Change::RollOut(start) => return self.roll_out(start).await.map(Some),
            Change::CancelRollout(number) => {
                let request =
                    ChangeRollout { number, change: change_rollout::Change::Cancel.into(), ..ChangeRollout::default() };
                call!(self, CHANGE_TIMEOUT, RolloutsClient.change(request))?;
            }
            Change::Webhook(webhook) => _ = call!(self, CHANGE_TIMEOUT, WebhooksClient.create(webhook))?,
            Change::RemoveWebhook(name) => {
                _ = call!(self, CHANGE_TIMEOUT, WebhooksClient.remove(RemoveWebhook { name }))?
            }
            Change::Publish(record) => self.set_record(*record).await?,
        }
        Ok(None)
    }

    /// Makes a machine refuse the settings, limits and activations that earlier revisions may still have in flight. An
    /// empty change of its settings does that, because a host marks each call with the number of its revision. Only a
    /// host can do this.
    ///
    /// # Errors
    ///
    /// Fails if the machine exists, and does not answer.
    pub async fn fence(&self, machine: &str) -> Result<(), Status> {
        match self.change_settings(machine.to_owned(), Vec::new(), Vec::new()).await {
            Err(status) if status.code() != Code::NotFound => Err(with_machine_name(machine, &status)),
            _ => Ok(()),
        }
    }

    pub(crate) async fn set_record(&self, record: Project) -> Result<(), Status> {
        call!(self, CHANGE_TIMEOUT, ProjectsClient.set(record)).map(drop)
    }

    /// Adds and removes grants of the calling `machines`, and keeps their other grants. Their access entry is removed
    /// if no grant remains. Reading the entry and writing it are separate calls.
    async fn change_grants(&self, machines: &str, added: Vec<String>, removed: &[String]) -> Result<(), Status> {
        let kind = Kind::Machine.into();
        let name = machines.to_owned();
        let found = self.access(Kind::Machine).await?.into_iter().find(|entry| entry.name == name);
        let mut grants = found.unwrap_or_default().grants;
        grants.retain(|grant| !removed.contains(grant) && !added.contains(grant));
        grants.extend(added);
        if grants.is_empty() {
            return call!(self, CHANGE_TIMEOUT, AccessClient.remove(RemoveAccessEntry { kind, name })).map(drop);
        }
        call!(self, CHANGE_TIMEOUT, AccessClient.set(AccessEntry { kind, name, grants, ..AccessEntry::default() }))
            .map(drop)
    }

    /// Sets and unsets settings of a machine or a prefix. For a prefix, it also waits until the prefix's machines have
    /// applied the change.
    async fn change_settings(&self, machines: String, set: Vec<Setting>, unset: Vec<String>) -> Result<(), Status> {
        if !Selector(&machines).is_prefix() {
            return call!(
                self,
                CHANGE_TIMEOUT,
                SettingsClient.change(ChangeSettings { machine: machines, set, unset })
            )
            .map(drop);
        }
        let changed = call!(
            self,
            CHANGE_TIMEOUT,
            SettingsClient.change_of_prefix(ChangePrefixSettings { machines, set, unset })
        )?;
        self.await_prefix_change_on_all(changed.machines, changed.version).await
    }

    /// Waits until these machines have applied the change of their prefix with this `version`.
    async fn await_prefix_change_on_all(&self, mut names: Vec<String>, version: u64) -> Result<(), Status> {
        // A machine takes such a change by itself when it is back.
        names.retain(|name| !self.deferred.contains(name));
        let waits = stream::iter(names)
            .map(|name| self.await_prefix_change(name, version))
            .buffered(CONCURRENT_CALLS_MAX)
            .boxed();
        waits.try_collect().await
    }

    /// Waits until one machine has applied the change of its prefix with this `version`. A dropped machine is no error.
    pub(crate) async fn await_prefix_change(&self, machine: String, version: u64) -> Result<(), Status> {
        match call!(self, CHANGE_TIMEOUT, SettingsClient.wait(AwaitSettings { machine: machine.clone(), version })) {
            Err(status) if status.code() != Code::NotFound => Err(with_machine_name(&machine, &status)),
            _ => Ok(()),
        }
    }

    /// Sets the number of replicas, and waits until the machines have them. With `replicas` 0, it only waits. Fails
    /// after `timeout`.
    pub(crate) async fn resize(&self, machines: &str, replicas: u32, timeout: Duration) -> Result<(), Status> {
        let started_at = Instant::now();
        let mut request = SetMachineReplicas { machines: machines.to_owned(), replicas };
        loop {
            let status = call!(self, CHANGE_TIMEOUT, MachinesClient.set_replicas(request.clone()))?;
            if status.moving == 0 {
                return Ok(());
            }
            if started_at.elapsed() >= timeout {
                return Err(Status::failed_precondition(format!(
                    "{machines}: {} of {} machines still lack replicas, or have too many, after {} minutes. The cluster keeps \
                     moving them: see `telegraft status`, and deploy again",
                    status.moving,
                    status.machines,
                    timeout.as_secs() / 60
                )));
            }
            // Asking for the number again would undo a later change.
            request.replicas = 0;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Starts a rollout. It changes the prefix's template by itself once the module has passed the first machines. A
    /// rollout without machines only makes the hosts compile the module, so in that case the template is set here.
    async fn roll_out(&self, start: StartRollout) -> Result<Rollout, Status> {
        if self.list_machines(Selector(&start.machines).stem()).await?.machines.is_empty() {
            let template = SetTemplate {
                machines: start.machines.clone(),
                module: start.digest.clone(),
                ..SetTemplate::default()
            };
            call!(self, LONG_TIMEOUT, TemplatesClient.set(template))?;
        }
        call!(self, LONG_TIMEOUT, RolloutsClient.start(start))
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tonic::body::Body;

    use super::*;

    #[tokio::test]
    async fn replicas_that_do_not_arrive_in_time_fail_the_step() {
        let api = ClusterApi::new(|_| {
            // The frame of a `MachineReplicas` with one machine, which is moving.
            let frame = "\0\0\0\0\x04\x08\x01\x10\x01".to_owned();
            Box::pin(ready(Ok(http::Response::builder().header("grpc-status", "0").body(Body::new(frame)).unwrap())))
        });
        let failure = api.resize("shop", 5, Duration::ZERO).await.unwrap_err();
        assert!(failure.message().starts_with("shop: 1 of 1 machines still lack replicas"), "{failure:?}");
    }
}
