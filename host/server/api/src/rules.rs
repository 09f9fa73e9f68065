//! `telegraft.v1.Settings`, `Destinations` and `Secrets`. For the last two, `checks::guard` has checked the
//! permissions, which are those of the whole cluster.

use telegraft_directory::Permission;
use telegraft_proto::{
    internal::RuleKind,
    v1::{
        AwaitSettings, AwaitedSettings, ChangePrefixSettings, ChangeSettings, ChangedPrefixSettings, Destination,
        DestinationList, GetPrefixSettings, GetSettings, ListDestinations, ListSecrets, NewSecret, ReencryptSecrets,
        RemoveSecret, RemovedSecret, Secret, SecretList, SettingList, destinations_server::Destinations,
        secrets_server::Secrets, settings_server::Settings,
    },
};
use telegraft_server_calls::rules;
use telegraft_server_cluster::machines::settings;
use telegraft_server_deployments::credentials::secrets_to_set;
use tonic::{Request, Response, Status};

use crate::service::Service;

#[tonic::async_trait]
impl Settings for Service {
    async fn get(&self, request: Request<GetSettings>) -> Result<Response<SettingList>, Status> {
        let machine = self.machine_to_inspect(request, |request| request.machine).await?;
        let _permit = self.host.ports.bounds.begin_inspection().await?;
        Ok(Response::new(settings::machine_settings(&machine)?))
    }

    async fn change(&self, request: Request<ChangeSettings>) -> Result<Response<SettingList>, Status> {
        let (requester, request) = self.split_request(request);
        let machine = self.authorize_machine(&requester, Permission::Machines, &request.machine).await?;
        Ok(Response::new(settings::change(&machine, &requester, request).await?))
    }

    async fn get_of_prefix(&self, request: Request<GetPrefixSettings>) -> Result<Response<SettingList>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(settings::prefix_settings(&self.machines.directory, &requester, &request.machines).await?))
    }

    async fn change_of_prefix(
        &self,
        request: Request<ChangePrefixSettings>,
    ) -> Result<Response<ChangedPrefixSettings>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(settings::change_prefix(&requester, request).await?))
    }

    async fn wait(&self, request: Request<AwaitSettings>) -> Result<Response<AwaitedSettings>, Status> {
        let (requester, request) = self.split_request(request);
        requester.permit(Permission::Machines, &request.machine)?;
        settings::until_taken(&self.machines.resolver, &requester, request).await?;
        Ok(Response::new(AwaitedSettings {}))
    }
}

#[tonic::async_trait]
impl Destinations for Service {
    async fn allow(&self, request: Request<Destination>) -> Result<Response<Destination>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(rules::allow(&requester, request).await?))
    }

    async fn remove(&self, request: Request<Destination>) -> Result<Response<Destination>, Status> {
        let (requester, Destination { machines, pattern, .. }) = self.split_request(request);
        let pattern = rules::disallow(&requester, machines.clone(), &pattern).await?;
        Ok(Response::new(Destination { machines, pattern, networks: Vec::new() }))
    }

    async fn list(&self, request: Request<ListDestinations>) -> Result<Response<DestinationList>, Status> {
        let (requester, request) = self.split_request(request);
        let listed = rules::list(
            &self.machines,
            &requester,
            RuleKind::Destination,
            &request.machines,
            rules::destination_message,
        );
        Ok(Response::new(DestinationList { destinations: listed.await? }))
    }
}

#[tonic::async_trait]
impl Secrets for Service {
    async fn set(&self, request: Request<NewSecret>) -> Result<Response<Secret>, Status> {
        let (requester, request) = self.split_request(request);
        let state = self.machines.directory.current_state(requester.deadline()).await?;
        let mut first = None;
        for request in secrets_to_set(&state, request) {
            let secret = rules::set_secret(&self.machines, &self.features.calls.keys, &requester, request).await?;
            first.get_or_insert(secret);
        }
        Ok(Response::new(first.unwrap_or_default()))
    }

    async fn remove(&self, request: Request<RemoveSecret>) -> Result<Response<RemovedSecret>, Status> {
        let (requester, RemoveSecret { machines, name }) = self.split_request(request);
        rules::remove_secret(&requester, machines, name).await?;
        Ok(Response::new(RemovedSecret {}))
    }

    async fn list(&self, request: Request<ListSecrets>) -> Result<Response<SecretList>, Status> {
        let (requester, request) = self.split_request(request);
        let listed =
            rules::list(&self.machines, &requester, RuleKind::Secret, &request.machines, rules::secret_message);
        Ok(Response::new(SecretList { secrets: listed.await? }))
    }

    async fn reencrypt(&self, request: Request<ReencryptSecrets>) -> Result<Response<SecretList>, Status> {
        let (requester, _) = self.split_request(request);
        self.authority_requests(&requester).reencrypt().await?;
        Ok(Response::new(SecretList {
            secrets: rules::reencrypt(&self.machines, &self.features.calls.keys, &requester).await?,
        }))
    }
}
