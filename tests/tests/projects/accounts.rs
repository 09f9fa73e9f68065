//! Which account a user gets: through moves of the provider, after a refusal or a sign-out, and with several tabs.

use std::{fs, net::SocketAddr};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_tests::{
    command::Ran,
    polling::{PATIENCE, until},
    sign_in::{Browser, CLIENT_SECRET, Provider},
};

use super::{Desk, deploy_with, succeeded};
use crate::access::closed::{ADMIN, refused};

const PROJECT: &str = r#"name = "desk"
domains = ["desk.test"]
machines.front.module = "inbox.wasm"
[sign_in]
grants = ["read@front"]
[sign_in.providers.work]
client_id = "private"
secret_variable = "CLIENT_SECRET"
allow = ["*@work.test"]
"#;
const SIGN_OUT: &str = "POST /_telegraft/sign-out";

/// One host, with a project whose users sign in.
struct Lobby {
    desk: Desk,
    provider: Provider,
    host: SocketAddr,
}

fn user(address: &str) -> Value {
    json!({"sub": address, "email": address, "email_verified": true})
}

fn browser() -> Browser {
    Browser::new("desk.test")
}

impl Lobby {
    async fn start() -> Result<Self> {
        let desk = Desk::start(1).await?;
        let host = desk.0.cluster.client(1)?.address();
        let lobby = Self { desk, provider: Provider::start("127.0.0.1:0").await?, host };
        lobby.write(&lobby.provider.url, "")?;
        succeeded(&lobby.deploy(CLIENT_SECRET, "").await?, "store the secret of the provider work")?;
        until("sign-in", PATIENCE, async || browser().session(host).await).await?;
        Ok(lobby)
    }

    /// Writes the project's file, with `more` keys of its provider.
    fn write(&self, issuer: &str, more: &str) -> Result<()> {
        Ok(fs::write(self.desk.0.file("telegraft.toml"), format!("{PROJECT}issuer = '{issuer}'\n{more}"))?)
    }

    async fn deploy(&self, secret: &str, flags: &str) -> Result<Ran> {
        deploy_with(&self.desk.0, &format!("CLIENT_SECRET={secret}"), flags).await
    }

    async fn signed_in(&self, provider: &Provider, address: &str) -> Result<Browser> {
        let mut browser = browser();
        let page = browser.sign_in([self.host; 2], provider, user(address)).await?;
        ensure!(page.status == 303, "{page:?}");
        Ok(browser)
    }

    /// The id of a browser's user, or null.
    async fn id_in(&self, browser: &Browser) -> Result<Value> {
        Ok(browser.clone().session(self.host).await?["user"]["id"].clone())
    }

    /// Begins a sign-in in a tab, and returns the request of its callback.
    async fn callback_for(&self, browser: &mut Browser, address: &str) -> Result<String> {
        let url = browser.begin(self.host, "").await?;
        Ok(format!("GET {}", self.provider.consent(&url, user(address))?))
    }

    async fn asks_for_account(&self, browser: &Browser) -> Result<bool> {
        Ok(browser.clone().begin(self.host, "").await?.contains("prompt=login"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_keep_their_ids_when_their_provider_moves() -> Result<()> {
    let lobby = Lobby::start().await?;
    let before = lobby.signed_in(&lobby.provider, "ada@work.test").await?;
    let id = lobby.id_in(&before).await?;
    ensure!(id.is_string());
    assert_eq!(lobby.desk.run("secret list --machine front").await?["secrets"], json!([]));

    let moved = Provider::start("127.0.0.1:0").await?;
    let former = format!("former_issuer = \"{}\"", lobby.provider.url);
    let with_slash = format!("{}/", moved.url);
    for (issuer, more, secret, why) in [
        (&moved.url, "", CLIENT_SECRET, former.as_str()),
        (&moved.url, former.as_str(), "", "is missing: set the variable CLIENT_SECRET"),
        (&moved.url, former.as_str(), "a-wrong-secret", "refuses the client's id or secret"),
        (&with_slash, former.as_str(), CLIENT_SECRET, "must be exactly that of the project's file"),
    ] {
        lobby.write(issuer, more)?;
        refused(&lobby.deploy(secret, "").await?, &["nothing was changed", why])?;
    }
    // A probe is no sign-in, so its failure is no condition.
    ensure!(!lobby.desk.run("status").await?.to_string().contains("sign-ins fail"));

    lobby.write(&moved.url, &former)?;
    succeeded(&lobby.deploy(CLIENT_SECRET, "").await?, "keep their ids")?;
    assert_eq!(lobby.id_in(&before).await?, id);
    assert_eq!(lobby.id_in(&lobby.signed_in(&moved, "ada@work.test").await?).await?, id);

    // The first issuer still has its own secret.
    succeeded(&lobby.deploy("", "--rollback").await?, "rolled back")?;
    assert_eq!(lobby.id_in(&lobby.signed_in(&lobby.provider, "ada@work.test").await?).await?, id);

    lobby.write(&moved.url, "")?;
    succeeded(&lobby.deploy("", "--allow-new-identities").await?, "is deployed")?;
    assert_eq!(lobby.id_in(&before).await?, Value::Null);
    assert_ne!(lobby.id_in(&lobby.signed_in(&moved, "ada@work.test").await?).await?, id);
    lobby.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_provider_asks_for_an_account_after_a_refusal_and_after_a_sign_out() -> Result<()> {
    let lobby = Lobby::start().await?;
    let mut browser = browser();
    ensure!(!lobby.asks_for_account(&browser).await?);
    for (address, status, asks) in [("ada@home.test", 403, true), ("ada@work.test", 303, false)] {
        assert_eq!(browser.sign_in([lobby.host; 2], &lobby.provider, user(address)).await?.status, status);
        assert_eq!(lobby.asks_for_account(&browser).await?, asks, "{address}");
    }
    assert_eq!(browser.send(lobby.host, SIGN_OUT).await?.status, 200);
    ensure!(lobby.asks_for_account(&browser).await?);

    let keys = "base_scopes = ['openid', 'email']\nscopes = ['groups']\nparameters.audience = 'https://api.test'";
    lobby.write(&lobby.provider.url, keys)?;
    succeeded(&lobby.deploy("", "").await?, "is deployed")?;
    let url = browser.begin(lobby.host, "").await?;
    for parameter in ["scope=openid+email+groups", "audience=https%3A%2F%2Fapi.test"] {
        ensure!(url.split('&').any(|one| one == parameter), "{url}");
    }
    lobby.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sign_out_ends_every_login_that_its_browser_has_had() -> Result<()> {
    let lobby = Lobby::start().await?;
    let phone = lobby.signed_in(&lobby.provider, "ada@work.test").await?;
    for (second_user, is_concurrent) in [("ada@work.test", false), ("ada@work.test", true), ("bob@work.test", false)] {
        let mut first_tab = browser();
        let first_callback = lobby.callback_for(&mut first_tab, "ada@work.test").await?;
        let second_callback = lobby.callback_for(&mut first_tab, second_user).await?;
        let without_login = first_tab.clone();
        assert_eq!(first_tab.send(lobby.host, &first_callback).await?.status, 303);
        let mut second_tab = if is_concurrent { without_login } else { first_tab.clone() };
        assert_eq!(second_tab.send(lobby.host, &second_callback).await?.status, 303);
        ensure!(lobby.id_in(&second_tab).await?.is_string());

        assert_eq!(second_tab.clone().send(lobby.host, SIGN_OUT).await?.status, 200);
        for tab in [&first_tab, &second_tab] {
            assert_eq!(lobby.id_in(tab).await?, Value::Null, "{second_user}, concurrent: {is_concurrent}");
        }
        // A new sign-in does not take over the id that has ended.
        assert_eq!(second_tab.sign_in([lobby.host; 2], &lobby.provider, user(second_user)).await?.status, 303);
        ensure!(lobby.id_in(&second_tab).await?.is_string());
    }
    lobby.id_in(&phone).await?.as_str().context("the login of another browser has ended")?;
    lobby.desk.0.cluster.passed()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_signs_a_user_out_by_address() -> Result<()> {
    let lobby = Lobby::start().await?;
    let ada = lobby.signed_in(&lobby.provider, "ada@work.test").await?;
    let bob = lobby.signed_in(&lobby.provider, "bob@work.test").await?;
    refused(&lobby.desk.0.run(1, ADMIN, "token revoke ada@work.test").await?, &["no token", "--logins-of PROJECT"])?;
    lobby.desk.run("token revoke Ada@Work.test --logins-of desk").await?;
    until("the end of the login", PATIENCE, async || {
        ensure!(lobby.id_in(&ada).await?.is_null());
        Ok(())
    })
    .await?;
    ensure!(lobby.id_in(&bob).await?.is_string());
    ensure!(lobby.id_in(&lobby.signed_in(&lobby.provider, "ada@work.test").await?).await?.is_string());
    lobby.desk.0.cluster.passed()
}
