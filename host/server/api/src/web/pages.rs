//! This host's copy of a project's page, and of what open tabs still load from its earlier pages. Those are the pages
//! that the directory keeps for rollbacks, so they need no state of their own, and end with their revisions,
//! or after a day.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use http::{Response, request::Parts};
use telegraft_directory::State;
use telegraft_ports::{Digest, chain};
use telegraft_proto::v1::{Deployment, PageFile, Project, Revision, revision_progress::State as Progress};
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

/// A page that another one has replaced.
struct EarlierPage {
    stored: LazyPage,
    /// When it was replaced, in microseconds since the Unix epoch.
    replaced_us: u64,
}

/// The pages of one deployment.
pub struct Pages {
    project: Project,
    headers: Arc<Headers>,
    current: Option<LazyPage>,
    /// The newest first.
    earlier: OnceLock<Vec<EarlierPage>>,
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
        Self { project, headers: Arc::new(headers), current, earlier: OnceLock::new() }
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
        if response.is_some() || !page::asks_for_asset(request, &self.headers) {
            return Ok(response);
        }
        let directory = machines.host.directory.current();
        let mut newer = Vec::new();
        let earlier = self.earlier.get_or_init(|| earlier_pages(&self.project, &directory));
        let now_us = machines.host.clock.now_us();
        for EarlierPage { stored, .. } in earlier.iter().filter(|one| one.is_retained_at(now_us)) {
            // Its revision may be gone by now, and a backup may have lacked it.
            if !directory.has_module(&stored.digest) {
                continue;
            }
            let current = current.clone();
            let known = newer.clone();
            let headers = self.headers.clone();
            let keep_assets = move |files| current.retained_assets(files, &known, &headers);
            let page = stored.load(machines, &self.project.name, keep_assets).await?;
            if let Some(response) = page.get(request, "", &self.headers) {
                return Ok(Some(response));
            }
            newer.push(page);
        }
        Ok(None)
    }
}

/// The other pages that a project has served under one of its present domains, the newest first.
fn earlier_pages(project: &Project, directory: &State) -> Vec<EarlierPage> {
    pages_before(&project.current.clone().unwrap_or_default(), directory.revisions(&project.name))
}

/// Like [`earlier_pages`], from the `current` deployment and the project's revisions, the newest first.
fn pages_before(current: &Deployment, revisions: Vec<Revision>) -> Vec<EarlierPage> {
    let mut pages: Vec<EarlierPage> = Vec::new();
    let mut successor_us = None;
    for revision in revisions {
        let progress = revision.progress.unwrap_or_default();
        // The newest revision may serve its page although it is not done.
        let replaced_us = *successor_us.get_or_insert(progress.changed_us);
        // The page of a failed revision may never have been public.
        if progress.state() != Progress::Done {
            continue;
        }
        successor_us = Some(progress.changed_us);
        let served = revision.manifest.and_then(|manifest| manifest.deployment).unwrap_or_default();
        let shares_domain = served.domains.iter().any(|domain| current.domains.contains(domain));
        if shares_domain
            && served.page != current.page
            && let Some(stored) = LazyPage::new(&served.page)
            && pages.iter().all(|known| known.stored.digest != stored.digest)
        {
            pages.push(EarlierPage { stored, replaced_us });
        }
    }
    pages
}

impl EarlierPage {
    fn is_retained_at(&self, now_us: u64) -> bool {
        Duration::from_micros(now_us.saturating_sub(self.replaced_us)) < page::ASSET_RETENTION
    }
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

#[cfg(test)]
mod tests {
    use telegraft_proto::v1::{Manifest, RevisionProgress};

    use super::*;

    const HOUR_US: u64 = 3_600_000_000;

    fn deployment(page: &str) -> Deployment {
        let page = Digest::of(page.as_bytes()).to_string();
        Deployment { page, domains: vec!["a.test".to_owned()], ..Deployment::default() }
    }

    fn revision(page: &str, state: Progress, hour: u64) -> Revision {
        let manifest = Some(Manifest { deployment: Some(deployment(page)), ..Manifest::default() });
        let progress = RevisionProgress { state: state.into(), changed_us: hour * HOUR_US, ..Default::default() };
        Revision { manifest, progress: Some(progress), ..Revision::default() }
    }

    #[test]
    fn a_page_ends_a_day_after_its_replacement_whatever_is_deployed_since() {
        let revisions = vec![
            revision("c", Progress::Done, 120),
            revision("c", Progress::Done, 110),
            revision("x", Progress::Failed, 105),
            revision("b", Progress::Done, 100),
            revision("a", Progress::Done, 0),
        ];
        let pages = pages_before(&deployment("c"), revisions);
        let retained_at = |hour: u64| Vec::from_iter(pages.iter().map(|page| page.is_retained_at(hour * HOUR_US)));
        assert_eq!([123, 124, 134].map(retained_at), [[true, true], [true, false], [false, false]]);
    }
}
