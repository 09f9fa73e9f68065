//! What the other machines do: many small writes, large reads, large responses, events that nobody reads, and attacks.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use prost::Message as _;
use serde_json::{Value, json};
use telegraft_fixtures::HOSTILE;
use telegraft_modules::{BEACON, TELLER};
use telegraft_proto::{
    beacon::{Emit, Script, Step, step::Action},
    teller::{HttpCall, Switches},
    v1::{
        Consistency, ListCalls, ReadCall, WatchEvents, WriteCall, calls_client::CallsClient,
        events_client::EventsClient,
    },
};
use telegraft_tests::{
    client::{HostClient, write},
    cluster::Cluster,
    command::at,
    polling::PATIENCE,
    probe::{PROBE, QUERY, RUN},
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::sleep,
};

/// Number of machines that get small writes, and how many of them have 10 MB for large reads.
const MACHINES: usize = 1_000;
const LARGE: usize = 20;
const FILL: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 10000) INSERT INTO t(v) SELECT hex(zeroblob(500)) FROM n";
/// A scan of a large machine, and a reply of 0.9 MB.
const READS: [&str; 2] = ["SELECT sum(octet_length(v)) FROM t", "SELECT hex(zeroblob(450000))"];
/// Number of machines that fetch large responses.
const FETCHERS: usize = 4;
/// Number of connections whose subscribers read nothing, and of subscribers on each.
const SLOW: (usize, usize) = (12, 20);
const ATTACK: &str = "hostile.v1.Hostile/Attack";
const RESPONSE_BYTES: usize = 1_000_000;
/// Pause between two questions about pending calls.
const POLL: Duration = Duration::from_millis(100);
/// Time limit for all responses that a machine has asked for.
const FETCH_LIMIT: Duration = Duration::from_secs(240);

#[derive(Clone, Copy, Debug)]
enum Load {
    Writes,
    Reads,
    Responses,
    Events,
    Subscribers,
    Attacks,
    /// Writes whose SQL takes all the memory that it may.
    Statements,
}

/// Each load, with the number of its clients, and their pause after each step in milliseconds.
const LOADS: [(Load, usize, u64); 7] = [
    (Load::Writes, 2, 200),
    (Load::Reads, 2, 200),
    (Load::Responses, FETCHERS, 10_000),
    (Load::Events, 1, 200),
    (Load::Subscribers, SLOW.0, 1_000),
    (Load::Attacks, 2, 1_000),
    (Load::Statements, 1, 20_000),
];

pub struct Loads {
    hosts: Vec<HostClient>,
    folder: PathBuf,
    /// The server with large responses, and the number of its requests.
    url: String,
    served: Arc<AtomicU64>,
    /// For each load, how many steps have succeeded and failed.
    counts: Mutex<BTreeMap<String, [u64; 2]>>,
}

async fn serve(socket: TcpStream, served: Arc<AtomicU64>) -> Option<()> {
    let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {RESPONSE_BYTES}\r\n\r\n{}", "x".repeat(RESPONSE_BYTES));
    let mut lines = BufReader::new(socket).lines();
    loop {
        if lines.next_line().await.ok()??.is_empty() {
            served.fetch_add(1, Relaxed);
            lines.get_mut().write_all(response.as_bytes()).await.ok()?;
        }
    }
}

impl Loads {
    /// Starts the server, and sets the templates.
    pub async fn new(cluster: &Cluster) -> Result<Arc<Self>> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let served = Arc::<AtomicU64>::default();
        let url = format!("http://{}/", listener.local_addr()?);
        let counted = served.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(socket, counted.clone()));
            }
        });
        let this = Self {
            hosts: cluster.clients().to_vec(),
            folder: cluster.folder()?,
            url,
            served,
            counts: Mutex::default(),
        };
        for (prefix, module) in [("small/*", &*PROBE.build()?), ("fetch/*", TELLER), ("events/*", BEACON)] {
            this.with_module(
                &["template", "set", prefix, "--create-on-write", "--quota", &MACHINES.to_string()],
                module,
            )
            .await?;
        }
        for number in 0..FETCHERS {
            let forget = Switches { forget_results: true, ..Switches::default() }.encode_to_vec();
            this.write(0, format!("fetch/{number}"), "teller.v1.Teller/Switch", forget).await?;
        }
        Ok(Arc::new(this))
    }

    async fn with_module(&self, command: &[&str], module: &[u8]) -> Result<()> {
        let file = self.folder.join("module.wasm");
        fs::write(&file, module)?;
        at(&self.hosts[0], &[command, &["--json", "--module", file.to_str().context("a path")?]].concat())
            .await?
            .json()
            .map(drop)
    }

    async fn write(&self, turn: usize, machine: String, method: &str, payload: impl Into<Bytes>) -> Result<u64> {
        let call = WriteCall { machine, method: method.to_owned(), payload: payload.into(), ..WriteCall::default() };
        Ok(write(&self.hosts, turn % self.hosts.len(), call, PATIENCE).await?.index)
    }

    async fn read(&self, turn: usize, machine: String, method: &str, payload: &'static str) -> Result<()> {
        let method = method.to_owned();
        let consistency = Consistency::Local.into();
        let call = ReadCall { machine, method, payload: payload.into(), consistency, ..ReadCall::default() };
        Ok(self.hosts[turn % self.hosts.len()].query(call, PATIENCE).await.map(drop)?)
    }

    /// Has a machine ask for so many responses in one write, and waits until it has handled all.
    async fn fetch(&self, number: usize, count: u32) -> Result<()> {
        let asked =
            HttpCall { url: self.url.clone(), method: "GET".to_owned(), repeats: count - 1, ..HttpCall::default() };
        let machine = format!("fetch/{number}");
        let index = self.write(number, machine.clone(), "teller.v1.Teller/Request", asked.encode_to_vec()).await?;
        let begun = Instant::now();
        loop {
            sleep(POLL).await;
            let asked = ListCalls { machine: machine.clone(), limit: 1, ..ListCalls::default() };
            let list = CallsClient::new(self.hosts[0].channel()).list(asked).await.map(tonic::Response::into_inner);
            if list.is_ok_and(|list| list.index >= index && list.pending == 0) {
                return Ok(());
            }
            ensure!(begun.elapsed() < FETCH_LIMIT, "{machine} does not get its responses");
        }
    }

    /// Has one machine ask for 400 responses. Returns how many requests and elections that took.
    pub async fn fetch_at_once(&self) -> Result<Value> {
        let term = async || {
            let machines = self.hosts[0].status(false).await?.machines;
            Ok::<_, anyhow::Error>(machines.iter().find(|one| one.machine == "fetch/0").context("no replica")?.term)
        };
        let before = term().await?;
        let begun = Instant::now();
        self.fetch(0, 400).await?;
        Ok(
            json!({ "requests": self.served.load(Relaxed), "elections": term().await? - before, "seconds": begun.elapsed().as_secs() }),
        )
    }

    pub async fn create_machines(self: &Arc<Self>) -> Result<()> {
        const AT_ONCE: usize = 8;
        eprintln!("creating {MACHINES} machines");
        let mut creators = JoinSet::new();
        for (first, this) in std::iter::repeat_n(self.clone(), AT_ONCE).enumerate() {
            creators.spawn(async move {
                for number in (first..MACHINES).step_by(AT_ONCE) {
                    this.write(
                        number,
                        format!("small/{number}"),
                        RUN,
                        if number < LARGE { FILL } else { "DELETE FROM t" },
                    )
                    .await?;
                }
                anyhow::Ok(())
            });
        }
        creators.join_all().await.into_iter().collect::<Result<()>>()?;
        eprintln!("creating {} hostile machines", attackers().count());
        for (name, module) in attackers() {
            self.with_module(&["machine", "create", &format!("hostile/{name}")], module).await?;
        }
        self.step(Load::Events, 0, 0).await
    }

    /// Runs all loads, until the result is dropped.
    pub fn start(self: &Arc<Self>) -> JoinSet<()> {
        let mut running = JoinSet::new();
        for ((load, clients, pause_ms), client) in
            LOADS.into_iter().flat_map(|load| std::iter::repeat(load).zip(0..load.1))
        {
            let this = self.clone();
            running.spawn(async move {
                for turn in (client..).step_by(clients) {
                    let failure = this.step(load, client, turn).await.err();
                    this.count(load, failure);
                    sleep(Duration::from_millis(pause_ms)).await;
                }
            });
        }
        running
    }

    /// Counts a step, and shows the first failure of each load.
    fn count(&self, load: Load, failure: Option<anyhow::Error>) {
        let mut all = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        let counts = all.entry(format!("{load:?}").to_lowercase()).or_default();
        counts[usize::from(failure.is_some())] += 1;
        if let Some(failure) = failure
            && counts[1] == 1
        {
            eprintln!("{load:?}: {failure}");
        }
    }

    async fn step(&self, load: Load, client: usize, turn: usize) -> Result<()> {
        match load {
            Load::Writes => self
                .write(turn, format!("small/{}", turn % MACHINES), RUN, "INSERT INTO t(v) VALUES ('a')")
                .await
                .map(drop),
            Load::Reads => self.read(turn, format!("small/{}", turn % LARGE), QUERY, READS[turn / LARGE % 2]).await,
            Load::Responses => self.fetch(client, 20).await,
            Load::Events => {
                let emit = Action::Emit(Emit { topic: "news".to_owned(), payload: vec![0; 100_000].into() });
                let script = Script { steps: vec![Step { action: Some(emit), repeats: 0 }] };
                self.write(turn, "events/0".to_owned(), "beacon.v1.Beacon/Run", script.encode_to_vec()).await.map(drop)
            }
            Load::Subscribers => {
                let own = HostClient::new(self.hosts[turn % self.hosts.len()].address());
                let asked = WatchEvents {
                    machine: "events/0".to_owned(),
                    topics: vec!["news".to_owned()],
                    ..WatchEvents::default()
                };
                let mut unread = Vec::new();
                while unread.len() < SLOW.1 {
                    unread.push(EventsClient::new(own.channel()).watch(asked.clone()).await?);
                }
                sleep(PATIENCE).await;
                Ok(())
            }
            Load::Statements => {
                let values: Vec<_> = (0..300).map(|at| format!("hex(zeroblob({}))", 500_000 + at)).collect();
                self.write(turn, format!("small/{}", MACHINES - 1), RUN, format!("SELECT {}", values.join(", ")))
                    .await
                    .map(drop)
            }
            Load::Attacks => {
                let (name, _) = attackers().cycle().nth(turn).context("no hostile module")?;
                let written = self.write(turn, format!("hostile/{name}"), ATTACK, "").await;
                self.read(turn, format!("hostile/{name}"), ATTACK, "").await.and(written.map(drop))
            }
        }
    }

    /// The steps of each load that have succeeded and failed, and the number of large responses.
    pub fn counts(&self) -> Value {
        let mut counts = json!(*self.counts.lock().unwrap_or_else(PoisonError::into_inner));
        counts["served"] = json!(self.served.load(Relaxed));
        counts
    }
}

/// The hostile modules that can be activated.
fn attackers() -> impl Iterator<Item = (&'static str, &'static [u8])> + Clone {
    HOSTILE.iter().copied().filter(|(name, _)| *name != "poisoned_init")
}
