//! `telegraft.v1.Templates`. `rollouts::templates` checks the permissions, which depend on the request.

use telegraft_proto::v1::{
    ChangedTemplate, DropTemplate, ListTemplates, SetTemplate, Template, TemplateList, templates_server::Templates,
};
use telegraft_server_rollouts::templates;
use tonic::{Request, Response, Status};

use crate::service::Service;

#[tonic::async_trait]
impl Templates for Service {
    async fn set(&self, request: Request<SetTemplate>) -> Result<Response<ChangedTemplate>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(templates::set(&self.machines, &requester, request).await?))
    }

    async fn list(&self, request: Request<ListTemplates>) -> Result<Response<TemplateList>, Status> {
        let (requester, _) = self.split_request(request);
        Ok(Response::new(TemplateList { templates: templates::list(&self.machines, &requester).await? }))
    }

    async fn drop(&self, request: Request<DropTemplate>) -> Result<Response<Template>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(templates::remove(&self.machines, &requester, request.machines).await?))
    }
}
