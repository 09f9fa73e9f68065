//! `telegraft.v1.Settings`, `Destinations` and `Secrets`. For the last two, `checks::guard` has checked the permissions, which are
//! those of the whole cluster.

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
use tonic::{Request, Response, Status};

use crate::service::Service;

#[tonic::async_trait]
impl Settings for Service {
    async fn get(&self, request: Request<GetSettings>) -> Result<Response<SettingList>, Status> {
        let machine = self.inspected(request, |asked| asked.machine).await?;
        let _turn = self.host.ports.bounds.begin_inspection().await?;
        Ok(Response::new(settings::of_machine(&machine)?))
    }

    async fn change(&self, request: Request<ChangeSettings>) -> Result<Response<SettingList>, Status> {
        let (by, asked) = self.open(request);
        let machine = self.named(&by, Permission::Machines, &asked.machine).await?;
        Ok(Response::new(settings::change(&machine, &by, asked).await?))
    }

    async fn get_of_prefix(&self, request: Request<GetPrefixSettings>) -> Result<Response<SettingList>, Status> {
        let (by, asked) = self.open(request);
        Ok(Response::new(settings::of_prefix(&self.machines, &by, &asked.machines).await?))
    }

    async fn change_of_prefix(
        &self,
        request: Request<ChangePrefixSettings>,
    ) -> Result<Response<ChangedPrefixSettings>, Status> {
        let (by, asked) = self.open(request);
        Ok(Response::new(settings::change_prefix(&by, asked).await?))
    }

    async fn wait(&self, request: Request<AwaitSettings>) -> Result<Response<AwaitedSettings>, Status> {
        let (by, asked) = self.open(request);
        by.permit(Permission::Machines, &asked.machine)?;
        settings::until_taken(&self.machines, &by, asked).await?;
        Ok(Response::new(AwaitedSettings {}))
    }
}

#[tonic::async_trait]
impl Destinations for Service {
    async fn allow(&self, request: Request<Destination>) -> Result<Response<Destination>, Status> {
        let (by, asked) = self.open(request);
        Ok(Response::new(rules::allow(&by, asked).await?))
    }

    async fn remove(&self, request: Request<Destination>) -> Result<Response<Destination>, Status> {
        let (by, Destination { machines, pattern, .. }) = self.open(request);
        let pattern = rules::disallow(&by, machines.clone(), &pattern).await?;
        Ok(Response::new(Destination { machines, pattern, networks: Vec::new() }))
    }

    async fn list(&self, request: Request<ListDestinations>) -> Result<Response<DestinationList>, Status> {
        let (by, asked) = self.open(request);
        let listed = rules::list(&self.machines, &by, (RuleKind::Destination, &asked.machines), rules::destination);
        Ok(Response::new(DestinationList { destinations: listed.await? }))
    }
}

#[tonic::async_trait]
impl Secrets for Service {
    async fn set(&self, request: Request<NewSecret>) -> Result<Response<Secret>, Status> {
        let (by, asked) = self.open(request);
        Ok(Response::new(rules::set_secret(&self.machines, &self.features.calls.keys, &by, asked).await?))
    }

    async fn remove(&self, request: Request<RemoveSecret>) -> Result<Response<RemovedSecret>, Status> {
        let (by, RemoveSecret { machines, name }) = self.open(request);
        rules::remove_secret(&by, machines, name).await?;
        Ok(Response::new(RemovedSecret {}))
    }

    async fn list(&self, request: Request<ListSecrets>) -> Result<Response<SecretList>, Status> {
        let (by, asked) = self.open(request);
        let listed = rules::list(&self.machines, &by, (RuleKind::Secret, &asked.machines), rules::secret);
        Ok(Response::new(SecretList { secrets: listed.await? }))
    }

    async fn reencrypt(&self, request: Request<ReencryptSecrets>) -> Result<Response<SecretList>, Status> {
        let (by, _) = self.open(request);
        Ok(Response::new(SecretList {
            secrets: rules::reencrypt(&self.machines, &self.features.calls.keys, &by).await?,
        }))
    }
}
