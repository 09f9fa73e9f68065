//! A project. Its deployments are interrupted and repeated, while two senders deliver each signed webhook several
//! times. Both use the same ids. Each deployment gives the route another method, and another name for its path's value.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fs,
    time::{Duration, SystemTime},
};

use anyhow::{Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use telegraft_fixtures::inbox;
use telegraft_tests::http;

use super::{
    episode::Episode,
    hosts::address,
    operator::{Operator, objects},
};
use crate::plan::Feature;

const DOMAIN: &str = "desk.localhost";
const SECRET: &str = "what-the-sender-signs-with";
const VERSIONS: [u8; 3] = *b"ABC";
const PROJECT: &str = r#"name = "desk"
machines."desk/*" = { module = "inbox.wasm", settings.number = NUMBER, destinations = ["https://NUMBER.example"], secrets.hook = {} }
machines."desk/a" = { calls = ["desk/NUMBER"] }
routes."POST /hook/{senderNUMBER}" = { machine = "desk/a", method = "METHOD", public = true, signature = { scheme = "standard", secret = "hook" } }
routes."GET /letters" = { machine = "desk/a", method = "List", public = true }
routes."GET /show" = { machine = "desk/a", method = "Show", public = true }
page.folder = "page"
"#;

#[derive(Default)]
pub struct Desk {
    /// The number of the newest deployment.
    number: Cell<usize>,
    /// The id of each webhook, with the answer to it once there is one.
    sent: RefCell<BTreeMap<String, Option<String>>>,
}

/// The version of the module in the deployment with this number.
pub fn letter(number: usize) -> u8 {
    VERSIONS[number % VERSIONS.len()]
}

/// Calls a project's route, and returns the body of a success.
pub async fn send(host: u8, domain: &str, what: &str, headers: &[(&str, &str)], body: &str) -> Result<String> {
    let page = http::send(address(host).parse()?, what, &[&[("host", domain)], headers].concat(), body).await?;
    ensure!(page.status < 300, "{what}: {page:?}");
    Ok(page.body)
}

/// Sends a webhook whose body is `SENDER/ID`.
pub async fn send_signed(host: u8, domain: &str, secret: &str, body: &str) -> Result<String> {
    let (sender, id) = body.split_once('/').unwrap_or_default();
    let time = SystemTime::UNIX_EPOCH.elapsed()?.as_secs().to_string();
    let tag = telegraft_site::signature::standard_signature(secret.as_bytes(), id, &time, body.as_bytes());
    let signature = format!("v1,{}", STANDARD.encode(tag));
    let headers = [("webhook-id", id), ("webhook-timestamp", &time), ("webhook-signature", &signature)];
    send(host, domain, &format!("POST /hook/{sender}"), &headers, body).await
}

impl Desk {
    /// Has the hosts compile all versions of the module.
    pub async fn compile(operator: &Operator) -> Result<()> {
        for version in VERSIONS {
            fs::write("inbox.wasm", inbox(version, b'a'))?;
            operator.at(1, &format!("machine create inbox-{version} --module inbox.wasm")).await?;
        }
        Ok(())
    }

    /// Writes the next version of all files.
    fn edit(&self) -> Result<()> {
        self.number.set(self.number.get() + 1);
        let number = self.number.get().to_string();
        fs::create_dir_all("desk/page")?;
        fs::write("desk/inbox.wasm", inbox(letter(self.number.get()), b'a'))?;
        let method = ["Take", "Keep"][self.number.get() % 2];
        fs::write("desk/telegraft.toml", PROJECT.replace("NUMBER", &number).replace("METHOD", method))?;
        Ok(fs::write("desk/page/index.html", number)?)
    }

    /// Delivers a webhook once. Fails only if its answer differs from an earlier one.
    async fn deliver(&self, host: u8, id: &str) -> Result<Result<()>> {
        self.sent.borrow_mut().entry(id.to_owned()).or_default();
        let answer = match send_signed(host, DOMAIN, SECRET, id).await {
            Ok(answer) => answer,
            Err(failure) => return Ok(Err(failure)),
        };
        let earlier = self.sent.borrow_mut().insert(id.to_owned(), Some(answer.clone())).flatten();
        ensure!(
            earlier.as_ref().is_none_or(|earlier| *earlier == answer),
            "the webhook {id} was applied twice: {earlier:?}, {answer}"
        );
        Ok(Ok(()))
    }

    pub async fn deploy(&self, episode: &Episode<'_>, operator: &Operator) -> Result<()> {
        let Episode { stage, hosts, .. } = episode;
        if self.number.get() == 0 {
            fs::write("hook", SECRET)?;
            operator.insist("secret set hook --machine desk/* --for-routes --file hook").await?;
            self.edit()?;
            // Most worlds have the routes before their fault.
            if !stage.one_in(4) {
                operator.insist("deploy desk").await?;
            }
        }
        self.edit()?;
        let deploy = async {
            for _ in 0..2 {
                let after = Duration::from_millis(stage.draw(|rng| 1 << rng.u32(3..12) | rng.u64(..8)));
                let ran = operator.interrupt(episode.cast.terminal, "deploy desk", after).await?;
                if !ran.is_done && ran.errors.is_empty() {
                    stage.occurs(Feature::InterruptedDeployment);
                }
            }
            anyhow::Ok(())
        };
        let sender = async || {
            for place in 0..4 {
                stage.pause(0..300).await;
                let id = format!("{}/{}-{}", place % 2, self.number.get(), place / 2);
                let _ = self.deliver(stage.pick(&hosts.members()), &id).await?;
            }
            anyhow::Ok(())
        };
        episode.during_fault(async { tokio::try_join!(deploy, sender(), sender()) }).await??;
        // It waits for a revision that an interrupted command has left.
        operator.insist("deploy desk").await?;
        if stage.one_in(2) {
            // This webhook gets 404, so its retry must run.
            operator.insist("setting set early=1 --machine desk/a").await?;
            let _ = self.deliver(stage.pick(&hosts.members()), &format!("early/{}", self.number.get())).await?;
            operator.insist("setting unset early --machine desk/a").await?;
        }
        if stage.one_in(2) {
            // The senders keep the former value.
            fs::write("hook.next", "what-the-senders-do-not-have-yet")?;
            operator.insist("secret set hook --machine desk/* --overlap 30d --file hook.next").await?;
        }
        self.check(episode, operator).await?;
        if stage.one_in(2) {
            operator.insist("backup desk.tar --machine desk/a").await?;
            operator.insist("restore desk.tar --into desk/a --replace --yes").await?;
            fs::remove_file("desk.tar")?;
            stage.occurs(Feature::RestoredReceipts);
            self.check(episode, operator).await?;
        }
        Ok(())
    }

    /// Checks that the cluster has all of the newest deployment and nothing of older ones, and each webhook once.
    async fn check(&self, Episode { stage, hosts, .. }: &Episode<'_>, operator: &Operator) -> Result<()> {
        let number = self.number.get();
        let plan = operator.insist("deploy desk --dry-run").await?;
        ensure!(plan["steps"].as_array().is_some_and(Vec::is_empty), "a deployment has left steps: {plan}");
        let allowed = operator.insist("destination list --machine desk/*").await?;
        ensure!(objects(&allowed["destinations"]).count() == 1, "a deployment has left a destination: {allowed}");
        for host in hosts.members() {
            let is_current = async || {
                let page = send(host, DOMAIN, "GET /", &[], "").await?;
                let shown = send(host, DOMAIN, "GET /show", &[], "").await?;
                let version = format!("version {}", char::from(letter(number)));
                ensure!(page == number.to_string() && shown.contains(&version), "host {host}: {page}, {shown}");
                Ok(())
            };
            stage.until("a host does not serve the deployment", is_current).await?;
        }
        let ids = self.sent.borrow().keys().cloned().collect::<Vec<_>>();
        let any = || stage.pick(&hosts.members());
        for id in &ids {
            let deliver =
                async || self.deliver(any(), id).await.map_or_else(|twice| Ok(Err(twice)), |sent| sent.map(Ok));
            stage.until("a webhook is not taken", deliver).await??;
        }
        let letters =
            stage.until("a route cannot be read", async || send(any(), DOMAIN, "GET /letters", &[], "").await).await?;
        let mut letters: Vec<&str> = letters.lines().collect();
        letters.sort_unstable();
        ensure!(letters == ids, "the webhooks {ids:?} were applied as {letters:?}");
        Ok(())
    }
}
