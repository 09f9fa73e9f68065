//! Changes of the settings that the cluster stores. A host's own value would win, so these are keys that no world gives
//! its hosts. One has an effect that a caller can see: whether a web page may call the host.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde_json::Value;
use telegraft_tests::http;

use super::{
    episode::Episode,
    hosts::{ADMIN_TOKEN, address},
    operator::objects,
};

const ORIGINS_KEY: &str = "web.allowed_origins";
const NAMES_KEY: &str = "web.allowed_names";
/// The statuses with which a host answers and refuses a page.
const OK: u16 = 200;
const FORBIDDEN: u16 = 403;

/// The values in the output of `cluster config`, by their keys.
fn stored_values(shown: &Value) -> BTreeMap<String, String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    objects(&shown["keys"]).map(|stored| (text(&stored["key"]), text(&stored["value"]))).collect()
}

/// Fails unless a host gives this status to a call from a web page.
async fn check_page(host: u8, origin: &str, expected_status: u16) -> Result<()> {
    let token = format!("Bearer {ADMIN_TOKEN}");
    let headers = [
        ("host", "localhost"),
        ("origin", origin),
        ("content-type", "application/json"),
        ("authorization", token.as_str()),
    ];
    let page = http::send(address(host).parse()?, "POST /telegraft.v1.Access/WhoAmI", &headers, "{}").await?;
    ensure!(page.status == expected_status, "host {host} answers {origin} with {}: {}", page.status, page.body);
    Ok(())
}

/// Stores or removes two keys during the fault, and repeats the command afterward only if it has failed. All hosts must
/// come to use the new values, and stop using the earlier ones.
pub async fn play(episode: &Episode<'_>) -> Result<()> {
    let Episode { stage, hosts, operator, cast, .. } = episode;
    let before = stored_values(&operator.insist("cluster config").await?);
    let mut after = BTreeMap::new();
    let line = if !before.is_empty() && stage.one_in(3) {
        format!("cluster config --unset {ORIGINS_KEY} --unset {NAMES_KEY}")
    } else {
        let name = format!("page-{}.test", stage.now().as_millis());
        after.insert(ORIGINS_KEY.to_owned(), format!("https://{name}"));
        after.insert(NAMES_KEY.to_owned(), name.clone());
        format!("cluster config {ORIGINS_KEY}=https://{name} {NAMES_KEY}={name}")
    };
    let ran = episode.during_fault(operator.attempt(cast.terminal, &line)).await??;
    if !ran.is_done {
        operator.insist(&line).await?;
    }

    let is_used_by_all = async || {
        let shown = operator.run("cluster config").await?;
        ensure!(stored_values(&shown) == after && objects(&shown["pending_hosts"]).next().is_none(), "{shown}");
        for host in hosts.members() {
            if let Some(origin) = after.get(ORIGINS_KEY) {
                check_page(host, origin, OK).await?;
            }
            if let Some(origin) = before.get(ORIGINS_KEY) {
                check_page(host, origin, FORBIDDEN).await?;
            }
        }
        Ok(())
    };
    stage.until("the hosts do not use the stored settings", is_used_by_all).await
}
