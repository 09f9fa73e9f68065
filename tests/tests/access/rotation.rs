//! Tokens that get a new secret, and the warnings before they expire.

use anyhow::{Result, ensure};
use telegraft_tests::{
    http,
    polling::{PATIENCE, until},
};

use super::closed::{ADMIN, Closed, refused};

async fn rotate(closed: &Closed, arguments: &str) -> Result<String> {
    let ran = closed.run(1, ADMIN, &format!("token rotate {arguments}")).await?;
    ensure!(ran.code == 0 && ran.stdout.lines().count() == 1, "{ran:?}");
    Ok(ran.stdout.trim().to_owned())
}

/// Checks that the first secrets are those of `shop`, and that the others are refused.
async fn only(closed: &Closed, working: &[&str], ended: &[&str]) -> Result<()> {
    for secret in working {
        let me = closed.json(1, secret, "whoami").await?;
        ensure!(me["principal"] == "shop" && me["grants"][0] == "write", "{me}");
    }
    for secret in ended {
        refused(&closed.run(1, secret, "whoami").await?, &["UNAUTHENTICATED", "rotated"])?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_gets_new_secrets_under_its_name() -> Result<()> {
    let mut closed = Closed::start(1, "", &[]).await?;
    let expired = closed.token("shop --role write --expires 1s").await?;
    let is_reported = async |closed: &Closed, count: u8| {
        let status = closed.run(1, ADMIN, "status").await?;
        ensure!(status.code == 0 && status.stdout.contains("the token shop expired") == (count == 1), "{status:?}");
        let page = http::get(closed.cluster.host(1)?.addresses().http, "/metrics").await?.body;
        ensure!(page.contains(&format!("telegraft_tokens_expired {count}")));
        Ok(())
    };
    until("a warning", PATIENCE, async || is_reported(&closed, 1).await).await?;
    refused(&closed.run(1, ADMIN, "token create shop --role write").await?, &["token rotate shop"])?;
    refused(&closed.run(1, ADMIN, "token rotate shoe").await?, &["no token"])?;

    let first = rotate(&closed, "shop --expires 90d").await?;
    is_reported(&closed, 0).await?;
    let lost = rotate(&closed, "shop").await?;
    only(&closed, &[&first, &lost], &[&expired]).await?;
    refused(&closed.run(1, &first, "token rotate shop").await?, &["PERMISSION_DENIED"])?;
    refused(&closed.run(1, ADMIN, "token rotate shop").await?, &["--keep older"])?;
    let second = rotate(&closed, "shop --keep older").await?;
    closed.cluster.kill(1)?;
    closed.cluster.host_mut(1)?.start()?;
    until("the restart", PATIENCE, async || only(&closed, &[&first, &second], &[&lost]).await).await?;
    let listed = closed.json(1, ADMIN, "token list").await?["tokens"][0].clone();
    ensure!(
        listed["old_secret_expires"].is_string() && listed["old_secret_expires"].as_str() < listed["expires"].as_str()
    );

    let third = rotate(&closed, "shop --keep newer --overlap 1s --expires never").await?;
    until("the end of the overlap", PATIENCE, async || only(&closed, &[&third], &[&first, &second]).await).await?;
    ensure!(closed.json(1, &third, "whoami").await?["expires"].is_null());
    let fourth = rotate(&closed, "shop --overlap 0s").await?;
    only(&closed, &[&fourth], &[&third]).await?;
    ensure!(closed.audit(1).await?.iter().filter(|line| *line == "admin token.rotate shop done").count() == 5);
    closed.cluster.passed()
}
