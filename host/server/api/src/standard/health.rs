//! `grpc.health.v1`: whether the host and its services can take requests. A watcher may name a service that no module
//! has yet: it is notified when a module with that service is activated, and when the service is gone. The name
//! `machine/NAME` stands for one machine. When the host stops, watchers are told that nothing serves, and their streams
//! end.

use std::{collections::BTreeMap, pin::Pin, sync::Arc, time::Duration};

use telegraft_proto::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
    health_check_response::ServingStatus, health_server::Health,
};
use telegraft_server_base::{
    process::periodic,
    refusal::{Cause, Refusal},
};
use telegraft_server_cluster::{
    machines::{Machine, Machines},
    modules::descriptors,
};
use telegraft_server_transport::listen::ShutdownReceiver;
use tokio::sync::watch;
use tokio_stream::{
    Stream, StreamExt as _,
    wrappers::{IntervalStream, WatchStream},
};
use tonic::{Request, Response, Status};

/// Interval at which the [`Reporter`] updates the health of all services.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of services in a reply of `List`, as gRPC's health protocol sets it.
const LISTED_MAX: usize = 100;

/// What a machine's name follows in the name of a service. No service has a slash in its name.
const MACHINE_PREFIX: &str = "machine/";

/// Returns the health of a machine; `None` if no machine has this name. There may be thousands, so it is not published.
type MachineHealthFn = Arc<dyn Fn(&str) -> Option<ServingStatus> + Send + Sync>;

/// Health by full service name.
type HealthByService = Arc<BTreeMap<String, ServingStatus>>;

/// The gRPC service `grpc.health.v1`. It serves what its [`Reporter`] publishes.
pub struct HealthService {
    statuses: watch::Receiver<HealthByService>,
    machine_health: MachineHealthFn,
    stopped: ShutdownReceiver,
}

/// Updates the health service. The host as a whole and its own services are healthy if the machine `main` is; a
/// module's service is healthy if its machine is.
pub struct Reporter {
    publisher: watch::Sender<HealthByService>,
    machines: Arc<Machines>,
    host_services: Vec<String>,
}

impl Reporter {
    /// Creates the reporter and its service, which already has the current health.
    pub fn new(machines: Arc<Machines>, stopped: ShutdownReceiver) -> (Self, HealthService) {
        let (found, known) = watch::channel(HealthByService::default());
        // The host as a whole has the empty name.
        let own = descriptors::services().into_iter().chain([String::new()]).collect();
        let checks = machines.checks.clone();
        let of_machine =
            Arc::new(move |name: &str| Some(status(checks.of_machine(name)?.into_iter().find_map(|(_, why)| why))));
        let reporter = Self { publisher: found, machines, host_services: own };
        reporter.publish();
        (reporter, HealthService { statuses: known, machine_health: of_machine, stopped })
    }

    /// Updates the health at every [`HEALTH_INTERVAL`], forever.
    pub async fn run(self) {
        let mut phase = self.machines.host.leading.watch_phase();
        let mut startup = self.machines.checks.startup.subscribe();
        loop {
            // `main` is looked up again each time, because a rebuild after damage replaces it.
            let main = self.machines.running.main();
            let watched = main.map(|main| (main.group.watch_leadership(), main.group.status.subscribe()));
            self.publish();
            let changed = async {
                let Some((mut leadership, mut status)) = watched else { return std::future::pending().await };
                tokio::select! { _ = leadership.changed() => {}, _ = status.changed() => {} }
            };
            tokio::select! {
                _ = tokio::time::timeout_at(periodic::next(self.machines.running.scan_interval(HEALTH_INTERVAL)), changed) => {}
                _ = phase.changed() => {}
                _ = startup.changed() => {}
            }
        }
    }

    /// Computes the health of all services, and notifies the watchers if it has changed.
    fn publish(&self) {
        let of_host = status(self.machines.checks.not_ready_reason());
        let own = self.host_services.iter().map(|name| (name.clone(), of_host));
        // Thousands of machines may have the same module, so they are grouped by it. A module serves if one of them
        // does.
        let mut modules = BTreeMap::new();
        let serves =
            self.machines.directory.check_not_quarantined().is_ok() && !self.machines.host.leading.is_stopping();
        for machine in self.machines.running.all() {
            if let Some(active) = machine.reader.active() {
                let (_, status) = modules.entry(active.record.digest).or_insert((active, ServingStatus::NotServing));
                if serves && *status != ServingStatus::Serving {
                    *status = status_of(&machine);
                }
            }
        }
        let of_modules = modules.values().flat_map(|(active, status)| {
            active.service.pool.services().map(|service| (service.full_name().to_owned(), *status))
        });
        let now = best_of(own.chain(of_modules));
        self.publisher.send_if_modified(|known| {
            let changed = **known != now;
            if changed {
                *known = Arc::new(now);
            }
            changed
        });
    }
}

fn status_of(machine: &Machine) -> ServingStatus {
    status(machine.group.not_ready(&machine.host))
}

fn status(not_ready: Option<String>) -> ServingStatus {
    match not_ready {
        None => ServingStatus::Serving,
        Some(_) => ServingStatus::NotServing,
    }
}

/// Reduces the health of all services to one value per name, the best one: several machines may have modules with the
/// same service.
fn best_of(found: impl Iterator<Item = (String, ServingStatus)>) -> BTreeMap<String, ServingStatus> {
    let mut best = BTreeMap::new();
    for (name, status) in found {
        let known = best.entry(name).or_insert(status);
        if status == ServingStatus::Serving {
            *known = status;
        }
    }
    best
}

impl HealthService {
    /// The health of a service or a machine: now, and whenever it may have changed.
    fn watch_status(&self, name: String) -> Pin<Box<dyn Stream<Item = Option<ServingStatus>> + Send>> {
        let Some(machine) = name.strip_prefix(MACHINE_PREFIX).map(str::to_owned) else {
            return Box::pin(WatchStream::new(self.statuses.clone()).map(move |known| known.get(&name).copied()));
        };
        let of_machine = self.machine_health.clone();
        let mut ticks = tokio::time::interval(HEALTH_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        Box::pin(IntervalStream::new(ticks).map(move |_| of_machine(&machine)))
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(&self, request: Request<HealthCheckRequest>) -> Result<Response<HealthCheckResponse>, Status> {
        let name = request.into_inner().service;
        if let Some(machine) = name.strip_prefix(MACHINE_PREFIX) {
            let unknown = || Refusal::new(Cause::NoSuchTarget, format!("there is no machine `{machine}`"));
            return Ok(Response::new(answer((self.machine_health)(machine).ok_or_else(unknown)?)));
        }
        match self.statuses.borrow().get(&name) {
            Some(status) => Ok(Response::new(answer(*status))),
            None => {
                let message = format!("there is no service `{name}`, neither in this host nor in an active module");
                Err(Refusal::new(Cause::NoSuchTarget, message).into())
            }
        }
    }

    async fn list(&self, _: Request<HealthListRequest>) -> Result<Response<HealthListResponse>, Status> {
        let known = self.statuses.borrow().clone();
        if known.len() > LISTED_MAX {
            let message = format!("this host has more than {LISTED_MAX} services: ask for each of them with Check");
            return Err(Refusal::new(Cause::MessageTooLarge, message).into());
        }
        let statuses = known.iter().map(|(name, status)| (name.clone(), answer(*status))).collect();
        Ok(Response::new(HealthListResponse { statuses }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let name = request.into_inner().service;
        let mut last = None;
        let mut stopped = self.stopped.clone();
        let running = futures::StreamExt::take_until(self.watch_status(name), async move { stopped.changed().await });
        let changes = running.chain(tokio_stream::once(Some(ServingStatus::NotServing))).filter_map(move |status| {
            let status = status.unwrap_or(ServingStatus::ServiceUnknown);
            (last.replace(status) != Some(status)).then(|| Ok(answer(status)))
        });
        Ok(Response::new(Box::pin(changes)))
    }
}

fn answer(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(services: &[(&str, ServingStatus)]) -> HealthByService {
        Arc::new(services.iter().map(|(name, status)| ((*name).to_owned(), *status)).collect())
    }

    #[test]
    fn a_service_is_served_where_one_machine_serves_it() {
        let serving = ServingStatus::Serving;
        let not_serving = ServingStatus::NotServing;
        for statuses in [[serving, not_serving], [not_serving, serving], [not_serving, not_serving]] {
            let expected = if statuses.contains(&serving) { serving } else { not_serving };
            let found = statuses.map(|status| ("a.v1.A".to_owned(), status));
            assert_eq!(best_of(found.into_iter()), BTreeMap::from([("a.v1.A".to_owned(), expected)]));
        }
    }

    #[tokio::test]
    async fn a_watcher_hears_of_a_service_that_comes_and_goes() {
        let (found, known_now) = watch::channel(HealthByService::default());
        let (_running, stopped) = watch::channel(());
        let service = HealthService { statuses: known_now, machine_health: Arc::new(|_| None), stopped };
        let request = || Request::new(HealthCheckRequest { service: "a.v1.A".to_owned() });
        let mut changes = service.watch(request()).await.unwrap().into_inner();
        let mut next = async || ServingStatus::try_from(changes.next().await.unwrap().unwrap().status).unwrap();
        assert_eq!(next().await, ServingStatus::ServiceUnknown);
        assert_eq!(service.check(request()).await.unwrap_err().code(), tonic::Code::NotFound);

        found.send_replace(known(&[("a.v1.A", ServingStatus::Serving)]));
        assert_eq!(next().await, ServingStatus::Serving);
        assert_eq!(service.check(request()).await.unwrap().into_inner(), answer(ServingStatus::Serving));

        // A change of another service is not reported to the watcher.
        found.send_replace(known(&[("a.v1.A", ServingStatus::Serving), ("b.v1.B", ServingStatus::Serving)]));
        found.send_replace(known(&[("a.v1.A", ServingStatus::NotServing)]));
        assert_eq!(next().await, ServingStatus::NotServing);
        found.send_replace(known(&[("b.v1.B", ServingStatus::Serving)]));
        assert_eq!(next().await, ServingStatus::ServiceUnknown);
    }
}
