//! A load of calls for the campaign of faults and the simulator of whole hosts: three machines with the module `teller`
//! transfer money to each other, and call an HTTP server. One keeps its name. The other two are renamed among three
//! names, so a name that is called may have no machine, or another one than before.
//!
//! | file | owns |
//! |---|---|
//! | this one | the machines, and the clients that make them call |
//! | `server.rs` | the HTTP server, and what it has seen |
//! | `books.rs` | what must hold at the end |

mod books;
mod server;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::Path,
    process::Command,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use fastrand::Rng;
use prost::Message as _;
use telegraft_client::{Client, Code, Consistency};
use telegraft_proto::teller::{
    DepositRequest, Done, Ended, HttpCall, Results, ResultsRequest, Totals, TotalsRequest, TransferRequest,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use self::{
    books::{Account, Kind, NAMES, Order, TELLERS, opening},
    server::{CALL_HEADER, Server},
};
pub use self::{
    books::{Books, Checked},
    server::Request,
};

/// Matches all names of tellers.
const PREFIX: &str = "teller/*";
/// Number of writes that each client makes without a pause in a [rush](Tellers::rush).
const RUSH_WRITES: u32 = 3;
/// Maximum number of calls that one write makes.
const CALLS_MAX: u32 = 3;
/// The highest amount of a transfer. Amounts differ, so that a lost one and a doubled one do not cancel out.
const AMOUNT_MAX: i64 = 1_000_000;

/// Takes a line about a write.
pub type Journal = Arc<dyn Fn(&str) + Send + Sync>;

/// Whether a `telegraft` program lets modules make calls. The release 021b4586 does not.
///
/// # Errors
///
/// If it cannot be run.
pub fn has_calls(program: &Path) -> Result<bool> {
    let help = Command::new(program).args(["destination", "--help"]).output();
    Ok(help.with_context(|| format!("running {}", program.display()))?.status.success())
}

/// Two renames, from a name to a name. The first leaves a name without a machine, and the second gives it another one.
/// `exists` says whether a name has a machine.
pub fn renames(exists: impl Fn(&str) -> bool, rng: &mut Rng) -> [(&'static str, &'static str); 2] {
    let [_, mut changing @ ..] = NAMES;
    rng.shuffle(&mut changing);
    changing.sort_by_key(|name| exists(name));
    let [free, first, second] = changing;
    [(first, free), (second, first)]
}

/// The server and the clients. They end when this is dropped.
pub struct Tellers {
    server: Server,
    /// A client of each name.
    clients: [Client; NAMES.len()],
    rng: Rng,
    /// Each change begins a rush, and `true` ends the writers.
    signal: watch::Sender<bool>,
    writers: JoinSet<()>,
    orders: Arc<Mutex<Vec<Order>>>,
}

impl Tellers {
    /// Starts the server. All that it and the clients do is drawn from `rng`.
    ///
    /// # Errors
    ///
    /// If it cannot listen.
    pub async fn listen(address: SocketAddr, client: &Client, mut rng: Rng) -> Result<Self> {
        let server = Server::start(address, rng.fork()).await?;
        let clients = NAMES.map(|name| client.machine(name).with_consistency(Consistency::Linearizable));
        let (signal, writers, orders) = Default::default();
        Ok(Self { server, clients, rng, signal, writers, orders })
    }

    /// The commands that create the machines and let them call. `module` is a file with [`telegraft_modules::TELLER`].
    pub fn commands(&self, module: &str) -> Vec<Vec<String>> {
        let url = self.server.url();
        let mut commands = vec![
            vec!["destination", "allow", &url, "--machine", PREFIX],
            vec!["grant", "set", "--from-machine", PREFIX, "--role", "write", "--machine", PREFIX],
        ];
        for name in &NAMES[..TELLERS] {
            // Two commands, so that the slow one can be repeated.
            commands.extend([vec!["machine", "create", name], vec!["module", "activate", module, "--machine", name]]);
        }
        commands.into_iter().map(|command| command.into_iter().map(str::to_owned).collect()).collect()
    }

    /// Gives each machine its money, and starts a client for each name, which pauses for up to `pause_max` after each
    /// write.
    ///
    /// # Errors
    ///
    /// If a machine takes no write.
    pub async fn start(&mut self, pause_max: Duration, journal: Journal) -> Result<()> {
        for (teller, client) in self.clients[..TELLERS].iter().enumerate() {
            let client = client.with_timeout(Duration::from_secs(60));
            let deposit = DepositRequest { amount: opening(teller) };
            client.write::<Done>("teller.v1.Teller/Deposit", &deposit).await.context("a new teller takes no write")?;
        }
        for (name, client) in NAMES.into_iter().zip(self.clients.clone()) {
            let url = self.server.url();
            let orders = self.orders.clone();
            let journal = journal.clone();
            let writer = Writer { name, client, url, rng: self.rng.fork(), orders, journal };
            self.writers.spawn(writer.run(pause_max, self.signal.subscribe()));
        }
        Ok(())
    }

    /// Has all clients write at once, and returns after up to `within`. So calls are on their way when a fault begins.
    pub fn rush(&self, within: Duration, rng: &mut Rng) -> impl Future<Output = ()> + use<> {
        self.signal.send_modify(|_| ());
        sleep(within.mul_f64(rng.f64()))
    }

    /// Lets the clients end after their present writes.
    pub fn stop(&self) {
        self.signal.send_replace(true);
    }

    /// The state of all machines at one moment after [`Self::stop`] at which no call is on its way.
    ///
    /// # Errors
    ///
    /// If there is no such moment yet.
    pub async fn books(&self) -> Result<Books> {
        ensure!(self.signal.is_closed(), "a client still writes");
        let before = self.totals().await?;
        let mut accounts = BTreeMap::new();
        for (origin, (name, totals)) in before.clone() {
            let Totals { awaited, calls, .. } = totals;
            ensure!(awaited == 0, "{awaited} of the {calls} calls of {} have no result", NAMES[name]);
            let results = results(&self.clients[name]).await?;
            accounts.insert(origin, Account { name: NAMES[name], totals, results });
        }
        let keys = self.server.keys();
        ensure!(self.totals().await? == before, "the tellers still change");
        Ok(Books { accounts, orders: self.orders.lock().unwrap_or_else(PoisonError::into_inner).clone(), keys })
    }

    /// The position of each machine's name and its totals, by its origin, which a rename does not change.
    async fn totals(&self) -> Result<BTreeMap<String, (usize, Totals)>> {
        let mut all = BTreeMap::new();
        for (name, client) in self.clients.iter().enumerate() {
            match client.read_bytes("teller.v1.Teller/GetTotals", TotalsRequest {}.encode_to_vec().into()).await {
                Ok(reply) => drop(all.insert(reply.origin, (name, Totals::decode(reply.payload)?))),
                Err(error) if error.code == Code::NotFound => {}
                Err(error) => return Err(error).context(NAMES[name]),
            }
        }
        ensure!(all.len() == TELLERS, "there are {} tellers", all.len());
        Ok(all)
    }
}

async fn results(client: &Client) -> Result<Vec<Ended>> {
    let mut all = Vec::new();
    loop {
        let request = ResultsRequest { after_index: all.last().map_or(0, |last: &Ended| last.index) };
        let page: Results = client.read("teller.v1.Teller/ListResults", &request).await?;
        if page.results.is_empty() {
            return Ok(all);
        }
        all.extend(page.results);
    }
}

/// The client of one name.
struct Writer {
    name: &'static str,
    client: Client,
    url: String,
    rng: Rng,
    orders: Arc<Mutex<Vec<Order>>>,
    journal: Journal,
}

impl Writer {
    async fn run(mut self, pause_max: Duration, mut signal: watch::Receiver<bool>) {
        let mut number = 0;
        let mut hurried = 0;
        while !*signal.borrow() {
            number += 1;
            self.write(format!("{}#{number}", self.name)).await;
            if hurried > 0 {
                hurried -= 1;
            } else if timeout(pause_max.mul_f64(self.rng.f64()), signal.changed()).await.is_ok() {
                hurried = RUSH_WRITES - 1;
            }
        }
    }

    /// Has the machine make some calls. Sometimes the write fails afterward, and then none may be sent.
    async fn write(&mut self, label: String) {
        let repeats = self.rng.u32(..CALLS_MAX);
        let fail = self.rng.u8(..16) == 0;
        let (kind, method, payload) = if self.rng.u8(..3) == 0 {
            let request = HttpCall {
                url: self.url.clone(),
                body: label.clone().into(),
                number_header: CALL_HEADER.to_owned(),
                timeout_ms: server::TIMEOUT_MS,
                first_pause_ms: 50,
                pause_max_ms: 500,
                repeats,
                fail,
                ..HttpCall::default()
            };
            (Kind::Request { label }, "teller.v1.Teller/Request", request.encode_to_vec())
        } else {
            let to = NAMES[self.rng.usize(..NAMES.len())];
            let reject = self.rng.u8(..8) == 0;
            let request =
                TransferRequest { to: to.to_owned(), amount: self.rng.i64(1..AMOUNT_MAX), reject, repeats, fail };
            (Kind::Transfer { to, reject }, "teller.v1.Teller/Transfer", request.encode_to_vec())
        };
        match self.client.write_bytes(method, payload.into(), None).await {
            Ok(reply) => {
                let Done { index, first_call } = Done::decode(reply.payload).unwrap_or_default();
                let order = Order { origin: reply.origin, calls: first_call..=first_call + u64::from(repeats), kind };
                (self.journal)(&format!("{}, at index {index}: {order:?}", self.name));
                self.orders.lock().unwrap_or_else(PoisonError::into_inner).push(order);
            }
            Err(error) => (self.journal)(&format!("{}: {kind:?}: {error}", self.name)),
        }
    }
}
