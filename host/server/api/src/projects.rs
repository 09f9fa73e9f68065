//! `telegraft.v1.Projects`. `checks::guard` has checked the permissions, which are those of the whole cluster.

use std::{future::ready, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::{
    FutureExt as _, StreamExt as _,
    stream::{self, BoxStream},
};
use prost::Message as _;
use telegraft_directory::{ClusterFeature, check_machines};
use telegraft_ports::Digest;
use telegraft_proto::{
    internal::{ChangeRules, Rule, RuleKind},
    v1::{
        CancelRevision, DeployEvent, DeployPlan, DeployProject, Deployment, GetDrift, ListProjects, ListRevisions,
        PagePart, Project, ProjectList, Revision, RevisionList, SignInProvider, UploadedPage,
        projects_server::Projects,
    },
};
use telegraft_reconciler::ClusterApi;
use telegraft_server_base::{admission::memory::Account, refusal::Refusal};
use telegraft_server_cluster::activations::changes::{repair_stored_module, store_in_directory};
use telegraft_server_deployments::{
    OwnApi, cancellation,
    probes::{Prober, ProjectSetup},
    reports,
    submission::Submission,
};
use telegraft_server_files::StorageProbe;
use telegraft_server_member::host::state::HostState;
use telegraft_server_transport::listen::Remote;
use telegraft_site::{
    check_domain, credentials, delivery, files, groups, has_access_rules, page, page_headers::Headers, route, sign_in,
    visitors,
};
use tokio::{sync::mpsc, time::timeout};
use tonic::{Request, Response, Status, Streaming};

use crate::{codec::offload, front::Front, relay::outgoing::OwnCall, service::Service, web::own_names};

/// Maximum size of a project's record, in bytes. Each host has it in memory.
const PROJECT_BYTES_MAX: usize = 256 << 10;
/// Time limit of each call of the directory for a new revision. That of the request is for all of its dry runs.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest silence during the checks of a deployment. One dry run may take minutes, and nginx ends a call that is
/// silent for 60 s.
const SILENCE_MAX: Duration = Duration::from_secs(20);

#[tonic::async_trait]
impl Projects for Service {
    async fn list(&self, request: Request<ListProjects>) -> Result<Response<ProjectList>, Status> {
        let (requester, _) = self.split_request(request);
        Ok(Response::new(ProjectList {
            projects: self.machines.directory.current_state(requester.deadline()).await?.projects().collect(),
        }))
    }

    async fn set(&self, request: Request<Project>) -> Result<Response<Project>, Status> {
        let (requester, project) = self.split_request(request);
        let project = Project { revision: 0, ..project };
        check_project(&self.host, &project).map_err(Refusal::bad_call)?;
        requester.require_feature(ClusterFeature::Projects, "projects").await?;
        if project.current.iter().chain(&project.previous).any(|one| !one.headers.is_empty()) {
            requester.require_feature(ClusterFeature::PageHeaders, "a page's headers").await?;
        }
        if project.current.iter().chain(&project.previous).any(|one| one.sign_in.is_some()) {
            requester.require_feature(ClusterFeature::Logins, "logins").await?;
        }
        if project.current.iter().chain(&project.previous).any(|one| one.files.is_some()) {
            requester.require_feature(ClusterFeature::Files, "files").await?;
        }
        let kind = RuleKind::Project.into();
        let name = project.name.clone();
        let mut change = ChangeRules { kind, machines: "*".to_owned(), ..ChangeRules::default() };
        if project == (Project { name: name.clone(), ..Project::default() }) {
            change.remove.push(name);
        } else {
            change.put.push(Rule { kind, name, project: project.encode_to_vec().into(), ..Rule::default() });
        }
        requester.change_rules(change).await?;
        Ok(Response::new(project))
    }

    async fn upload_page(&self, request: Request<Streaming<PagePart>>) -> Result<Response<UploadedPage>, Status> {
        let _upload = self.host.ports.bounds.begin_upload()?;
        let (requester, mut parts) = self.split_request(request);
        let mut bytes = BytesMut::new();
        requester.require_feature(ClusterFeature::Projects, "projects").await?;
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
        let (digest, bytes) = offload::run(usize::MAX, check).await?;
        repair_stored_module(requester.host, requester.directory, digest, bytes.clone(), requester.timeout).await?;
        store_in_directory(requester.host, requester.directory, &digest, bytes, requester.timeout).await?;
        Ok(Response::new(UploadedPage { digest: digest.to_string() }))
    }

    type DeployStream = BoxStream<'static, Result<DeployEvent, Status>>;

    /// The checks run within the stream, so they end when their caller is gone.
    async fn deploy(&self, request: Request<DeployProject>) -> Result<Response<Self::DeployStream>, Status> {
        let service = self.clone();
        let (events, received) = mpsc::channel(1);
        let work = async move {
            let (mut requester, request) = service.split_request(request);
            requester.timeout = Some(DIRECTORY_TIMEOUT);
            // A caller that reads slowly misses some progress.
            let tell = |progress| _ = events.try_send(Ok(DeployEvent { progress, plan: None }));
            let deployments = &*service.features.deployments;
            let machines = &*service.machines;
            let plan = Submission {
                deployments,
                machines,
                requester,
                check_record: check_project,
                prober: &service,
                report_progress: &tell,
            }
            .run(request)
            .await;
            let last = plan.map(|plan| DeployEvent { progress: String::new(), plan: Some(plan) });
            let _ = events.send(last.map_err(Status::from)).await;
        };
        let work = work.boxed().into_stream().filter_map(|()| ready(None));
        Ok(Response::new(stream::select(with_keepalive(received, SILENCE_MAX), work).boxed()))
    }

    async fn cancel(&self, request: Request<CancelRevision>) -> Result<Response<Revision>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(cancellation::cancel(&self.machines, &requester, request).await?))
    }

    async fn revisions(&self, request: Request<ListRevisions>) -> Result<Response<RevisionList>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(reports::list(&self.machines, &requester, request).await?))
    }

    async fn drift(&self, request: Request<GetDrift>) -> Result<Response<DeployPlan>, Status> {
        let (requester, request) = self.split_request(request);
        Ok(Response::new(
            reports::drift(&self.features.deployments, &self.machines, &requester, &request.project).await?,
        ))
    }
}

#[tonic::async_trait]
impl Prober for Service {
    async fn try_provider(
        &self,
        provider: &SignInProvider,
        secret: Option<String>,
        domain: &str,
    ) -> anyhow::Result<()> {
        self.features.sign_in.probe(provider, secret, domain).await
    }

    async fn try_storage(&self, served: &Project, wanted: ProjectSetup<'_>, may_write: bool) -> anyhow::Result<()> {
        let files = &*self.features.files;
        let host = &*self.host;
        StorageProbe { files, host, rules: wanted.rules, served, wanted: wanted.project, may_write }.run().await
    }
}

/// Streams the events of a deployment, and repeats its newest progress whenever there has been none for `silence`.
fn with_keepalive(
    events: mpsc::Receiver<Result<DeployEvent, Status>>,
    silence: Duration,
) -> BoxStream<'static, Result<DeployEvent, Status>> {
    stream::unfold((events, String::new()), move |(mut events, progress)| async move {
        let again = Some(Ok(DeployEvent { progress, plan: None }));
        let event = timeout(silence, events.recv()).await.unwrap_or(again)?;
        let progress = event.as_ref().map(|event| event.progress.clone()).unwrap_or_default();
        Some((event, (events, progress)))
    })
    .boxed()
}

/// This host's API for deployments. Their calls take the steps of those that another host has relayed.
pub fn own_api(host: &HostState, front: Front) -> OwnApi {
    let bounds = host.ports.bounds.clone();
    Box::new(move |who| {
        let front = front.clone();
        let remote = Remote::for_internal_calls(Account::new(bounds.clone(), true));
        ClusterApi::new(move |mut request| {
            request.extensions_mut().insert(who.clone());
            request.extensions_mut().insert(remote.clone());
            request.extensions_mut().insert(OwnCall);
            front.call(request).map(|Ok(response)| Ok(response)).boxed()
        })
    })
}

/// Checks a project's record, including what it needs of this host and of the cluster's feature level.
fn check_project(host: &HostState, project: &Project) -> Result<(), String> {
    if project.encoded_len() > PROJECT_BYTES_MAX {
        return Err(format!(
            "the record of a project has at most {} KiB: shorten its page's `values` or its `allow` lists, or give many machines one prefix",
            PROJECT_BYTES_MAX >> 10
        ));
    }
    project.machines.iter().try_for_each(|machines| check_machines(machines))?;
    let has_retry_match = project.current.iter().chain(&project.previous).any(delivery::sets_retry_match);
    if has_retry_match && !host.directory.current().supports(ClusterFeature::RetryMatch) {
        return Err("`retry_match` needs all hosts to run this version: finish the upgrade first".to_owned());
    }
    if let Some(key) = project.current.iter().chain(&project.previous).find_map(credentials::key_of_level_13)
        && !host.directory.current().supports(ClusterFeature::ProjectCredentials)
    {
        return Err(format!("{key} needs all hosts to run this version: finish the upgrade first"));
    }
    if project.current.iter().chain(&project.previous).any(has_access_rules)
        && !host.directory.current().supports(ClusterFeature::ProjectAccess)
    {
        return Err(
            "visitors and groups of users need all hosts to run this version: finish the upgrade first".to_owned()
        );
    }
    let Some(Deployment { domains, routes, page, values, headers, .. }) = &project.current else { return Ok(()) };
    if let Some(rules) = project.current.as_ref().and_then(|served| served.visitors.as_ref()) {
        visitors::check(rules, &project.machines)?;
    }
    if let Some(rules) = project.current.as_ref().and_then(|served| served.sign_in.as_ref()) {
        sign_in::check(rules)?;
        groups::check(rules)?;
        if host.settings.secrets.key_file.as_os_str().is_empty() {
            return Err(telegraft_server_access::logins::NO_KEY.to_owned());
        }
    }
    if let Some(storage) = project.current.as_ref().and_then(|served| served.files.as_ref()) {
        files::check(storage, &project.machines)?;
        telegraft_server_files::check_host(host, storage)?;
    }
    Headers::new(headers).map_err(|(_, why)| why)?;
    domains.iter().try_for_each(|domain| check_domain(domain))?;
    if let Some(name) = own_names(host).find(|name| domains.contains(name)) {
        return Err(format!("{name} is a name of the hosts and their console: a project needs a name of its own"));
    }
    if (!page.is_empty() && page.parse::<Digest>().is_err())
        || (!values.is_empty() && serde_json::from_str::<serde_json::Value>(values).is_err())
    {
        return Err("`page` must be a SHA-256 in hexadecimal, and `values` JSON".to_owned());
    }
    let routes =
        route::parse_routes(routes, &project.machines).map_err(|(place, why)| format!("route {}: {why}", place + 1))?;
    // A host that does not know a scheme would serve none of the project's routes.
    let has_new_scheme = routes.iter().filter_map(|one| one.signature.as_ref()).any(|one| !one.is_of_level_11());
    if has_new_scheme && !host.directory.current().supports(ClusterFeature::WebhookSenders) {
        return Err("the schemes svix, slack and twilio need all hosts to run this version: finish the upgrade first"
            .to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_long_check_repeats_its_progress_until_the_plan() {
        let (events, received) = mpsc::channel(1);
        let mut sent = with_keepalive(received, Duration::from_millis(1));
        let checking = DeployEvent { progress: "dry run on shop".to_owned(), plan: None };
        events.send(Ok(checking.clone())).await.unwrap();
        for _ in 0..3 {
            assert_eq!(sent.next().await.unwrap().unwrap(), checking);
        }
        let last = DeployEvent { progress: String::new(), plan: Some(DeployPlan::default()) };
        events.send(Ok(last.clone())).await.unwrap();
        drop(events);
        assert_eq!(sent.next().await.unwrap().unwrap(), last);
        assert!(sent.next().await.is_none());
    }
}
