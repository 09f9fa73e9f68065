//! Hosts of 0.6.0 do not know the field `json`, and would apply such a write with an empty request. So no host takes
//! JSON while the cluster may have one of those, and no client can come to rely on it.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
use telegraft_tests::{
    cluster::Cluster,
    polling::{PATIENCE, until},
};

use super::stored::{Release, ask, folder};
use crate::web::wire::Call;

const REQUEST: &str = "/telegraft.v1.Telegraft/ClientRequest";
const QUERY: &str = "/telegraft.v1.Telegraft/ClientQuery";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_is_refused_until_every_host_is_upgraded() -> Result<()> {
    let release = Release::open(&folder().join("c7c4a982"))?;
    let mut cluster = Cluster::prepare(release.plan("killed")?).await?;
    for id in cluster.ids() {
        fs::rename(release.path(&format!("killed/host-{id}/data")), cluster.host(id)?.data_dir())?;
    }
    cluster.host_mut(1)?.start()?;
    cluster.host_mut(2)?.start()?;
    ask(cluster.client(1)?, "idle", &["call", "Put", r#"{"key": "binary"}"#]).await?;

    let host = cluster.client(1)?.address();
    let call = |method: &str| json!({"machine": "idle", "method": method, "json": {"key": "json"}});
    let write = call("kv.v1.Kv/Put");
    for (path, call) in [(REQUEST, &write), (QUERY, &call("kv.v1.Kv/Get"))] {
        Call::json(path, call).send(host).await?.error(400, "failed_precondition", "finish the upgrade first")?;
    }

    cluster.host_mut(3)?.start()?;
    until("a write with JSON", PATIENCE, async || {
        let reply = Call::json(REQUEST, &write).send(host).await?.reply()?;
        ensure!(reply["json"]["version"].is_string(), "{reply}");
        Ok(())
    })
    .await?;
    cluster.passed()
}
