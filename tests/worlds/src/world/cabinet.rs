//! The *cabinet*: a project whose machines have files, in a folder that all hosts and copies share. Owns its users'
//! requests, and the check that an attached file is never missing. A file's content is its name.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use telegraft_tests::http::{self, Page};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use super::{
    hosts::{ADMIN_TOKEN, FILES, address},
    operator::{Operator, objects},
    stage::Stage,
};

/// The project's `keep_deleted` and `attach_within`.
pub const KEEP: Duration = Duration::from_secs(8);
const DOMAIN: &str = "cabinet.localhost";
const PROJECT: &str = r#"name = "cabinet"
machines."cabinet/*".module = "orders.wasm"
files = { allow."cabinet/*" = "MayUpload", folder = "uploads", keep_deleted = "KEEP", attach_within = "KEEP" }
"#;

/// The ids of files.
pub type Ids = BTreeSet<String>;

/// One of the machines, and the hosts at which it is called.
pub struct Drawer<'a> {
    pub stage: &'a Stage,
    pub hosts: Vec<u8>,
    pub name: String,
}

pub async fn deploy(operator: &Operator) -> Result<()> {
    fs::create_dir_all("cabinet")?;
    fs::write("cabinet/orders.wasm", telegraft_fixtures::ORDERS)?;
    fs::write("cabinet/telegraft.toml", PROJECT.replace("KEEP", &format!("{}s", KEEP.as_secs())))?;
    operator.insist("deploy cabinet").await.map(drop)
}

/// The objects and drafts of all machines.
pub fn stored() -> Result<Ids> {
    let mut names = Ids::new();
    for origin in fs::read_dir(Path::new(FILES).join("uploads/cabinet")).into_iter().flatten() {
        let origin = origin?;
        if !origin.file_name().to_string_lossy().starts_with('_') {
            for object in fs::read_dir(origin.path())? {
                names.insert(object?.file_name().to_string_lossy().into_owned());
            }
        }
    }
    Ok(names)
}

/// Calls a method of the module, which other projects have too.
pub async fn call(host: u8, token: &str, machine: &str, method: &str, request: &Value) -> Result<Page> {
    let address = address(host);
    let bearer = format!("Bearer {token}");
    let headers = [
        ("host", address.as_str()),
        ("authorization", bearer.as_str()),
        ("content-type", "application/json"),
        ("telegraft-machine", machine),
        ("telegraft-consistency", "linearizable"),
    ];
    http::send(address.parse()?, &format!("POST /orders.v1.Papers/{method}"), &headers, &request.to_string()).await
}

/// The body of a success.
pub fn document(page: &Page) -> Result<Value> {
    ensure!(page.status == 200, "{page:?}");
    Ok(serde_json::from_str(&page.body)?)
}

pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

impl Drawer<'_> {
    /// Notes an answer, which no fault may turn into a final error.
    fn noted(&self, what: &str, page: Page) -> Page {
        self.stage.note(format_args!("{what} at {}: {} {}", self.name, page.status, page.body));
        if matches!(page.status, 401 | 403 | 501) {
            self.stage.fail(anyhow!("{what} at {} has a final error: {page:?}", self.name));
        }
        page
    }

    async fn ask(&self, method: &str, request: Value) -> Result<Page> {
        let page = call(self.stage.pick(&self.hosts), ADMIN_TOKEN, &self.name, method, &request).await?;
        Ok(self.noted(&format!("{method} {request}"), page))
    }

    async fn send(&self, what: &str, headers: &[(&str, &str)], body: &str) -> Result<Page> {
        let host = address(self.stage.pick(&self.hosts));
        let headers = [&[("host", DOMAIN)], headers].concat();
        Ok(self.noted(what, http::send(host.parse()?, what, &headers, body).await?))
    }

    fn upload_of(&self, name: &str) -> String {
        format!("POST /_telegraft/files?machine={}&name={name}", self.name)
    }

    /// Tries to upload a new file, and returns its id.
    pub async fn upload(&self) -> Result<String> {
        let name = self.stage.draw(|rng| rng.u64(..)).to_string();
        let bearer = format!("Bearer {ADMIN_TOKEN}");
        let headers = [("authorization", bearer.as_str()), ("content-type", "text/plain")];
        Ok(text(&document(&self.send(&self.upload_of(&name), &headers, &name).await?)?["id"]))
    }

    /// Sends half of a file. The upload breaks when the result is dropped.
    pub async fn upload_half(&self) -> Result<TcpStream> {
        let mut socket = TcpStream::connect(address(self.stage.pick(&self.hosts))).await?;
        let headers = format!("host: {DOMAIN}\r\nauthorization: Bearer {ADMIN_TOKEN}\r\ncontent-length: 8");
        socket.write_all(format!("{} HTTP/1.1\r\n{headers}\r\n\r\nhalf", self.upload_of("half")).as_bytes()).await?;
        Ok(socket)
    }

    pub async fn attach(&self, id: &str) -> Result<()> {
        document(&self.ask("Attach", json!({ "id": id })).await?).map(drop)
    }

    /// Uploads files until one is attached.
    pub async fn add(&self) -> Result<String> {
        let add = async || {
            let id = self.upload().await?;
            self.attach(&id).await.map(|()| id)
        };
        self.stage.until("no file can be attached", add).await
    }

    /// Tries to delete a file, which an earlier attempt may have done.
    pub async fn try_delete(&self, id: &str) -> Result<()> {
        let page = self.ask("Delete", json!({ "id": id })).await?;
        ensure!(page.status == 200 || (page.status == 404 && page.body.contains("REJECTED")), "{page:?}");
        Ok(())
    }

    pub async fn delete(&self, id: &str) -> Result<()> {
        self.stage.until("a file cannot be deleted", async || self.try_delete(id).await).await
    }

    /// The attached files, and the index of that state.
    pub async fn list(&self) -> Result<(Vec<Value>, u64)> {
        let list = async || {
            let page = self.ask("List", json!({})).await?;
            let papers: Vec<Value> = objects(&document(&page)?["papers"]).cloned().collect();
            let index = page.head.lines().find_map(|line| line.strip_prefix("telegraft-index: "));
            anyhow::Ok((papers, index.context("there is no index")?.parse::<u64>()?))
        };
        self.stage.until("the files cannot be listed", list).await
    }

    /// Checks that the `due` files are attached, and that each attached one is intact. Returns those.
    pub async fn check(&self, due: &[String]) -> Result<Ids> {
        let (papers, _) = self.list().await?;
        let attached: Ids = papers.iter().map(|paper| text(&paper["id"])).collect();
        ensure!(due.iter().all(|id| attached.contains(id)), "{} has {attached:?}, and not all of {due:?}", self.name);
        for paper in &papers {
            ensure!(stored()?.contains(&text(&paper["id"])), "an attached file of {} is missing: {paper}", self.name);
            let download = async || {
                let page = self.send(&format!("GET {}", text(&paper["link"])), &[], "").await?;
                ensure!(page.status == 200, "{page:?}");
                Ok(page.body)
            };
            let content = self.stage.until("an attached file cannot be downloaded", download).await?;
            let sha256 = digest(&SHA256, content.as_bytes());
            let digits: Vec<String> = sha256.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
            let is_intact = content == text(&paper["name"]) && digits.concat() == text(&paper["sha256"]);
            ensure!(is_intact, "{paper} has the content {content:?}");
        }
        Ok(attached)
    }
}
