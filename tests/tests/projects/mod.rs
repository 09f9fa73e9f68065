//! Whole-cluster tests of projects: `deploy`, `dev`, routes and pages.

mod access_gains;
mod accounts;
mod bucket_moves;
mod deferrals;
mod deploys;
mod dev;
mod file_keeping;
mod files;
mod gate;
mod halts;
mod migrations;
mod pages;
mod pending_work;
mod retries;
mod revisions;
mod routes;
mod scenarios;
mod sign_in;
mod socket;
mod visitors;
mod webhooks;

use std::fs;

use anyhow::{Result, ensure};
use serde_json::Value;
use telegraft_fixtures::inbox;
use telegraft_tests::{
    command::{Ran, shell},
    http::{self, Page},
    polling::{PATIENCE, until},
};

use crate::access::closed::{ADMIN, Closed};

const SECRET: &str = "It's a Secret to Everybody";
/// GitHub's example: the signature of "Hello, World!" with that secret.
const SIGNATURE: &str = "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";

const PROJECT: &str = r#"name = "desk"
domains = ["desk.test"]

[machines.front]
module = "inbox.wasm"
calls = ["team/*"]
settings = { greeting = "hello" }
limits = { database_bytes = "10MiB" }
secrets.hook = { dev = "for-dev" }

[machines."team/*"]
module = "inbox.wasm"
quota = 2
destinations = ["https://mail.example"]

[routes."POST /hook"]
machine = "front"
method = "Take"
public = true
signature = { scheme = "github", secret = "hook" }

[routes."GET /letters"]
machine = "front"
method = "List"

[routes."POST /join/{team}"]
machine = "team/{team}"
method = "Take"
public = true
creates = true

[routes."POST /v1.0/{team}"]
machine = "team/{team}"
method = "Take"
public = true
body_bytes = 10

[routes."GET /show/{team}"]
machine = "team/{team}"
method = "Show"
public = true
headers = ["X-Seen"]

[routes."GET /slow"]
machine = "front"
method = "Show"
public = true
rate = 1

[page]
folder = "page"
fallback = "index.html"

[environments.staging.machines.front]
settings.greeting = "careful"
"#;

/// Deploys the project in a cluster's folder, with one environment variable such as `KEY=value`.
async fn deploy_with(hosts: &Closed, variable: &str, flags: &str) -> Result<Ran> {
    let line = format!("export '{variable}'; telegraft deploy . --token-file admin.token {flags}");
    shell(hosts.cluster.client(1)?, &hosts.file(""), &line).await
}

/// Fails unless a command has succeeded, and has printed this text.
fn succeeded(ran: &Ran, text: &str) -> Result<()> {
    ensure!(ran.code == 0 && (ran.stdout.contains(text) || ran.stderr.contains(text)), "expected {text:?}: {ran:?}");
    Ok(())
}

/// A cluster that requires access, and the project in its folder.
struct Desk(Closed);

impl Desk {
    async fn start(hosts: u64) -> Result<Self> {
        Self::start_with(hosts, "").await
    }

    /// `access` has further settings of that table.
    async fn start_with(hosts: u64, access: &str) -> Result<Self> {
        let key = "ab".repeat(32);
        let files = [("telegraft.toml", PROJECT), ("key", &key), ("hook", SECRET)];
        let desk =
            Self(Closed::start(hosts, &format!("{access}\n[secrets]\nkey_file = \"FOLDER/key\""), &files).await?);
        fs::create_dir(desk.0.file("page"))?;
        desk.edit(b'A').map(|()| desk)
    }

    async fn deployed(hosts: u64) -> Result<Self> {
        let desk = Self::start(hosts).await?;
        desk.run("secret set hook --machine front --for-routes --file FOLDER/hook").await?;
        desk.deploy("").await?;
        desk.serves(b'A').await.map(|()| desk)
    }

    /// Writes a version of the module and of the page.
    fn edit(&self, version: u8) -> Result<()> {
        fs::write(self.0.file("inbox.wasm"), inbox(version, b'a'))?;
        Ok(fs::write(self.0.file("page/index.html"), format!("page {}", char::from(version)))?)
    }

    async fn run(&self, line: &str) -> Result<Value> {
        self.0.json(1, ADMIN, line).await
    }

    /// Returns the actions of the steps.
    async fn deploy(&self, flags: &str) -> Result<Vec<String>> {
        let plan = self.run(&format!("deploy FOLDER {flags}")).await?;
        let steps = plan["steps"].as_array().into_iter().flatten();
        Ok(steps.map(|step| format!("{} {}", step["action"], step["target"]).replace('"', "")).collect())
    }

    async fn send(&self, host: u64, what: &str, headers: &[(&str, &str)], body: &str) -> Result<Page> {
        http::send(self.0.cluster.client(host)?.address(), what, &[&[("host", "desk.test")], headers].concat(), body)
            .await
    }

    /// Sends GitHub's example of a signed request, with an id.
    async fn hook(&self, host: u64, id: &str) -> Result<(u16, String)> {
        let headers = [("x-hub-signature-256", SIGNATURE), ("x-github-delivery", id)];
        self.send(host, "POST /hook", &headers, "Hello, World!").await.map(|page| (page.status, page.body))
    }

    /// Waits until all hosts serve a version of the page.
    async fn serves(&self, version: u8) -> Result<()> {
        until("the page on all hosts", PATIENCE, async || {
            for host in self.0.cluster.ids() {
                let page = self.send(host, "GET /", &[], "").await?;
                ensure!(page.body == format!("page {}", char::from(version)), "{page:?}");
            }
            Ok(())
        })
        .await
    }

    async fn version_of(&self, team: &str) -> Result<String> {
        let shown = self.send(1, &format!("GET /show/{team}"), &[], "").await?.body;
        Ok(shown.split([' ', ':']).nth(6).unwrap_or(&shown).to_owned())
    }
}
