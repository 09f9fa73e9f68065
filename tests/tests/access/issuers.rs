//! Issuers of JWTs whose keys a host fetches.

use std::{fs, time::Instant};

use anyhow::{Result, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use telegraft_proto::v1::{CallerIdentity, GetIdentity, access_client::AccessClient};
use telegraft_tests::{
    http,
    issuer::IssuerSite,
    polling::{PATIENCE, until},
};
use tonic::Code;

use super::closed::{ADMIN, Closed, with_token};

const CONFIGURATION: &str = "/users/.well-known/openid-configuration";

fn pair(key: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[key; 32]).expect("any seed is a key")
}

/// A JWK set. Like some real ones, it also has a key for encryption.
fn set(keys: &[u8]) -> Value {
    let jwk = |key: &u8| json!({ "kty": "OKP", "crv": "Ed25519", "kid": key.to_string(), "x": BASE64.encode(pair(*key).public_key()) });
    let other = json!({ "kty": "RSA", "use": "enc", "alg": "RSA-OAEP", "kid": "enc", "n": "AQAB", "e": "AQAB" });
    json!({ "keys": keys.iter().map(jwk).chain([other]).collect::<Vec<_>>() })
}

fn jwt(key: u8, issuer: &str, audience: &str, subject: &str) -> String {
    let claims = json!({ "iss": issuer, "aud": audience, "sub": subject, "exp": u32::MAX, "may": "read@own" });
    let header = json!({ "alg": "EdDSA", "kid": key.to_string() });
    let signed = [header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
    format!("{signed}.{}", BASE64.encode(pair(key).sign(signed.as_bytes())))
}

/// One host, with an issuer of users that it discovers, and one of the staff whose keys have a URL.
struct Logins {
    closed: Closed,
    site: IssuerSite,
    /// The issuer of users.
    users: String,
}

impl Logins {
    fn user(&self, key: u8) -> String {
        jwt(key, &self.users, "shop", "ada")
    }

    async fn who(&self, jwt: &str) -> Result<CallerIdentity> {
        let mut access = AccessClient::new(self.closed.cluster.client(1)?.channel());
        Ok(access.who_am_i(with_token(jwt, GetIdentity {})?).await?.into_inner())
    }

    async fn until_refused(&self, jwt: &str, code: Code, words: &str) -> Result<()> {
        until(words, PATIENCE, async || {
            let answer = self.who(jwt).await;
            let status = answer.as_ref().err().and_then(|error| error.downcast_ref::<tonic::Status>());
            ensure!(
                status.is_some_and(|status| status.code() == code && status.message().contains(words)),
                "{answer:?}"
            );
            Ok(())
        })
        .await
    }

    /// Waits until `status` and the metrics say that the issuer of users fails with these words; without any, that it
    /// does not. `status` must have this exit code.
    async fn until_reported(&self, words: &str, code: i32) -> Result<()> {
        let value = u8::from(!words.is_empty());
        let metric = format!("telegraft_issuer_failing{{issuer=\"{}\",audience=\"shop\"}} {value}", self.users);
        until(&metric, PATIENCE, async || {
            let status = self.closed.run(1, ADMIN, "status").await?;
            ensure!(status.code == code, "{status:?}");
            let status = status.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
            ensure!(status.contains(words) && status.contains(&self.users) != words.is_empty(), "{status}");
            let page = http::get(self.closed.cluster.host(1)?.addresses().http, "/metrics").await?.body;
            ensure!(page.contains(&metric));
            Ok(())
        })
        .await
    }

    async fn configure(&self, issuer: &str) {
        let keys = format!("{}/users/keys", self.site.url);
        self.site.serve(CONFIGURATION, &json!({ "issuer": issuer, "jwks_uri": keys })).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_follows_the_keys_of_its_issuers_and_outlasts_their_failures() -> Result<()> {
    let site = IssuerSite::start().await?;
    let users = format!("{}/users/", site.url);
    let url = &site.url;
    site.serve("/staff", &set(&[9])).await;
    let staff = |audience, more| {
        format!(
            "[[access.issuers]]\nname = 'staff'\nissuer = 'hr'\nkeys_url = '{url}/staff'\naudience = '{audience}'\n{more}\n"
        )
    };
    let settings = format!(
        "jwt_issuer = '{users}'\njwt_audience = 'shop'\njwt_grants = ['write@shop']\njwt_keys_interval = '1h'\n{}{}",
        staff("office", "grants = ['operator']"),
        staff("till", "grants_claim = 'may'"),
    );
    // The issuer of users is down.
    let mut logins = Logins { closed: Closed::start_in_any_health(1, &settings, &[]).await?, site, users };
    logins.until_refused(&logins.user(1), Code::Unavailable, "cannot fetch").await?;
    logins.until_reported("503", 1).await?;
    logins.site.serve("/users/keys", &set(&[1])).await;
    logins.configure(&logins.users).await;
    until("the keys", PATIENCE, async || logins.who(&logins.user(1)).await).await?;
    logins.until_reported("", 0).await?;
    each_issuer_has_its_own_principals_keys_and_grants(&logins).await?;
    an_unknown_key_causes_few_fetches(&logins).await?;

    logins.site.serve("/users/keys", "<html>").await;
    let host = logins.closed.cluster.host_mut(1)?;
    // The host uses a new key before it has stored it.
    until("the stored key", PATIENCE, async || {
        let files = fs::read_dir(host.data_dir())?.flatten().map(|file| file.path());
        // A file that ends in `.new` is still being written, and the next start ignores it.
        let stored = files.filter(|file| file.extension().is_some_and(|ending| ending == "json"));
        let mut texts = stored.filter_map(|file| fs::read_to_string(file).ok());
        ensure!(texts.any(|text| text.contains(&BASE64.encode(pair(2).public_key()))), "no file has it");
        Ok(())
    })
    .await?;
    host.kill()?;
    fs::write(host.config(), fs::read_to_string(host.config())?.replace("'1h'", "'1s'"))?;
    host.start()?;
    logins.until_reported("not a JSON object", 0).await?;
    logins.who(&logins.user(2)).await?;
    logins.configure("https://other.example").await;
    logins.site.serve("/users/keys", &set(&[3])).await;
    logins.until_reported("must be exactly the setting", 0).await?;
    logins.until_refused(&logins.user(3), Code::Unavailable, "cannot fetch").await?;
    logins.who(&logins.user(2)).await?;

    // Even the last key can be withdrawn, and no call is needed for that.
    logins.site.serve("/users/keys", &set(&[])).await;
    logins.configure(&logins.users).await;
    logins.until_reported("no public key", 1).await?;
    logins.until_refused(&logins.user(2), Code::Unauthenticated, "no key").await?;
    logins.closed.cluster.passed()
}

async fn each_issuer_has_its_own_principals_keys_and_grants(logins: &Logins) -> Result<()> {
    for (jwt, principal, grant) in [
        (logins.user(1), "ada", "write@shop"),
        (jwt(9, "hr", "office", "ada"), "staff:ada", "operator"),
        (jwt(9, "hr", "till", "ada"), "staff:ada", "read@own"),
        (jwt(1, &logins.users, "shop", "urn:ada"), "urn:ada", "write@shop"),
    ] {
        let me = logins.who(&jwt).await?;
        ensure!(me.principal == principal && me.grants == [grant], "{me:?}");
    }
    logins.closed.token("billing --role read").await?;
    for (jwt, words) in [
        (jwt(1, "hr", "office", "ada"), "no key"),
        (jwt(9, "hr", "shop", "ada"), "`aud` is not"),
        (jwt(1, "other", "shop", "ada"), "`iss` is not"),
        (jwt(1, &logins.users, "shop", "staff:ada"), "another issuer"),
        (jwt(1, &logins.users, "shop", &format!("sign-in/{:032}", 0)), "who has signed in"),
        (jwt(1, &logins.users, "shop", "machine:shop"), "only a machine"),
        (jwt(1, &logins.users, "shop", "route:shop"), "only a project's route"),
        (jwt(1, &logins.users, "shop", "billing"), "one of the cluster's tokens"),
        (jwt(1, &logins.users, "shop", "admin"), "one of the cluster's tokens"),
    ] {
        logins.until_refused(&jwt, Code::Unauthenticated, words).await?;
    }
    Ok(())
}

/// The host would fetch by itself only after an hour.
async fn an_unknown_key_causes_few_fetches(logins: &Logins) -> Result<()> {
    logins.site.serve("/users/keys", &set(&[2])).await;
    until("the new key", PATIENCE, async || logins.who(&logins.user(2)).await).await?;
    let begun = Instant::now();
    let before = logins.site.requests("/users/keys").await;
    // The host has verified the first of these before.
    for key in [1].into_iter().chain(100..150) {
        ensure!(logins.who(&logins.user(key)).await.is_err(), "the key {key} is accepted");
    }
    let fetches = logins.site.requests("/users/keys").await - before;
    ensure!(fetches <= 1 + begun.elapsed().as_secs() / 5, "{fetches} fetches");
    Ok(())
}
