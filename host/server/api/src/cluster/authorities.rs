//! `telegraft.v1.Authorities`. `checks::guard` has checked the permissions.

use telegraft_proto::v1::{
    ActivatedRecoveryFile, AuthorityList, CreatedRecoveryFile, GetAuthorities, GetProfileParts, Invitation,
    NewInvitation, NewRecoveryFile, ProfileParts, RecoveryFileActivation, RotateAuthority,
    authorities_server::Authorities,
};
use telegraft_server_authorities::requests::{describe, profile_parts};
use tonic::{Request, Response, Status};

use crate::service::Service;

#[tonic::async_trait]
impl Authorities for Service {
    async fn get(&self, _: Request<GetAuthorities>) -> Result<Response<AuthorityList>, Status> {
        Ok(Response::new(describe(&self.host)?))
    }

    async fn rotate(&self, request: Request<RotateAuthority>) -> Result<Response<AuthorityList>, Status> {
        let (requester, request) = self.split_request(request);
        self.authority_requests(&requester).rotate(request).await?;
        Ok(Response::new(describe(&self.host)?))
    }

    async fn invite(&self, request: Request<NewInvitation>) -> Result<Response<Invitation>, Status> {
        let (requester, request) = self.split_request(request);
        let invitation = self.authority_requests(&requester).invite(request.lifetime_s).await?;
        Ok(Response::new(invitation))
    }

    async fn profile(&self, _: Request<GetProfileParts>) -> Result<Response<ProfileParts>, Status> {
        Ok(Response::new(profile_parts(&self.host, &self.features.authorities)?))
    }

    async fn create_recovery_file(
        &self,
        request: Request<NewRecoveryFile>,
    ) -> Result<Response<CreatedRecoveryFile>, Status> {
        let (requester, _) = self.split_request(request);
        let file = self.authority_requests(&requester).create_recovery_file().await?;
        Ok(Response::new(file))
    }

    async fn activate_recovery_file(
        &self,
        request: Request<RecoveryFileActivation>,
    ) -> Result<Response<ActivatedRecoveryFile>, Status> {
        let (requester, request) = self.split_request(request);
        self.authority_requests(&requester).activate_recovery_file(request).await?;
        Ok(Response::new(ActivatedRecoveryFile {}))
    }
}
