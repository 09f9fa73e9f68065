//! The clients of a load, as tasks: closed loops, an open loop, or a ramp. They are the same for every service.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use telegraft_cli_base::failure::{Failure, status_name};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{sleep, sleep_until},
};
use tonic_types::StatusExt as _;

use crate::{
    link::{Call, Link, PAUSE_AFTER_FAILURE, is_transient},
    plan::{Pace, Plan},
    tally::Tally,
    workload::{Workload, unique_name},
};

/// Maximum number of unanswered calls of an open loop. Further calls count as failures.
const UNANSWERED_MAX: usize = 10_000;
/// Number of failures after which a ramp ends.
const RAMP_FAILURES_MAX: u64 = 100;

/// What the clients of a load share.
struct LoadState {
    plan: Plan,
    workload: Arc<Workload>,
    /// The connections. Neighbors go to different hosts.
    links: Vec<Link>,
    /// For each connection, the time until which a refusal has asked it to pause.
    pauses: Vec<Mutex<Instant>>,
    tally: Mutex<Tally>,
    /// Number of a ramp's clients that have begun.
    users: AtomicUsize,
    /// The earliest time for the next call of a throttled ramp.
    next_call: Mutex<Instant>,
    started_at: Instant,
    /// No call begins after this time.
    ends_at: Instant,
}

impl LoadState {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock()
    }

    /// The end of the pause of a client's connection.
    fn pause(&self, link: usize) -> MutexGuard<'_, Instant> {
        self.pauses[link % self.pauses.len()].lock()
    }

    /// Waits until the ramp's rate allows another call. Returns `false` if the ramp ends before that.
    async fn throttle(&self) -> bool {
        let Some(rate) = self.plan.rate() else { return Instant::now() < self.ends_at };
        let at = {
            let mut next = self.next_call.lock();
            let at = Instant::now().max(*next);
            *next = at + Duration::from_secs(1) / rate;
            at
        };
        sleep_until(at.min(self.ends_at).into()).await;
        at < self.ends_at
    }
}

/// A running load. Dropping it ends its clients.
pub struct Load {
    shared: Arc<LoadState>,
    tasks: JoinSet<()>,
}

impl Load {
    /// Starts the clients on at least one host.
    pub fn start(plan: Plan, workload: Arc<Workload>, hosts: &[String]) -> Result<Self, Failure> {
        let mut links = Vec::new();
        for _ in 0..plan.connections_per_host(hosts.len()) {
            links.extend(Link::to_each(hosts, plan.streams, plan.timeout)?);
        }
        let begin = Instant::now();
        let tally = Mutex::new(Tally::new(begin));
        let users = AtomicUsize::new(0);
        let next_call = Mutex::new(begin);
        let end = begin + plan.warmup + plan.measured;
        let pauses = links.iter().map(|_| Mutex::new(begin)).collect();
        let shared = Arc::new(LoadState {
            plan,
            workload,
            links,
            pauses,
            tally,
            users,
            next_call,
            started_at: begin,
            ends_at: end,
        });
        let clients = (0..plan.clients).map(|number| Client::new(&shared, number));
        let tasks = match plan.pace {
            Pace::Closed => clients.map(Client::closed_loop).collect(),
            Pace::Ramp(_) => clients.map(Client::ramp).collect(),
            Pace::Open(rate) | Pace::Overload { rate, .. } => JoinSet::from_iter([open_loop(shared.clone(), rate)]),
        };
        Ok(Self { shared, tasks })
    }

    /// The results so far.
    pub fn tally(&self) -> MutexGuard<'_, Tally> {
        self.shared.tally()
    }

    /// Number of a ramp's clients that have begun.
    pub fn users(&self) -> usize {
        self.shared.users.load(Relaxed)
    }

    /// Whether this is a ramp with too many failures.
    pub fn has_given_up(&self) -> bool {
        matches!(self.shared.plan.pace, Pace::Ramp(_)) && self.tally().failures() >= RAMP_FAILURES_MAX
    }

    /// Waits until the time is over and all calls are answered. May be canceled and called again.
    pub async fn finish(&mut self) {
        while let Some(ended) = self.tasks.join_next().await {
            if ended.is_err() {
                self.tally().record_failure("CLIENT_DIED");
            }
        }
    }
}

/// Begins calls at a fixed rate. A latency counts from the time at which the call was due, so it includes every delay.
async fn open_loop(shared: Arc<LoadState>, rate: u32) {
    let (due, mut dues) = mpsc::channel(UNANSWERED_MAX);
    let LoadState { started_at: begin, ends_at: end, .. } = *shared;
    // An overload needs no exact times, and a wake-up for each call would take the cores from the hosts.
    let sleep_min = Duration::from_millis(matches!(shared.plan.pace, Pace::Overload { .. }).into());
    // A thread of its own keeps the schedule: the runtime's timers have a resolution of a millisecond, which would be
    // added to the latencies.
    tokio::task::spawn_blocking(move || {
        let times = (0..).map(|number| begin + Duration::from_secs(number) / rate);
        times.take_while(|at| *at < end).enumerate().try_for_each(|(number, at)| {
            if let Some(early) = at.checked_duration_since(Instant::now()) {
                std::thread::sleep(early.max(sleep_min));
            }
            due.blocking_send((number, at))
        })
    });
    let mut calls = JoinSet::new();
    while let Some((number, at)) = dues.recv().await {
        while calls.try_join_next().is_some() {}
        if at < *shared.pause(number % shared.plan.clients) {
            shared.tally().record_failure("HELD_BACK");
        } else if calls.len() < UNANSWERED_MAX {
            let mut client = Client::new(&shared, number % shared.plan.clients);
            calls.spawn(async move { client.read_or_write(at).await });
        } else {
            shared.tally().record_failure("NOT_SENT");
        }
    }
    calls.join_all().await;
    sleep_until(end.into()).await;
}

/// One client of the load.
struct Client {
    shared: Arc<LoadState>,
    number: usize,
    /// Position of the connection in use. It advances before each retry.
    link: usize,
    session: Option<(Arc<str>, u64)>,
    /// The reply to the last write, and its log index.
    written: Bytes,
    index: u64,
}

impl Client {
    fn new(shared: &Arc<LoadState>, number: usize) -> Self {
        let session = shared.plan.sessions.then(|| (unique_name().into(), 0));
        let index = shared.workload.index;
        Self { shared: shared.clone(), number, link: number, session, written: Bytes::new(), index }
    }

    async fn closed_loop(mut self) {
        loop {
            let now = Instant::now();
            if now >= self.shared.ends_at {
                break;
            }
            self.read_or_write(now).await;
        }
    }

    async fn read_or_write(&mut self, started_at: Instant) {
        let LoadState { plan, workload, .. } = &*self.shared;
        let call = if rand::random_range(0..100) < plan.reads_percent {
            workload.read(self.number, (plan.consistency, self.index), &self.written)
        } else {
            workload.write(self.number, 0)
        };
        self.send(call, started_at).await;
    }

    /// Again and again, on any host: reads the messages of any user, and writes to one of that user's chats.
    async fn ramp(mut self) {
        let shared = self.shared.clone();
        let LoadState { plan, workload, .. } = &*shared;
        let delay = plan.measured.mul_f64(self.number as f64 / plan.clients as f64);
        sleep_until((shared.started_at + plan.warmup + delay).into()).await;
        shared.users.fetch_add(1, Relaxed);
        while shared.throttle().await {
            let [link, user, chat] = [shared.links.len(), workload.data.users, workload.data.chats_per_user]
                .map(|count| rand::random_range(0..count));
            self.link = link;
            self.send(workload.read(user, (plan.consistency, self.index), &[]), Instant::now()).await;
            if shared.throttle().await {
                self.send(workload.write(user, chat), Instant::now()).await;
            }
        }
    }

    /// Sends a call, and counts its outcome, with a latency from `started_at`. A failed call is retried, on the next
    /// connection, only if the plan loses the leader.
    async fn send(&mut self, mut call: Call, started_at: Instant) {
        let shared = &*self.shared;
        let is_read = call.read.is_some();
        if !is_read && let Some((_, request_id)) = &mut self.session {
            *request_id += 1;
            call.session.clone_from(&self.session);
        }
        loop {
            let outcome = shared.links[self.link % shared.links.len()].call(&call).await;
            shared.workload.record_reply(&call, outcome.as_ref().ok().map(|reply| &*reply.payload));
            let status = match outcome {
                Ok(reply) => {
                    let mut tally = shared.tally();
                    let now = Instant::now();
                    tally.record_answer(is_read, started_at, now);
                    tally.under_load += u64::from(now < shared.ends_at);
                    if !is_read {
                        self.written = reply.payload;
                        self.index = reply.index;
                    }
                    return;
                }
                Err(status) => status,
            };
            shared.tally().record_failure(status_name(&status));
            shared.tally().record_failure_reason(status.message());
            if let Pace::Overload { pauses, .. } = shared.plan.pace {
                if pauses && let Some(pause) = status.get_details_retry_info().and_then(|info| info.retry_delay) {
                    *shared.pause(self.link) = Instant::now() + pause.min(shared.plan.timeout);
                }
                return;
            }
            sleep(PAUSE_AFTER_FAILURE).await;
            if shared.plan.loss.is_none() || !is_transient(&status) || Instant::now() >= shared.ends_at {
                return;
            }
            self.link += 1;
        }
    }
}
