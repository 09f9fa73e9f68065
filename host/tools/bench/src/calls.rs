//! The scenario `calls`: the rate of calls between two machines, the delay until an HTTP request leaves, and what
//! pending calls of a dead server cost. Each is compared with clients' writes to the same machine, which has the module
//! `teller`.

use std::{
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use prost::Message as _;
use serde_json::{Value, json};
use telegraft_cli_base::{
    connect::{Connection, Timeout},
    failure::Failure,
    output::format_count,
    streams::stderr_line,
};
use telegraft_directory::MAIN_NAME;
use telegraft_proto::{
    teller::{DepositRequest, HttpCall, MachineCall, Switches, Totals},
    v1::{DropMachine, ListCalls, calls_client::CallsClient},
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpSocket, TcpStream},
    sync::mpsc,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    cluster::{Cluster, ELECTION_WAIT_MAX, machines_led_by},
    link::{Call, Level, Link},
    many, measure,
    plan::Plan,
    progress::progress,
    report::{Run, format_figure, median, milliseconds, rounded},
    workload::{Api, DEPOSIT, Data, GET_TOTALS, Workload, machine_name},
};

const REQUEST: &str = "/teller.v1.Teller/Request";
/// Number of calls that one write makes.
const CALLS_PER_WRITE: u32 = 100;
/// When this many calls are pending, the scenario waits until half of them have ended. The rest keep the sender busy
/// meanwhile.
const BACKLOG: u64 = 4_000;
/// Pause between two questions about the pending calls, or about the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Pause before a write whose time is taken, in which the entries of the one before are applied.
const PAUSE: Duration = Duration::from_millis(5);
/// Time limit for a write, for a request to leave, and for the backlog to shrink.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The figures of one round.
struct Round {
    /// Calls of another machine a second: with a handler, and without.
    calls_per_second: [f64; 2],
    /// Median times from sending a write: until its reply, and until its HTTP request has arrived.
    delays_ms: [f64; 2],
    /// Clients' writes: without pending calls, and with.
    runs: [Run; 2],
}

/// The settings of the scenario `calls`.
pub struct CallsScenario {
    pub data: Data,
    /// Number of calls of a dead server that are pending during the second run of each round.
    pub pending: u32,
    pub plan: Plan,
    pub rounds: u32,
}

/// Measures each round with a new machine that calls `main`. Returns the results, and the runs with writes.
pub async fn run(
    cluster: &mut Cluster,
    scenario: CallsScenario,
    timeout: Timeout,
) -> Result<(Value, Vec<Run>), Failure> {
    let CallsScenario { data, pending, plan, rounds } = scenario;
    // A port that is bound and does not listen refuses connections, and no other program can take it.
    let dead = TcpSocket::new_v4().map_err(port_failure)?;
    let dead_address =
        dead.bind((Ipv4Addr::LOCALHOST, 0).into()).and_then(|()| dead.local_addr()).map_err(port_failure)?;
    let mut measured = Vec::new();
    for _ in 0..rounds {
        many::create(&cluster.addresses, 1, cluster.addresses.len() as u32, timeout).await?;
        let workload = Workload::set_up_in(machine_name(0), Api::Teller, data, &cluster.addresses).await?;
        let sender = Sender::at_leader(cluster, timeout).await?;
        let calls_per_second = [
            sender.measure_call_rate(true, plan.measured).await?,
            sender.measure_call_rate(false, plan.measured).await?,
        ];
        let delays_ms = sender.delays_ms(plan.measured).await?;
        let without = measure::load(cluster, &workload, plan).await?;
        sender.leave_pending(&format!("http://{dead_address}/"), pending).await?;
        let with = measure::load(cluster, &workload, plan).await?;
        sender.drop_machine(pending).await?;
        let runs = [
            without.with_label("no pending calls"),
            with.with_label(&format!("{} pending calls", format_count(pending.into()))),
        ];
        measured.push(Round { calls_per_second, delays_ms, runs });
    }
    Ok((results(&measured, pending), measured.into_iter().flat_map(|round| round.runs).collect()))
}

/// Prints the medians of the rounds and their ratios, and returns them as JSON.
fn results(rounds: &[Round], pending: u32) -> Value {
    let medians = |figure: fn(&Round, usize) -> f64| {
        [0, 1].map(|which| median(rounds.iter().map(|round| figure(round, which)).collect()))
    };
    let rate = |round: &Round, which: usize| round.runs[which].figure("operations_per_second").unwrap_or(0.0);
    let [writes, slowed] = medians(rate);
    let [handled, unhandled] = medians(|round, which| round.calls_per_second[which]);
    let [write_ms, request_ms] = medians(|round, which| round.delays_ms[which]);
    let rates = || rounds.iter().map(|round| rate(round, 0));
    let spread = rates().fold(0.0, f64::max) - rates().fold(f64::INFINITY, f64::min);
    let noise = (rounds.len() > 1).then(|| rounded(spread / writes, 2));
    let [handled_ratio, unhandled_ratio, delay_ratio, pending_ratio] =
        [handled / writes, unhandled / writes, request_ms / write_ms, slowed / writes].map(|ratio| rounded(ratio, 2));
    stderr_line(format_args!(
        "a machine made {} calls of another a second: {handled_ratio} times the rate of clients' writes, and {unhandled_ratio} \
         times without a handler\n\
         an HTTP request arrived {request_ms:.2} ms after its write was sent: {delay_ratio} times a write's latency\n\
         with {} calls of a dead server, the writes a second were {pending_ratio} times those without; the noise was {}",
        format_figure(Some(handled)),
        format_count(pending.into()),
        format_figure(noise),
    ));
    json!({
        "writes_per_second": writes.round(), "calls_per_second": handled.round(), "calls_ratio": handled_ratio,
        "calls_without_handler_per_second": unhandled.round(), "calls_without_handler_ratio": unhandled_ratio,
        "write_ms": rounded(write_ms, 3), "request_delay_ms": rounded(request_ms, 3), "request_delay_ratio": delay_ratio,
        "pending_calls": pending, "writes_per_second_with_pending": slowed.round(), "pending_ratio": pending_ratio,
        "noise": noise,
        "errors": rounds.iter().flat_map(|round| &round.runs).filter_map(|run| run.figures["errors"].as_u64()).sum::<u64>(),
    })
}

/// The machine that calls, through the host that leads it.
struct Sender {
    link: Link,
    connection: Connection,
}

impl Sender {
    /// Connects to the host that leads the benchmark's first machine, waiting up to `ELECTION_WAIT_MAX` for an
    /// election. Also writes the teller module's switches, to turn on `forget_results`.
    async fn at_leader(cluster: &Cluster, timeout: Timeout) -> Result<Self, Failure> {
        let started_at = Instant::now();
        for address in cluster.addresses.iter().cycle().take_while(|_| started_at.elapsed() < ELECTION_WAIT_MAX) {
            if machines_led_by(address).await.is_some_and(|machines| machines.contains(&machine_name(0))) {
                let connection = Connection::to_any(std::slice::from_ref(address), timeout).await?;
                let this = Self { link: Link::new(address, false, STEP_TIMEOUT)?, connection };
                this.write("/teller.v1.Teller/Switch", &Switches { forget_results: true, ..Switches::default() })
                    .await?;
                return Ok(this);
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(Failure::refused("a new machine has no leader"))
    }

    /// Writes once, because a repetition could make more calls. Returns the index.
    async fn write(&self, path: &'static str, message: &impl prost::Message) -> Result<u64, Failure> {
        let written = self.link.call(&Call { machine: machine_name(0), ..Call::new(path, message) }).await;
        Ok(written.map_err(|status| Failure::from_status("making calls", &status))?.index)
    }

    /// Waits until at most so many calls have not ended, at `index` or later. Returns their number.
    async fn wait_for_pending_at_most(&self, at_most: u64, index: u64) -> Result<u64, Failure> {
        let mut client = CallsClient::new(self.connection.channel.clone());
        let started_at = Instant::now();
        loop {
            let request = ListCalls { machine: machine_name(0), limit: 1, ..ListCalls::default() };
            let list = client.list(self.connection.request(request)).await;
            let list = list.map_err(|status| Failure::from_read_status("listing the calls", &status))?.into_inner();
            let pending = list.pending + list.handling + list.parked;
            if list.index >= index && pending <= at_most {
                return Ok(pending);
            }
            if started_at.elapsed() > STEP_TIMEOUT {
                let why = list.calls.first().map_or("", |call| &call.failure);
                return Err(Failure::refused(format!("{pending} calls do not end: {why}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Has the machine call `main` for this long. Returns the calls a second, from making the first to the end of the
    /// last.
    async fn measure_call_rate(&self, has_handler: bool, time: Duration) -> Result<f64, Failure> {
        let calls = MachineCall {
            machine: MAIN_NAME.to_owned(),
            method: DEPOSIT.trim_start_matches('/').to_owned(),
            request: DepositRequest { amount: 1 }.encode_to_vec().into(),
            repeats: CALLS_PER_WRITE - 1,
            without_callback: !has_handler,
        };
        let before = self.received().await?;
        let bar = progress(time.as_secs(), "s of calls");
        let started_at = Instant::now();
        let mut made = 0;
        let mut pending = 0;
        let mut index = 0;
        while started_at.elapsed() < time {
            index = self.write("/teller.v1.Teller/Call", &calls).await?;
            made += u64::from(CALLS_PER_WRITE);
            pending += u64::from(CALLS_PER_WRITE);
            if pending >= BACKLOG {
                pending = self.wait_for_pending_at_most(BACKLOG / 2, index).await?;
                bar.set_position(started_at.elapsed().as_secs());
            }
        }
        self.wait_for_pending_at_most(0, index).await?;
        let rate = made as f64 / started_at.elapsed().as_secs_f64();
        let applied = self.received().await? - before;
        if applied != made.cast_signed() {
            return Err(Failure::refused(format!("of {made} calls, {MAIN_NAME} has applied {applied}")));
        }
        Ok(rate)
    }

    /// Number of calls that `main` has applied.
    async fn received(&self) -> Result<i64, Failure> {
        let read = Call { read: Some((Level::Linearizable, 0)), ..Call::new(GET_TOTALS, &()) };
        Ok(Totals::decode(self.link.call_with_retries(&read).await?.payload).map_err(anyhow::Error::from)?.balance)
    }

    /// For this long, sends a plain write and one that makes an HTTP call, in turns. Returns the median times from
    /// sending them: until the reply to the former, and until the request of the latter has arrived.
    async fn delays_ms(&self, time: Duration) -> Result<[f64; 2], Failure> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(port_failure)?;
        let url = format!("http://{}/", listener.local_addr().map_err(port_failure)?);
        let request = HttpCall { url, ..HttpCall::default() };
        let (arrived, mut arrivals) = mpsc::channel(1);
        let _server = JoinSet::from_iter([serve(listener, arrived)]);
        let mut times = [Vec::new(), Vec::new()];
        let started_at = Instant::now();
        let mut index = 0;
        while started_at.elapsed() < time {
            sleep(PAUSE).await;
            let sent = Instant::now();
            self.write(DEPOSIT, &DepositRequest { amount: 1 }).await?;
            times[0].push(milliseconds(sent.elapsed()));
            sleep(PAUSE).await;
            let sent = Instant::now();
            index = self.write(REQUEST, &request).await?;
            let arrival = timeout(STEP_TIMEOUT, arrivals.recv()).await.ok().flatten();
            times[1].push(milliseconds(arrival.ok_or_else(|| Failure::refused("no HTTP request arrives"))? - sent));
        }
        self.wait_for_pending_at_most(0, index).await?;
        Ok(times.map(median))
    }

    /// Makes so many calls of a server, with the default policy of retries.
    async fn leave_pending(&self, url: &str, count: u32) -> Result<(), Failure> {
        let bar = progress(count.into(), "calls");
        for made in (0..count).step_by(CALLS_PER_WRITE as usize) {
            let calls = CALLS_PER_WRITE.min(count - made);
            let request =
                HttpCall { url: url.to_owned(), repeats: calls - 1, without_callback: true, ..HttpCall::default() };
            self.write(REQUEST, &request).await?;
            bar.inc(calls.into());
        }
        Ok(())
    }

    /// Drops the machine, which must still have so many pending calls.
    async fn drop_machine(self, pending: u32) -> Result<(), Failure> {
        let left = self.wait_for_pending_at_most(u64::MAX, 0).await?;
        if left != u64::from(pending) {
            return Err(Failure::refused(format!("of {pending} calls of a dead server, {left} are pending")));
        }
        let request = self.connection.request(DropMachine { name: machine_name(0), force: false });
        let dropped = self.connection.machines().drop(request).await;
        dropped.map(drop).map_err(|status| Failure::from_status("dropping a machine", &status))
    }
}

fn port_failure(error: std::io::Error) -> Failure {
    Failure::refused(format!("cannot open a port for HTTP calls: {error}"))
}

/// Answers requests without a body, and tells when each has arrived.
async fn serve(listener: TcpListener, arrived: mpsc::Sender<Instant>) {
    let mut connections = JoinSet::new();
    while let Ok((socket, _)) = listener.accept().await {
        connections.spawn(answer(socket, arrived.clone()));
    }
}

async fn answer(socket: TcpStream, arrived: mpsc::Sender<Instant>) -> Option<()> {
    let mut lines = BufReader::new(socket).lines();
    loop {
        if lines.next_line().await.ok()??.is_empty() {
            arrived.send(Instant::now()).await.ok()?;
            lines.get_mut().write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.ok()?;
        }
    }
}
