//! The *studio*: a project with numbered versions. Each has its own page, setting and route, and another module than
//! the two before it. Owns what it means that the cluster runs a version, without asking the planner.

use std::{cell::Cell, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use telegraft_fixtures::inbox;
use telegraft_proto::v1::{
    GetSettings, ListRevisions, Revision, projects_client::ProjectsClient, revision_progress::State,
    settings_client::SettingsClient,
};
use telegraft_tests::http;
use tokio::time::timeout;

use super::{
    desk::{letter, send},
    episode::Episode,
    hosts::address,
    idlers::RECOVERY,
    operator::{as_admin, channel},
};

/// The machine that the file names, and the prefix of those that writes create.
pub const FRONT: &str = "studio/front";
pub const TEAMS: &str = "studio/team/*";
/// The first of those.
pub const FIRST_TEAM: &str = "studio/team/1";
/// More would only make a world slower.
const TEAMS_MAX: usize = 3;
/// Time limit of a host's answer.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(5);
const DOMAIN: &str = "studio.localhost";
const PROJECT: &str = r#"name = "studio"
machines."studio/front" = { module = "inbox.wasm", settings.number = NUMBER }
machines."studio/team/*" = { module = "inbox.wasm", quota = 10 }
routes."GET /front" = { machine = "studio/front", method = "Show", public = true }
routes."GET /only/NUMBER" = { machine = "studio/front", method = "Show", public = true }
routes."GET /team/{team}" = { machine = "studio/team/{team}", method = "Show", public = true }
routes."POST /team/{team}" = { machine = "studio/team/{team}", method = "Take", public = true, creates = true }
page = { folder = "page", values.number = NUMBER }
environments.staging.domains = ["staging.localhost"]
"#;

#[derive(Default)]
pub struct Studio {
    /// The newest version.
    version: Cell<usize>,
    teams: Cell<usize>,
}

/// What the cluster must run.
#[derive(Clone, Copy, Debug)]
pub struct Due {
    /// The version of the modules and the page.
    pub version: usize,
    /// That of the setting.
    pub setting: usize,
    /// Whether the version's own route is open. Those of the others never are.
    pub is_open: bool,
}

impl Due {
    pub fn all_of(version: usize) -> Self {
        Self { version, setting: version, is_open: true }
    }
}

/// A revision that the cluster keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    pub number: u64,
    pub version: usize,
    pub state: State,
    pub why: String,
}

impl Kept {
    fn of(revision: Revision) -> Result<Self> {
        let deployment = revision.manifest.and_then(|manifest| manifest.deployment).unwrap_or_default();
        let version = serde_json::from_str::<Value>(&deployment.values)?["number"].to_string().parse()?;
        let progress = revision.progress.unwrap_or_default();
        Ok(Self { number: revision.number, version, state: progress.state(), why: progress.why })
    }
}

/// A project's revisions, the newest first, as a majority confirms them.
pub async fn stored_revisions(host: u8, project: &str) -> Result<Vec<Revision>> {
    let mut request = as_admin(ListRevisions { project: project.to_owned(), ..ListRevisions::default() })?;
    request.metadata_mut().insert("telegraft-consistency", "linearizable".parse()?);
    let mut projects = ProjectsClient::new(channel(host).await?);
    Ok(timeout(ANSWER_TIME_MAX, projects.revisions(request)).await??.into_inner().revisions)
}

/// Those of the studio. There is at least one.
pub async fn revisions(host: u8) -> Result<Vec<Kept>> {
    let listed = stored_revisions(host, "studio").await?;
    ensure!(!listed.is_empty(), "there are no revisions");
    listed.into_iter().map(Kept::of).collect()
}

async fn setting(host: u8) -> Result<String> {
    let mut settings = SettingsClient::new(channel(host).await?);
    let request = as_admin(GetSettings { machine: FRONT.to_owned() })?;
    let all = timeout(ANSWER_TIME_MAX, settings.get(request)).await??.into_inner().settings;
    Ok(all.into_iter().find(|one| one.name == "number").context("there is no setting")?.value)
}

/// The reads of routes are linearizable, so even the first answer must be from the right module.
fn check_module(what: &str, shown: &str, version: usize) -> Result<()> {
    let due = format!("version {}", char::from(letter(version)));
    ensure!(shown.contains(&due), "a machine does not run its revision's module, {due}: {what}: {shown}");
    Ok(())
}

impl Studio {
    /// Writes the next version into the folder `studio-VERSION`.
    pub fn edit(&self) -> Result<usize> {
        let version = self.version.get() + 1;
        self.version.set(version);
        fs::create_dir_all(format!("studio-{version}/page"))?;
        fs::write(format!("studio-{version}/inbox.wasm"), inbox(letter(version), b'a'))?;
        fs::write(format!("studio-{version}/telegraft.toml"), PROJECT.replace("NUMBER", &version.to_string()))?;
        fs::write(format!("studio-{version}/page/index.html"), version.to_string())?;
        Ok(version)
    }

    pub fn has_teams(&self) -> bool {
        self.teams.get() > 0
    }

    /// Has a write create a machine, with the template's module.
    pub async fn add_team(&self, Episode { stage, hosts, .. }: &Episode<'_>) -> Result<()> {
        self.teams.set(TEAMS_MAX.min(self.teams.get() + 1));
        let what = format!("POST /team/{}", self.teams.get());
        let write = async || send(stage.pick(&hosts.members()), DOMAIN, &what, &[], "").await;
        stage.until("a write creates no machine", write).await.map(drop)
    }

    /// Checks that each member answers a write and a read of the first team's machine, whether it has a replica or not.
    pub async fn check_answers(&self, Episode { stage, hosts, .. }: &Episode<'_>) -> Result<()> {
        for host in hosts.members() {
            for what in ["POST /team/1", "GET /team/1"] {
                let call = async || send(host, DOMAIN, what, &[], "").await.with_context(|| format!("host {host}"));
                stage.within(RECOVERY, "a host does not answer for a machine with a healthy majority", call).await?;
            }
        }
        Ok(())
    }

    /// Fails unless a read through a route shows the module of this version.
    pub async fn check_route(
        &self,
        Episode { stage, hosts, .. }: &Episode<'_>,
        what: &str,
        version: usize,
    ) -> Result<()> {
        check_module(what, &send(stage.pick(&hosts.members()), DOMAIN, what, &[], "").await?, version)
    }

    /// A read of each machine.
    fn reads(&self) -> Vec<String> {
        (1..=self.teams.get()).map(|team| format!("GET /team/{team}")).chain(["GET /front".to_owned()]).collect()
    }

    /// Checks the modules of those machines that answer through a host, as during a fault.
    pub async fn glance(&self, host: u8, version: usize) -> Result<()> {
        for what in self.reads() {
            let Ok(shown) = send(host, DOMAIN, &what, &[], "").await else { break };
            check_module(&what, &shown, version)?;
        }
        Ok(())
    }

    /// Checks the modules, the setting, and what each host serves. No revision may run or begin meanwhile.
    pub async fn check(&self, Episode { stage, hosts, .. }: &Episode<'_>, due: Due) -> Result<()> {
        let any = || stage.pick(&hosts.members());
        for what in self.reads() {
            let shown = stage.until("a route cannot be read", async || send(any(), DOMAIN, &what, &[], "").await);
            check_module(&what, &shown.await?, due.version)?;
        }
        let has_setting = async || {
            let found = setting(any()).await?;
            ensure!(found == due.setting.to_string(), "it is {found}, but {due:?}");
            Ok(())
        };
        stage.until("a setting is not that of its revision", has_setting).await?;
        for host in hosts.members() {
            stage.until("a host does not serve its revision", async || self.serves(host, due).await).await?;
        }
        Ok(())
    }

    async fn serves(&self, host: u8, due: Due) -> Result<()> {
        let page = send(host, DOMAIN, "GET /", &[], "").await?;
        ensure!(page == due.version.to_string(), "host {host} has the page {page}, but {due:?}");
        for version in due.version - 1..=self.version.get() {
            let what = format!("GET /only/{version}");
            let status = http::send(address(host).parse()?, &what, &[("host", DOMAIN)], "").await?.status;
            if version == due.version && due.is_open {
                ensure!(status == 200, "host {host} answers {what} with {status}");
            } else {
                ensure!(status == 404, "a closed route is open: host {host} answers {what} with {status}");
            }
        }
        Ok(())
    }
}
