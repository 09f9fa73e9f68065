//! Makes calls with the library of any language, so that all three pass the same checks.
//!
//! A call and its answer are JSON objects. `driver.py` and `driver.ts` read and write them as lines, matched by `id`.
//!
//! | object | keys |
//! |---|---|
//! | call | `client`, `key`, `put` (otherwise it is a `Get`), `timeout_ms`; optional: `observe`, `linearizable` |
//! | its `client` | `hosts`, `stream`; optional: `token`, `ca` with `cert` and `key`, `machine`, `grpc`, `attempt_ms`. Equal objects are the same client |
//! | answer | `index` and `host` of the client; `version`, or the error's `code`, `reason`, `applied` and `text` |

use std::{
    collections::HashMap,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_client::{Certificate, Client, ClientTlsConfig, Consistency, Identity, Options};
use telegraft_tests::polling::PATIENCE;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, Command},
    sync::{Mutex, oneshot},
    time::timeout,
};

use crate::kv::{GetRequest, KvClient, PutRequest};

type Callers = Arc<Mutex<HashMap<u64, oneshot::Sender<Value>>>>;

#[derive(Clone)]
pub enum Driver {
    Rust(Arc<Mutex<HashMap<String, Client>>>),
    Process(Arc<Mutex<Child>>, Callers),
}

impl Driver {
    pub fn rust() -> Self {
        Self::Rust(Arc::default())
    }

    pub fn process(command: &mut Command) -> Result<Self> {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().context("no output")?).lines();
        let callers = Callers::default();
        let waiting = callers.clone();
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                let answer: Value = serde_json::from_str(&line).unwrap_or_default();
                if let Some(caller) = waiting.lock().await.remove(&answer["id"].as_u64().unwrap_or_default()) {
                    let _ = caller.send(answer);
                }
            }
            waiting.lock().await.clear();
        });
        Ok(Self::Process(Arc::new(Mutex::new(child)), callers))
    }

    pub async fn put(&self, client: &Value, key: &str) -> Result<Value> {
        self.call(json!({ "client": client, "key": key, "put": true })).await
    }

    pub async fn get(&self, client: &Value, key: &str) -> Result<Value> {
        self.call(json!({ "client": client, "key": key, "put": false })).await
    }

    pub async fn call(&self, mut call: Value) -> Result<Value> {
        static IDS: AtomicU64 = AtomicU64::new(1);
        let id = IDS.fetch_add(1, Relaxed);
        call["id"] = id.into();
        call["timeout_ms"] = call["timeout_ms"].as_u64().unwrap_or(PATIENCE.as_secs() * 1_000).into();
        match self {
            Self::Rust(clients) => {
                let (mut clients, name) = (clients.lock().await, call["client"].to_string());
                if !clients.contains_key(&name) {
                    clients.insert(name.clone(), connect(&call["client"])?);
                }
                let client = clients[&name].clone();
                drop(clients);
                Ok(call_in_rust(client, &call).await)
            }
            Self::Process(child, callers) => {
                let (caller, answer) = oneshot::channel();
                callers.lock().await.insert(id, caller);
                let line = format!("{call}\n");
                child.lock().await.stdin.as_mut().context("no input")?.write_all(line.as_bytes()).await?;
                timeout(2 * PATIENCE, answer).await.context("the driver hangs")?.context("the driver has ended")
            }
        }
    }

    /// Checks that closed clients do not keep their process running.
    pub async fn end(self) -> Result<()> {
        if let Self::Process(child, _) = self {
            let status = timeout(PATIENCE, child.lock().await.wait()).await.context("the driver does not end")??;
            ensure!(status.success(), "the driver: {status}");
        }
        Ok(())
    }
}

fn connect(settings: &Value) -> Result<Client> {
    let pem = |name: &str| settings[name].as_str().unwrap_or_default();
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem("ca")));
    let options = Options {
        token: settings["token"].as_str().map(str::to_owned),
        tls: settings.get("ca").map(|_| tls.identity(Identity::from_pem(pem("cert"), pem("key")))),
        stream: settings["stream"] == true,
        attempt_timeout: Duration::from_millis(settings["attempt_ms"].as_u64().unwrap_or(1_000)),
        ..Options::default()
    };
    let client = Client::new(settings["hosts"].as_array().into_iter().flatten().filter_map(Value::as_str), options)?;
    Ok(settings["machine"].as_str().map_or_else(|| client.clone(), |name| client.machine(name)))
}

async fn call_in_rust(mut client: Client, call: &Value) -> Value {
    client.observe(call["observe"].as_u64().unwrap_or_default());
    if call["linearizable"] == true {
        client = client.with_consistency(Consistency::Linearizable);
    }
    let kv = KvClient(client.with_timeout(Duration::from_millis(call["timeout_ms"].as_u64().unwrap_or_default())));
    let key = call["key"].as_str().unwrap_or_default().to_owned();
    let version = if call["put"] == true {
        kv.put(PutRequest { key, value: Vec::new() }).await.map(|reply| reply.version)
    } else {
        kv.get(GetRequest { key }).await.map(|reply| reply.version)
    };
    let mut answer = match version {
        Ok(version) => json!({ "version": version }),
        Err(error) => json!({
            "code": error.code as i32, "reason": error.reason, "text": error.to_string(),
            "applied": format!("{:?}", error.applied).to_lowercase(),
        }),
    };
    (answer["index"], answer["host"]) = (client.index().into(), client.host().into());
    answer
}
