//! This host's copy of a project's page, and of what open tabs still load from its earlier pages. Those are the pages
//! that the directory keeps for rollbacks, so they need no state of their own, and end with their revisions.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use http::{Response, request::Parts};
use telegraft_directory::State;
use telegraft_ports::{Digest, chain};
use telegraft_proto::v1::{PageFile, Project, revision_progress::State as Progress};
use telegraft_server_base::refusal::{Cause, Refusal};
use telegraft_server_cluster::machines::Machines;
use telegraft_site::{
    page::{self, Page},
    page_headers::Headers,
};
use tokio::sync::OnceCell;

use crate::codec::offload;

/// A page in the directory, which is read when a request first needs it.
struct LazyPage {
    digest: Digest,
    page: OnceCell<Arc<Page>>,
}

/// The pages of one deployment.
pub struct Pages {
    project: Project,
    headers: Headers,
    current: Option<LazyPage>,
    /// The newest first.
    earlier: OnceLock<Vec<LazyPage>>,
}

impl Pages {
    /// Those of the deployment that a project serves.
    pub fn new(project: Project) -> Self {
        let served = project.current.clone().unwrap_or_default();
        let (headers, current) = match Headers::new(&served.headers) {
            Ok(headers) => (headers, LazyPage::new(&served.page)),
            Err((_, why)) => {
                tracing::error!(
                    project = project.name,
                    why,
                    "a header is invalid, so this host does not serve the page"
                );
                (Headers::default(), None)
            }
        };
        Self { project, headers, current, earlier: OnceLock::new() }
    }

    /// Whether these are still the pages of a project. The revision is compared too: after a rollback, the same
    /// deployment has other earlier pages.
    pub fn are_current_for(&self, Project { name, revision, current, previous, .. }: &Project) -> bool {
        let own = &self.project;
        (name, revision, current, previous) == (&own.name, &own.revision, &own.current, &own.previous)
    }

    /// The response to a GET request; `None` if there is no such file.
    pub async fn get(
        &self,
        machines: &Machines,
        request: &Parts,
        fallback: &str,
    ) -> Result<Option<Response<Bytes>>, Refusal> {
        let Some(current) = &self.current else { return Ok(None) };
        let current = current.load(machines, &self.project.name, Page::new).await?;
        let response = current.get(request, fallback, &self.headers);
        if response.is_some() || !page::asks_for_asset(request) {
            return Ok(response);
        }
        let directory = machines.host.directory.current();
        let mut newer = Vec::new();
        for stored in self.earlier.get_or_init(|| earlier_pages(&self.project, &directory)) {
            // Its revision may be gone by now, and a backup may have lacked it.
            if !directory.has_module(&stored.digest) {
                continue;
            }
            let current = current.clone();
            let known = newer.clone();
            let page =
                stored.load(machines, &self.project.name, move |files| current.retained_assets(files, &known)).await?;
            if let Some(response) = page.get(request, "", &self.headers) {
                return Ok(Some(response));
            }
            newer.push(page);
        }
        Ok(None)
    }
}

/// The other pages that a project has served under one of its present domains, the newest first.
fn earlier_pages(project: &Project, directory: &State) -> Vec<LazyPage> {
    let current = project.current.clone().unwrap_or_default();
    let mut revisions = directory.revisions(&project.name);
    // The page of a failed revision may never have been public.
    revisions.retain(|one| one.progress.as_ref().is_some_and(|progress| progress.state() == Progress::Done));
    let served = revisions.into_iter().filter_map(|one| one.manifest?.deployment);
    let mut pages = Vec::new();
    // Without revisions, only the previous page is known. It comes last, because after a restore it may be older than a
    // revision that has withdrawn one of its files.
    for one in served.chain(project.previous.clone()) {
        let shares_domain = one.domains.iter().any(|domain| current.domains.contains(domain));
        if shares_domain && one.page != current.page && !pages.contains(&one.page) {
            pages.push(one.page);
        }
    }
    pages.iter().map(String::as_str).filter_map(LazyPage::new).collect()
}

impl LazyPage {
    fn new(digest: &str) -> Option<Self> {
        Some(Self { digest: digest.parse().ok()?, page: OnceCell::new() })
    }

    /// The page. The first call reads it from this host's files, and has `prepare` build it on another thread.
    async fn load(
        &self,
        machines: &Machines,
        project: &str,
        prepare: impl FnOnce(Vec<PageFile>) -> Page + Send + 'static,
    ) -> Result<Arc<Page>, Refusal> {
        let files = machines.modules.files.clone();
        let project = project.to_owned();
        let digest = self.digest;
        let read = move || {
            let read = files.bytes(&digest).map_err(|fault| chain(&fault)).and_then(|bytes| page::decode(bytes.into()));
            read.map(prepare).map(Arc::new).map_err(|why| {
                tracing::warn!(project, why, "a project's page cannot be served now");
                Refusal::new(Cause::NotCaughtUp, "this host does not have the page now: try again")
            })
        };
        self.page.get_or_try_init(|| offload::run(usize::MAX, read)).await.cloned()
    }
}
