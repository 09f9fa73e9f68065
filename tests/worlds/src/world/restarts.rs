//! Rolling restarts behind a load balancer. The operator waits for nothing but `status --may-stop`. Owns the checks
//! that no request fails, although its caller never retries, and that this answer is safe while another host is dead.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use telegraft_proto::{
    MACHINE_METADATA,
    beacon::Script,
    v1::{Consistency, ReadCall, WriteCall, telegraft_client::TelegraftClient},
};
use telegraft_tests::http;
use tokio::time::{sleep, timeout};
use tonic::Request;

use super::{
    episode::Episode,
    hosts::http_address,
    idlers::{IDLERS, Idlers, Patience, new_mark, write_main},
    operator::{Operator, as_admin, channel},
    watchers::FIRED,
};
use crate::plan::{Fault, Feature};

/// Interval of the balancer's health checks. It must be well below the hosts' `shutdown.delay`.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit of a request.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
/// Number of hosts that restart. The second one meets the first one's return, and more would add only time.
const RESTARTS: usize = 2;

/// Sends each request once, to any host that was ready at its last health check.
struct Balancer<'a> {
    episode: &'a Episode<'a>,
    ready_hosts: RefCell<BTreeSet<u8>>,
    is_over: Cell<bool>,
}

/// Restarts hosts under requests. Then asks during the fault whether a further host may stop.
pub async fn play(episode: &Episode<'_>, operator: &Operator, idlers: &Idlers) -> Result<()> {
    let Episode { stage, hosts, cast, .. } = episode;
    idlers.create(episode, operator).await?;
    let ids = operator.ids().await?;
    let balancer = Balancer { episode, ready_hosts: RefCell::default(), is_over: Cell::new(false) };
    let until_ready = async || {
        for host in hosts.members() {
            stage.until("a host does not become ready", async || check_ready(host).await).await?;
        }
        anyhow::Ok(())
    };
    until_ready().await?;
    balancer.ready_hosts.replace(hosts.members().into_iter().collect());
    let restart = async {
        for host in cast.victims.iter().take(RESTARTS) {
            let line = format!("status --may-stop {}", ids[host]);
            stage.until("a host may never stop", async || operator.run(&line).await).await?;
            hosts.restart(*host).await?;
        }
        until_ready().await?;
        balancer.is_over.set(true);
        Ok(())
    };
    tokio::try_join!(restart, balancer.probe(), balancer.send_requests(), balancer.send_requests())?;

    let line = format!("status --may-stop {}", ids[&cast.subject]);
    episode.with_fault(stage.pause(1_000..2_000)).await?;
    let may_stop = operator.at(cast.terminal, &line).await.is_ok();
    // Other faults may take a moment to show, or leave no majority to begin with.
    if matches!(episode.fault, Fault::Kill | Fault::Power | Fault::Lost) {
        stage.occurs(if may_stop { Feature::AllowedStop } else { Feature::RefusedStop });
        if may_stop {
            hosts.kill(cast.subject)?;
            check_writes(episode, idlers).await.context("a host was allowed to stop, but was needed")?;
        }
    }
    episode.end_fault().await?;
    idlers.check(episode).await
}

/// Checks that all idlers and `main` take writes without the victim of the fault, and without the subject.
async fn check_writes(episode: &Episode<'_>, idlers: &Idlers) -> Result<()> {
    let Episode { stage, faults, cast, .. } = episode;
    let mut running = faults.harm().untouched;
    running.retain(|host| *host != cast.subject);
    for name in IDLERS {
        idlers.write(stage, &running, name, &new_mark(stage), Patience::USUAL).await?;
    }
    write_main(stage, &running, Patience::USUAL).await
}

async fn check_ready(host: u8) -> Result<()> {
    let page = http::get(http_address(host).parse()?, "/readyz").await?;
    ensure!(page.status == 200, "host {host}: {}", page.body);
    Ok(())
}

/// A request that names its machine as a proxy's caller does.
fn request_for<T>(machine: &str, message: T) -> Result<Request<T>> {
    let mut request = as_admin(message)?;
    request.metadata_mut().insert(MACHINE_METADATA, machine.parse()?);
    Ok(request)
}

impl Balancer<'_> {
    async fn probe(&self) -> Result<()> {
        while !self.is_over.get() {
            for host in self.episode.hosts.members() {
                // A host that is starting may take long to answer, and must not delay the checks of the others.
                if matches!(timeout(PROBE_INTERVAL, check_ready(host)).await, Ok(Ok(()))) {
                    self.ready_hosts.borrow_mut().insert(host);
                } else {
                    self.ready_hosts.borrow_mut().remove(&host);
                }
            }
            sleep(PROBE_INTERVAL).await;
        }
        Ok(())
    }

    async fn send_requests(&self) -> Result<()> {
        let stage = self.episode.stage;
        while !self.is_over.get() {
            let chosen = stage.draw(|rng| rng.choice(self.ready_hosts.borrow().iter().copied()));
            let host = chosen.context("a rolling restart leaves no host ready")?;
            let machine = stage.pick(&IDLERS);
            let answer = async { timeout(REQUEST_TIME_MAX, self.send(host, machine)).await? };
            answer.await.with_context(|| format!("a rolling restart fails a request: {machine} at host {host}"))?;
            stage.pause(0..150).await;
        }
        Ok(())
    }

    /// Sends a write without a session, or a linearizable read.
    async fn send(&self, host: u8, machine: &str) -> Result<()> {
        let mut client = TelegraftClient::new(channel(host).await?);
        if self.episode.stage.one_in(2) {
            let write = WriteCall {
                machine: machine.to_owned(),
                method: "beacon.v1.Beacon/Run".to_owned(),
                payload: Script::default().encode_to_vec().into(),
                ..WriteCall::default()
            };
            client.client_request(request_for(machine, write)?).await.context("a write")?;
        } else {
            let read = ReadCall {
                machine: machine.to_owned(),
                method: FIRED.to_owned(),
                consistency: Consistency::Linearizable.into(),
                ..ReadCall::default()
            };
            client.client_query(request_for(machine, read)?).await.context("a read")?;
        }
        Ok(())
    }
}
