//! Makes calls with the library of any language, so that all three pass the same checks.
//!
//! A call and its answer are JSON objects. `driver.py` and `driver.ts` read and write them as lines, matched by `id`.
//!
//! | object | keys |
//! |---|---|
//! | call | `client`, `key`, `put` (otherwise it is a `Get`), `timeout_ms`; optional: `observe`, `linearizable` |
//! | its `client` | `hosts`, `stream`; optional: `token` or `tokens` (what its function returns, one at each call, until it fails), `ca` with `cert` and `key`, `machine`, `grpc`, `attempt_ms`. Equal objects are the same client |
//! | call that subscribes | `client`, `subscription` (a name for it), `key`, `after`, `kind`: `topics`, `method` (beacon's `Listen`), or `state` (the same with the index of a read as its state, unless it can resume after `after`; after each read it sends "while reading" to the key) |
//! | call for its next update | `client`, `subscription` |
//! | answer | `index` and `host` of the client; `version`, or `position` and the text of an `event`, or `state`; or the error's `code`, `reason`, `applied` and `text` |

use std::{
    collections::HashMap,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use telegraft_client::{Certificate, Client, ClientTlsConfig, Consistency, Error, Identity, Options, Topics, Update};
use telegraft_tests::polling::PATIENCE;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, Command},
    sync::{Mutex, mpsc, oneshot},
    time::timeout,
};

use crate::{
    beacon::{BeaconClient, ListenRequest, Script, Signal},
    kv::{GetRequest, KvClient, PutRequest},
    subscriptions::script,
};

type Callers = Arc<Mutex<HashMap<u64, oneshot::Sender<Value>>>>;
/// Asks the task of each subscription for its next update.
type Subscriptions = Arc<Mutex<HashMap<String, mpsc::Sender<oneshot::Sender<Result<Value, Error>>>>>>;

#[derive(Clone)]
pub enum Driver {
    Rust(Arc<Mutex<HashMap<String, Client>>>, Subscriptions),
    Process(Arc<Mutex<Child>>, Callers),
}

impl Driver {
    pub fn rust() -> Self {
        Self::Rust(Arc::default(), Arc::default())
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
            Self::Rust(clients, subscriptions) => {
                let mut clients = clients.lock().await;
                let name = call["client"].to_string();
                if !clients.contains_key(&name) {
                    clients.insert(name.clone(), connect(&call["client"])?);
                }
                let client = clients[&name].clone();
                drop(clients);
                timeout(2 * PATIENCE, call_in_rust(client, subscriptions, &call)).await.context("the library hangs")?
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
    let mut client =
        Client::new(settings["hosts"].as_array().into_iter().flatten().filter_map(Value::as_str), options)?;
    if let Some(tokens) = settings["tokens"].as_array().cloned() {
        let asked = AtomicUsize::new(0);
        client = client.with_tokens(move || {
            let token = tokens.get(asked.fetch_add(1, Relaxed)).and_then(Value::as_str).map(str::to_owned);
            async move {
                tokio::task::yield_now().await;
                token.ok_or("no token is left")
            }
        });
    }
    Ok(settings["machine"].as_str().map_or_else(|| client.clone(), |name| client.machine(name)))
}

async fn call_in_rust(mut client: Client, subscriptions: &Subscriptions, call: &Value) -> Result<Value> {
    if let Some(name) = call["anew"].as_str() {
        client = client.machine(name);
    }
    client.observe(call["observe"].as_u64().unwrap_or_default());
    if call["linearizable"] == true {
        client = client.with_consistency(Consistency::Linearizable);
    }
    let kv = KvClient(client.with_timeout(Duration::from_millis(call["timeout_ms"].as_u64().unwrap_or_default())));
    let key = call["key"].as_str().unwrap_or_default().to_owned();
    let answer = match call["subscription"].as_str() {
        Some(name) if call["kind"].is_string() => {
            let (asker, asked) = mpsc::channel(1);
            subscriptions.lock().await.insert(name.to_owned(), asker);
            subscribe(kv.0, call, asked).await.map(|position| json!({ "position": position }))
        }
        Some(name) => {
            let (caller, update) = oneshot::channel();
            subscriptions.lock().await[name].try_send(caller).ok().context("the subscription has ended")?;
            update.await?
        }
        None if call["put"] == true => {
            kv.put(PutRequest { key, value: Vec::new() }).await.map(|reply| json!({ "version": reply.version }))
        }
        None => kv.get(GetRequest { key }).await.map(|reply| json!({ "version": reply.version })),
    };
    let mut answer = match answer {
        Ok(answer) => answer,
        Err(error) => json!({
            "code": error.code as i32, "reason": error.reason, "text": error.to_string(),
            "applied": format!("{:?}", error.applied).to_lowercase(),
        }),
    };
    (answer["index"], answer["host"]) = (client.index().into(), client.host().into());
    Ok(answer)
}

/// Subscribes, and starts a task that answers with the next updates. Returns the first position.
#[expect(clippy::result_large_err, reason = "it is the error of the client library")]
async fn subscribe(
    client: Client,
    call: &Value,
    mut asked: mpsc::Receiver<oneshot::Sender<Result<Value, Error>>>,
) -> Result<String, Error> {
    macro_rules! answer_with {
        ($updates:ident, $to_json:expr) => {
            tokio::spawn(async move {
                while let Some(caller) = asked.recv().await {
                    let _ = caller.send($updates.next().await.map($to_json));
                }
            })
        };
    }
    let [key, after] = ["key", "after"].map(|name| call[name].as_str().unwrap_or_default().to_owned());
    if call["kind"] == "topics" {
        let mut events = client.watch(Topics { topics: vec![key], ..Topics::default() }, &after).await?;
        let position = events.position().to_owned();
        answer_with!(
            events,
            |event| json!({ "position": event.position, "event": String::from_utf8_lossy(&event.payload) })
        );
        return Ok(position);
    }
    let (after, stored) = if call["kind"] == "state" { (String::new(), after) } else { (after, String::new()) };
    let mut signals =
        BeaconClient(client).listen(ListenRequest { key: key.clone(), after, prefixes: Vec::new() }).await?;
    let position = signals.position().to_owned();
    let of_signal = |signal: Signal| json!({ "position": signal.position, "event": signal.text });
    if call["kind"] == "method" {
        answer_with!(signals, of_signal);
        return Ok(position);
    }
    let mut updates = signals.resume(&stored, move |client| {
        let beacon = BeaconClient(client);
        let write = script(&key, &["while reading"]);
        async move {
            let index = beacon.r#try(Script::default()).await?.index;
            beacon.run(write).await.map(|_| index)
        }
    });
    answer_with!(updates, |update| match update {
        Update::State(index) => json!({ "state": index }),
        Update::Event(signal) => of_signal(signal),
    });
    Ok(position)
}
