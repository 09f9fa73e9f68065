//! `telegraft.v1.Monitor`: what this host tells `telegraft logs`, `top`, `debug bundle` and the console.

use telegraft_directory::Permission;
use telegraft_proto::v1::{
    Diagnosis, GetActivity, GetDiagnosis, GetEntries, GetLogs, GetReplicas, GetSamples, HostActivity, HostSamples,
    LogEntries, LogLines, MachineActivity, ReplicaList, monitor_server::Monitor,
};
use tonic::{Request, Response, Status};

use crate::{
    access::who::Who,
    api::{request::page_size, service::Service},
    machines::{Machine, Machines, entries},
    refusal::Refusal,
    telemetry::{
        bundle, guests,
        histogram::micros,
        http::{process, ready, samples},
        meters::METERS,
    },
};

/// Default and maximum number of lines in a reply.
const LINES_DEFAULT: usize = 100;
const LINES_MAX: usize = 1_000;
/// Maximum number of machines in a reply.
const MACHINES_MAX: usize = 1_000;
/// Maximum number of machines that a request may name: a page of a list.
const NAMES_MAX: usize = 100;

#[tonic::async_trait]
impl Monitor for Service {
    async fn logs(&self, request: Request<GetLogs>) -> Result<Response<LogLines>, Status> {
        let (by, GetLogs { machine, cursor, limit }) = self.open(request);
        by.permit(Permission::Inspect, &machine)?;
        let limit = page_size(limit, LINES_DEFAULT, LINES_MAX)?;
        let machine = self.machines.named_for_calls(&machine).await?;
        Ok(Response::new(LogLines {
            host_id: machine.host.id(),
            ..guests::lines(machine.group.logger(), cursor, limit)
        }))
    }

    async fn activity(&self, _: Request<GetActivity>) -> Result<Response<HostActivity>, Status> {
        Ok(Response::new(self.aside(activity).await?))
    }

    async fn diagnose(&self, _: Request<GetDiagnosis>) -> Result<Response<Diagnosis>, Status> {
        let (_, ready) = ready::answer(&self.machines, "verbose&sync&timeout=2s").await;
        let mut files = self.aside(bundle::files).await?;
        files.insert("ready.txt".to_owned(), ready);
        Ok(Response::new(Diagnosis { host_id: self.host.id(), files }))
    }

    async fn replicas(&self, request: Request<GetReplicas>) -> Result<Response<ReplicaList>, Status> {
        let (who, names) = (Who::of(request.extensions()), &request.get_ref().machines);
        if names.len() > NAMES_MAX {
            let message = format!("`machines` has {} names, at most {NAMES_MAX} are allowed", names.len());
            return Err(Refusal::bad_call(message).into());
        }
        let permitted = names.iter().filter(|name| who.may(&self.host, Permission::Inspect, name));
        let machines: Vec<_> = permitted.filter_map(|name| self.machines.running_as(name)).collect();
        futures::future::join_all(machines.iter().map(|machine| machine.group.refresh())).await;
        let status = machines.iter().map(|machine| self.machine_status(machine, None)).collect();
        Ok(Response::new(ReplicaList {
            status: Some(self.host_status(&who, status)),
            activity: machines.iter().map(|machine| of_machine(machine)).collect(),
        }))
    }

    async fn entries(&self, request: Request<GetEntries>) -> Result<Response<LogEntries>, Status> {
        let (by, GetEntries { machine, before, limit }) = self.open(request);
        let named = self.named(&by, Permission::Sql, &machine).await?;
        let limit = page_size(limit, entries::ENTRIES_DEFAULT, entries::ENTRIES_MAX)?;
        let entries = entries::read(named.machine.clone(), before, limit).await?;
        named.check_name()?;
        Ok(Response::new(entries))
    }

    async fn samples(&self, request: Request<GetSamples>) -> Result<Response<HostSamples>, Status> {
        Ok(Response::new(HostSamples { samples: samples::after(request.get_ref().after_us) }))
    }
}

impl Service {
    /// Looks at all machines, on a thread that does not carry Raft's messages.
    async fn aside<T: Send + 'static>(&self, look: fn(&Machines) -> T) -> Result<T, Refusal> {
        let machines = self.machines.clone();
        let seen = tokio::task::spawn_blocking(move || look(&machines)).await;
        seen.map_err(|e| Refusal::panicked("monitoring", e))
    }
}

fn activity(machines: &Machines) -> HostActivity {
    let (host, overview) = (&machines.shared().host, machines.overview(MACHINES_MAX));
    HostActivity {
        host_id: host.id(),
        uptime_us: micros(host.started.elapsed()),
        cpu_us: process::cpu_us(),
        resident_bytes: process::resident_bytes().unwrap_or_default(),
        disk_free_bytes: host.space.free_bytes(),
        connections: host.ports.client.open(),
        writes: METERS.writes.time.count(),
        reads: METERS.reads.time.count(),
        failed: METERS.calls_failed(),
        log_syncs: METERS.log_sync.count(),
        log_sync_us: METERS.log_sync.sum_us(),
        machines_running: overview.running,
        machines_leading: overview.leading,
        not_ready: machines.not_ready().unwrap_or_default(),
        machines: overview.shown.iter().map(|machine| of_machine(machine)).collect(),
    }
}

fn of_machine(machine: &Machine) -> MachineActivity {
    let (group, positions) = (&machine.group, &machine.group.positions);
    let (database_bytes, database_bytes_max) = machine.database_usage();
    let module = machine.reader.active().map(|active| format!("{} {}", active.record.name, active.record.version));
    MachineActivity {
        name: machine.host.machine_name(group.id),
        leader_id: group.leader(),
        module: module.unwrap_or_default(),
        entries: positions.entries_applied.get(),
        apply_us: positions.apply_us.get(),
        reads: positions.reads.get(),
        apply_lag: group.apply_lag(),
        database_bytes,
        database_bytes_max,
        failed_check: group.failed_check(&machine.host).map(|(name, _)| name.to_owned()).unwrap_or_default(),
        quiescent: group.is_quiescent(),
    }
}
