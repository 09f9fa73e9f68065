//! `telegraft.v1.Projects`. `checks::guard` has checked the permissions, which are those of the whole cluster.

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use telegraft_directory::{RESTORES_LEVEL, check_machines};
use telegraft_ports::Digest;
use telegraft_proto::{
    internal::{ChangeRules, Rule, RuleKind},
    v1::{Deployment, ListProjects, PagePart, Project, ProjectList, UploadedPage, projects_server::Projects},
};
use telegraft_server_base::refusal::Refusal;
use telegraft_server_cluster::activations::changes::{store_again, store_in_directory};
use telegraft_site::{check_domain, page, route};
use tonic::{Request, Response, Status, Streaming};

use crate::{codec::aside, service::Service, web::own_names};

/// Maximum size of a project's record, in bytes. Each host has it in memory.
const PROJECT_BYTES_MAX: usize = 256 << 10;

#[tonic::async_trait]
impl Projects for Service {
    async fn list(&self, request: Request<ListProjects>) -> Result<Response<ProjectList>, Status> {
        let (by, _) = self.open(request);
        Ok(Response::new(ProjectList {
            projects: self.machines.current_directory(by.deadline()).await?.projects().collect(),
        }))
    }

    async fn set(&self, request: Request<Project>) -> Result<Response<Project>, Status> {
        let (by, project) = self.open(request);
        self.check_project(&project).map_err(Refusal::bad_call)?;
        by.check_level(RESTORES_LEVEL, "projects").await?;
        let (kind, name) = (RuleKind::Project.into(), project.name.clone());
        let mut change = ChangeRules { kind, machines: "*".to_owned(), ..ChangeRules::default() };
        if project == (Project { name: name.clone(), ..Project::default() }) {
            change.remove.push(name);
        } else {
            change.put.push(Rule { kind, name, project: project.encode_to_vec().into(), ..Rule::default() });
        }
        by.change_rules(change).await?;
        Ok(Response::new(project))
    }

    async fn upload_page(&self, request: Request<Streaming<PagePart>>) -> Result<Response<UploadedPage>, Status> {
        let _upload = self.host.ports.bounds.begin_upload()?;
        let ((by, mut parts), mut bytes) = (self.open(request), BytesMut::new());
        by.check_level(RESTORES_LEVEL, "projects").await?;
        while let Some(PagePart { data }) = parts.message().await? {
            if bytes.len() + data.len() > page::BYTES_MAX {
                return Err(Refusal::bad_call(format!("a page has at most {} MiB", page::BYTES_MAX >> 20)).into());
            }
            bytes.extend_from_slice(&data);
        }
        let check = move || -> Result<(Digest, Bytes), Refusal> {
            let bytes = bytes.freeze();
            if page::decode(bytes.clone()).map_err(Refusal::bad_call)?.is_empty() {
                return Err(Refusal::bad_call("the page has no files"));
            }
            Ok((Digest::of(&bytes), bytes))
        };
        let (digest, bytes) = aside::run(usize::MAX, check).await?;
        store_again(by.host, by.directory, digest, bytes.clone(), by.timeout).await?;
        store_in_directory(by.host, by.directory, &digest, bytes, by.timeout).await?;
        Ok(Response::new(UploadedPage { digest: digest.to_string() }))
    }
}

impl Service {
    fn check_project(&self, project: &Project) -> Result<(), String> {
        if project.encoded_len() > PROJECT_BYTES_MAX {
            return Err(format!(
                "the record of a project has at most {} KiB: give its machines a prefix",
                PROJECT_BYTES_MAX >> 10
            ));
        }
        project.machines.iter().try_for_each(|machines| check_machines(machines))?;
        let Some(Deployment { domains, routes, page, values, .. }) = &project.current else { return Ok(()) };
        domains.iter().try_for_each(|domain| check_domain(domain))?;
        if let Some(name) = own_names(&self.host).find(|name| domains.contains(name)) {
            return Err(format!("{name} is a name of the hosts and their console: a project needs a name of its own"));
        }
        if (!page.is_empty() && page.parse::<Digest>().is_err())
            || (!values.is_empty() && serde_json::from_str::<serde_json::Value>(values).is_err())
        {
            return Err("`page` must be a SHA-256 in hexadecimal, and `values` JSON".to_owned());
        }
        route::checked(routes, &project.machines)
            .map(drop)
            .map_err(|(place, why)| format!("route {}: {why}", place + 1))
    }
}
