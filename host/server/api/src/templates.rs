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
        let (by, asked) = self.open(request);
        Ok(Response::new(templates::set(&self.machines, &by, asked).await?))
    }

    async fn list(&self, request: Request<ListTemplates>) -> Result<Response<TemplateList>, Status> {
        let (by, _) = self.open(request);
        Ok(Response::new(TemplateList { templates: templates::list(&self.machines, &by).await? }))
    }

    async fn drop(&self, request: Request<DropTemplate>) -> Result<Response<Template>, Status> {
        let (by, asked) = self.open(request);
        Ok(Response::new(templates::remove(&self.machines, &by, asked.machines).await?))
    }
}
