//! The *lobby*: a project whose users sign in. Owns the checks that a login outlasts faults and restores until it is
//! ended, and that nothing revives it then.

use std::{fs, net::SocketAddr};

use anyhow::{Result, anyhow, ensure};
use serde_json::{Value, json};
use telegraft_tests::sign_in::{Browser, Provider};
use tokio::{task::JoinSet, time::sleep};

use super::{
    cabinet::{call, document, text},
    episode::Episode,
    hosts::{ADMIN_TOKEN, REVOCATION_TIME, address, output},
    operator::Operator,
    outside::Outside,
};
use crate::plan::Feature;

pub const PROVIDER_ADDRESS: &str = "127.0.2.10:8000";
const DOMAIN: &str = "lobby.test";
const MACHINE: &str = "lobby";
const BACKUP: &str = "lobby.tar";
const PROJECT: &str = r#"name = "lobby"
domains = ["lobby.test"]
machines.lobby.module = "orders.wasm"
[sign_in]
grants = ["write@lobby"]
"#;

/// Who ends a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ender {
    User,
    Operator,
    Module,
}

/// A login's cookie and token, which are kept after its end.
#[derive(Clone)]
struct Login {
    browser: Browser,
    user: String,
    token: String,
}

pub struct Lobby<'a> {
    pub episode: &'a Episode<'a>,
    pub operator: &'a Operator,
    pub provider: &'a Provider,
}

fn socket(host: u8) -> Result<SocketAddr> {
    Ok(address(host).parse()?)
}

impl Login {
    /// Whether a host takes the cookie, and the token. Any other answer than the user or a refusal is an error.
    async fn show(self, host: u8) -> [Result<bool>; 2] {
        let Self { mut browser, user, token } = self;
        let by_cookie = async { anyhow::Ok(browser.session(socket(host)?).await?["user"]["id"] == user) };
        let by_token = async {
            let page = call(host, &token, MACHINE, "List", &json!({})).await?;
            anyhow::Ok(!matches!(page.status, 401 | 403) && document(&page)?["caller"] == user)
        };
        let (by_cookie, by_token) = tokio::join!(by_cookie, by_token);
        [by_cookie, by_token]
    }
}

impl Lobby<'_> {
    /// Ends a login and finishes a sign-in during the fault. Then uses a backup from before that.
    pub async fn play(&self, outside: &Outside) -> Result<()> {
        let Episode { stage, hosts, cast, .. } = self.episode;
        self.deploy().await?;
        let [ada, bob] = ["ada", "bob"].map(|name| json!({ "sub": format!("{name}-{}", stage.now().as_secs()) }));
        let first = self.sign_in(&ada).await?;
        let second = self.sign_in(&ada).await?;
        let mut ended = vec![first];
        let mut living = vec![self.sign_in(&bob).await?];
        ensure!(ended[0].user == second.user && second.user != living[0].user, "ids do not follow the subjects");
        let ender = stage.pick(&[Ender::User, Ender::Operator, Ender::Module]);
        let fate = if ender == Ender::User { &mut living } else { &mut ended };
        fate.push(second);
        self.operator.insist(&format!("backup {BACKUP}")).await?;

        let mut late = Browser::new(DOMAIN);
        let url = stage.until("no sign-in begins", async || late.begin(socket(cast.victims[0])?, "").await).await?;
        let callback = format!("GET {}", self.provider.consent(&url, bob)?);
        let terminal = socket(cast.terminal)?;
        let work = async { tokio::join!(self.end(ender, &ended[0]), late.send(terminal, &callback)) };
        let (ending, finished) = self.episode.with_fault(work).await?;
        let status = finished.as_ref().map_or(0, |page| page.status);
        ensure!(status != 403, "a host refuses the sign-in that another has begun: {finished:?}");
        sleep(REVOCATION_TIME).await;
        // A module's call leaves some time after its write.
        let surely_ended: &[Login] = if ending.is_ok() && ender != Ender::Module { &ended } else { &[] };
        let _ = self.check(&hosts.members(), &living, surely_ended).await;
        if !surely_ended.is_empty() {
            stage.occurs(Feature::EndedLogin);
        }
        self.episode.end_fault().await?;

        if status == 303 {
            living.push(stage.until("a sign-in gives no login", async || self.login_of(late.clone()).await).await?);
        }
        if ending.is_err() {
            stage.until("a login cannot be ended", async || self.end(ender, &ended[0]).await).await?;
        }
        self.until_refused(&ended[0]).await?;
        self.use_backup(outside, &living, &ended).await?;
        stage.until("logins are not checked", async || self.check(&hosts.members(), &living, &ended).await).await?;
        self.sign_in(&ada).await?;
        for host in hosts.members() {
            let logged = output(host)?;
            ensure!(!logged.contains("tgl_") && !logged.contains("the-code-"), "host {host} logs a token or a code");
        }
        Ok(())
    }

    async fn deploy(&self) -> Result<()> {
        fs::create_dir_all("lobby")?;
        fs::write("lobby/orders.wasm", telegraft_fixtures::ORDERS)?;
        fs::write("lobby/telegraft.toml", format!("{PROJECT}{}", self.provider.toml("test")))?;
        self.operator.insist("deploy lobby").await.map(drop)
    }

    fn any_host(&self) -> Result<SocketAddr> {
        socket(self.episode.stage.pick(&self.episode.hosts.members()))
    }

    async fn sign_in(&self, claims: &Value) -> Result<Login> {
        let attempt = async || {
            let mut browser = Browser::new(DOMAIN);
            let page = browser.sign_in([self.any_host()?, self.any_host()?], self.provider, claims.clone()).await?;
            ensure!(page.status == 303, "{page:?}");
            self.login_of(browser).await
        };
        self.episode.stage.until("a user cannot sign in", attempt).await
    }

    async fn login_of(&self, mut browser: Browser) -> Result<Login> {
        let session = browser.session(self.any_host()?).await?;
        ensure!(session["token"].is_string(), "{session}");
        Ok(Login { browser, user: text(&session["user"]["id"]), token: text(&session["token"]) })
    }

    async fn end(&self, ender: Ender, Login { browser, user, .. }: &Login) -> Result<()> {
        let host = self.episode.cast.terminal;
        let mut browser = browser.clone();
        self.episode.stage.note(format_args!("{ender:?} ends a login of {user} at host {host}"));
        let answer = match ender {
            Ender::User => document(&browser.send(socket(host)?, "POST /_telegraft/sign-out").await?),
            Ender::Operator => self.operator.at(host, &format!("token revoke {user} --logins-of lobby")).await,
            Ender::Module => document(&call(host, ADMIN_TOKEN, MACHINE, "EndLogins", &json!({ "user": user })).await?),
        };
        answer.map(drop)
    }

    async fn until_refused(&self, login: &Login) -> Result<()> {
        for host in self.episode.hosts.members() {
            let is_refused = async || {
                let answers = login.clone().show(host).await;
                ensure!(matches!(answers, [Ok(false), Ok(false)]), "host {host} answers {answers:?}");
                Ok(())
            };
            self.episode.stage.until("a login does not end", is_refused).await?;
        }
        Ok(())
    }

    /// Shows all logins to these hosts. A wrong answer fails the world, and a missing one only this attempt.
    async fn check(&self, hosts: &[u8], living: &[Login], ended: &[Login]) -> Result<()> {
        let mut visits = JoinSet::new();
        let mut outcome = Ok(());
        for (login, lives) in living.iter().map(|one| (one, true)).chain(ended.iter().map(|one| (one, false))) {
            for &host in hosts {
                let login = login.clone();
                visits.spawn_local(async move { (host, lives, login.show(host).await) });
            }
        }
        for (host, lives, answers) in visits.join_all().await {
            let wrong = if lives { "a living login is refused" } else { "an ended login still works" };
            for (answer, proof) in answers.into_iter().zip(["cookie", "token"]) {
                match answer {
                    Ok(is_taken) if is_taken == lives => {}
                    Ok(_) => self.episode.stage.fail(anyhow!("{wrong} at host {host}, by its {proof}")),
                    Err(error) => outcome = Err(error),
                }
            }
        }
        outcome
    }

    /// Restores the project, or creates a second cluster, which must take no login at all.
    async fn use_backup(&self, outside: &Outside, living: &[Login], ended: &[Login]) -> Result<()> {
        let Episode { stage, hosts, cast, .. } = self.episode;
        let operator = self.operator;
        operator.until_healthy().await?;
        if stage.one_in(3) {
            let copy = operator.start_copy(hosts, outside, BACKUP).await?;
            let all = [living, ended].concat();
            stage.until("a copy checks no logins", async || self.check(&[copy], &[], &all).await).await?;
            return hosts.kill(copy);
        }
        for part in ["--into lobby", "--records"] {
            let line = format!("restore {BACKUP} {part} --replace --yes");
            operator.follow(cast.terminal, operator.attempt(cast.terminal, &line).await?).await?;
        }
        operator.insist(&format!("machine calls release --machine {MACHINE}")).await.map(drop)
    }
}
